"""Box AP of separate objects on stills of new scenes, through `prepare`, `train`, `segment` and `export`.

    python infra/benchmarks/objects.py WORK [PART ...] [--seed 0] [--name NAME] [--options OPTION ...]

The parts are fields, scores, tiles, unlike, actors, redrawn, examples, decoding and detr.

WORK/runs/NAME has the commands' outputs, and an interrupted run goes on. WORK/cache keeps the backbone's features and
SAM's masks, so that another NAME pays only for what has changed.
"""

import argparse
import json
import sys
from collections.abc import Sequence
from contextlib import redirect_stdout
from dataclasses import dataclass, replace
from io import StringIO
from pathlib import Path
from typing import Any, cast
from unittest import mock

import cv2
import joblib
import numpy as np
import torch
from common import DATA
from new_scenes import PAIRS, UNSEEN, Pair, videos_folder, videos_in
from pycocotools.coco import COCO
from pycocotools.cocoeval import COCOeval
from quality import cache_calls, features_of, gwm

from gwm_model import load_object_finder
from gwm_model.config import MIN_CONFIDENCE
from gwm_model.detector.decoding.merging import HeadViews
from gwm_model.detector.interface import DecodingRequest
from gwm_model.images import anchor_positions, as_pixels
from gwm_model.networks.backbone import Backbone
from gwm_model.postprocessing.sam import Sam

FIELDS = {
    name: Pair(videos_in(DATA / "fields" / name / "videos"), 96, name)
    for name in ("pigs", "motorway", "sperm", "thermal", "cattle", "droplets")
}
VIDEOS = PAIRS | FIELDS | {"freeway": Pair(videos_in(DATA / "fields/freeway/videos"), 96, "freeway")}
"""All sets of training videos. The freeway has no examples."""
WITHOUT_VIDEOS = ("cells", "blood", "chess")
"""Further sets in the folder of the fields, which only examples can teach."""
TRAINED_ON = {"highways": "traffic", "coco-people": "people", "reef": "fish", "football": "people"}
DETR_CLASSES = {"highways": ("car", "bus", "truck"), "coco-people": ("person",), "football": ("person",)}
"""COCO has no fish, so on the reef every class counts."""
FIGURES = "AP50, AP, F1, count, its error"
Detections = list[dict[str, Any]]
SWITCHED_OFF: dict[str, dict[str, Any]] = {
    "nothing": {},
    "support": {"support_power": 0},
    "likeness of a box": {"min_box_likeness": 0, "full_box_likeness": 1e-3},
    "likeness of a view": {"min_view_likeness": 0, "full_view_likeness": 1e-3},
    "margins by size": {"small_margin": 0.15, "large_margin": 0.15},
    "mask levels by size": {"small_mask_level": 0.35, "large_mask_level": 0.35},
    "mask level of tiny objects": {"tiny_level_rise": 0, "regular_level_drop": 0},
    "scores in the claims on pixels": {"claim_power": 0},
    "removal of specks": {"min_part_share": 0},
    "removal of duplicates": {"max_taken_share": 0.999},
    "weight of the whole image": {"small_candidate_weight": 1},
}
"""For each step of the decoding, the values of `DecodingSettings` that switch it off."""


@dataclass(frozen=True)
class Runs:
    """The outputs of one name and seed."""

    work: Path
    folder: Path
    seed: int
    training_options: Sequence[str] = ()

    def model(self, videos: str) -> Path:
        """Trains the model of these videos, unless it is there."""
        flow, model, pair = self.work / "flow" / videos, self.folder / videos, VIDEOS[videos]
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
            gwm("train", flow, model, f"seed={self.seed}", *self.training_options)
        return model

    def detections(self, videos: str | None, images: Path, *options: str) -> dict[str, Detections]:
        """Each image's exported objects of all confidences, by its file name."""
        masks = self.folder / "-".join(
            [f"{videos}-on-{images.parent.name}", *(Path(each).name for each in options)]
        ).replace("=", "-")
        options += "write_objects=true", "min_confidence=0", "write_files=false", "frames=false"
        gwm("segment", images, masks, *([f"model={self.model(videos)}"] if videos else []), *options)
        gwm("export", masks, masks / "coco.json", "format=coco")
        coco = json.loads((masks / "coco.json").read_text())
        return {
            image["file_name"]: [each for each in coco["annotations"] if each["image_id"] == image["id"]]
            for image in coco["images"]
        }


