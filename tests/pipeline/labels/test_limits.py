"""Labels, examples, a region, a model, a pattern or a path past a limit get a clear refusal from a small process."""

import json
import os
import shutil
import subprocess
import zipfile
from collections.abc import Callable
from itertools import product
from pathlib import Path

import cv2
import numpy as np
import pyarrow.parquet as pq
import pytest

from gwm.common import limits
from tests.helpers.annotated_images import write
from tests.helpers.caps import capped
from tests.helpers.input_files import put

pytestmark = pytest.mark.slow

IMAGE = cv2.imencode(".png", np.zeros((48, 64, 3), np.uint8))[1].tobytes()
MANY = limits.MAX_OBJECTS_PER_IMAGE + 1
CORNERS = [5, 6] * (limits.MAX_CORNERS + 1)


def coco(*annotations: dict[str, object], height: int = 48) -> str:
    image = {"id": 1, "file_name": "a.png", "height": height, "width": 64}
    return json.dumps({"images": [image], "annotations": [{"image_id": 1, **each} for each in annotations]})


@pytest.mark.parametrize(
    ("name", "content", "limit"),
    [
        (
            "a.json",
            lambda: coco(*[{"bbox": [1, 2, 3, 4]}] * MANY),
            "50,001 objects, and gwm takes up to 50,000",
        ),
        ("a.json", lambda: json.dumps({"shapes": [{}] * MANY}), "up to 50,000"),
        ("a.xml", lambda: f"<annotation>{'<object/>' * MANY}</annotation>", "up to 50,000"),
        ("labels/a.txt", lambda: "0 0.5 0.5 0.1 0.1\n" * 4 * MANY, "up to 50,000"),
        ("a.json", lambda: coco({"segmentation": [CORNERS]}), "50,001 corners, and gwm takes up to 50,000"),
        ("labels/a.txt", lambda: "0" + " 0.5" * len(CORNERS), "50,001 corners"),
        ("a.json", lambda: coco({"bbox": [1, 2, 3, 4]}, height=10**7), "up to 1,000,000 pixels"),
        (
            "a.txt",
            lambda: "".join(f"1,{track},5,5,9,9\n" for track in range(5001)),
            "up to 5,000 in one frame",
        ),
    ],
)
def test_labels_past_a_count(name: str, content: Callable[[], str], limit: str, tmp_path: Path) -> None:
    write(tmp_path / "truth", {name: content()})
    code, said = capped(tmp_path, "evaluate", "truth", "truth", "output=scores")
    assert code == 1
    assert limit in said


@pytest.mark.parametrize(
    ("name", "start", "limit"),
    [
        ("a.json", '{"images": [', limits.MAX_JSON_LABELS_BYTES),
        ("a.xml", "<annotation>", limits.MAX_TEXT_LABELS_BYTES),
        ("labels/a.txt", "0 0.5 0.5 0.1 0.1\n", limits.MAX_TEXT_LABELS_BYTES),
        ("data.yaml", "names: [pig]\n", limits.MAX_DATA_YAML_BYTES),
        ("a.txt", "1,1,5,5,9,9\n", limits.MAX_MOT_FILE_BYTES),
    ],
)
def test_labels_past_a_size(name: str, start: str, limit: int, tmp_path: Path) -> None:
    os.truncate(write(tmp_path / "truth", {name: start}) / name, limit + 1)
    code, said = capped(tmp_path, "evaluate", "truth", "truth", "output=scores")
    assert code == 1
    assert f"larger than the {limits.size_in_words(limit)}" in said


@pytest.mark.parametrize(
    ("corners", "limit"),
    [("5,6," * 1_000_000, "the 50,000 corners"), ("0,0,90000,9," * 99, "up to 5,000,000")],
    ids=["corners", "outline"],
)
def test_a_region_past_a_limit(corners: str, limit: str, tiny_model: str, tmp_path: Path) -> None:
    write(tmp_path, {"roi.txt": corners})
    (tmp_path / "a.png").write_bytes(IMAGE)
    code, said = capped(tmp_path, "segment", "a.png", "masks", f"model={tiny_model}", "decode.roi=roi.txt")
    assert code == 1
    assert limit in said


def test_a_region_file_past_its_size(tiny_model: str, tmp_path: Path) -> None:
    put(tmp_path, {"roi.txt": "5,6,50,40", "a.png": IMAGE})
    os.truncate(tmp_path / "roi.txt", limits.MAX_TEXT_LABELS_BYTES + 1)
    code, said = capped(tmp_path, "segment", "a.png", "masks", f"model={tiny_model}", "decode.roi=roi.txt")
    assert code == 1
    assert "larger than the 64 MiB" in said


def many_examples(shape: dict[str, object], *, num_images: int = 1, num_classes: int = 1) -> str:
    """A COCO file in which each image has an object of each class."""
    images = [{"id": at, "file_name": f"{at}.png", "height": 48, "width": 64} for at in range(num_images)]
    categories = [{"id": at, "name": f"class {at}"} for at in range(num_classes)]
    annotations = [
        {"image_id": image["id"], "category_id": category["id"], **shape}
        for image, category in product(images, categories)
    ]
    return json.dumps({"images": images, "categories": categories, "annotations": annotations})


