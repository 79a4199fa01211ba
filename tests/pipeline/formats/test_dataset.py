"""Datasets on a disk and in a bucket: a shard is the done mark, and only equal settings go on."""

import pickle
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from gwm.common.errors import GwmError
from gwm.common.fingerprint import result_values
from gwm.common.load_config import load_config
from gwm.config import PrepareConfig
from gwm.formats.dataset import Dataset, unit_id
from gwm.formats.manifest import ShardEntry, input_key
from gwm.io import storage


@pytest.fixture(params=["local", "s3"])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """A folder on the disk, and a prefix in a bucket."""
    return f"{tmp_path if request.param == 'local' else request.getfixturevalue('s3').url}/flow"


def opened(url: str, *words: str) -> Dataset:
    config = load_config(PrepareConfig, None, ["videos=in", "output=out", *words])
    return Dataset.open(url, kind="flow", values=result_values(config))


def test_names_of_units_stay_the_same_for_ever() -> None:
    """Or a rerun with a newer version would do everything again."""
    assert unit_id("a.mp4", 0, 32) == "a1a5f9ee-3dd0-5a0c-810b-5002060fe0d1"
    assert len({unit_id("a", 1), unit_id("a", "1"), unit_id("a1"), unit_id("a", 1, "")}) == 4


def test_a_shard_is_the_done_mark_and_equal_tables_are_equal_bytes(place: str) -> None:
    dataset = opened(place)
    table = pa.table({"x": range(3)}).replace_schema_metadata({"source": "a.mp4"})
    assert not dataset.is_done("u")
    entry = dataset.write_shard("u", table)
    assert dataset.is_done("u")
    assert list(dataset.shards()) == [dataset.shard_url("u")]
    data = storage.read_bytes(dataset.shard_url("u"))
    assert (entry.source, entry.num_rows, entry.num_bytes) == ("a.mp4", 3, len(data))
    assert pq.read_table(pa.BufferReader(data)).equals(table)
    assert dataset.write_shard("u", table) == entry


def test_only_the_same_settings_go_on(place: str) -> None:
    def attempt(stride: int) -> str:
        try:
            opened(place, f"decode.stride={stride}")
        except GwmError as error:
            return str(error)
        return "opened"

    with ThreadPoolExecutor(4) as threads:
        answers = list(threads.map(attempt, (1, 2, 3, 4)))
    assert answers.count("opened") == 1
    stride = answers.index("opened") + 1
    description = storage.read_bytes(storage.join(place, "dataset.json"))
    difference = rf"with decode.stride={stride}, not 5 and with estimate_flow.gaps=\[1, -1\], not \[1\]:"
    with pytest.raises(GwmError, match=difference):
        opened(place, "decode.stride=5", "estimate_flow.gaps=[1]")
    assert storage.read_bytes(storage.join(place, "dataset.json")) == description
    where = ("placement.estimate_flow.num_cpus=2", "retry_quarantined=true", "output=elsewhere")
    again = opened(place, f"decode.stride={stride}", *where)
    assert again == Dataset.read(place, kind="flow") == pickle.loads(pickle.dumps(again))


def test_other_kinds_are_refused(tmp_path: Path) -> None:
    url, values = str(tmp_path / "d"), result_values(PrepareConfig(videos="in", output="out"))
    Dataset.open(url, kind="flow", values=values)
    with pytest.raises(GwmError, match="holds a flow dataset already"):
        Dataset.open(url, kind="masks", values=values)
    with pytest.raises(GwmError, match="a masks dataset is needed"):
        Dataset.read(url, kind="masks")
    with pytest.raises(GwmError, match=r"There is no optical flow in .*: gwm prepare makes it"):
        Dataset.read(str(tmp_path), kind="flow")


def test_quarantine_remembers_why_and_is_forgotten_on_request(place: str) -> None:
    """Without what a URL holds of secrets. What is there by no fault of its own is tried again without being told."""
    dataset, failure = opened(place), {"stage": "decode_clip", "attempts": 2}
    url = "https://user:secret@host/a?key=secret"
    first, second = sorted(map(unit_id, "ab"))
    for unit, error in ((first, "UnitError"), (second, "AcceleratorError")):
        entry = ShardEntry(unit=unit, source="a.mp4", keys=input_key(unit, 1))
        dataset.quarantine(entry, **failure, reason=f"cannot reach {url}", traceback=f"{error}: {url}")
    record, _ = dataset.quarantined()
    assert (failure | {"source": "a.mp4"}).items() <= record.items()
    assert record["reason"] == "cannot reach https://host/a"
    assert "secret" not in str(record)
    known = dataset.take_up()
    assert [dataset.is_quarantined(unit) for unit in (first, second)] == [
        known.knows(first),
        known.knows(second),
    ]
    assert [known.knows(first), known.knows(second)] == [True, False]
    assert not dataset.take_up(retry=True).knows(first)
    assert dataset.quarantined() == []
