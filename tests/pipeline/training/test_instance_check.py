"""A head is scored on labels in which it had no say, so that its false objects cannot make it look good."""

from types import SimpleNamespace

import numpy as np
import pytest

from gwm.config import ReportConfig, TrainConfig
from gwm.formats.instance_record import InstanceRecord
from gwm.training import instance_check
from gwm.training.instance_labels import Labels
from gwm_model.config import MIN_CONFIDENCE
from gwm_model.detector.labels.image import IGNORED, LabelledImage
from gwm_model.detector.labels.sam import Outlines, labels_for_scoring
from gwm_model.detector.objects import Instance
from gwm_model.detector.settings import Calibration, HeadSettings
from tests.helpers.squares import crop_of, squares

MOVING = (10, 10, 20)
ELSEWHERE = [(left, top, 10) for left in (40, 60, 80) for top in (40, 70)]
Found = dict[tuple[int, int, int], float]
"""The confidence of each square that the head detects."""


def scored_frame(outlined: np.ndarray) -> LabelledImage:
    """A crop in which one square moves, with SAM's outlines of it."""
    crop = crop_of(squares(MOVING))
    return LabelledImage.of_masks(crop.image, labels_for_scoring(crop, Outlines(outlined, [])).objects)


def checked(
    monkeypatch: pytest.MonkeyPatch, *images: tuple[LabelledImage, Found]
) -> tuple[InstanceRecord, float]:
    """The record and the threshold of a head that detects these squares."""
    detections = iter(
        [Instance.of(squares(square) > 0, confidence) for square, confidence in found.items()]
        for _, found in images
    )
    monkeypatch.setattr(instance_check, "detect_in_frame", lambda *_: next(detections))
    head = SimpleNamespace(settings=HeadSettings.for_labels("sam2", Calibration()))
    loader = SimpleNamespace(config=TrainConfig(flow="", output="", report=ReportConfig(num_samples=0)))
    labels = Labels([*range(len(images))], [frame for frame, _ in images], [])
    record = instance_check.calibrate_head(head, None, labels, loader, InstanceRecord(labels="sam2"))
    return record, head.settings.calibration.threshold


def test_a_head_with_only_false_objects_is_warned_of_and_keeps_its_threshold(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    record, threshold = checked(monkeypatch, (scored_frame(squares(MOVING)), dict.fromkeys(ELSEWHERE, 0.6)))
    assert (record.ap50, threshold) == (0, MIN_CONFIDENCE)
    assert "do not trust its objects" in record.warning()


def test_objects_at_rest_neither_help_nor_harm(monkeypatch: pytest.MonkeyPatch) -> None:
    frame = scored_frame(squares(MOVING))
    alone = checked(monkeypatch, (frame, {MOVING: 0.7}))
    assert alone[0].ap50 == 1
    assert checked(monkeypatch, (frame, {MOVING: 0.7} | dict.fromkeys(ELSEWHERE, 0.9))) == alone


def test_false_objects_in_an_empty_crop_raise_the_threshold(monkeypatch: pytest.MonkeyPatch) -> None:
    full = scored_frame(squares(MOVING)), {MOVING: 0.7}
    empty = scored_frame(IGNORED * squares(MOVING)), {MOVING: 0.5}
    assert checked(monkeypatch, full)[1] < 0.5 < checked(monkeypatch, full, empty)[1]


def test_a_head_takes_the_tiles_whose_boxes_fit_the_motion(monkeypatch: pytest.MonkeyPatch) -> None:
    def detect(_extractor: None, _frame: LabelledImage, tiles: int | None = None) -> list[Instance]:
        left, top, side = MOVING
        too_small = (tiles or head.settings.calibration.tiles) == 2
        return [Instance.of(squares((left, top, side // 2) if too_small else MOVING) > 0, 0.8)]

    monkeypatch.setattr(instance_check, "detect_in_frame", detect)
    head = SimpleNamespace(settings=HeadSettings.for_labels("sam2", Calibration(tiles=2)))
    loader = SimpleNamespace(config=TrainConfig(flow="", output="", report=ReportConfig(num_samples=0)))
    labels = Labels([*range(8)], [scored_frame(squares(MOVING))] * 8, [])
    record = instance_check.calibrate_head(head, None, labels, loader, InstanceRecord(labels="sam2"))
    assert (head.settings.calibration.tiles, record.ap50, record.tile_scores) == (1, 1, [(1, 1), (2, 0)])
