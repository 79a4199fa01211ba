"""Objects with confidences in mask shards: their exports, their scores against true boxes, and their pictures."""

import base64
import json
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import cv2
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pycocotools.coco import COCO
from pycocotools.cocoeval import COCOeval

from gwm.cli.final_summary import result_lines
from gwm.commands.export import WITH_OBJECTS, export
from gwm.common.errors import GwmError
from gwm.common.fingerprint import result_values
from gwm.config import DecodeLimits, ExportConfig, SegmentConfig
from gwm.extras.evaluate.objects.truth import find_object_truth
from gwm.formats.comparison import NEW_SCENE_MARGIN, suggested_threshold
from gwm.formats.dataset import Dataset
from gwm.formats.masks import MaskRow, mask_table
from gwm.formats.objects import ObjectList
from gwm.media.frames import FrameList
from gwm.media.pictures import BOX_COLOUR
from gwm.report.draw import draw_samples
from gwm.report.page import Sample
from gwm.tracking.mlflow_logger import MlflowLogger
from tests.helpers.scored_objects import HEIGHT, SIZE, WIDTH, Box, corners, drawn, row_of, scored

pytestmark = pytest.mark.usefixtures("without_ray")

FOUND: dict[str, dict[Box, float]] = {
    "a.png": {(10, 10, 20, 20): 0.9, (30, 10, 20, 16): 0.6, (70, 50, 10, 10): 0.5, (10, 50, 20, 20): 0.2},
    "b.png": {(40, 40, 30, 20): 0.8, (2, 2, 6, 6): 0.7},
    "c.png": {},
}
"""Left, top, width and height of each object, with its confidence."""
TRUE: dict[str, list[Box]] = {
    "a.png": [(10, 10, 20, 20), (30, 10, 20, 19), (10, 50, 20, 20)],
    "b.png": [(40, 40, 30, 29)],
    "c.png": [(5, 5, 10, 10)],
}
CROWD = 0, 0, 20, 20
"""In b.png, around its second object."""


@pytest.fixture(autouse=True)
def _untracked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MLFLOW_TRACKING_URI", "none")


ROWS = [row_of(*each) for each in FOUND.items()]


def write_masks(
    folder: Path,
    rows: Sequence[MaskRow] = ROWS,
    *,
    confidences: bool = True,
    objects: bool = True,
    **options: Any,
) -> str:
    """Writes the images into `folder/images`, and their masks as `gwm segment` does."""
    (folder / "images").mkdir(exist_ok=True)
    for name in FOUND:
        cv2.imwrite(str(folder / "images" / name), np.full((*SIZE, 3), 90, np.uint8))
    url = str(folder / "masks")
    config = SegmentConfig(
        images=str(folder / "images"), model="m", output=url, write_objects=objects, **options
    )
    dataset = Dataset.open(url, kind="masks", values=result_values(config))
    dataset.write_shard(
        "u0", mask_table(rows, source="a.png", segments=False, objects=objects, confidences=confidences)
    )
    return url


def exported(masks: str, format_: str, **options: Any) -> Path:
    output = Path(masks).parent / f"exported-{format_}"
    export(ExportConfig(format=format_, masks=masks, output=str(output), **options))
    return output


def test_each_format_has_the_confidences_even_where_the_mask_is_empty(tmp_path: Path) -> None:
    masks = write_masks(tmp_path)
    wanted = [(list(box), score) for objects in FOUND.values() for box, score in objects.items()]
    scores = [score for _, score in wanted]
    annotations = json.loads(exported(masks, "coco").read_text())["annotations"]
    assert [(each["bbox"], each["score"]) for each in annotations] == wanted
    tasks = json.loads(exported(masks, "label_studio").read_text())
    assert [each["score"] for task in tasks for each in task["predictions"][0]["result"]] == scores
    lines = exported(masks, "prompts").read_text().splitlines()
    assert [json.loads(line)["confidence"] for line in lines] == scores
    cvat = ElementTree.parse(exported(masks, "cvat"))
    assert cvat.findtext("meta/task/labels/label/attributes/attribute/name") == "confidence"
    assert [
        float(each.text or "") for each in cvat.iterfind("image/mask/attribute[@name='confidence']")
    ] == scores
    labels = exported(masks, "yolo_boxes") / "labels"
    assert (labels / "b.png.txt").read_text() == "0 0.55 0.625 0.3 0.25\n0 0.05 0.0625 0.06 0.075\n"
    assert (labels / "c.png.txt").read_text() == ""