def box_scores(
    truth: dict[str, Any], found: dict[str, Detections], confident: float = MIN_CONFIDENCE
) -> list[float]:
    """AP50 and AP by pycocotools, and the F1, the count and its mean error of the `confident` objects, in per cent."""
    rows = [
        {"image_id": image["id"], "category_id": 1, "bbox": each["bbox"], "score": each["score"]}
        for image in truth["images"]
        for each in found[image["file_name"]]
    ]
    if not rows:
        return [0.0, 0.0, 0.0, 0.0, 100.0]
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
    counts, wanted = np.array(
        [(own.sum(), (each["gtIgnore"] == 0).sum()) for own, each in zip(counted, images, strict=True)]
    ).T
    shares = (
        2 * right / (counts + wanted).sum(),
        counts.sum() / wanted.sum(),
        np.mean(abs(counts - wanted) / wanted.clip(1)),
    )
    return [100 * each for each in (scores.stats[1], scores.stats[0], *shares)]


def folder_of(name: str) -> Path:
    return DATA / ("objects" if name in TRAINED_ON else "fields") / name


def truth_of(name: str, file: str = "boxes.json") -> dict[str, Any]:
    return dict(json.loads((folder_of(name) / file).read_text()))


def show(title: str, values: Sequence[float]) -> None:
    print(f"| {title} | {' | '.join(f'{value:.1f}' for value in values)} |", flush=True)


def scored(runs: Runs, name: str, *options: str) -> list[float]:
    found = runs.detections(TRAINED_ON.get(name, name), folder_of(name) / "images", *options)
    kept = {image: [each for each in own if each["score"] >= MIN_CONFIDENCE] for image, own in found.items()}
    values = [*box_scores(truth_of(name), found), box_scores(truth_of(name), kept)[0]]
    show(f"{' '.join([name, *options])}: {FIGURES}, AP50 at the default confidence", values)
    return values


def fields(runs: Runs) -> None:
    """Objects that crowd, rest or are small, with the default options."""
    for name in FIELDS:
        scored(runs, name)


def redrawn(runs: Runs) -> None:
    """Objects that SAM 2 redraws from their boxes."""
    scored(runs, "highways", "tiles=1", "refine.method=sam2")


def examples(runs: Runs) -> None:
    """Each field's three examples, alone and with the model of its videos; then three other images, and ten."""
    for name in WITHOUT_VIDEOS:
        fitted(
            runs,
            name,
            None,
            "three",
            [image["file_name"] for image in truth_of(name, "examples.json")["images"]],
        )
    for name in FIELDS:
        given, rest = (
            [each["file_name"] for each in truth_of(name, file)["images"]]
            for file in ("examples.json", "rest.json")
        )
        others = [rest[place] for place in anchor_positions(len(rest), 7)]
        for videos, title, chosen in (
            (None, "three", given),
            (name, "three", given),
            (None, "others", others[::3]),
            (None, "ten", given + others),
        ):
            fitted(runs, name, videos, title, chosen)


def fitted(runs: Runs, name: str, videos: str | None, title: str, chosen: Sequence[str]) -> None:
    def part(*, is_chosen: bool) -> dict[str, Any]:
        images = {each["id"]: each for each in truth["images"] if (each["file_name"] in chosen) == is_chosen}
        boxes = [each for each in truth["annotations"] if each["image_id"] in images]
        return truth | {"images": [*images.values()], "annotations": boxes}

    truth, file = truth_of(name), runs.work / f"{name}-{title}.json"
    file.write_text(json.dumps(part(is_chosen=True)))
    found = runs.detections(videos, folder_of(name) / "images", f"examples={file}")
    show(
        f"{name}, {title}{' and videos' * bool(videos)}: {FIGURES}", box_scores(part(is_chosen=False), found)
    )


def scores(runs: Runs) -> None:
    """The three sets without tiles, and their mean."""
    show(
        "mean",
        np.mean([scored(runs, name, "tiles=1") for name in ("highways", "coco-people", "reef")], 0).tolist(),
    )


def tiles(runs: Runs) -> None:
    """The numbers of tiles that suit each set, and `auto`."""
    for name, counts in (("football", (4, 6)), ("highways", (2,)), ("coco-people", (2,))):
        for count in (*counts, "auto"):
            scored(runs, name, f"tiles={count}")


def unlike(runs: Runs) -> None:
    """Objects of the default confidence in an image that has none of the trained kind."""
    for videos, name in (("traffic", "reef"), ("fish", "highways"), ("pigs", "highways")):
        found = runs.detections(videos, folder_of(name) / "images").values()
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
    show(f"actors: {FIGURES}", box_scores(truth, runs.detections("people", stills / "images", "tiles=1")))


