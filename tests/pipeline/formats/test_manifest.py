"""The manifest knows exactly the shards that exist, however they became known."""

from pathlib import Path

import pyarrow as pa
import pytest

from gwm.formats import manifest
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import ShardEntry, input_key, name_hash, shard_metadata, with_errors
from gwm.io import storage


@pytest.fixture
def dataset(tmp_path: Path) -> Dataset:
    return Dataset(url=str(tmp_path / "flow"))


def write(dataset: Dataset, unit: str, num_rows: int = 2) -> ShardEntry:
    """A shard of a video that it holds alone."""
    inputs = shard_metadata(input_key(f"{unit}.mp4", 9), 1)
    table = pa.table({"x": range(num_rows)}).replace_schema_metadata({"source": f"{unit}.mp4", **inputs})
    return dataset.write_shard(unit, table)


def test_names_are_hashed_the_same_for_ever() -> None:
    """Or a rerun with a newer version would do everything again."""
    assert name_hash("a/photo.jpg") == 10491148616225775466
    assert with_errors(input_key("a/photo.jpg", 1000), [True]).hex() == "6adff7fb140c9891e8030080"


def test_the_shards_are_the_truth_and_only_unknown_ones_are_read(
    dataset: Dataset, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert dataset.entries() == []
    gone, changed, kept = (write(dataset, unit) for unit in ("gone", "changed", "kept"))
    manifest.write_part(dataset.url, [gone, changed, kept])
    storage.delete(dataset.shard_url("gone"))
    changed, unknown = write(dataset, "changed", 1000), write(dataset, "unknown")
    read: list[str] = []
    read_bytes = storage.read_bytes
    monkeypatch.setattr(storage, "read_bytes", lambda url, *span: read.append(url) or read_bytes(url, *span))
    found = {entry.unit: entry for entry in dataset.entries()}
    assert found.keys() == {"changed", "kept", "unknown"}
    assert found["kept"] == kept
    for entry in (changed, unknown):  # by their footers alone, which do not tell the SHA-256
        assert found[entry.unit] == pytest.approx(entry) or found[entry.unit].keys == entry.keys
    assert [url for url in read if "/shards/" in url] == [
        dataset.shard_url("changed"),
        dataset.shard_url("unknown"),
    ]