@pytest.mark.parametrize("format_", WITH_OBJECTS)
def test_min_confidence_exports_what_a_stricter_run_would(
    format_: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gwm.extras.export.model_name.THRESHOLDS", ())  # or the metadata would name it

    def content(name: str, rows: Sequence[MaskRow], **options: Any) -> list[bytes]:
        (tmp_path / name).mkdir()
        output = exported(write_masks(tmp_path / name, rows), format_, **options)
        return [path.read_bytes() for path in sorted([output, *output.rglob("*")]) if path.is_file()]

    confident = [row_of(name, {box: c for box, c in own.items() if c >= 0.6}) for name, own in FOUND.items()]
    # The foreground of a run does not depend on min_confidence.
    strict = [
        replace(row, mask_rle=whole.mask_rle, area_fraction=whole.area_fraction)
        for row, whole in zip(confident, ROWS, strict=True)
    ]
    assert content("all", ROWS, min_confidence=0.6) == content("strict", strict)


def test_min_confidence_says_what_it_cannot_do(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    frame = replace(ROWS[0], source="v.mp4", frame_index=0, object_confidences=None)
    masks = write_masks(tmp_path, [*ROWS, frame], min_confidence=0.15)
    summary = export(
        ExportConfig(format="coco", masks=masks, output=f"{tmp_path}/a.json", min_confidence=0.6)
    )
    assert summary["low_confidence"] == 2
    assert len(json.loads((tmp_path / "a.json").read_text())["annotations"]) == 4 + 4
    assert "was written with" not in capfd.readouterr().err
    exported(masks, "coco", min_confidence=0.1)
    assert "was written with min_confidence=0.15" in capfd.readouterr().err
    with pytest.raises(GwmError, match="format=png has no objects with confidences"):
        exported(masks, "png", min_confidence=0.5)


@pytest.mark.parametrize("own_column", [False, True])
def test_masks_without_confidences_export_without_them(own_column: bool, tmp_path: Path) -> None:
    masks = write_masks(tmp_path, ROWS[:1], confidences=False)
    if own_column:  # as keep_columns copies it
        (shard,) = Path(masks, "shards").iterdir()
        pq.write_table(pq.read_table(shard).append_column("object_confidences", pa.array(["mine"])), shard)
    assert {each["score"] for each in json.loads(exported(masks, "coco").read_text())["annotations"]} == {
        0.25
    }
    assert "<attributes></attributes>" in exported(masks, "cvat").read_text()
    for format_ in ("cvat", "label_studio", "prompts"):
        assert "confidence" not in exported(masks, format_).read_text()
    with pytest.raises(GwmError, match="min_confidence needs objects with confidences"):
        exported(masks, "coco", min_confidence=0.5)


def write_coco(path: Path, *, with_masks: bool = False, with_crowd: bool = True) -> Path:
    objects = [(number, box, 0) for number, boxes in enumerate(TRUE.values()) for box in boxes]
    annotations = [
        {"id": own, "image_id": number, "category_id": 1 + own % 2, "bbox": box, "area": 1, "iscrowd": crowd}
        | ({"segmentation": [corners(box)]} if with_masks else {})
        for own, (number, box, crowd) in enumerate(objects + [(1, CROWD, 1)] * with_crowd, 1)
    ]
    images = [{"id": n, "file_name": name, "height": HEIGHT, "width": WIDTH} for n, name in enumerate(TRUE)]
    path.parent.mkdir(exist_ok=True)
    path.write_text(
        json.dumps({"images": images, "annotations": annotations, "categories": [{"id": 1}, {"id": 2}]})
    )
    return path


def test_scores_are_those_of_pycocotools_and_are_everywhere(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    masks, logged = write_masks(tmp_path, min_confidence=0.0), dict[str, float]()
    monkeypatch.setattr(MlflowLogger, "log_metrics", lambda _, metrics, *__, **___: logged.update(metrics))
    truth = COCO(write_coco(tmp_path / "boxes.json"))
    found = [
        {"image_id": number, "category_id": 1, "bbox": [*box], "score": score}
        for number, objects in enumerate(FOUND.values())
        for box, score in objects.items()
    ]
    truth.dataset["info"] = {}
    reference = COCOeval(truth, truth.loadRes(found), "bbox")
    reference.params.useCats = 0
    reference.evaluate()
    reference.accumulate()
    reference.summarize()

    summary = scored(masks, tmp_path, num_samples=2)
    assert [summary["ap"], summary["ap50"]] == pytest.approx(reference.stats[:2])
    assert 0.3 < summary["ap"] < summary["ap50"] < 0.9
    # The object in the crowd and the one below the default confidence do not count.
    assert [summary[f"{name}_objects"] for name in ("true", "found", "matched")] == [5, 4, 3]
    assert (summary["f1"], summary["precision"], summary["recall"]) == pytest.approx((6 / 9, 3 / 4, 3 / 5))
    assert not {"warning", "mask_ap"} & summary.keys()
    assert (logged["ap"], logged["ap50"], logged["f1"]) == (summary["ap"], summary["ap50"], summary["f1"])
    rows = pq.read_table(f"{masks}-scores/scores.parquet").to_pydict()
    assert (rows["image"], rows["f1"]) == ([*FOUND], pytest.approx([2 / 3, 1, 0]))
    ap50 = f"{100 * summary['ap50']:.1f}"
    assert f"box AP50 {ap50}" in result_lines(summary, masks, f"{masks}-scores", 1.0)[0]
    page = Path(f"{masks}-scores/report.html").read_text()
    assert f"<td>{ap50}</td>" in page
    assert re.findall(r'alt="(.*?): objects"', page) == ["c.png", "b.png"]
    assert re.search(r"checked>objects", page)
    assert all(map(base64.b64decode, re.findall(r"base64,([^\"]*)", page)))


@pytest.mark.parametrize("with_masks", [False, True])
def test_yolo_and_coco_give_equal_scores(with_masks: bool, tmp_path: Path) -> None:
    masks = write_masks(tmp_path)
    (tmp_path / "labels").mkdir()
    for name, boxes in TRUE.items():
        lines = [
            corners((x, y, w, h)) if with_masks else [x + w / 2, y + h / 2, w, h] for x, y, w, h in boxes
        ]
        shares = [(np.reshape(line, (-1, 2)) / (WIDTH, HEIGHT)).ravel() for line in lines]
        text = "".join(f"{number} {' '.join(map(str, line))}\n" for number, line in enumerate(shares))
        (tmp_path / "labels" / name).with_suffix(".txt").write_text(text)
    yolo = scored(masks, tmp_path)
    coco = scored(
        masks, write_coco(tmp_path / "annotations/val.json", with_masks=with_masks, with_crowd=False)
    )
    names = ["ap", "ap50", "f1", *["mask_ap", "mask_ap50"] * with_masks]
    assert (yolo["dataset"], coco["dataset"]) == ("yolo", "coco")
    assert [yolo[name] for name in names] == pytest.approx([coco[name] for name in names])
    assert yolo.get("mask_ap") == (pytest.approx(yolo["ap"]) if with_masks else None)  # all masks are boxes
    assert "min_confidence=0.3, which cuts AP short" in yolo["warning"]


@pytest.mark.parametrize("format_", ["coco", "yolo", "yolo_boxes"])
def test_masks_are_perfect_against_their_own_export(format_: str, tmp_path: Path) -> None:
    masks = write_masks(tmp_path)
    truth = exported(masks, format_)
    summary = scored(
        masks, truth.rename(tmp_path / "truth.json") if format_ == "coco" else truth / "data.yaml"
    )
    assert (summary["ap"], summary.get("mask_ap50", 1)) == pytest.approx((1, 1))
    assert ("mask_ap" in summary) == (format_ != "yolo_boxes")


def test_the_objects_of_a_failed_and_of_an_absent_image_are_missed(tmp_path: Path) -> None:
    rows = [
        row_of("a.png", dict.fromkeys(TRUE["a.png"], 0.9)),
        MaskRow(source="b.png", error="it is cut off"),
    ]
    summary = scored(write_masks(tmp_path, rows), write_coco(tmp_path / "boxes.json"), num_samples=2)
    assert (summary["recall"], summary["precision"], summary["missing_masks"]) == (3 / 5, 1, 2)
    assert summary["ap"] == pytest.approx(61 / 101)  # COCO samples 101 recalls


def test_ap_is_the_same_if_the_images_are_matched_in_parts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    masks, truth = write_masks(tmp_path), write_coco(tmp_path / "boxes.json")
    whole = scored(masks, truth)
    monkeypatch.setattr("gwm_model.detector.metrics.IMAGES_AT_ONCE", 1)
    assert 0 < scored(masks, truth)["ap"] == whole["ap"] < 1


def test_masks_without_objects_are_scored_by_their_components(tmp_path: Path) -> None:
    masks = write_masks(tmp_path, confidences=False, objects=False)
    truth = write_coco(tmp_path / "boxes.json")
    summary = scored(masks, truth)
    assert (summary["found_objects"], summary["matched_objects"], summary["f1_confidence"]) == (3, 2, None)
    assert "without write_objects=true" in summary["warning"]
    assert scored(str(exported(masks, "png")), truth)["f1"] == summary["f1"] == 0.5


def test_the_images_of_usual_layouts_are_found(tmp_path: Path) -> None:
    for name in (
        "val2017/a.png",
        "set/valid/images/x.jpg",
        "set/valid/images/y.jpg",
        "set/valid/labels/x.txt",
    ):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("3 0.5 0.5 0.2 0.4 0.99\n")
    write_coco(tmp_path / "annotations/instances_val2017.json")
    (tmp_path / "set/data.yaml").write_text(
        "path: /elsewhere\ntrain: ../train/images\nval: ../valid/images\n"
    )
    coco, yolo = (find_object_truth("auto", str(each)) for each in (tmp_path, tmp_path / "set"))
    assert coco is not None
    assert yolo is not None
    assert coco.images[0].path == f"{tmp_path}/val2017/a.png"
    assert [[each.box for each in image.objects] for image in yolo.images] == [[(0.4, 0.3, 0.2, 0.4)], []]


@pytest.mark.parametrize(
    ("old", "new", "sentence"),
    [
        ('"width": 100', '"width": 200', "has 100 x 80 pixels, but 200 x 80 in the ground truth"),
        (".png", "0.png", "holds no mask of a0.png"),
        ('"bbox"', '"box"', "annotation 1 .*lacks 'bbox'"),
        ('"iscrowd": 0', '"iscrowd": 1', "has no objects"),
        (
            '"area": 1',
            '"segmentation": {"size": [80, 100], "counts": [9000]}',
            "does not fit 100 x 80 pixels",
        ),
    ],
)
def test_wrong_ground_truth_gets_a_sentence(old: str, new: str, sentence: str, tmp_path: Path) -> None:
    truth = write_coco(tmp_path / "boxes.json")
    truth.write_text(truth.read_text().replace(old, new))
    with pytest.raises(GwmError, match=sentence):
        scored(write_masks(tmp_path), truth)


@pytest.mark.parametrize(
    ("score", "of_frames", "of_images"), [(0.775, 0.6, 0.6), (0.665, 0.51, 0.6), (0.105, 0, 0.1)]
)
def test_the_suggested_object_score_allows_for_new_scenes(
    score: float, of_frames: float, of_images: float
) -> None:
    scores = [0.0, None, *[score] * 40]
    assert (suggested_threshold(scores, NEW_SCENE_MARGIN), suggested_threshold(scores)) == (
        of_frames,
        of_images,
    )
    assert suggested_threshold([None]) is None


def test_a_report_draws_more_than_255_objects_and_their_boxes(tmp_path: Path) -> None:
    write_masks(tmp_path)
    boxes = [(x, y, 1, 1) for x in range(20) for y in range(13)] + [(50, 30, 40, 40)]
    image = FrameList(kind="files", urls=(str(tmp_path / "images/a.png"),))
    sample = Sample(name="a", image=image, size=SIZE, objects=ObjectList.of_masks(map(drawn, boxes)))
    (shown,) = draw_samples([sample], DecodeLimits(), None)
    picture = cv2.imdecode(np.frombuffer(shown.pictures["objects"] or b"", np.uint8), cv2.IMREAD_COLOR_RGB)
    assert np.ptp(picture[50, 70]) > 30 > np.ptp(picture[50, 30])  # tinted, beside grey
    assert picture[30, 55:85].mean() > 0.8 * np.mean(BOX_COLOUR)