@pytest.mark.parametrize(
    ("command", "examples", "limit"),
    [
        ("adapt", "masks", "more than the 200 masks"),
        ("adapt", "outlines.json", "and gwm takes up to 200"),
        ("adapt", "boxes.json", "201 labelled images, and gwm takes up to 200"),
        ("distill", "classes.json", "201 classes, and gwm distill tells up to 200 apart"),
    ],
)
def test_examples_past_a_limit(command: str, examples: str, limit: str, tmp_path: Path) -> None:
    count, box = limits.MAX_EXAMPLES + 1, {"bbox": [5, 5, 20, 20]}
    put(tmp_path, {f"photos/{at}.png": IMAGE for at in range(count)})
    files = {
        "outlines.json": many_examples({"segmentation": [[5, 5, 30, 5, 30, 30]]}, num_images=count),
        "boxes.json": many_examples(box, num_images=count),
        "classes.json": many_examples(box, num_classes=limits.MAX_CLASSES + 1),
    }
    write(tmp_path, files | {f"masks/{at}.png": 255 * np.tri(48, 64, dtype=np.uint8) for at in range(count)})
    code, said = capped(tmp_path, command, "photos", "model", f"examples={examples}", "frames=false")
    assert code == 1
    assert limit in said


def test_a_zipped_prediction_past_its_size(tmp_path: Path) -> None:
    put(tmp_path, {"truth/images/a.png": IMAGE})
    write(tmp_path, {"truth/masks/a.png": 255 * np.tri(48, 64, dtype=np.uint8)})
    with zipfile.ZipFile(tmp_path / "masks.zip", "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("a.png", bytes(limits.MAX_ZIPPED_MASK_BYTES + 1))
    code, said = capped(tmp_path, "evaluate", "masks.zip", "truth", "output=scores")
    assert code == 1
    assert "unpacks to more than the 64 MiB" in said


@pytest.mark.parametrize(
    ("change", "limit"),
    [
        ({"height_px": 14_000, "width_px": 14_000}, "height_px=14000, and gwm takes up to 4,096"),
        ({"decoder_layers": 10**7}, "up to 100"),
        ({"backbone": {"blocks": [10**7]}}, "backbone.blocks"),
        ({"note": "x" * limits.MAX_MODEL_DESCRIPTION_BYTES}, "larger than the 16 MiB"),
    ],
)
def test_a_model_past_a_limit(change: dict[str, object], limit: str, tiny_model: str, tmp_path: Path) -> None:
    file = shutil.copytree(tiny_model, tmp_path / "model") / "segmenter.json"
    description = json.loads(file.read_text())
    description["segmenter"] |= change
    file.write_text(json.dumps(description))
    (tmp_path / "a.png").write_bytes(IMAGE)
    code, said = capped(tmp_path, "segment", "a.png", "masks", "model=model")
    assert code == 1
    assert limit in said


@pytest.mark.parametrize(
    ("pattern", "limit"),
    [("{1..1}/" * 500, "100 pairs"), ("{1..9999999}", "1,000,000")],
    ids=["pairs", "names"],
)
def test_a_pattern_past_a_limit(pattern: str, limit: str, tmp_path: Path) -> None:
    code, said = capped(tmp_path, "prepare", f"{pattern}.mp4", "flow", "estimate_flow.estimator=dis")
    assert code == 1
    assert limit in said


def test_many_tracks_are_scored_within_the_caps(tmp_path: Path) -> None:
    lines = (
        f"{track + age},{track},{50 * (track % 10)},9,40,40\n"
        for track in range(1, 20_001)
        for age in range(5)
    )
    write(tmp_path / "mot", {"a.txt": "".join(lines)})
    assert capped(tmp_path, "evaluate", "mot", "mot", "output=scores")[0] == 0
    (scores,) = pq.read_table(tmp_path / "scores/scores.parquet").to_pylist()
    assert (scores["hota"], scores["idf1"], scores["objects"]) == (1, 1, 20_000)


def test_only_the_files_that_lie_too_deep_fail(tiny_model: str, tmp_path: Path) -> None:
    deep, long = "d/" * 1100, f"{'n' * 200}/" * 30
    folders = [tmp_path / "in" / deep[:end] for end in range(0, len(deep) + 1, 2)]
    for folder in folders:
        folder.mkdir()
    try:
        (folders[-1] / "a.png").write_bytes(IMAGE)
        (folders[-1] / "a.mp4").write_bytes(b"video")
        with zipfile.ZipFile(tmp_path / "in/b.zip", "w") as archive:
            for name in ("a.png", f"{deep}a.png", f"{deep}a.mp4", f"{long}a.png"):
                archive.writestr(name, IMAGE)
        code, _ = capped(tmp_path, "segment", "in", "masks", f"model={tiny_model}", "report.num_samples=0")
    finally:
        subprocess.run(["rm", "-r", folders[1]], check=True)
    assert code == 2
    rows = pq.read_table(tmp_path / "masks/shards").to_pylist()
    assert {row["source"] for row in rows if row["mask_rle"]} == {"b.zip/a.png", f"b.zip/{long}a.png"}
    reasons = [row["error"] for row in rows if row["error"]]
    reasons += [file.read_text() for file in tmp_path.glob("masks/quarantine/*")]
    assert ["more than the 200 folders" in reason for reason in reasons] == [True] * 4
