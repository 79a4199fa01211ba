"""A budget's frames of different videos share tasks and batches, but not their shards or their failures."""

import itertools
import json
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet as pq
import pytest
import torch
from torchvision.models.optical_flow import raft_small

from gwm.cli.main import main
from gwm.common.errors import UnitError
from gwm.config import DecodeConfig, PrepareConfig
from gwm.engine import stage
from gwm.engine.executor import DeviceError, Executor
from gwm.flow import estimate_flow
from gwm.flow.bundles import VideoGroup, in_bundles, in_groups
from gwm.flow.decode_clip import DecodeClip
from gwm.inputs.kinds import Source
from gwm.media.frames import FrameList
from gwm.resume.units import Bundle, Clip, Input, Outcome, unbundled
from gwm.resume.verify import verify
from gwm_model.devices.plan import ON_GPU
from gwm_model.flow.estimator import load_flow_estimator
from gwm_model.flow.raft import Raft
from tests.helpers.few_workers import WORDS

ONE_EACH = DecodeConfig(spread_frames=1)


def make_videos(make_video: Any, numbers: range) -> None:
    """Every fifth is upright. Their lengths and qualities differ, so that none is a copy."""
    for number in numbers:
        size = {"height_px": 48, "width_px": 32} if number % 5 == 4 else {"height_px": 32, "width_px": 48}
        make_video(
            f"{number}.mp4", num_frames=9 + number // 20, options={"crf": str(10 + number % 20)}, **size
        )


