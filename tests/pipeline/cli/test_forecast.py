"""After a rehearsal on a small part, a dry run foresees the counts, bytes and hours of the whole job."""

import json
import tarfile
from dataclasses import replace
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest

from gwm.cli.dry_run import describe
from gwm.commands.prepare import prepare
from gwm.commands.segment import segment
from gwm.commands.segment_plan import plan_segment
from gwm.common.errors import GwmError
from gwm.config import SegmentConfig, TrainConfig
from gwm.formats.job_states import read_states, write_state
from tests.helpers.stages import StagesOfPrepare, StagesOfSegment

pytestmark = pytest.mark.usefixtures("without_ray")


def bytes_in(folder: str) -> int:
    return sum(path.stat().st_size for path in Path(folder).rglob("*") if path.is_file())


def write_photographs(folder: Path, count: int) -> list[Path]:
    folder.mkdir()
    paths = [folder / f"{chr(97 + number % 26) * (1 + number // 26)}.bmp" for number in range(count)]
    for number, path in enumerate(paths):
        cv2.imwrite(str(path), np.random.default_rng(number).integers(0, 255, (24, 32, 3), np.uint8))
    return paths


@pytest.fixture
def rehearsed(segment_stages: StagesOfSegment, tmp_path: Path) -> SegmentConfig:
    """A job of 48 photographs, of which a part has run."""
    write_photographs(tmp_path / "photos", 48)
    config = segment_stages.config(images=str(tmp_path / "photos"), write_files=True, chunk_images=2)
    segment(replace(config, part="1/4"))
    return config


def test_photographs_and_all_their_files_are_foreseen(rehearsed: SegmentConfig) -> None:
    plan = describe(rehearsed)
    assert plan["images"] == plan["rehearsal"]["images"] + plan["inputs"]["left"] == 48
    assert plan["hours"] > 0
    assert "cores_per_gpu" not in plan
    segment(rehearsed)
    assert plan["output_bytes"] == pytest.approx(bytes_in(rehearsed.output), rel=0.2)
    plan = describe(rehearsed)
    assert (plan["images"], plan["hours"], plan["output_bytes"]) == (48, 0, bytes_in(rehearsed.output))


def test_the_first_part_of_a_large_job_is_not_too_small_for_ray(
    segment_stages: StagesOfSegment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_photographs(tmp_path / "photos", 48)
    monkeypatch.setattr("gwm.engine.workload.FEW_PHOTOGRAPHS", 40)
    config = segment_stages.config(images=str(tmp_path / "photos"), part="1/4")
    assert not plan_segment(config).workload.is_small()
    segment_stages.run(config)
    assert plan_segment(replace(config, part="2/4")).workload.is_small()


def test_the_hours_leave_out_the_start_of_workers_and_cores_follow_the_stages(
    rehearsed: SegmentConfig,
) -> None:
    """Eight workers on two GPUs worked for 900 s and waited for 900 s each, in a run of 2,000 s."""
    path = Path(rehearsed.output, "summary-1-of-4.json")
    summary = json.loads(path.read_text())
    stages = {"load_chunk": 9000.0, "segment_images": 7200.0, "write_mask_shard": 1800.0}
    summary |= {
        "engine": "Ray Data",
        "machines": {"cpus": 16, "gpus": 2, "network_workers": 8, "network_cpus": 8},
        "seconds": {**stages, "total": 2000.0},
        "busy_workers": {name: each / 2000 for name, each in stages.items()} | {"driver": 0.1},
        "network_busy": 0.5,
    }
    path.write_text(json.dumps(summary))
    plan = describe(rehearsed)
    times = plan["inputs"]["left"] / summary["images"]
    assert plan["hours"] == pytest.approx((200 + 1800 * times) / 3600, rel=0.01)
    assert plan["cores_per_gpu"] == 4 + 10800 / 900 / 2
    assert (plan["rehearsal"]["cpus"], plan["rehearsal"]["gpus"]) == (16, 2)

    on_cpus = {"machines": {"cpus": 8, "gpus": 0, "network_workers": 8}, "network_busy": 1.0}
    path.write_text(json.dumps(summary | on_cpus))
    assert describe(rehearsed)["hours"] == pytest.approx(sum(stages.values()) / 8 * times / 3600, rel=0.01)

    (state,) = read_states(rehearsed.output)  # a run that was stopped has no summary of its own
    stopped = replace(state, state="interrupted", progress={**state.progress, "seconds": 3600.0})
    write_state(rehearsed.output, stopped)
    assert describe(rehearsed)["hours"] == pytest.approx(times, rel=0.01)


@pytest.mark.parametrize("address", [None, "127.0.0.1:1"])
def test_a_job_for_gpus_is_planned_and_checked_without_any(
    address: str | None, rehearsed: SegmentConfig, rendered_flow: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = describe(rehearsed)
    monkeypatch.setattr("gwm.cli.dry_run.usable_gpus", lambda: 0)
    if address:
        monkeypatch.setenv("RAY_ADDRESS", address)
    config = replace(rehearsed, device="cuda")
    assert describe(config) == expected
    with pytest.raises(GwmError, match="was made with write_objects"):
        describe(replace(config, write_objects=not config.write_objects))
    training = TrainConfig(flow=rendered_flow, output=f"{config.output}-model", device="cuda", num_workers=8)
    assert describe(training)["frames"] == 20


def test_the_images_of_unlike_tars_are_counted_before_any_run(
    segment_stages: StagesOfSegment, tmp_path: Path
) -> None:
    paths = write_photographs(tmp_path / "photos", 120)
    (tmp_path / "tars").mkdir()
    counts = [120, 3, *range(20, 60)]
    for number, count in enumerate(counts):
        with tarfile.open(tmp_path / "tars" / f"{number}.tar", "w") as archive:
            for path in paths[:count]:
                archive.add(path, path.name)
    plan = describe(segment_stages.config(images=str(tmp_path / "tars")))
    assert plan["images"] == pytest.approx(sum(counts), rel=0.05)
    assert not {"hours", "output_bytes"} & plan.keys()

    (tmp_path / "some.txt").write_text("tars/0.tar/a.bmp\ntars/0.tar/c.bmp\ntars/1.tar/a.bmp\n")
    assert describe(segment_stages.config(images=str(tmp_path / "some.txt")))["images"] == 3


def test_the_selected_frames_of_videos_are_counted(segment_stages: StagesOfSegment, make_video: Any) -> None:
    for number, num_frames in enumerate((6, 40, 12)):
        make_video(f"{number}.mp4", num_frames=num_frames)
    config = segment_stages.config(fast_path=False)
    assert describe(replace(config, decode=replace(config.decode, stride=2)))["images"] == 29


def test_a_larger_budget_shares_its_backgrounds_among_more_frames(
    stages: StagesOfPrepare, make_video: Any
) -> None:
    for number in range(2):
        make_video(f"{number}.mp4", num_frames=40 + number, height_px=144, width_px=192)
    config = stages.config(skip_motionless=False)
    config = replace(config, decode=replace(config.decode, clip_frames=32))
    prepare(replace(config, max_frames=2))
    first_bytes = bytes_in(config.output)
    plan = describe(replace(config, max_frames=64))
    summary = prepare(replace(config, max_frames=64))
    assert plan["frames"] == summary["dataset"]["num_rows"] == 64
    assert plan["output_bytes"] == pytest.approx(bytes_in(config.output), rel=0.2)
    assert 32 * first_bytes > 1.5 * bytes_in(config.output)
