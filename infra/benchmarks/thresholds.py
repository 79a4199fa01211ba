"""What each value of `min_quality`, `min_object_score` and `min_confidence` keeps and loses, as tables of Markdown.

    python infra/benchmarks/thresholds.py quality [MODEL]           by default, the built-in model
    python infra/benchmarks/thresholds.py object_score MODEL        a model that was trained on traffic
    python infra/benchmarks/thresholds.py confidence MODEL          a model with an instance head that finds people

Each takes about a minute of one core.
"""

import argparse
from collections.abc import Mapping, Sequence

import cv2
import numpy as np
import numpy.typing as npt
from common import DATA

import gwm
from gwm.config import DecodeLimits
from gwm.extras.evaluate.metrics import jaccard
from gwm.extras.evaluate.objects.scores import compare
from gwm.extras.evaluate.objects.stages import segmented
from gwm.extras.evaluate.validation_images import find_validation_objects
from gwm_model.detector.metrics import match_boxes

MASKS = {
    "ECSSD": "ECSSD",
    "actors": "unseen/actors/stills",
    "fish": "unseen/fish/stills",
    "camouflage": "domains/camouflage",
}
"""The folders with `images` and their true `masks`."""
GOOD_J, BAD_J = 0.7, 0.5
"""A mask is good from the first J on, and bad below the second."""
SCENES = {
    "highways": "objects/highways",
    "streets": "unseen/streets/stills",
    "fish": "unseen/fish/stills",
    "ECSSD": "ECSSD",
}
"""Two folders with `images` of traffic, and two with others."""
BOXES = DATA / "objects/coco-people/boxes.json"

Scores = Mapping[str, npt.ArrayLike]
"""The scores of the masks, images or objects of some groups, by the names of these."""


def quality(model: str) -> Scores:
    """Returns the quality of the good and of the bad masks of each data set."""
    find, scores = gwm.load(model), dict[str, npt.ArrayLike]()
    for name, folder in MASKS.items():
        images = sorted((DATA / folder / "images").iterdir())
        truths = (
            cv2.imread(str(DATA / folder / f"masks/{image.stem}.png"), cv2.IMREAD_GRAYSCALE)
            for image in images
        )
        pairs = zip(find(images), truths, strict=True)
        qualities, j = np.array(
            [(found.quality, jaccard(found.mask, np.asarray(truth) > 127)) for found, truth in pairs]
        ).T
        scores |= {f"{name}, good": qualities[j >= GOOD_J], f"{name}, bad": qualities[j < BAD_J]}
    return scores


def object_score(model: str) -> Scores:
    """Returns the object scores of the images of each data set."""
    find = gwm.load(model)
    return {
        name: [found.object_score or 0.0 for found in find(sorted((DATA / folder / "images").iterdir()))]
        for name, folder in SCENES.items()
    }


def confidence(model: str) -> Scores:
    """Returns the confidences of the right and of the false objects in photographs of people, at an IoU of 0.5."""
    finder, limits = gwm.load(model, min_confidence=0.1).object_finder, DecodeLimits()
    truth = find_validation_objects(str(BOXES), ())
    images = truth.images if truth else []
    rows = segmented(finder, [image.path for image in images], limits)
    compared = (
        compare(image, row, limits, with_masks=False) for image, row in zip(images, rows, strict=True)
    )
    matches = [match for image in compared for match in match_boxes(image)]
    return {
        "right objects": [match.score for match in matches if match.true_index is not None],
        "false objects": [match.score for match in matches if match.true_index is None],
    }


def print_table(option: str, thresholds: Sequence[float], scores: Scores) -> None:
    """Prints how many of each group every threshold keeps."""
    print(f"| kept by `{option}` | all | {' | '.join(map(str, thresholds))} |")
    print("|---" * (len(thresholds) + 2) + "|")
    for group, values in scores.items():
        kept = [np.count_nonzero(np.asarray(values) >= threshold) for threshold in (0, *thresholds)]
        print(f"| {group} | {' | '.join(map(str, kept))} |")


def main() -> None:
    """Prints the table that the command line names."""
    cases = {
        "quality": (quality, (0.5, 0.6, 0.7, 0.8, 0.9)),
        "object_score": (object_score, (0.3, 0.4, 0.5, 0.6, 0.7)),
        "confidence": (confidence, (0.2, 0.3, 0.4, 0.5, 0.6)),
    }
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("score", choices=cases)
    parser.add_argument("model", nargs="?", default="builtin")
    given = parser.parse_args()
    measure, thresholds = cases[given.score]
    print_table(f"min_{given.score}", thresholds, measure(given.model))


if __name__ == "__main__":
    main()