@pytest.fixture
def one_frame_each(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes `gwm prepare` take a single frame of each video, whichever of them fail."""

    def with_sampling(config: PrepareConfig, _: object) -> PrepareConfig:
        return replace(config, decode=replace(config.decode, spread_frames=1, max_clips=1))

    monkeypatch.setattr("gwm.commands.prepare.with_sampling", with_sampling)


def prepare(folder: Path, output: str, *words: str) -> dict[str, Any]:
    main(["prepare", str(folder / "videos"), str(folder / output), "decode.short_side_px=null", *words])
    return json.loads((folder / output / "summary.json").read_text())


def shards_of(output: Path) -> dict[str, dict[str, Any]]:
    return {file.name: pq.read_table(file).to_pydict() for file in (output / "shards").iterdir()}


@pytest.mark.usefixtures("without_ray", "one_frame_each")
def test_one_frame_of_each_video_fills_the_batches_of_a_gpu(
    make_video: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One video cannot be planned, and one cannot be decoded. The others get the flow that they get alone."""
    make_videos(make_video, range(22))
    (tmp_path / "videos/text.mp4").write_text("no video")
    torch.save(raft_small(weights=None).state_dict(), tmp_path / "raft.pth")
    words = ["estimate_flow.estimator=raft_small", f"estimate_flow.weights={tmp_path / 'raft.pth'}"]
    words += ["estimate_flow.iterations=1"]
    pairs, refine, decode = list[int](), Raft._refine, DecodeClip.work

    def work(self: DecodeClip, clip: Clip) -> Iterator[Clip]:
        if clip.source == "7.mp4":
            raise UnitError("its frames cannot be decoded")
        return decode(self, clip)

    monkeypatch.setattr(DecodeClip, "work", work)
    monkeypatch.setattr(Raft, "_refine", lambda *given: pairs.append(len(given[1])) or refine(*given))
    prepare(tmp_path, "alone", *words)
    assert pairs == [2] * 21, "on a CPU, no clip's flow depends on another"

    pairs.clear()
    as_on_gpu = partial(load_flow_estimator, pairs_per_batch=ON_GPU.batch_pairs)
    monkeypatch.setattr(estimate_flow, "load_flow_estimator", as_on_gpu)
    summary = prepare(tmp_path, "together", *words)
    assert sorted(pairs) == [8, 34]
    assert (summary["videos"], summary["units"]) == (23, {"done": 21, "skipped": 0, "quarantined": 2})
    failed = {json.loads(file.read_text())["source"] for file in (tmp_path / "together/quarantine").iterdir()}
    assert failed == {"7.mp4", "text.mp4"}
    alone, together = shards_of(tmp_path / "alone"), shards_of(tmp_path / "together")
    assert alone.keys() == together.keys()
    for name, shard in alone.items():
        for column in ("flow_p1", "flow_m1"):
            assert np.abs(np.subtract(shard.pop(column), together[name].pop(column))).max() <= 1
        assert shard == together[name]


def video(size_bytes: int = 10**7, name: str = "a.mp4", max_units: int | None = 1) -> Input:
    return Input(
        sources=[Source(url=name, name=name, kind="video", size_bytes=size_bytes)], max_units=max_units
    )


@pytest.mark.parametrize(
    ("videos", "num_cpus", "expected"),
    [
        ([video()] * 300, 0, [(128, 32), (128, 32), (44, 32)]),
        ([video()] * 300, 2, [(128, 32), (128, 32), (44, 32)]),
        ([video()] * 64, 4, [(16, 4)] * 4),
        ([video()] * 8, 8, [(4, 1)] * 2),
        ([video(2**28, "a.mkv")] * 8, 0, [(4, 32)] * 2),
        ([video(max_units=None)] * 2, 8, [(1, 32)] * 2),
    ],
    ids=[
        "GPUs",
        "a large job on CPUs",
        "a small one",
        "a tiny one",
        "files that are read whole",
        "no budget",
    ],
)
def test_groups_are_as_large_as_leaves_work_for_all(videos: Any, num_cpus: int, expected: Any) -> None:
    groups: Any = in_groups(videos, ONE_EACH, num_cpus)
    assert [(len(group.inputs), group.bundle_frames) for group in groups] == expected


def test_counts_of_finished_work_need_no_worker_and_no_task_of_their_own() -> None:
    count = Outcome(status="skipped")
    assert [*in_groups([count, video(), count], ONE_EACH, 0)] == [count, VideoGroup([video(), count], 32)]


def clip(height_px: int, width_px: int, num_frames: int = 1) -> Clip:
    sizes = {"height_px": height_px, "width_px": width_px, "source_height_px": 0, "source_width_px": 0}
    listed: Any = {"frame_index": (), "pts_s": (), "files": FrameList(kind="files", urls=())}
    return Clip(unit="", source="a.mp4", start=0, stop=num_frames, owned=0, **listed, **sizes)


def test_clips_of_one_size_fill_bundles_and_large_ones_travel_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    clips = [clip(240, (426, 426, 426, 320, 426, 136)[number % 6]) for number in range(120)]
    widths = [Counter(each.width_px for each in unbundled([some])) for some in in_bundles(clips, 32)]
    assert widths == [{426: 32}, {426: 32}, {320: 20}, {136: 20}, {426: 16}]
    few = [clip(240, 426), clip(1080, 1920), clip(240, 320, 30), clip(240, 136, 32)]
    assert [*in_bundles(few, 32)] == [few[1], few[3], Bundle([few[0], few[2]])]
    monkeypatch.setattr(
        time, "monotonic", itertools.count(step=1000).__next__
    )  # a repeated task may be far slower
    assert [*in_bundles(few, 32)] == [few[1], few[3], Bundle([few[0], few[2]])]


class Passes(stage.Stage[Clip, Clip]):
    def work(self, unit: Clip) -> Iterator[Clip]:
        yield unit


class OnFaultyGpu(Passes):
    has_network = True

    def work_together(self, units: Any) -> None:
        raise RuntimeError("CUDA error: an illegal memory access was encountered")


def test_a_slow_bundle_stays_whole_and_a_faulty_gpu_is_not_its_fault(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bundle = Bundle([clip(8, 8), clip(8, 16)])
    with monkeypatch.context() as slowly:
        slowly.setattr(time, "monotonic", itertools.count(step=1000).__next__)
        assert [*stage.kept_together(bundle, Passes()(bundle))] == [bundle]
    with pytest.raises(DeviceError, match=r"last a\.mp4 and others on"):
        next(Executor().run([OnFaultyGpu()], lambda: [bundle]))


@pytest.mark.slow
@pytest.mark.usefixtures("ray_local", "one_frame_each")
def test_on_ray_the_videos_share_tasks_and_a_rerun_adds_a_new_one(
    make_video: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from gwm.engine.feed import Feed

    rows, note_result = list[int](), Feed.note_result
    monkeypatch.setattr(Feed, "note_result", lambda *given: rows.append(0) or note_result(*given))
    make_videos(make_video, range(39))
    (tmp_path / "videos/text.mp4").write_text("no video")
    words = ["estimate_flow.estimator=dis", *WORDS["prepare"]]
    summary, before = prepare(tmp_path, "flow", *words), shards_of(tmp_path / "flow")
    assert (summary["videos"], summary["units"]) == (40, {"done": 39, "skipped": 0, "quarantined": 1})
    assert 4 <= len(rows) <= 6, "each row is one task of the last three stages"
    make_videos(make_video, range(39, 40))
    assert prepare(tmp_path, "flow", *words)["units"] == {"done": 1, "skipped": 39, "quarantined": 1}
    assert before.items() <= shards_of(tmp_path / "flow").items()
    assert verify(str(tmp_path / "flow")) == []
