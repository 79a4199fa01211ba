"""Tables in Hive partitions have the columns that their folders name."""

from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from gwm.inputs.columns import partition_columns
from tests.helpers.input_files import encoded, put

ROWS = [
    {"key": "a", "label": "cat", "year": 2024, "zip": "007", "size": 1.5},
    {"key": "b", "label": "sea lion/ä=%", "year": -3, "zip": "010", "size": 2.5},
    {"key": "c", "label": None, "year": 2024, "zip": "007", "size": 3.5},
]


@pytest.mark.parametrize("column", ["image", "path"])
def test_masks_keep_the_columns_of_partitions(
    column: str, run_segment: Any, jpegs: list[bytes], tmp_path: Path
) -> None:
    paths = [tmp_path / f"{row['key']}.jpg" for row in ROWS]
    for path, jpeg in zip(paths, jpegs, strict=False):
        path.write_bytes(jpeg)
    cells = jpegs[:3] if column == "image" else [*map(str, paths)]
    table = pa.Table.from_pylist(ROWS).append_column(column, [cells])
    pq.write_to_dataset(table, tmp_path / "table", partition_cols=["label", "year", "zip"])
    done = run_segment(tmp_path / "table", "keep_columns=[label,year,zip,size]")
    assert done.code == 0
    assert [{name: done.by_key[row["key"]][name] for name in row} for row in ROWS] == ROWS


@pytest.mark.parametrize("column", ["image", "path"])
def test_a_late_partition_of_another_type_keeps_its_value(
    column: str, run_segment: Any, jpegs: list[bytes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gwm.resume.to_do.NUM_INSPECTED", 1)
    monkeypatch.setattr("gwm.resume.to_do.NUM_TYPED", 1)
    for name, jpeg in zip("0a", jpegs, strict=False):
        (tmp_path / f"{name}.jpg").write_bytes(jpeg)
        row = {"key": name, column: jpeg if column == "image" else f"{tmp_path}/{name}.jpg"}
        put(tmp_path, {f"table/bucket={name}/0.parquet": encoded(".parquet", [row])})
    done = run_segment(tmp_path / "table", "keep_columns=[bucket]")
    assert {key: row["bucket"] for key, row in done.by_key.items()} == {"0": "0", "a": "a"}


def test_only_folders_are_partitions() -> None:
    assert partition_columns("s3://b/a=1/b=2.parquet", ["a", "b"]) == (("a", 1),)
    assert partition_columns("https://h/a%3Dx%2520y/0.parquet?to=/b=2/", ["a", "b"]) == (("a", "x y"),)
