"""`gwm distill use_teacher=false` trains the light network on the examples alone."""

import json
import shutil
import sys
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest

import gwm
from gwm.common.errors import GwmError
from gwm.common.fingerprint import result_values
from gwm.common.torch_setup import keeping_torch_settings
from gwm.config import DistillConfig
from gwm.extras.distill import training, training_set
from gwm.extras.distill.plan import checked_examples
from gwm_model.detector import examples
from gwm_model.networks.hub import published_mobilenet
from gwm_model.postprocessing.sam import Outline
from tests.helpers.distillation import run, shapes, summary_of, write_shapes
from tests.helpers.found_objects import scores_of
from tests.helpers.guide_blocks import BLOCKS, EXAMPLES
from tests.helpers.servers import missing_download
from tests.helpers.trainings import no_sam, skip_sam

pytestmark = pytest.mark.usefixtures("without_ray")

BRIEFLY = ("num_steps=5", "batch_size=2", "max_frames=2", "tracking.uri=none")


class LeftHalves:
    """Stands in for SAM, and outlines the left half of each box."""

    def outlines(self, _image: np.ndarray, boxes: np.ndarray) -> list[Outline]:
        return [Outline(np.array([[1, -1]], np.float32), box, 1.0) for box in boxes]


def distill(folder: Path, output: Path, *options: str) -> int:
    return run(
        "distill", folder / "inputs", output, f"examples={folder}/boxes.json", "use_teacher=false", *options
    )


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with `inputs`, the `boxes.json` of three of them, and `new` images with their boxes."""
    try:
        published_mobilenet()
    except OSError as error:
        missing_download(str(error))
    folder = tmp_path_factory.mktemp("light")
    (folder / "boxes.json").write_text(json.dumps(write_shapes(folder / "inputs", range(3))))
    write_shapes(folder / "inputs", range(3, 8))
    truth = write_shapes(folder / "new", range(20, 23))
    (folder / "new/boxes.json").write_text(json.dumps(truth))
    return folder


def test_a_run_that_dies_resumes_to_the_same_detector_and_needs_no_teacher(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    monkeypatch.setattr("gwm_model.networks.segmenter.load_backbone", None)
    monkeypatch.setattr(examples, "load_sam", lambda *_: LeftHalves())
    monkeypatch.setattr(training, "CHECKPOINT_EVERY_STEPS", 2)
    whole, resumed = tmp_path / "whole", tmp_path / "resumed"
    assert distill(folder, whole, *BRIEFLY) == 0

    train_step = training.train_step
    calls = count(1)
    monkeypatch.setattr(
        training, "train_step", lambda *given: sys.exit() if next(calls) == 4 else train_step(*given)
    )
    with pytest.raises(SystemExit):
        distill(folder, resumed, *BRIEFLY)
    stored = training_set.TrainingSet(folder=f"{resumed}/work/pieces", pyramid=None, entries={})
    piece = stored.read("example-000.jpg-0.safetensors").labelled
    left, top, right, bottom = piece.boxes[0].astype(int)
    assert (piece.objects[top:bottom, left:right] == 1).mean() == pytest.approx(0.5, abs=0.1)
    monkeypatch.setattr(examples, "load_sam", None)  # the outlines are stored
    assert distill(folder, resumed, *BRIEFLY, f"validation={folder}/new/boxes.json") == 0
    assert next(calls) - 1 == 4 + 3
    for name in ("segmenter.safetensors", "segmenter.json"):
        assert (resumed / name).read_bytes() == (whole / name).read_bytes()

    summary = summary_of(resumed)
    assert (summary["teacher"], summary["keep_teacher"], summary["labelled_images"]) == (None, False, 3)
    assert summary["seconds_per_image"].keys() == {"detector"}
    assert summary["left_out_examples"]["images"] == 1
    assert "On 3 validation images" in summary["comparison"]
    assert "has not learned even its examples" in summary["warning"]
    assert (resumed / "report.html").read_text().count("data:image/jpeg") == 2
    assert not (resumed / "work").exists()
    assert not (resumed / "teacher").exists()
    capsys.readouterr()
    assert run("status", resumed) == 0
    assert "finished" in capsys.readouterr().out
    assert run("distill", folder / "inputs", resumed, f"examples={folder}/boxes.json", *BRIEFLY) == 1
    assert "use_teacher" in capsys.readouterr().err


def test_one_image_waits_for_sam_trains_with_a_warning_and_the_steps_follow_its_area(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(examples, "load_sam", no_sam)
    monkeypatch.setattr(training, "STEPS_WITHOUT_TEACHER", 1)
    monkeypatch.setattr(training, "USUAL_AREA_PX", 4000)
    (tmp_path / "boxes.json").write_text(json.dumps(write_shapes(tmp_path / "inputs", range(1))))
    assert distill(tmp_path, tmp_path / "detector", *BRIEFLY[1:]) == 1
    assert "only boxes need SAM 2" in capsys.readouterr().err
    monkeypatch.setattr(examples, "load_sam", lambda *_: LeftHalves())
    assert distill(tmp_path, tmp_path / "detector", *BRIEFLY[1:]) == 0
    summary = summary_of(tmp_path / "detector")
    side_px = gwm.load(tmp_path / "detector").object_finder.pyramid.side_px
    assert summary["steps"] == round(side_px / 4000**0.5) > 1
    assert "9 objects in 1 image, which is too little to trust" in summary["warning"]
    assert "left_out_examples" not in summary


@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        ("model=builtin", "give examples="),
        ("examples=boxes.json model=builtin", "model= is for the teacher"),
        ("examples=boxes.json tiles=2 --dry-run", "tiles= is for the teacher"),
    ],
)
def test_options_of_a_teacher_are_refused(
    words: str, sentence: str, folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    monkeypatch.chdir(folder)
    assert run("distill", "inputs", tmp_path / "out", "use_teacher=false", *words.split()) == 1
    assert sentence in capsys.readouterr().err
    assert not (tmp_path / "out").exists()


def test_the_new_options_are_no_part_of_a_default_fingerprint() -> None:
    config = DistillConfig(images="", output="")
    assert not result_values(config).keys() & {"use_teacher", "keep_empty"}
    assert result_values(replace(config, use_teacher=False))["use_teacher"] is False


def test_a_majority_of_empty_examples_is_kept_on_request(tmp_path: Path, capsys: Any) -> None:
    truth = write_shapes(tmp_path / "inputs", range(1))
    truth["images"] += [{"id": number, "file_name": f"empty-{number}.png"} for number in (1, 2)]
    (tmp_path / "boxes.json").write_text(json.dumps(truth))
    config = DistillConfig(
        images=f"{tmp_path}/inputs", output=f"{tmp_path}/out", examples=f"{tmp_path}/boxes.json"
    )
    assert len(checked_examples(config).objects.images) == 1
    assert "gwm distill keep_empty=true" in capsys.readouterr().err
    assert len(checked_examples(replace(config, keep_empty=True)).objects.images) == 3

    truth["images"] += [{"id": number, "file_name": f"empty-{number}.png"} for number in range(3, 201)]
    (tmp_path / "boxes.json").write_text(json.dumps(truth))
    with pytest.raises(GwmError, match="201 labelled images"):
        checked_examples(replace(config, keep_empty=True))


@pytest.fixture(scope="module")
def detector(folder: Path) -> Path:
    """A detector that has learned the discs and squares."""
    with pytest.MonkeyPatch.context() as patch, keeping_torch_settings():
        patch.setitem(sys.modules, "ray", None)
        patch.setattr(examples, "load_sam", skip_sam)
        assert distill(folder, folder / "detector", "num_steps=120", "batch_size=4", "tracking.uri=none") == 0
    return folder / "detector"


@pytest.mark.slow
def test_three_images_teach_the_boxes_and_classes_of_new_ones(
    folder: Path, detector: Path, tmp_path: Path
) -> None:
    scores = scores_of(folder / "new/boxes.json", model=str(detector))
    assert min(scores["ap50"], scores["f1"]) > 0.9
    assert "unfamiliar_images" not in gwm.segment(folder / "new", tmp_path / "objects", model=detector)


@pytest.mark.slow
def test_both_onnx_recipes_of_the_guide_give_the_objects_of_gwm_load(
    detector: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    shutil.copytree(detector, "detector")
    assert run("export", "detector", "detector.onnx") == 0
    assert run("export", "detector", "network.onnx", "format=onnx_network") == 0
    (whole,) = (block.text for block in BLOCKS if '("detector.onnx")' in block.text)
    bare = (EXAMPLES / "opencv_detector.py").read_text()
    find = gwm.load("detector")
    for image in (cv2.resize(shapes(21).image, (701, 533)), shapes(22).image, np.zeros((50, 90, 3), "u1")):
        cv2.imwrite("photo.jpg", image[..., ::-1])
        found = find("photo.jpg")
        assert len(found.boxes) >= 9 * image.any()
        for recipe in (whole, bare):
            names: dict[str, Any] = {}
            exec(recipe, names)
            boxes = np.reshape(names["boxes"], (-1, 4))
            assert len(boxes) == len(found.boxes)
            for box, confidence in zip(found.boxes, found.confidences, strict=True):
                nearest = abs(boxes - box).max(1).argmin()
                assert boxes[nearest] == pytest.approx(box, abs=1)
                assert names["confidences"][nearest] == pytest.approx(confidence, abs=0.02)
