"""`gwm evaluate` for a model with classes: pycocotools' scores, classes that one side lacks, and the report."""

import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pycocotools.coco import COCO
from pycocotools.cocoeval import COCOeval

from gwm.cli.final_summary import result_lines
from gwm.labels.truth.objects import corners_of
from gwm_model.detector.objects import Category
from tests.helpers import tour
from tests.helpers.classes import CLASSES, masks_with_classes, row_with_classes
from tests.helpers.written_masks import SIZE

pytestmark = pytest.mark.usefixtures("without_ray")

BOXES = [(left, top, 12, 12) for left in (1, 16, 31, 46) for top in (2, 22)]
CAR, TRUCK, VAN = VEHICLES = Category(1, "car"), Category(2, "truck"), Category(3, "<van>")


def scored(folder: Path, truth: dict[str, Any], *options: str) -> dict[str, Any]:
    file = folder / "my photos/truth.json"
    file.write_text(json.dumps(truth))
    words = f"output={folder}/scores", "tracking.uri=none", "report.num_samples=0", *options
    answer = tour.answer("evaluate", f"{folder}/masks", str(file), *words)
    assert answer.code == 0, answer.err
    return answer.summary


def test_each_class_has_the_scores_of_pycocotools_on_the_export(tmp_path: Path) -> None:
    """Boxes are shifted, missed and confused at random, and half of each image is a crowd of one class."""
    random = np.random.default_rng(0)
    rows, annotations = [], []
    for image_id in range(1, 13):
        found = []
        annotations.append({"image_id": image_id, "category_id": 2, "bbox": [0, 0, 30, 40], "iscrowd": 1})
        for left, top, width, height in BOXES:
            true, other = (CLASSES[index] for index in random.integers(3, size=2))
            shifted = [left + int(random.integers(3)), top + int(random.integers(4)), width, height]
            if random.random() < 0.8:
                annotations.append(
                    {"image_id": image_id, "category_id": true.id, "bbox": shifted, "iscrowd": 0}
                )
            if random.random() < 0.9:
                found.append(
                    ((left, top, width, height), true if random.random() < 0.7 else other, random.random())
                )
        rows.append(row_with_classes(f"{image_id}.jpg", found))
    for number, annotation in enumerate(annotations, 1):
        annotation.update(id=number, area=1, segmentation=[corners_of(annotation["bbox"])])
    exported = json.loads(masks_with_classes(tmp_path, rows).exported("coco").read_text())
    summary = scored(tmp_path, exported | {"annotations": annotations})

    truth = COCO(str(tmp_path / "my photos/truth.json"))

    def precisions(kind: str, *, by_class: bool = True) -> np.ndarray:
        evaluation = COCOeval(truth, truth.loadRes(exported["annotations"]), kind)
        evaluation.params.useCats = by_class
        evaluation.evaluate()
        evaluation.accumulate()
        return evaluation.eval["precision"][:, :, :, 0, -1].mean(1)

    for kind, key in {"bbox": "ap", "segm": "mask_ap"}.items():
        by_iou = precisions(kind)
        for name, expected in {key: by_iou.mean(0), f"{key}50": by_iou[0]}.items():
            assert [summary["classes"][category.name][name] for category in CLASSES] == pytest.approx(
                expected
            )
            assert summary[name] == pytest.approx(expected.mean())
    assert summary["ap50_without_classes"] == pytest.approx(precisions("bbox", by_class=False)[0, 0])
    assert 0.2 < summary["ap50"] < summary["ap50_without_classes"]
    assert "warning" not in summary


def vehicles(folder: Path, labels: Sequence[str], *options: str) -> dict[str, Any]:
    """Scores two cars, a truck, a van and a doubtful truck against these labels of the same boxes."""
    found = [*zip(BOXES[:5], (CAR, CAR, TRUCK, VAN, TRUCK), (0.9, 0.8, 0.7, 0.6, 0.1), strict=True)]
    masks_with_classes(folder, [row_with_classes("a.jpg", found)], VEHICLES)
    shapes = [
        {"label": label, "shape_type": "rectangle", "points": [[left, top], [left + width, top + height]]}
        for label, (left, top, width, height) in zip(labels, BOXES, strict=False)
    ]
    truth = {"imagePath": "a.jpg", "imageHeight": SIZE[0], "imageWidth": SIZE[1], "shapes": shapes}
    return scored(folder, truth, *options)


def test_classes_are_paired_by_name_and_the_report_shows_their_confusion(tmp_path: Path) -> None:
    summary = vehicles(tmp_path, ["CAR", "Truck", "Truck", "bus", "Truck"], "report.num_samples=1")
    counts = {name: (row["true_objects"], row["found_objects"]) for name, row in summary["classes"].items()}
    assert counts == {"CAR": (1, 2), "Truck": (3, 1), "<van>": (0, 1), "bus": (1, 0)}
    assert summary["ap50"] == pytest.approx((1 + 2 / 3 + 0) / 3, abs=0.01)
    assert summary["classes"]["<van>"]["ap50"] is None
    assert summary["precision"] == 0.5
    assert (summary["classes_only_in_model"], summary["classes_only_in_truth"]) == (["<van>"], ["bus"])
    assert "Only the model has the class <van>." in summary["warning"]
    assert "AP50: bus 0.0, Truck 66.3" in result_lines(summary | {"warning": ""}, "masks", "scores", 1)[1]

    page = (tmp_path / "scores/report.html").read_text()
    assert "<van>" not in page
    matrix = page.partition("Confusion matrix")[2].partition("</table>")[0]
    rows = ["".join(re.findall(r"<td>(\d)", row)) for row in matrix.split('scope="row"')[1:]]
    assert rows == ["10000", "11001", "00000", "00100", "0000"]


def test_classes_that_are_not_chosen_count_on_neither_side(tmp_path: Path) -> None:
    summary = vehicles(tmp_path, ["car", "__ignore__", "truck", "bus"], "classes=[Car]")
    assert [*summary["classes"]] == ["car"]
    assert summary["f1"] == 1
    assert "warning" not in summary


def test_truth_without_a_class_of_the_model_is_scored_without_classes(tmp_path: Path) -> None:
    summary = vehicles(tmp_path, 5 * ["object"], "report.num_samples=1")
    assert summary["ap50"] == summary["ap50_without_classes"] == pytest.approx(1)
    assert "classes are disregarded" in summary["warning"]
