"""Box AP of separate objects on stills of new scenes, through `prepare`, `train`, `segment` and `export`.

    python infra/benchmarks/objects.py WORK [scores] [tiles] [unlike] [actors] [time] [detr] [--seed 0] [--name NAME]

WORK/runs/NAME has the commands' outputs, and an interrupted run goes on. WORK/cache keeps the backbone's features, so
that another NAME pays only for what has changed; `time` must run by itself, since it turns that cache off.
"""

import argparse
import json
import time
from collections.abc import Sequence
from contextlib import redirect_stdout
from dataclasses import dataclass, replace
from io import StringIO
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import torch
from common import DATA
from new_scenes import PAIRS, UNSEEN, videos_folder
from pycocotools.coco import COCO
from pycocotools.cocoeval import COCOeval
from quality import cache_calls, features_of, gwm

from gwm.formats.masks import instance_columns, mask_columns
from gwm_model import load_object_finder
from gwm_model.config import MIN_CONFIDENCE
from gwm_model.networks.backbone import Backbone

OBJECTS = DATA / "objects"
TRAINED_ON = {"highways": "traffic", "coco-people": "people", "reef": "fish", "football": "people"}
DETR_CLASSES = {"highways": ("car", "bus", "truck"), "coco-people": ("person",), "football": ("person",)}
"""COCO has no fish, so on the reef every class counts."""
Detections = list[dict[str, Any]]


@dataclass(frozen=True)
class Runs:
    """The outputs of one name and seed."""

    work: Path
    folder: Path
    seed: int

    def model(self, videos: str) -> Path:
        """Trains the model of these videos, unless it is there."""
        flow, model, pair = self.work / "flow" / videos, self.folder / videos, PAIRS[videos]
        if not (model / "segmenter.json").exists():
            options = "estimate_flow.estimator=raft_small"
            if not (flow / "summary.json").exists():
                gwm(
                    "prepare",
                    videos_folder(videos, pair.videos, self.work),
                    flow,
                    options,
                    f"max_frames={pair.max_frames}",
                )
            gwm("train", flow, model, f"seed={self.seed}")
        return model

    def detections(self, videos: str, images: Path, tiles: int | str = 1) -> dict[str, Detections]:
        """Each image's exported objects of all confidences, by its file name."""
        masks = self.folder / f"{videos}-on-{images.parent.name}-{tiles}"
        options = (
            "write_objects=true",
            "min_confidence=0",
            "write_files=false",
            "frames=false",
            f"tiles={tiles}",
        )
        gwm("segment", images, masks, f"model={self.model(videos)}", *options)
        gwm("export", masks, masks / "coco.json", "format=coco")
        coco = json.loads((masks / "coco.json").read_text())
        return {
            image["file_name"]: [each for each in coco["annotations"] if each["image_id"] == image["id"]]
            for image in coco["images"]
        }


def box_scores(
    truth: dict[str, Any], found: dict[str, Detections], confident: float = MIN_CONFIDENCE
) -> list[float]:
    """AP50 and AP by pycocotools, and F1 at IoU 0.5 of the `confident` objects, in per cent."""
    rows = [
        {"image_id": image["id"], "category_id": 1, "bbox": each["bbox"], "score": each["score"]}
        for image in truth["images"]
        for each in found[image["file_name"]]
    ]
    if not rows:
        return [0.0, 0.0, 0.0]
    with redirect_stdout(StringIO()):
        true = COCO()
        true.dataset = truth
        true.createIndex()
        scores = COCOeval(true, true.loadRes(rows), "bbox")
        scores.evaluate()
        scores.accumulate()
        scores.summarize()
    images = [each for each in scores.evalImgs if each and each["aRng"] == scores.params.areaRng[0]]
    counted = [(np.array(each["dtScores"]) >= confident) & (each["dtIgnore"][0] == 0) for each in images]
    right = sum((own & (each["dtMatches"][0] > 0)).sum() for own, each in zip(counted, images, strict=True))
    total = sum(own.sum() + (each["gtIgnore"] == 0).sum() for own, each in zip(counted, images, strict=True))
    return [100 * scores.stats[1], 100 * scores.stats[0], 200 * right / total]


def truth_of(name: str) -> dict[str, Any]:
    return dict(json.loads((OBJECTS / name / "boxes.json").read_text()))


def show(title: str, values: Sequence[float]) -> None:
    print(f"| {title} | {' | '.join(f'{value:.1f}' for value in values)} |", flush=True)


def scored(runs: Runs, name: str, tiles: int | str = 1) -> list[float]:
    values = box_scores(truth_of(name), runs.detections(TRAINED_ON[name], OBJECTS / name / "images", tiles))
    show(f"{name}, tiles={tiles}: AP50, AP, F1", values)
    return values


