"""gwm verify: what is bad is found, named and removed, and a rerun makes exactly what was there."""

import os
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from gwm.cli.main import main
from gwm.common.errors import GwmError
from gwm.formats import manifest
from gwm.formats.dataset import Dataset, unit_id
from gwm.io import storage
from gwm.io.listing import TEMPORARY_PREFIX
from gwm.resume.verify import verify


def table(source: str, values: list[Any]) -> pa.Table:
    return pa.table({"x": values}).replace_schema_metadata({"source": source})


@pytest.fixture
def dataset(tmp_path: Path) -> Dataset:
    """Three shards of a hundred rows."""
    made = Dataset.open(str(tmp_path / "flow"), kind="flow", values={})
    for name in "abc":
        made.write_shard(unit_id(name), table(name, list(range(100))))
    return made


def test_where_all_is_well_the_ledger_becomes_one_part_with_all_there_is(
    dataset: Dataset, capsys: pytest.CaptureFixture[str]
) -> None:
    manifest.write_part(dataset.url, dataset.entries()[:1])
    newer = dataset.write_shard("d", table("d", [1]))
    assert verify(dataset.url) == []
    assert "4 shards, 301 rows" in capsys.readouterr().out
    assert len(manifest.part_urls(dataset.url)) == 1
    assert newer in dataset.entries()
    assert all(entry.sha256 for entry in dataset.entries())


def test_a_ledger_that_lies_or_is_damaged_is_rewritten_and_the_shards_stay(dataset: Dataset) -> None:
    assert verify(dataset.url) == []
    entries, shards = dataset.entries(), set(dataset.shards())
    (part,) = manifest.part_urls(dataset.url)
    for lie, said in (
        ([replace(entries[0], num_rows=99), *entries[1:]], "has 100 rows, the manifest says 99"),
        (None, "parquet: damaged"),
    ):
        if lie is None:
            storage.write_bytes(part, b"PAR1")
        else:
            manifest.replace_parts(dataset.url, [part], lie)
        (problem,) = verify(dataset.url)
        assert said in problem
        assert verify(dataset.url, repair=True) == []
        assert dataset.entries() == entries
        assert set(dataset.shards()) == shards
        (part,) = manifest.part_urls(dataset.url)


def test_repair_touches_nothing_that_is_not_ours(
    dataset: Dataset, capsys: pytest.CaptureFixture[str]
) -> None:
    theirs = ["notes.txt", "shards/table.parquet", "shards/deep/x.parquet", "shards/broken.parquet", "a/b"]
    ours = [
        "summary.json",
        "progress.json",
        "mlflow.db",
        "mlflow.db-wal",
        "mlflow_artifacts/1/a",
        "report.html",
    ]
    for name in (*theirs, *ours):
        storage.write_bytes(storage.join(dataset.url, name), b"anything")
    pq.write_table(pa.table({"y": [1]}), f"{dataset.url}/shards/table.parquet")
    remaining = verify(dataset.url, repair=True)
    assert sorted(storage.relative(line.split(": ")[0], dataset.url) for line in remaining) == sorted(theirs)
    assert all(storage.exists(storage.join(dataset.url, name)) for name in [*theirs, *ours])
    assert "5 files that are not gwm's left alone" in capsys.readouterr().out
    assert len(dataset.entries()) == 3


def test_a_temporary_file_is_abandoned_only_when_it_is_old(dataset: Dataset) -> None:
    new, old = (Path(dataset.url) / "shards" / f"{TEMPORARY_PREFIX}{digit * 32}" for digit in "01")
    for file in (new, old):
        file.write_bytes(b"half")
    os.utime(old, (time.time() - 3600,) * 2)
    assert verify(dataset.url) == [f"{old}: left by a run that was killed while writing"]
    assert verify(dataset.url, repair=True) == []
    assert (new.exists(), old.exists()) == (True, False)


def test_what_holds_no_shards_is_refused(tmp_path: Path) -> None:
    with pytest.raises(GwmError, match="is not a dataset"):
        verify(str(tmp_path))
    Dataset.open(str(tmp_path), kind="model", values={})
    with pytest.raises(GwmError, match="is a model, not a dataset of shards"):
        verify(str(tmp_path))


def files(url: str) -> dict[str, bytes]:
    """All but the manifest, whose parts are named by the time."""
    found = {storage.relative(file, url): storage.read_bytes(file) for file in storage.list_files(url)}
    return {name: data for name, data in found.items() if not name.startswith("ledger/")}


@pytest.mark.parametrize("place", ["local", "s3"])
def test_after_repair_a_rerun_makes_exactly_what_was_there(
    place: str,
    stages: Any,
    make_video: Callable[..., Path],
    capsys: pytest.CaptureFixture[str],
    request,
    tmp_path,
) -> None:
    output = f"{tmp_path if place == 'local' else request.getfixturevalue('s3').url}/flow"
    make_video(num_frames=44)
    (stages.folder / "videos" / "broken.mp4").write_bytes(b"not a video")
    config = stages.config(output=output)
    dataset = Dataset(url=output)
    stages.run(config)
    assert verify(output) == []
    capsys.readouterr()
    good, shards = files(output), list(dataset.shards())
    (record,) = [name for name in good if name.startswith("quarantine/")]
    assert len(shards) == 6

    flipped = bytearray(storage.read_bytes(shards[0]))
    flipped[len(flipped) // 2] ^= 4
    storage.write_bytes(shards[0], bytes(flipped))
    storage.delete(shards[1])
    storage.write_bytes(shards[2], storage.read_bytes(shards[2])[:-100])
    storage.write_bytes(shards[3], storage.read_bytes(shards[4]))  # another's rows
    storage.write_bytes(storage.join(output, record), b"{")
    foreign = storage.join(output, "shards", "notes.txt")
    storage.write_bytes(foreign, b"mine")

    assert main(["verify", output]) == 1
    named = capsys.readouterr().out
    bad = [*shards[:4], storage.join(output, record), foreign]
    assert sorted(line.split(": ")[0] for line in named.splitlines()) == sorted(bad)
    assert main(["verify", output, "--repair"]) == 1  # the foreign file is not ours to remove
    storage.delete(foreign)
    assert main(["verify", output]) == 0
    assert len(dataset.entries()) == 2
    stages.run(config)
    assert files(output) == good
    assert main(["verify", output]) == 0
