"""Heads that really learn, from a video and from boxes, find the true boxes, and the same ones however they are run."""

import asyncio
import json
import runpy
import shutil
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import av
import cv2
import numpy as np
import pyarrow as pa
import pytest
import torch

import gwm
from gwm.adaptation.examples.fitting import without_examples
from gwm.cli.main import main
from gwm.commands.export import export
from gwm.commands.segment_plan import plan_segment
from gwm.commands.train import train
from gwm.common.errors import GwmError
from gwm.config import ExportConfig, SegmentConfig
from gwm.extras.demo.scenes import render_scene, write_video
from gwm.extras.evaluate.validation_images import ValidationImages
from gwm.formats.instance_record import UNCHECKED
from gwm.formats.model import Model
from gwm.formats.record import read_record
from gwm.formats.rle import encode_mask
from gwm.tracking.mlflow_models import _save
from gwm.tracking.registered_model import copy_segmenter
from gwm.training import instances
from gwm_model import load_segmenter, save_segmenter
from gwm_model.config import MIN_CONFIDENCE
from gwm_model.detector import examples
from gwm_model.detector.labels.image import LabelledImage
from gwm_model.networks.segmenter import general_segmenter
from gwm_model.postprocessing.boxes import ious
from tests.helpers import default_model
from tests.helpers.discs import discs_and_squares
from tests.helpers.found_objects import objects_of, rows_of, scores_of
from tests.helpers.guide_blocks import EXAMPLES
from tests.helpers.stages import StagesOfPrepare
from tests.helpers.tiny_segmenter import served
from tests.helpers.trainings import skip_sam

NO_REPORT = {"report": {"num_samples": 0}}
INPUT_PX = 140
SIDE_PX = 276
RADIUS_PX = 15
NUM_DISCS = {"examples": (5, 3, 4, 0), "new": (6, 2, 0)}
"""The number of discs in each image of two folders."""


def assert_finds(true_boxes: np.ndarray, found_boxes: np.ndarray, min_iou: float) -> None:
    assert len(found_boxes) == len(true_boxes)
    assert (ious(true_boxes, found_boxes).max(1, initial=0) > min_iou).all()


def assert_is_calibrated(model: Path, image: np.ndarray) -> None:
    """The model has a threshold of its own, and scales the odds of each score by it."""
    finder = gwm.load(model, min_confidence=0)
    head = finder.object_finder.segmenter.instance_head
    threshold = head.settings.calibration.threshold
    assert threshold != MIN_CONFIDENCE
    confidences = finder(image).confidences
    head.settings = head.settings.calibrated(threshold=MIN_CONFIDENCE)
    scores = finder(image).confidences

    def odds(probability: Any) -> Any:
        return probability / (1 - probability)

    assert odds(confidences[0]) / odds(MIN_CONFIDENCE) == pytest.approx(
        odds(scores[0]) / odds(threshold), rel=0.02
    )


