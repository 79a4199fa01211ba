"""A table of shards gives the entries that it was made of, in any order and across its batches."""

import numpy as np
import pytest

from gwm.formats import manifest
from gwm.formats.input_index import Manifest
from gwm.formats.manifest import ShardEntry, batches_of, content_digest, input_key
from gwm.formats.shard_index import ShardTable


@pytest.fixture
def clips(monkeypatch: pytest.MonkeyPatch) -> list[ShardEntry]:
    """Those of three videos, mixed, for batches of four rows."""
    monkeypatch.setattr(manifest, "ROWS_AT_ONCE", 4)
    return [
        ShardEntry(
            unit=f"{number:02d}",
            source=f"{number % 3}.mp4",
            num_bytes=1 + number,
            keys=input_key(f"{number % 3}.mp4", 9),
            video_units=10,
        )
        for number in np.random.default_rng(0).permutation(30).tolist()
    ]


def test_a_table_is_sorted_by_unit_with_all_its_columns(clips: list[ShardEntry]) -> None:
    table = ShardTable(batches_of(clips), by_unit=True)
    assert [*table] == sorted(clips, key=lambda clip: clip.unit)
    assert table.digest == content_digest(clips)
    assert not ShardTable((), by_unit=True)


def test_entries_are_taken_in_the_order_of_their_numbers(clips: list[ShardEntry]) -> None:
    numbers = [29, 0, 3, 4, 5, 3, 28]
    assert ShardTable(batches_of(clips)).take(numbers) == [clips[number] for number in numbers]


def test_all_clips_of_a_video_are_found(clips: list[ShardEntry]) -> None:
    known = Manifest(clips)
    assert [held.entry for held in known.find("1.mp4", 9)] == [
        each for each in clips if each.source == "1.mp4"
    ]
    assert [held.is_current for held in known.find("1.mp4", 8)] == [False] * 10
    assert not known.find("3.mp4", 9)
