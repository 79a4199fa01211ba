"""Inputs are counted, pruned and followed whatever their names contain, such as the ` to ` of a chunk's label."""

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from gwm.common.errors import GwmError
from gwm.config import SegmentConfig
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import ShardEntry, input_key
from gwm.resume.moves import with_inputs_nearby
from gwm.resume.to_do import JobInputs
from gwm.resume.units import Outcome
from tests.helpers.input_files import write_photograph

TRIP = "trip to Rome"
NAMES = {f"{TRIP}/{name}" for name in ("1.jpg", "back to back.png", "forum.jpg")}


@pytest.fixture
def config(segment_stages: Any, tmp_path: Path) -> Any:
    """The config of a finished job, whose one chunk holds NAMES."""
    for name in NAMES:
        write_photograph(tmp_path / "first/photos" / name)
    config = segment_stages.config(
        images=str(tmp_path / "first/photos"), output=str(tmp_path / "first/out"), frames=False
    )
    segment_stages.run(config)
    return config


def num_gone(config: SegmentConfig, images: str) -> int:
    """The inputs that a dry run with these images finds to be gone."""
    inputs = JobInputs(replace(config, images=images), is_dry=True)
    assert inputs.output is not None
    items = inputs.to_do(inputs.output, inputs.manifest())
    return sum(item.num_gone for item in items if isinstance(item, Outcome))


@pytest.mark.parametrize(
    ("spec", "expected"), [(TRIP, 1), ("trip*/*.jpg", 1), (f"{TRIP}/*.png", 0), ("../ph*/*/*.jpg", 1)]
)
def test_what_counts_as_gone_is_what_is_pruned(
    spec: str, expected: int, config: SegmentConfig, segment_stages: Any
) -> None:
    Path(config.images, TRIP, "1.jpg").unlink()
    images = str(Path(config.images, spec).resolve())
    assert num_gone(config, images) == expected
    segment_stages.run(replace(config, images=images, prune=True))
    assert len(segment_stages.masks(config)) == len(NAMES) - expected


def test_the_images_of_another_pattern_are_not_gone(config: SegmentConfig) -> None:
    assert num_gone(config, f"{config.images}/*/*.jpg") == 0


def test_counting_reads_no_shard_of_an_unshared_output_or_of_another_folder(
    config: SegmentConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Dataset, "read_shard", lambda *_: pytest.fail("a shard was read"))
    Path(config.images, TRIP, "1.jpg").unlink()
    write_photograph(Path(config.images, "trip/a.jpg"), side=24)  # not the deleted one under a new name
    assert num_gone(config, config.images) == 1
    assert num_gone(config, f"{config.images}/trip") == 0


def test_counting_reads_only_a_few_shards_of_another_pattern(
    config: SegmentConfig, segment_stages: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in "abcd":
        write_photograph(Path(config.images, "other", f"{name}.png"))
    segment_stages.run(replace(config, chunk_images=1))
    Path(config.images, TRIP, "1.jpg").unlink()
    monkeypatch.setattr("gwm.resume.missing.MAX_UNREAD_CHUNKS", 1)
    monkeypatch.setattr("gwm.resume.missing.MAX_FOREIGN_CHUNKS", 1)
    with mock.patch.object(Dataset, "read_shard", autospec=True, side_effect=Dataset.read_shard) as read:
        assert num_gone(config, f"{config.images}/*/*.jpg") == 1
    assert read.call_count == 2


def test_a_damaged_shard_stops_neither_the_count_nor_the_search_for_a_move(config: SegmentConfig) -> None:
    output = Dataset.read(config.output, kind="masks")
    output.take_up()
    (shard,) = map(Path, output.shards())
    shard.write_bytes(bytes(shard.stat().st_size))
    Path(config.images, TRIP, "1.jpg").unlink()
    assert num_gone(config, f"{config.images}/{TRIP}") == 1
    renamed = Path(config.images).rename(Path(config.images).with_name("album"))
    assert num_gone(config, str(renamed)) == 1


def test_a_shard_that_vanishes_does_not_stop_the_search_for_a_move(config: SegmentConfig) -> None:
    renamed = Path(config.images).rename(Path(config.images).with_name("album"))
    with mock.patch("gwm.resume.moves.read_columns", side_effect=GwmError("It does not exist.")) as read:
        JobInputs(replace(config, images=str(renamed)), is_dry=True)
    assert read.called


def test_moved_inputs_are_found(config: SegmentConfig, tmp_path: Path) -> None:
    second = (tmp_path / "first").rename(tmp_path / "second")
    moved = replace(config, images=str(second / "photos" / TRIP), output=str(second / "out"))
    assert with_inputs_nearby(Dataset.read(moved.output, kind="masks")).root == str(second / "photos")
    assert JobInputs(moved).root == str(second / "photos")


@pytest.mark.parametrize(
    ("file", "member", "is_video"),
    [
        ("where to?/pack.tar", "", False),
        ("where to?/pack.tar", "/a.mp4", True),
        ("example.org/pack.tar?version=2", "", False),
        ("example.org/pack.tar?version=2", "/a.mp4", True),
        ("example.org/a.mp4?from=pack.tar", "", True),
    ],
)
def test_a_question_mark_does_not_confuse_videos_and_archives(file: str, member: str, is_video: bool) -> None:
    entry = ShardEntry(unit="unit", source=file + member, keys=input_key(file, 9), video_units=1)
    assert entry.input_name == file
    assert entry.is_video == is_video