def test_a_head_learns_the_true_boxes_from_a_short_video(
    dinov2_weights: str, tmp_path: Path, without_ray: None, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    monkeypatch.setattr(instances, "ROUNDS", replace(instances.ROUNDS, num_composites=96))
    size = {"height_px": 112, "width_px": 168}
    ground = render_scene(1, num_frames=1, num_objects=0, **size).frames[0]

    def with_discs(*centres: Sequence[float]) -> LabelledImage:
        objects = np.zeros(ground.shape[:2], np.int32)
        for number, centre in enumerate(np.rint(centres).astype(int).tolist(), 1):
            cv2.circle(objects, centre, 14, number, cv2.FILLED)
        image = ground.copy()
        for number, (x, y) in enumerate(centres, 1):
            rows, columns = np.nonzero(objects == number)
            image[rows, columns] = np.where(
                np.hypot(columns - x, rows - y)[:, None] < 7, (250, 240, 60), (230, 40, 40)
            )
        return LabelledImage.of_masks(image, objects)

    stages = StagesOfPrepare(tmp_path)
    (tmp_path / "videos").mkdir()
    frames = [
        with_discs((22 + 4 * time, 25 + time / 2), (146 - 4 * time, 88 - time / 4)).image
        for time in range(0, 32, 2)
    ]
    write_video(tmp_path / "videos/a.mp4", np.stack(frames))
    flow = stages.config(decode={"clip_frames": 16})
    stages.run(flow)
    options = "segmenter.height_px=84", "segmenter.width_px=126", "num_steps=4", "instance_steps=300"
    summary = train(default_model.training(flow.output, tmp_path / "model", *options, "report.num_samples=0"))
    assert summary["instances"]["held_out_ap50"] > 0.8
    assert UNCHECKED in capsys.readouterr().err

    find = gwm.load(tmp_path / "model", precision="float32")
    touching = with_discs((50, 50), (77, 54), (135, 70))  # in the video, they never do
    # After so short a training, the seam between the two may get a fourth box, of lower confidence.
    assert_finds(touching.boxes, find(touching.image).boxes[:3], 0.6)
    apart = with_discs((40, 50), (90, 54), (135, 70))
    assert_finds(apart.boxes, find(apart.image).boxes, 0.6)
    assert not len(find(ground).boxes)
    assert_is_calibrated(tmp_path / "model", touching.image)


class Fitted(NamedTuple):
    """A folder with `examples` and `new` images and their boxes, and what `gwm segment` has made of the new ones."""

    folder: Path
    summary: dict[str, Any]
    rows: list[dict[str, Any]]

    @property
    def model(self) -> Path:
        return self.folder / "out/model"

    @property
    def images(self) -> list[Path]:
        return sorted((self.folder / "new").glob("*.png"))


def write_discs(folder: Path, first_seed: int) -> None:
    """Writes images with their `boxes.json`."""
    folder.mkdir()
    coco: dict[str, list[Any]] = {"images": [], "annotations": [], "categories": [{"id": 1, "name": "disc"}]}
    for seed, num_discs in enumerate(NUM_DISCS[folder.name], first_seed):
        drawn = discs_and_squares(seed, side_px=SIDE_PX, radius_px=RADIUS_PX, num_discs=num_discs)
        name = f"{'abcdefgh'[seed]}.png"
        cv2.imwrite(str(folder / name), drawn.image[..., ::-1])
        coco["images"].append({"id": seed, "file_name": name})
        for left, top, right, bottom in drawn.discs.tolist():
            bbox = [left, top, right - left, bottom - top]
            coco["annotations"].append({"image_id": seed, "category_id": 1, "bbox": bbox})
    (folder / "boxes.json").write_text(json.dumps(coco))


@pytest.fixture(scope="module")
def fitted(dinov2_weights: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fitted]:
    folder = tmp_path_factory.mktemp("discs")
    write_discs(folder / "examples", 0)
    write_discs(folder / "new", 4)
    start = general_segmenter()
    start.config = replace(start.config, height_px=INPUT_PX, width_px=INPUT_PX)
    save_segmenter(start, folder / "start")
    num_threads = torch.get_num_threads()
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "ray", None)
        patch.setattr(examples, "FIT", replace(examples.FIT, num_composites=160, num_steps=260))
        patch.setattr(examples, "load_sam", skip_sam)  # ellipses suit discs
        summary = gwm.segment(
            folder / "new",
            folder / "out",
            model=folder / "start",
            examples=folder / "examples/boxes.json",
            write_objects=True,
            **NO_REPORT,
        )
        yield Fitted(folder, summary, rows_of(folder / "out"))
    torch.set_num_threads(num_threads)


def test_a_head_learns_the_true_boxes_from_examples_and_announces_what_it_delivers(fitted: Fitted) -> None:
    delivered = scores_of(fitted.folder / "new/boxes.json", masks=str(fitted.folder / "out"))
    assert min(delivered["ap50"], delivered["precision"], delivered["recall"]) > 0.85
    assert delivered["ap"] > 0.5
    assert fitted.summary["examples"]["ap50_after"] == pytest.approx(delivered["ap50"], abs=0.25)
    record = read_record(str(fitted.folder / "out"))
    assert record.number("tiles") == load_segmenter(fitted.model, "meta").default_tiles == 2
    assert record.class_name == "disc"
    assert_is_calibrated(fitted.model, cv2.imread(str(fitted.images[0]), cv2.IMREAD_COLOR_RGB))


