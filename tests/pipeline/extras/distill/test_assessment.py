"""The assessment names the classes that a detector misses or confuses, and survives images that have failed."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from gwm.config import DistillConfig
from gwm.extras.distill import assessment
from gwm.extras.distill.assessment import Assess
from gwm.extras.distill.classes import class_faults, class_warning
from gwm.extras.distill.detector.masks import CompactOutput
from gwm.extras.distill.detector.model import CompactDetector
from gwm.extras.distill.detector.network import CompactNetwork
from gwm.extras.distill.detector.scale import Pyramid
from gwm.extras.distill.report import write_distillation_report
from gwm.extras.distill.teacher import LabelledSample
from gwm.extras.distill.training import INTERIM, TRAINED
from gwm.formats.masks import MaskRow
from gwm.formats.model import write_segmenter
from gwm_model.detector.labels.boxes import BoxExample
from gwm_model.detector.objects import Category, Instance
from gwm_model.images import encode_image
from tests.helpers.written_masks import SIZE, drawn, row_of

WEST, EAST, TAG = CLASSES = Category(1, "west"), Category(2, "east"), Category(3, "tag")
TRUE = {0: WEST, 10: WEST, 20: EAST, 30: EAST, 40: TAG}
"""The objects of every image, by their left edges."""
FOUND = {0: EAST, 10: EAST, 20: EAST, 30: EAST}
INPUTS = [f"input-{number:02d}.jpg" for number in range(32)]
EXAMPLES = [f"example-{number}.jpg" for number in range(3)]


def name_by_place(_backbone: object, labelled: Any) -> Any:
    """Stands for the class probe."""
    return replace(labelled, classes=np.array([CLASSES.index(TRUE[box[0]]) for box in labelled.boxes]))


def assessed(folder: Path, monkeypatch: pytest.MonkeyPatch, failed: Sequence[str] = ()) -> dict[str, Any]:
    """Returns the figures of a detector that finds FOUND in every image, after the teacher has `failed` on some."""
    image = np.zeros((*SIZE, 3), np.uint8)
    for name in (*INPUTS, *EXAMPLES):
        (folder / name).write_bytes(encode_image(image))
    detector = CompactDetector(network=CompactNetwork(3), pyramid=Pyramid(side_px=32), classes=CLASSES)
    for name in (TRAINED, INTERIM):
        write_segmenter(detector, str(folder / name))
    masks = {number: drawn((left, 0, 8, 8)) for number, left in enumerate(TRUE, 1)}
    rows: list[MaskRow] = [
        replace(row_of(name, masks), object_confidences=[0.9, 0.8, 0.7, 0.6, 0.5])
        for name in (*INPUTS, *EXAMPLES)
        if name not in failed
    ]
    found = [replace(Instance.of(drawn((left, 0, 8, 8)), 0.9), category=FOUND[left]) for left in FOUND]
    monkeypatch.setattr(LabelledSample, "rows", lambda _: iter(rows))
    monkeypatch.setattr(CompactOutput, "decode", lambda *_: found)
    monkeypatch.setattr(Assess, "_speeds", lambda *_: {"teacher": 1.0, "detector": 0.1})
    monkeypatch.setattr(assessment, "fit_class_probe", lambda *_: SimpleNamespace(classify=name_by_place))
    monkeypatch.setattr(assessment, "left_out_examples", lambda _: EXAMPLES[-1:])

    boxes = np.array([[left, 0.0, left + 8, 8] for left in TRUE])
    nothing = np.zeros((0, 4))
    example = BoxExample(image, boxes, [None] * 5, nothing, nothing, [each.name for each in TRUE.values()])
    sample = LabelledSample(
        folder=str(folder),
        titles={name: name for name in INPUTS},
        examples=dict.fromkeys(EXAMPLES, example),
        labels=object(),
        shards=[],
    )
    plan = SimpleNamespace(
        config=DistillConfig(images="", output=""),
        uses_motion=False,
        work_url=lambda name: str(folder / name),
    )
    teacher = SimpleNamespace(url=str(folder), segmenter=lambda _: SimpleNamespace(backbone=object()))
    stage = Assess(plan, teacher)
    stage._device = "cpu"
    (result,) = stage.work(sample)
    return {"class_names": [each.name for each in CLASSES], **result.figures}


def test_each_class_is_scored_and_the_failed_ones_are_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    summary = assessed(tmp_path, monkeypatch)
    for key, num_images in {"left_out_examples": 1, "agreement": 4, "training_examples": 3}.items():
        classes = summary[key]["classes"]
        assert classes["west"]["taken_for"] == {"east": 2 * num_images}
        assert [scores["matched_objects"] for scores in classes.values()] == [0, 2 * num_images, 0]
    assert class_faults(summary) == {
        "missed_classes": ["west", "tag"],
        "confused_classes": [["west", "east"]],
    }
    assert "takes west for east (8 of 8 in the held-out images)" in class_warning(summary)
    assert "tag (0 of 3 in the examples that it has learned)" in class_warning(summary)

    rest = {"labelled_images": 32, "teacher": "t", "steps": 1, "comparison": "", "most_different": []}
    (tmp_path / "metrics.json").write_text("[]")
    write_distillation_report(str(tmp_path), "inputs", summary | rest)
    assert "takes west for east" in (tmp_path / "report.html").read_text()


def test_a_failed_image_costs_only_itself(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    held_out, trained_on, left_out = INPUTS[4], INPUTS[0], EXAMPLES[-1]
    summary = assessed(tmp_path, monkeypatch, failed=[held_out, trained_on, left_out])
    assert (summary["agreement"]["images"], summary["training_examples"]["images"]) == (3, 2)
    assert "left_out_examples" not in summary


def of_west(matched: int, true: int) -> dict[str, Any]:
    return {"classes": {"west": {"matched_objects": matched, "true_objects": true, "taken_for": {}}}}


@pytest.mark.parametrize(
    ("figures", "is_missed"),
    [
        ({"validation": of_west(9, 9), "training_examples": of_west(0, 3)}, False),
        ({"validation": of_west(1, 1), "agreement": of_west(1, 30)}, True),
        ({"left_out_examples": of_west(9, 9), "training_examples": of_west(0, 27)}, True),
        ({"left_out_examples": of_west(0, 1), "training_examples": of_west(3, 3)}, False),
        ({"agreement": {"ap50": 0.9}}, False),
    ],
)
def test_a_class_is_judged_on_the_best_evidence(figures: dict[str, Any], is_missed: bool) -> None:
    assert class_faults({"class_names": ["west"], **figures})["missed_classes"] == ["west"] * is_missed