def decoding(runs: Runs) -> None:
    """AP50 and AP without each step of the decoding in turn, on outputs of the network that are computed once."""
    for name in (*TRAINED_ON, *FIELDS):
        switch_off_steps(name, runs.model(TRAINED_ON.get(name, name)), truth_of(name))
    for name in (*FIELDS, *WITHOUT_VIDEOS):
        model = runs.folder / f"{name}-fitted"
        gwm(
            "adapt",
            folder_of(name) / "images",
            model,
            f"examples={folder_of(name)}/examples.json",
            "frames=false",
        )
        switch_off_steps(name, model, truth_of(name, "rest.json"))


def switch_off_steps(name: str, model: Path, truth: dict[str, Any]) -> None:
    finder = load_object_finder(model)
    found: dict[str, dict[str, Detections]] = {step: {} for step in SWITCHED_OFF}
    for image in truth["images"]:
        pixels = np.asarray(
            cv2.imread(str(folder_of(name) / "images" / image["file_name"]), cv2.IMREAD_COLOR_RGB)
        )
        downscaled = finder.downscaler(pixels)
        views = cast("HeadViews", finder.predict([downscaled])[0].raw_objects)
        size_px = pixels.shape[0], pixels.shape[1]
        request = DecodingRequest(size_px=size_px, image=as_pixels(downscaled), min_confidence=0)
        for step, values in SWITCHED_OFF.items():
            settings = replace(views.settings, decoding=replace(views.settings.decoding, **values))
            found[step][image["file_name"]] = [
                {"bbox": instance.box.as_xywh(), "score": instance.confidence}
                for instance in replace(views, settings=settings).decode(request)
            ]
    for step, detections in found.items():
        show(f"{model.name} on {name}, without {step}: AP50, AP", box_scores(truth, detections)[:2])


@torch.inference_mode()
def detr(runs: Runs) -> None:
    """A detector that was trained on COCO's labels, at 480 px and without tiles. Its F1 is at a score of 0.9."""
    from transformers import pipeline

    detector = pipeline("object-detection", "facebook/detr-resnet-50", device="cpu")
    detector.image_processor.size = {"shortest_edge": 480, "longest_edge": 854}
    for name in TRAINED_ON:
        found: dict[str, Detections] = {}
        for path in sorted((folder_of(name) / "images").iterdir()):
            found[path.name] = []
            for each in detector(str(path), threshold=0.02):
                left, top, right, bottom = each["box"].values()
                if each["label"] in DETR_CLASSES.get(name, (each["label"],)):
                    found[path.name].append(
                        {"bbox": [left, top, right - left, bottom - top], "score": each["score"]}
                    )
        show(f"DETR on {name}: {FIGURES}", box_scores(truth_of(name), found, 0.9))


PARTS = {
    each.__name__: each for each in (fields, scores, tiles, unlike, actors, redrawn, examples, decoding, detr)
}


def cache_sam(folder: Path) -> None:
    """Keeps SAM's embeddings and masks on disk."""

    def computed(sam: Sam, name: str, key: object, given: tuple[Any, ...]) -> Any:
        return methods[name](sam, *given)

    def embed(sam: Sam, images: list[np.ndarray]) -> Any:
        return cached(sam, "embed", (sam.side_px, images), (images,))

    def decode(sam: Sam, embedding: list[torch.Tensor], prompts: np.ndarray) -> Any:
        return cached(sam, "decode", (embedding[-1].cpu().numpy().tobytes(), prompts), (embedding, prompts))

    methods: dict[str, Any] = {"embed": Sam.embed, "decode": Sam.decode}
    cached = joblib.Memory(folder, verbose=0).cache(computed, ignore=["sam", "given"])
    mock.patch.multiple(Sam, embed=embed, decode=decode).start()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("work", type=Path)
    parser.add_argument("parts", nargs="*", default=["fields", "scores", "tiles", "unlike", "actors"])
    parser.add_argument("--name", default="default")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--options", nargs="*", default=[], help="of gwm train; give them their own --name")
    given = parser.parse_args()
    sys.modules["ray"] = None  # type: ignore[assignment]  # its workers would not use the cache
    cache_calls(Backbone, "forward", given.work / "cache", features_of)
    cache_sam(given.work / "cache")
    runs = Runs(given.work, given.work / "runs" / f"{given.name}-{given.seed}", given.seed, given.options)
    for part in given.parts:
        PARTS[part](runs)


if __name__ == "__main__":
    main()
