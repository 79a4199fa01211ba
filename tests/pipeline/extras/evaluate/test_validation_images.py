"""`validation=` of gwm train gives the J of gwm evaluate, in every layout of true masks."""

from pathlib import Path

import cv2
import numpy as np
import pytest

from gwm.common.errors import GwmError
from gwm.config import EvaluateConfig, ReportConfig
from gwm.extras.evaluate import validation_images
from gwm.extras.evaluate.evaluate import evaluate
from gwm.extras.evaluate.layouts import LAYOUTS
from gwm.extras.evaluate.objects.scores import ComparedImage
from gwm.extras.evaluate.validation_images import ValidationImages, _average_precision, _Detections
from gwm_model import ObjectFinder, Segmenter, save_segmenter
from gwm_model.detector.metrics import ap50
from gwm_model.detector.settings import Calibration
from tests.helpers.stages import moving_texture
from tests.helpers.tiny_segmenter import tiny_segmenter


@pytest.fixture
def segmenter(tiny_model: str, without_ray: None, monkeypatch: pytest.MonkeyPatch) -> Segmenter:
    """The tiny model, which also stands in for the built-in one."""
    monkeypatch.setattr(validation_images, "builtin_segmenter", lambda: Segmenter.from_pretrained(tiny_model))
    return Segmenter.from_pretrained(tiny_model)


def write_truth(data: Path, dataset: str, *, is_deep: bool = False) -> None:
    """Two videos of unequal length, or their frames as images. Masks grow from empty ones, and have void pixels."""
    layout = LAYOUTS[dataset]
    for seed, length in enumerate((4, 7)):
        for number, pixels in enumerate(moving_texture(length, 48, 64, seed)):
            name = f"v{seed}/{number}.png" if layout.is_video else f"{'ab'[seed]}{number}.png"
            mask = np.zeros((48, 64), np.uint8)
            mask[:, : 10 * number], mask[:4, : 5 * number] = 1, 255
            files = {layout.frames: pixels.astype(np.uint16) * (4 + number) if is_deep else pixels}
            for folder, values in (
                files | ({layout.annotations: mask} if layout.dense or number % 2 else {})
            ).items():
                (data / folder / name).parent.mkdir(parents=True, exist_ok=True)
                cv2.imwrite(str(data / folder / name), values)


@pytest.mark.parametrize(
    ("dataset", "is_deep"),
    [
        ("images", False),
        ("fbms59", False),
        *(
            pytest.param(*each, marks=pytest.mark.slow)
            for each in (("davis2016", False), ("segtrackv2", False), ("images", True))
        ),
    ],
)
def test_validation_has_the_j_of_evaluate(
    dataset: str, is_deep: bool, segmenter: Segmenter, tiny_model: str, tmp_path: Path
) -> None:
    write_truth(tmp_path, dataset, is_deep=is_deep)
    places = {"data": str(tmp_path), "output": str(tmp_path / "scores"), "model": tiny_model}
    summary = evaluate(EvaluateConfig(dataset=dataset, report=ReportConfig(num_samples=0), **places))
    scores = ValidationImages.open(str(tmp_path)).score(segmenter).scores
    assert 0 < summary["j_mean"] < 1
    assert scores["trained"] == scores["builtin"] == round(summary["j_mean"], 4)
    assert scores["images"] == summary["frames"]


def test_of_many_frames_some_of_each_video_are_scored(
    segmenter: Segmenter, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(validation_images, "MAX_IMAGES", 3)
    write_truth(tmp_path, "davis2016")
    images = ValidationImages.open(str(tmp_path))
    assert [unit.sequence for unit in images.planned] == ["v0", "v1"]
    assert images.score(segmenter).scores["images"] == 3


def test_ground_truth_without_a_frame_to_score_is_refused(segmenter: Segmenter, tmp_path: Path) -> None:
    write_truth(tmp_path, "davis2016")
    for path in tmp_path.rglob("[2-9].png"):
        path.unlink()
    with pytest.raises(GwmError, match=r"validation=.* cannot be used: .* has no frame to score"):
        ValidationImages.open(str(tmp_path))


@pytest.mark.usefixtures("without_ray")
@pytest.mark.parametrize(
    ("dataset", "improves_mask"), [("images", True), ("fbms59", True), ("images", False)]
)
def test_a_model_is_scored_with_its_tiles_if_they_improve_its_masks(
    dataset: str, improves_mask: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tiled = []
    predict_tiled = ObjectFinder._predict_tiled

    def counted(finder, images, *others):
        tiled.extend([finder.tiles] * len(images))
        return predict_tiled(finder, images, *others)

    monkeypatch.setattr(ObjectFinder, "_predict_tiled", counted)
    monkeypatch.setattr(Segmenter, "calibration", Calibration(tiles=2, tiles_improve_mask=improves_mask))
    monkeypatch.setattr(validation_images, "builtin_segmenter", lambda: segmenter)
    segmenter = tiny_segmenter().eval()
    save_segmenter(segmenter, tmp_path / "model")
    write_truth(data := tmp_path / "data", dataset)
    places = {"data": str(data), "output": str(tmp_path / "scores"), "model": str(tmp_path / "model")}
    summary = evaluate(EvaluateConfig(dataset=dataset, report=ReportConfig(num_samples=0), **places))
    assert tiled == [2] * summary["frames"] * improves_mask
    scores = ValidationImages.open(str(data)).score(segmenter).scores
    assert tiled == [2] * 3 * summary["frames"] * improves_mask
    assert scores["trained"] == round(summary["j_mean"], 4)


def test_the_interval_of_ap50_rests_on_nearly_the_same_precision() -> None:
    random = np.random.default_rng(0)
    true = [{"bbox": [20 * n, 0, 10, 10], "iscrowd": 0} for n in range(5)]

    def found() -> list[dict[str, object]]:
        shifts = random.uniform(0, 6, 5)
        return [
            {"bbox": [20 * n + by, 0, 10, 10], "score": random.random() - by / 6}
            for n, by in enumerate(shifts)
        ]

    images = [
        ComparedImage(url="", size_px=(10, 100), true=true, found=found(), has_confidences=True)
        for _ in range(30)
    ]
    assert _average_precision([*map(_Detections.of, images)]) == pytest.approx(ap50(images), abs=0.02)
