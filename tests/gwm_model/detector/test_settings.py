"""A model keeps the decoding with which it was saved, and an older one keeps the decoding that it had."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from gwm.formats.instance_record import read_instance_record
from gwm_model import load_segmenter, save_segmenter
from gwm_model.detector.settings import Calibration, DecodingSettings, HeadSettings
from gwm_model.networks.segmenter import read_description
from tests.helpers.paths import TESTS
from tests.helpers.tiny_segmenter import tiny_segmenter

SETTINGS = HeadSettings(
    labels="sam2", calibration=Calibration(threshold=0.2, tiles=3), decoding=DecodingSettings(nms_iou=0.5)
)


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> Path:
    segmenter = tiny_segmenter()
    segmenter.instance_head.settings = SETTINGS
    folder = tmp_path_factory.mktemp("model")
    save_segmenter(segmenter, folder)
    return folder


def test_a_model_stores_its_labels_and_its_decoding(saved: Path) -> None:
    segmenter = load_segmenter(saved, "meta")
    assert segmenter.head_settings == SETTINGS
    assert segmenter.default_tiles == 3


@pytest.mark.parametrize(
    ("calibration", "labels", "nms_iou", "min_box_likeness"),
    [
        ({}, "components", 0.33, 0.46),
        ({"tiles": 2, "threshold": 0.2}, "components", 0.33, 0.46),
        ({"tiles": 2, "object_px": 60.0}, "sam2", 0.3, 0.5),
        ({"object_px": 60.0, "voted_share": 0.75}, "examples", 0.33, 0.46),
    ],
)
def test_an_older_model_keeps_its_decoding(
    calibration: dict[str, Any], labels: str, nms_iou: float, min_box_likeness: float
) -> None:
    settings = HeadSettings.from_description({"calibration": calibration})
    assert settings.calibration == replace(Calibration(), **calibration)
    assert settings.labels == labels
    assert (settings.decoding.nms_iou, settings.decoding.min_box_likeness) == (nms_iou, min_box_likeness)


@pytest.mark.parametrize(
    "detector",
    [
        {"labels": "other", "decoding": {}},
        {"labels": "sam2"},
        {"labels": "sam2", "decoding": {"nms_iou": 0}},
        {"labels": "sam2", "decoding": {"min_score": "low"}},
    ],
)
def test_damaged_settings_are_refused(detector: dict[str, Any], saved: Path, tmp_path: Path) -> None:
    description = json.loads((saved / "segmenter.json").read_text())
    (tmp_path / "segmenter.json").write_text(json.dumps(description | {"detector": detector}))
    with pytest.raises(ValueError, match="does not describe a segmenter"):
        load_segmenter(tmp_path)


def test_the_description_and_the_record_of_a_model_of_043925b6_are_read() -> None:
    folder = TESTS / "released/043925b6/model"
    description = json.loads((folder / "segmenter.json").read_text())
    settings = HeadSettings.from_description(description)
    assert read_description(folder).config.architecture == "residual"
    assert settings.description()["calibration"] == description["calibration"] | {"tiles_improve_mask": True}
    assert settings.labels == read_instance_record(str(folder)).labels == "components"