def scores(runs: Runs) -> None:
    """The three sets without tiles, and their mean."""
    show("mean", np.mean([scored(runs, name) for name in ("highways", "coco-people", "reef")], 0).tolist())


def tiles(runs: Runs) -> None:
    """The numbers of tiles that suit each set, and `auto`."""
    for name, counts in (("football", (4, 6)), ("highways", (2,)), ("coco-people", (2,))):
        for count in (*counts, "auto"):
            scored(runs, name, count)


def unlike(runs: Runs) -> None:
    """Objects of the default confidence in an image that has none of the trained kind."""
    for videos, name in (("traffic", "reef"), ("fish", "highways")):
        found = runs.detections(videos, OBJECTS / name / "images").values()
        mean = np.mean([sum(each["score"] >= MIN_CONFIDENCE for each in own) for own in found])
        print(f"| {videos} on {name}: objects an image | {mean:.2f} |", flush=True)


def actors(runs: Runs) -> None:
    """Stills on which no value was chosen, with the box of each true mask. Only one actor of a still has one."""
    stills = UNSEEN / "actors/stills"
    images = [
        {"id": id_, "file_name": path.name}
        for id_, path in enumerate(sorted((stills / "images").iterdir()), 1)
    ]
    masks = (np.asarray(cv2.imread(str(path), 0)) > 127 for path in sorted((stills / "masks").iterdir()))
    boxes = [
        {
            "id": id_,
            "image_id": id_,
            "category_id": 1,
            "iscrowd": 0,
            "area": 1,
            "bbox": [*cv2.boundingRect(mask.view(np.uint8))],
        }
        for id_, mask in enumerate(masks, 1)
    ]
    truth = {"images": images, "annotations": boxes, "categories": [{"id": 1}]}
    show("actors: AP50, AP, F1", box_scores(truth, runs.detections("people", stills / "images")))


def seconds(runs: Runs) -> None:
    """The CPU time from a downscaled image to a shard's columns, with objects and without, image by image in turn."""
    for name in ("highways", "coco-people", "reef"):
        finder, spent = load_object_finder(runs.model(TRAINED_ON[name])), {True: 0.0, False: 0.0}
        for number, path in enumerate(sorted((OBJECTS / name / "images").iterdir())[:21]):
            image = np.asarray(cv2.imread(str(path), cv2.IMREAD_COLOR_RGB), np.uint8)
            small = finder.downscaler(image)
            for with_objects in (True, False)[:: 1 if number % 2 else -1]:
                began = time.process_time()
                (found,) = replace(finder, with_instances=with_objects).segment([small], [image.shape[:2]])
                _ = mask_columns(found), with_objects and instance_columns(found)
                spent[with_objects] += (time.process_time() - began) * bool(number)  # the first one warms up
        print(f"| {name}: time with objects, as a ratio | {spent[True] / spent[False]:.3f} |", flush=True)


@torch.inference_mode()
def detr(runs: Runs) -> None:
    """A detector that was trained on COCO's labels, at 480 px and without tiles. Its F1 is at a score of 0.9."""
    from transformers import pipeline

    detector = pipeline("object-detection", "facebook/detr-resnet-50", device="cpu")
    detector.image_processor.size = {"shortest_edge": 480, "longest_edge": 854}
    for name in TRAINED_ON:
        found: dict[str, Detections] = {}
        for path in sorted((OBJECTS / name / "images").iterdir()):
            found[path.name] = []
            for each in detector(str(path), threshold=0.02):
                left, top, right, bottom = each["box"].values()
                if each["label"] in DETR_CLASSES.get(name, (each["label"],)):
                    found[path.name].append(
                        {"bbox": [left, top, right - left, bottom - top], "score": each["score"]}
                    )
        show(f"DETR on {name}: AP50, AP, F1", box_scores(truth_of(name), found, 0.9))


PARTS = {each.__name__: each for each in (scores, tiles, unlike, actors, detr)} | {"time": seconds}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("work", type=Path)
    parser.add_argument("parts", nargs="*", default=["scores", "tiles", "unlike", "actors"])
    parser.add_argument("--name", default="default")
    parser.add_argument("--seed", type=int, default=0)
    given = parser.parse_args()
    if "time" not in given.parts:
        cache_calls(Backbone, "forward", given.work / "cache", features_of)
    for part in given.parts:
        PARTS[part](Runs(given.work, given.work / "runs" / f"{given.name}-{given.seed}", given.seed))


if __name__ == "__main__":
    main()
