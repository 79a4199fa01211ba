"""The rows of masks as one table, and the model's name in all exports that have a place for it."""

import json
import tarfile
from dataclasses import replace
from pathlib import Path
from typing import Any
from xml.etree import ElementTree as ET

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yaml

from gwm.cli.main import main
from gwm.extras.export import parquet
from gwm.extras.export.model_name import model_fields
from gwm.formats.dataset import Dataset
from gwm.formats.masks import MaskRow
from gwm.io import storage
from tests.helpers.exports import exported
from tests.helpers.written_masks import FAR, NEAR, Masks, drawn, row_of

MODEL = {"gwm_model": "people/3", "gwm_model_sha256": "ab" * 32}
RECORDED = {"model": "/home/me/masks/models/people/3", "model_sha256": "ab" * 32}


def photo(name: str, quality: float) -> MaskRow:
    row = row_of(name, {1: drawn(NEAR), 2: drawn(FAR)})
    return replace(row, quality=quality, object_confidences=[0.6, 0.9])


@pytest.fixture
def masks(tmp_path: Path) -> Dataset:
    """Three shards. Only the second has a column that gwm does not know, and only the last a failed image."""
    last = [photo("d.jpg", 0.9), MaskRow(source="e.jpg", error="it is cut off")]
    Masks(tmp_path, [photo("a.jpg", 0.2), photo("b.jpg", 0.7)], [photo("c.jpg", 0.8)], last, **RECORDED)
    dataset = Dataset.read(f"{tmp_path}/masks", kind="masks")
    vectors = pa.array([[1, -2]], pa.list_(pa.int8()))
    dataset.write_shard("u1", dataset.read_shard("u1").append_column("vector", vectors))
    return dataset


def test_a_table_has_the_filtered_rows_with_all_columns_of_all_shards(
    masks: Dataset, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["export", masks.url, f"{tmp_path}/good.parquet", "min_quality=0.5"]) == 2
    assert "The first is e.jpg: it is cut off." in capsys.readouterr().err
    stored = [row for url in masks.shards() for row in pq.read_table(url).to_pylist()]
    added = {"vector": None, "gwm_model_sha256": MODEL["gwm_model_sha256"]}
    assert pq.read_table(tmp_path / "good.parquet").to_pylist() == [added | row for row in stored[1:4]]


def test_min_confidence_shortens_every_list_of_objects(masks: Dataset, tmp_path: Path) -> None:
    summary = exported("parquet", tmp_path / "sure.parquet", masks=masks.url, min_confidence=0.7)
    first, stored = (
        pq.read_table(tmp_path / "sure.parquet").to_pylist()[0],
        masks.read_shard("u0").to_pylist()[0],
    )
    for column in ("object_ids", "objects_rle", "object_boxes", "object_confidences"):
        assert first[column] == stored[column][1:]
    assert (first["mask_rle"], summary["low_confidence"]) == (stored["mask_rle"], 4)


def test_a_folder_gets_several_files_and_a_second_export_leaves_none_behind(
    masks: Dataset, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(parquet, "ROW_GROUP_BYTES", 1)
    monkeypatch.setattr(parquet, "FILE_BYTES", 1)
    for min_quality, num_files, sources in ((0.0, 3, "abcd"), (1.0, 1, "")):
        exported("parquet", tmp_path / "table", masks=masks.url, min_quality=min_quality)
        assert len([*(tmp_path / "table").glob("*.parquet")]) == num_files
        assert pq.read_table(tmp_path / "table")["source"].to_pylist() == [f"{name}.jpg" for name in sources]


@pytest.mark.variant
def test_a_table_goes_into_a_bucket(masks: Dataset, s3: Any) -> None:
    for output, file in (("all.parquet", "all.parquet"), ("all", "all/part-00000.parquet")):
        exported("parquet", f"{s3.url}/{output}", masks=masks.url)
        assert pq.read_metadata(pa.BufferReader(storage.read_bytes(f"{s3.url}/{file}"))).num_rows == 4


def test_exports_name_their_model_and_their_thresholds(tmp_path: Path) -> None:
    masks = Masks(tmp_path, [row_of("clip", {1: drawn(NEAR)}, frame) for frame in range(2)], **RECORDED)

    def written(name: str, file: str = "out") -> Path:
        inputs = {"masks": f"{tmp_path}/masks", "images": str(masks.images)}
        assert exported(name, tmp_path / name / file, min_quality=0.25, **inputs)["min_quality"] == 0.25
        return tmp_path / name / file

    found: list[Any] = [json.loads(written(name).read_text())["info"] for name in ("coco", "youtube_vis")]
    found.append(yaml.safe_load((written("yolo") / "data.yaml").read_text()))
    found.append(json.loads((written("youtube_vos") / "meta.json").read_text()))
    found.append({each.tag: each.text for each in ET.parse(written("cvat")).findall("meta/*")})
    for name in ("parquet", "counts"):
        metadata = pq.read_schema(written(name, "out.parquet")).metadata
        found.append({key.decode(): value.decode() for key, value in metadata.items()})
    with tarfile.open(written("webdataset") / "part-00000.tar") as archive:
        found.append(json.load(archive.extractfile("clip/00000.json")))
    assert all(MODEL.items() <= fields.items() for fields in found)
    assert {(fields["gwm_min_quality"], "gwm_min_confidence" in fields) for fields in found} == {
        ("0.25", False)
    }
    task, _ = json.loads(written("label_studio").read_text())
    assert task["predictions"][0]["model_version"] == f"gwm people/3 {MODEL['gwm_model_sha256']}"


@pytest.mark.parametrize(
    ("url", "name"), [("/out/models/builtin", "builtin"), ("s3://secret/run/model", "model")]
)
def test_a_models_name_has_no_path(url: str, name: str) -> None:
    assert model_fields(url, "", frozenset()) == {"gwm_model": name, "gwm_rests_on": "no pretrained weights"}
