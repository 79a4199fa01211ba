"""Measures J of the built-in model on still images, with the mask refiner and with the guided filter in its place.

    python infra/benchmarks/builtin.py WORK [SET ...] [--model MODEL] [--only-refiner]

A set is one of the names below, or a folder with images/ and masks/, such as every fifth pair of DUTS. `davis` is three
frames of each training video of DAVIS. WORK keeps the backbone's features.
"""

import argparse
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
from common import DATA, frames_of
from decoder import DAVIS_FRAMES, Pair, read_mask
from quality import TRUTH, cache_calls, features_of

from gwm.extras.evaluate.metrics import jaccard
from gwm_model.config import RefineConfig
from gwm_model.images import anchor_positions
from gwm_model.inference.object_finder import ObjectFinder, load_object_finder
from gwm_model.networks.backbone import Backbone
from gwm_model.networks.segmenter import general_segmenter

SETS = {
    **{name: DATA / "unseen" / name / "stills" for name in ("actors", "fish", "streets")},
    "camouflage": DATA / "domains/camouflage",
    "ECSSD": DATA / "ECSSD",
}


def stills(folder: Path) -> Iterator[Pair]:
    for path in sorted((folder / "images").iterdir()):
        image = np.asarray(cv2.imread(str(path), cv2.IMREAD_COLOR_RGB))
        yield image, read_mask(folder / "masks" / f"{path.stem}.png")


def davis_frames() -> Iterator[Pair]:
    for video in sorted((DATA / "DAVIS2016-train/videos").iterdir()):
        truths = sorted((DATA / "DAVIS2016-train" / TRUTH / video.stem).iterdir())
        chosen = anchor_positions(len(truths), DAVIS_FRAMES)
        for number, frame in enumerate(frames_of(video)):
            if number in chosen:
                yield frame, read_mask(truths[number])


def j_of(finder: ObjectFinder, pairs: Iterable[Pair]) -> float:
    scores = []
    for image, truth in pairs:
        (found,) = finder.segment([finder.downscaler(image)], [truth.shape[:2]])
        scores.append(jaccard(found.mask, truth))
    return 100 * float(np.mean(scores))


def main() -> None:
    """Prints a row for each set."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("work", type=Path)
    parser.add_argument("sets", nargs="*", default=[*SETS, "davis"])
    parser.add_argument("--model", help="a model's folder, in place of the built-in model")
    parser.add_argument("--only-refiner", action="store_true")
    given = parser.parse_args()
    cache_calls(Backbone, "forward", given.work, features_of)
    finder = load_object_finder(given.model) if given.model else ObjectFinder(segmenter=general_segmenter())
    finders = [finder]
    if not given.only_refiner:
        finders.append(replace(finder, refine=RefineConfig(method="guided_filter")))
    for name in given.sets:
        pairs = [*(davis_frames() if name == "davis" else stills(SETS.get(name, Path(name))))]
        print(f"| {name} | {' | '.join(f'{j_of(each, pairs):.1f}' for each in finders)} |", flush=True)


if __name__ == "__main__":
    main()
