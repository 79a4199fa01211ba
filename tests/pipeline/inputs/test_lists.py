"""Lists in folders and patterns, their columns, and lists that are too long to hold."""

import io
import tracemalloc
from collections import deque
from itertools import islice
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from gwm.inputs.columns import column_of, types_of
from gwm.inputs.parquet import ParquetReader
from gwm.inputs.sources import find_images
from gwm.io import storage
from tests.helpers.input_files import Said, encoded, put, rows


def test_a_folder_of_lists_with_their_columns(run_segment: Any, jpegs: list[bytes], tmp_path: Path) -> None:
    for name, jpeg in zip("abcdef", jpegs, strict=False):
        storage.write_bytes(f"{tmp_path}/photos/{name}.jpg", jpeg)
    (lists := tmp_path / "lists").mkdir()
    (lists / "1.csv").write_text("id,image_url,quality\n007,../photos/a.jpg,high\n")
    (lists / "2.tsv").write_text(f"id\tURL\n2\t{tmp_path}/photos/b.jpg\n")
    (lists / "3.jsonl").write_text(
        '{"id": 3, "link": "../photos/c.jpg"}\n{"id": 9, "link": "../photos/a.jpg"}\n'
    )
    pq.write_table(pa.table({"id": [4], "key": ["D"], "path": ["../photos/d.jpg"]}), lists / "4.parquet")
    (lists / "5.csv").write_bytes(bytes(range(256)))
    (lists / "README.txt").write_text("Lists of photographs")
    done = run_segment(lists, "keep_columns=[id,quality]", "report.num_samples=4")
    kept = [(row["key"], row["id"], row["input_quality"]) for row in rows(str(done.output))]
    assert sorted(kept) == [
        ("../photos/a.jpg", "007", "high"),
        ("../photos/a.jpg", "9", None),
        ("../photos/c.jpg", "3", None),
        (f"{tmp_path}/photos/b.jpg", "2", None),
        ("D", "4", None),
    ]
    assert (done.code, done.errors, done.summary["units"]["quarantined"]) == (2, {}, 1)
    assert "here is no" not in (done.output / "report.html").read_text()

    (lists / "6.tsv").write_text('"a caption\t../photos/e.jpg\nanother\t../photos/f.jpg\n')
    assert run_segment(f"{lists}/*.tsv", "keep_columns=[id,quality]").summary["images"] == 2


def test_lists_beside_photographs_only_describe_them(jpegs: list[bytes], tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("url\nhttp://127.0.0.1:1/other.jpg\n")
    (tmp_path / "b.jpg").write_bytes(jpegs[0])
    assert [source.name for source in find_images(str(tmp_path), archives=True)] == ["b.jpg"]


@pytest.mark.slow
@pytest.mark.parametrize("suffix", [".txt", ".csv", ".jsonl", ".parquet"])
def test_a_long_list_is_not_held(suffix: str, tmp_path: Path) -> None:
    urls, path = (
        [f"s3://bucket/{number % 400_000:0100d}.jpg" for number in range(400_100)],
        tmp_path / f"a{suffix}",
    )
    if suffix == ".parquet":
        pq.write_table(pa.table({"url": urls}), path)
    else:
        path.write_text("\n".join(f'{{"url": "{url}"}}' if suffix == ".jsonl" else url for url in urls))
    tracemalloc.start()
    try:
        (last,) = deque(islice(find_images(str(path)), 10_000), maxlen=1)
        assert tracemalloc.get_traced_memory()[1] < sum(map(len, urls)) / 4
    finally:
        tracemalloc.stop()
    assert last.url == urls[9_999]


def test_a_look_at_the_first_rows_of_parquet_does_not_shrink_later_batches() -> None:
    reader = ParquetReader(io.BytesIO(encoded(".parquet", [{"url": "a.jpg"}] * 100)))
    assert [len(reader.rows_from(0, ["url"], 5)), len(reader.rows_from(0, ["url"]))] == [5, 100]


def test_repeated_and_faulty_rows_far_down_cost_nothing_else(tmp_path: Path) -> None:
    lines = [b"url", *(b"s3://b/%d.jpg" % (number % 3500) for number in range(9000))]
    lines += [b"x" * 200_000, b"s3://b/last.jpg"]
    (tmp_path / "a.csv").write_bytes(b"\n".join(lines))
    names = [source.name for source in find_images(str(tmp_path / "a.csv"))]
    assert names[:3500] == [f"b/{number}.jpg" for number in range(3500)]
    assert names[3500:] == ["entry 9001 (over 16,384 characters)", "b/last.jpg"]


@pytest.mark.parametrize(
    ("values", "name"),
    [
        ([1, None], "int64"),
        ([2**63, 1], "uint64"),
        ([1, 0.5], "double"),
        ([True], "bool"),
        ([None], "string"),
    ],
)
def test_kept_columns_keep_their_values(values: list[Any], name: str) -> None:
    assert types_of([(("a", value),) for value in values], ["a"]) == [("a", name)]
    assert column_of(values, name).to_pylist() == values


def put_weights(folder: Path, jpegs: list[bytes], weights: list[object]) -> Path:
    rows = [{"path": f"{name}.jpg", "weight": weight} for name, weight in zip("abcd", weights, strict=False)]
    put(folder, {f"{name}.jpg": jpeg for name, jpeg in zip("abcd", jpegs, strict=False)})
    put(folder, {"list.jsonl": encoded("list.jsonl", rows)})
    return folder / "list.jsonl"


def test_a_late_value_widens_the_column_of_a_new_output(
    run_segment: Any, jpegs: list[bytes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gwm.resume.to_do.NUM_INSPECTED", 2)
    done = run_segment(put_weights(tmp_path, jpegs, [1, 3, 2.5]), "keep_columns=[weight]")
    assert {key: row["weight"] for key, row in done.by_key.items()} == {"a.jpg": 1, "b.jpg": 3, "c.jpg": 2.5}


def test_a_value_that_does_not_fit_an_existing_column_is_never_stored_as_null(
    run_segment: Any, jpegs: list[bytes], tmp_path: Path, capsys: Said
) -> None:
    assert run_segment(put_weights(tmp_path, jpegs, [1, 3]), "keep_columns=[weight]").code == 0
    done = run_segment(put_weights(tmp_path, jpegs, [1, 3, 2.5, 4]), "keep_columns=[weight]")
    reason = "the weight of c.jpg is 2.5, but the output keeps that column as int64"
    reason += ": correct the value, or begin a new output with such a row"
    assert (done.code, done.errors, done.by_key["d.jpg"]["weight"]) == (2, {"c.jpg": reason}, 4)
    assert run_segment(put_weights(tmp_path, jpegs, ["heavy", 3, 2.5, 4]), "keep_columns=[weight]").code == 1
    assert "the weight of a.jpg is 'heavy'" in capsys.readouterr().err
    assert sorted(pq.read_table(done.output / "shards")["weight"].drop_null().to_pylist()) == [1, 3, 4]
