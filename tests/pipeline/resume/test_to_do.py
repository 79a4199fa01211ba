"""A dataset that grows: what joins, changes or goes is all that is done, and nobody reads two rows for one input."""

from collections import Counter
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from gwm.config import PrepareConfig
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import FOLDER, name_hash
from gwm.resume import to_do
from gwm.resume.reconcile import Reconciler
from gwm.resume.units import Input, Outcome
from gwm.resume.verify import verify
from tests.helpers.input_files import write_photograph


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Twenty photographs."""
    for letter in "abcdefghijklmnopqrst":
        write_photograph(tmp_path / "videos" / f"{letter}.png")
    return tmp_path / "videos"


def done(outcomes: list[Outcome]) -> int:
    """The images that a run has computed."""
    return sum(outcome.entry.num_rows for outcome in outcomes if outcome.entry)


def units(outcomes: list[Outcome]) -> dict[str, int]:
    counts: Counter[str] = Counter()
    for outcome in outcomes:
        counts[outcome.status] += outcome.num_units
    return dict(counts)


def test_what_joins_changes_or_goes_is_all_that_is_done(segment_stages: Any, folder: Path) -> None:
    write_photograph(folder / "r.png", side=28)  # unlike the others, so that its deletion is no renaming
    config = segment_stages.config()
    assert done(segment_stages.run(config)) == 20
    first = segment_stages.masks(config)

    write_photograph(folder / "0.png")  # before all others
    write_photograph(folder / "k2.png")
    write_photograph(folder / "c.png", side=30)  # another picture of this name
    (folder / "r.png").unlink()
    outcomes = segment_stages.run(config)
    assert done(outcomes) == 3
    assert sum(outcome.num_gone for outcome in outcomes) == 1
    masks = segment_stages.masks(config)  # which sees to it that each has one row
    assert masks.keys() == first.keys() | {("0.png", None), ("k2.png", None)}
    assert masks["c.png", None].height_px == 30
    assert units(segment_stages.run(config)) == {"skipped": 4}
    assert verify(config.output) == []

    assert done(segment_stages.run(replace(config, prune=True))) == 0
    assert segment_stages.masks(config).keys() == masks.keys() - {("r.png", None)}
    for part in (Path(config.output) / FOLDER).iterdir():
        part.unlink()
    assert units(segment_stages.run(config)) == {"skipped": 4}


def test_only_what_a_job_names_is_pruned(segment_stages: Any, folder: Path) -> None:
    """Not what other folders, patterns or parts have left in the same shards."""
    config = segment_stages.config()
    segment_stages.run(config)
    sources = {source for source, _ in segment_stages.masks(config)}
    for name in "cdr":
        (folder / f"{name}.png").unlink()
    (folder / "e.png").rename(folder / "e2.png")
    narrow = replace(config, images=f"{folder}/[a-d]*.png", prune=True)
    (mine,) = [part for part in ("1/2", "2/2") if name_hash("c.png") % 2 == int(part[0]) - 1]
    for job, gone in ((replace(narrow, part=mine), {"c.png"}), (narrow, {"c.png", "d.png"})):
        assert done(segment_stages.run(job)) == 0
        assert {source for source, _ in segment_stages.masks(config)} == sources - gone


def test_a_photograph_without_a_mask_is_tried_again_alone(segment_stages: Any, folder: Path) -> None:
    (folder / "b.png").write_bytes(b"nothing")
    config = segment_stages.config()
    assert sum(outcome.num_errors for outcome in segment_stages.run(config)) == 1
    again = segment_stages.run(config)
    assert (units(again), sum(outcome.num_errors for outcome in again)) == ({"skipped": 3}, 1)
    assert done(segment_stages.run(replace(config, retry_quarantined=True))) == 1
    write_photograph(folder / "b.png")
    assert done(segment_stages.run(config)) == 1  # without being told
    assert segment_stages.masks(config)["b.png", None].error is None


def test_a_video_that_was_replaced_or_is_gone_leaves_nothing_behind(
    segment_stages: Any, stages: Any, make_video: Any
) -> None:
    make_video("a.mp4", num_frames=20)
    make_video("b.mp4", num_frames=20)
    for kind in (segment_stages, stages):
        make_video("a.mp4", num_frames=20)
        config = kind.config()
        assert done(kind.run(config)) == 40
        make_video("a.mp4", num_frames=9)
        assert done(kind.run(config)) == 9
        assert {entry.source: entry.video_units for entry in Dataset(url=config.output).entries()} == {
            "a.mp4": 1,
            "b.mp4": 3,
        }
        assert verify(config.output) == []


def test_parts_share_the_inputs_and_two_at_once_leave_no_double_for_long(
    segment_stages: Any, folder: Path
) -> None:
    config = segment_stages.config()
    parts = [replace(config, part=f"{number}/3") for number in (1, 2, 3)]
    assert sum(done(segment_stages.run(part)) for part in parts) == 20
    assert len(segment_stages.masks(config)) == 20
    assert done(segment_stages.run(config)) == 0

    for shard in Dataset(url=config.output).shards():
        Path(shard).unlink()
    late = segment_stages.plan(config)  # by a job that was there at the same time
    write_photograph(folder / "0.png")
    segment_stages.run(config)
    segment_stages.run(config, late)
    assert any("that another shard holds too" in problem for problem in verify(config.output))
    assert done(segment_stages.run(config)) == 0
    assert len(segment_stages.masks(config)) == 21
    assert not any("another shard" in problem for problem in verify(config.output))


@pytest.mark.parametrize("most_kept", [1, 4, 6, 7])
def test_each_pass_gives_all_inputs_once(
    most_kept: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(to_do, "MOST_KEPT", most_kept)
    names = [f"{letter}.mp4" for letter in "abcdef"]
    for name in names:
        (tmp_path / name).write_bytes(b"video")
    inputs = to_do.JobInputs(PrepareConfig(videos=str(tmp_path), output=str(tmp_path / "flow")))
    for count in (2, 5, None, 3, None):
        assert [source.name for source in islice(inputs, count)] == names[:count]


def test_only_images_that_were_written_again_are_looked_at_singly(
    segment_stages: Any, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The others stay in columns, and new and changed ones form their groups in the order of the listing."""
    config = segment_stages.config(chunk_images=3)
    segment_stages.run(config)
    segment_stages.run(config)  # it adds the files' stamps to the manifest
    for name in ("a2", "c", "k2", "m", "z"):
        write_photograph(folder / f"{name}.png", side=30)
    (folder / "f.png").write_bytes((folder / "f.png").read_bytes())
    singly, reconcile = list[str](), Reconciler.reconcile_unchanged_images
    monkeypatch.setattr(
        Reconciler,
        "reconcile_unchanged_images",
        lambda own, sources: singly.extend(each.name for each in sources) or reconcile(own, sources),
    )
    inputs = to_do.JobInputs(config)
    left = [each for each in inputs.to_do(inputs.output, inputs.manifest()) if isinstance(each, Input)]
    assert [each.sources.names for each in left] == [["a2.png", "c.png", "k2.png"], ["m.png", "z.png"]]
    assert singly == ["c.png", "f.png", "m.png"]