def test_a_calibrated_model_of_small_objects_gives_the_same_objects_everywhere(
    fitted: Fitted, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import mlflow

    expected = [*map(objects_of, fitted.rows)]
    files = [image.read_bytes() for image in fitted.images]

    with av.open(str(tmp_path / "lossless.mkv"), "w") as video:
        stream = video.add_stream("ffv1", rate=30, width=SIDE_PX, height=SIDE_PX, pix_fmt="bgr0")
        for image in fitted.images:
            video.mux(stream.encode(av.VideoFrame.from_ndarray(cv2.imread(str(image)), "bgr24")))
        video.mux(stream.encode())
    options = {"model": fitted.model, "write_objects": True, "write_files": False, **NO_REPORT}
    gwm.segment(tmp_path / "lossless.mkv", tmp_path / "frames", **options)
    assert [sorted(objects_of(row)) for row in rows_of(tmp_path / "frames")] == [*map(sorted, expected)]

    find = gwm.load(fitted.model)
    for found, objects in zip(find(fitted.images), expected, strict=True):
        assert found.confidences == pytest.approx([confidence for confidence, _, _ in objects])
        assert (found.boxes - [0, 0, 1, 1]).tolist() == [box for _, box, _ in objects]
        assert [*map(encode_mask, found.masks)] == [rle for _, _, rle in objects]
    added = gwm.AddMasks(fitted.model)(pa.table({"image": files}))
    assert [*map(objects_of, added.to_pylist())] == expected

    described = [
        [
            {"box": [x1, y1, x2 - x1 + 1, y2 - y1 + 1], "confidence": confidence, "mask_rle": rle.decode()}
            for confidence, (x1, y1, x2, y2), rle in objects
        ]
        for objects in expected
    ]
    assert asyncio.run(served(find, files[0]))["objects"] == described[0]
    monkeypatch.setattr(sys, "path", [*sys.path])  # MLflow adds the code of a model that it loads
    _save(tmp_path / "logged", fitted.model, {})
    answers = mlflow.pyfunc.load_model(str(tmp_path / "logged")).predict([{"image": file} for file in files])
    assert [answer["objects"] for answer in answers] == described

    # With these very objects as the truth, any other box would lower the AP.
    export(
        ExportConfig(
            format="coco", masks=str(fitted.folder / "out"), output=str(tmp_path / "same/boxes.json")
        )
    )
    for image in fitted.images:
        shutil.copy(image, tmp_path / "same")
    scores = scores_of(tmp_path / "same/boxes.json", model=str(fitted.model))
    assert (scores["ap"], scores["mask_ap"], scores["f1"]) == pytest.approx((1, 1, 1))
    assert scores["examples_left_out"] == 0
    validated = ValidationImages.open(str(tmp_path / "same/boxes.json")).score(load_segmenter(fitted.model))
    assert (validated.metrics["validation_ap_trained"], validated.metrics["validation_f1_trained"]) == (1, 1)


def test_only_the_objects_of_the_head_get_the_name_of_its_class(fitted: Fitted, tmp_path: Path) -> None:
    gwm.segment(fitted.images[0], tmp_path, model=fitted.model, **NO_REPORT)
    assert not read_record(str(tmp_path)).class_name


def test_evaluate_does_not_score_an_example_even_under_another_name(fitted: Fitted, tmp_path: Path) -> None:
    coco = json.loads((fitted.folder / "examples/boxes.json").read_text())
    coco["images"] = [{"id": 0, "file_name": "copy.png"}]
    coco["annotations"] = [annotation for annotation in coco["annotations"] if annotation["image_id"] == 0]
    (tmp_path / "set").mkdir()
    (tmp_path / "set/boxes.json").write_text(json.dumps(coco))
    shutil.copy(fitted.folder / "examples/a.png", tmp_path / "set/copy.png")
    gwm.segment(
        tmp_path / "set/copy.png", tmp_path / "masks", model=fitted.model, write_objects=True, **NO_REPORT
    )
    for scored in ({"model": str(fitted.model)}, {"masks": str(tmp_path / "masks")}):
        with pytest.raises(GwmError, match="were examples of the model"):
            scores_of(tmp_path / "set/boxes.json", **scored)


def test_a_fit_is_refused_if_it_cannot_start_from_the_model_before_its_examples(
    fitted: Fitted, tmp_path: Path
) -> None:
    assert not without_examples(Model.open(str(fitted.model))).finds_instances
    copy = copy_segmenter(str(fitted.model), str(tmp_path / "registered"))
    with pytest.raises(GwmError, match="lacks the folder without-examples"):
        without_examples(Model.open(copy))


def test_examples_that_cannot_apply_to_videos_are_warned_of_before_the_fit(
    fitted: Fitted, make_video: Any, tmp_path: Path, capsys: Any
) -> None:
    config = SegmentConfig(
        images=str(make_video("clip.mp4", num_frames=4)),
        output=str(tmp_path / "out"),
        model=str(fitted.model),
        write_objects=True,
        fast_path=True,
    )
    assert "class_name" not in plan_segment(config).job.values
    plan_segment(replace(config, examples=str(fitted.folder / "examples/boxes.json")))
    assert "examples= has no effect on videos, because with fast_path=true" in capsys.readouterr().err


@pytest.mark.slow
def test_the_recipes_for_onnx_give_the_objects_of_the_model(
    fitted: Fitted, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    monkeypatch.chdir(tmp_path)
    shutil.copytree(fitted.model, "model")
    # A graph has no tiles, so the discs get the size that they have in a tile.
    drawn = discs_and_squares(9, side_px=INPUT_PX, radius_px=RADIUS_PX, num_discs=4)
    cv2.imwrite("photo.jpg", drawn.image[..., ::-1])
    assert main(["export", "model", "model.onnx"]) == 1
    assert "finds its small objects in 2 x 2 tiles" in capsys.readouterr().err
    assert main(["export", "model", "model.onnx", "tiles=1"]) == 0
    names = runpy.run_path(str(EXAMPLES / "onnx_segmenter.py"))
    expected = gwm.load("model", tiles=1, precision="float32")("photo.jpg")
    assert_finds(drawn.discs, expected.boxes, 0.4)
    assert [found.confidence for found in names["objects"]] == pytest.approx(expected.confidences, abs=0.01)
    assert np.array([found.box for found in names["objects"]]) == pytest.approx(expected.boxes, abs=1)
    rough = names["boxes"]
    rough_corners = np.hstack([rough[:, :2], rough[:, :2] + rough[:, 2:]])
    assert (ious(drawn.discs, rough_corners).max(1) > 0.3).all()
    assert len(rough) <= 2 * len(drawn.discs)  # plain suppression may leave a second box on a disc
