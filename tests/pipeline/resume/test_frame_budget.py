"""gwm prepare pays only for flow that teaches: a frame budget, and no motionless clips."""

import json
import tarfile
from collections import Counter
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest

from gwm.cli.main import main
from gwm.config import DecodeConfig
from gwm.extras.demo.scenes import render_scene, write_video
from gwm.formats.flow_reader import FrameReader, open_flow_dataset
from gwm.formats.flow_record import BACKGROUND, NEARBY
from gwm.formats.video_flow import read_video_flow
from gwm.resume.budget import FramesOfClips, levelled, passes
from gwm.resume.verify import verify
from gwm_model.flow.stillness import is_motionless
from tests.helpers.frame_budget import prepare

pytestmark = pytest.mark.usefixtures("without_ray")


def still(num_frames: int, noise: float = 3.0) -> np.ndarray:
    scene = render_scene(0, num_frames=1, height_px=240, width_px=320).frames[0]
    grain = np.random.default_rng(0).normal(0, noise, (num_frames, *scene.shape))
    return (scene + grain).clip(0, 255).astype(np.uint8)


def test_a_budget_takes_single_frames_from_all_over_every_video(make_video: Any, tmp_path: Path) -> None:
    for number in range(6):
        make_video(f"{number}.mp4", num_frames=60, keyframe_every=12 + number)
    summary, first = prepare(tmp_path, "max_frames=24")
    assert first == {(f"{number}.mp4", frame) for number in range(6) for frame in (5, 20, 35, 50)}
    assert summary["dataset"]["num_shards"] == 6
    assert prepare(tmp_path, "max_frames=24")[0]["rows"] == 0

    reader = FrameReader(open_flow_dataset(str(tmp_path / "flow")))
    for frame_id in range(4):  # the texture moves 2 px left and 1 px up
        assert np.median(reader.read(frame_id).flow, (2, 3)) == pytest.approx(
            np.array([[-2, -1], [2, 1]]), abs=0.3
        )
    assert [each.frame_index for each in reader.read_context(1, NEARBY)] == [16, 24]
    assert [each.frame_index for each in reader.read_context(1, BACKGROUND)] == [*range(2, 60, 5)]

    summary, more = prepare(tmp_path, "max_frames=96")
    assert (len(more), first < more, summary["dataset"]["num_shards"]) == (96, True, 18)
    assert len(prepare(tmp_path, f"max_frames={10**30}")[1]) == len(prepare(tmp_path)[1]) == 360
    assert verify(str(tmp_path / "flow")) == []


@pytest.mark.parametrize("in_archive", [False, True])
def test_a_small_budget_reaches_a_video_with_each_frame(
    in_archive: bool, make_video: Any, tmp_path: Path
) -> None:
    videos = [make_video(f"{number}.mp4", num_frames=12, keyframe_every=12 + number) for number in range(9)]
    if in_archive:
        with tarfile.open(tmp_path / "videos/some.tar", "w") as archive:
            for video in videos[:7]:
                archive.add(video, video.name)
                video.unlink()
    assert len({video for video, _ in prepare(tmp_path, "max_frames=5")[1]}) == 5
    assert sorted(Counter(video for video, _ in prepare(tmp_path, "max_frames=18")[1]).values()) == [2] * 9


def test_single_frames_go_where_something_moves(make_video: Any, tmp_path: Path) -> None:
    make_video("moving.mp4", num_frames=60)
    write_video(str(tmp_path / "videos/still.mp4"), still(16))
    summary, frames = prepare(tmp_path, "max_frames=8")
    assert (Counter(video for video, _ in frames), summary["motionless_clips"]) == ({"moving.mp4": 8}, 1)


def test_passes_have_every_frame_once_and_the_sizes_that_the_budget_expects() -> None:
    rng = np.random.default_rng(0)
    for num_frames, first, most in rng.integers(1, (3000, 80, 40), (100, 3)).tolist():
        decode = DecodeConfig(spread_frames=first, clip_frames=most)
        clips = [clip for own in passes(num_frames, decode) for clip in own]
        assert sorted(frame for clip in clips for frame in clip) == [*range(num_frames)]
        assert max(map(len, clips)) <= most
        expected = FramesOfClips(decode)(np.arange(len(clips)))
        expected = expected[expected <= num_frames // 4]
        assert np.cumsum([0, *map(len, clips)])[: len(expected)].tolist() == expected.tolist()


def test_a_budget_of_consecutive_clips_is_spread_and_a_larger_one_adds_to_it(
    make_video: Any, tmp_path: Path
) -> None:
    for name, num_frames in {"a.mp4": 160, "b.mp4": 160, "short.mp4": 8}.items():
        make_video(name, num_frames=num_frames, b_frames=1 + (name == "a.mp4"))
    write_video(str(tmp_path / "videos/still.mp4"), still(16))
    summary, first = prepare(tmp_path, "max_frames=72", "decode.clip_frames=8")
    assert Counter(video for video, _ in first) == {"a.mp4": 32, "b.mp4": 32, "short.mp4": 8}
    assert summary["motionless_clips"] == 2
    assert {index // 54 for video, index in first if video == "a.mp4"} == {0, 1, 2}
    assert prepare(tmp_path, "max_frames=72")[0]["rows"] == 0

    summary, more = prepare(tmp_path, "max_frames=120")
    assert (summary["rows"], len(more), first < more) == (48, 120, True)
    assert len(prepare(tmp_path, "max_frames=1000000000")[1]) == 328
    assert verify(str(tmp_path / "flow")) == []


def test_those_with_the_fewest_clips_get_the_next() -> None:
    rng = np.random.default_rng(0)
    for _ in range(200):
        have = rng.integers(0, 6, rng.integers(1, 6))
        most, count = have + rng.integers(1, 6, len(have)), int(rng.integers(0, 25))
        expected = have.copy()
        for _ in range(min(count, (most - have).sum())):
            expected[np.where(expected < most, expected, 99).argmin()] += 1
        single_frames = FramesOfClips(DecodeConfig(clip_frames=1))
        assert (have + levelled(have, most, count, single_frames)).tolist() == expected.tolist()


def test_motionless_clips_are_skipped_but_not_a_small_object(tmp_path: Path, capfd: Any) -> None:
    (tmp_path / "videos").mkdir()
    title = cv2.putText(np.zeros((240, 320, 3), np.uint8), "THE END", (40, 120), 0, 1.5, (255, 255, 255), 3)
    small = still(12)
    for number, frame in enumerate(small):
        frame[100:104, 50 + number // 2 : 54 + number // 2] = 255 - frame[100, 50]
    for name, frames in {"still": still(12), "title": np.stack([title] * 12)}.items():
        write_video(str(tmp_path / f"videos/{name}.mp4"), frames)
    assert (
        main(["prepare", str(tmp_path / "videos"), str(tmp_path / "no"), "estimate_flow.estimator=dis"]) == 1
    )
    assert "No motion was detected in" in capfd.readouterr().err

    write_video(str(tmp_path / "videos/small.mp4"), small)
    summary, frames = prepare(tmp_path)
    assert (summary["motionless_clips"], {video for video, _ in frames}) == (2, {"small.mp4"})
    assert prepare(tmp_path)[0]["units"] == {"done": 0, "skipped": 3, "quarantined": 0}
    assert not read_video_flow(str(tmp_path / "flow"), "still.mp4", [0, 1]).has_flow.any()
    summary, frames = prepare(tmp_path, "skip_motionless=false")
    assert (summary["motionless_clips"], summary["rows"], len(frames)) == (0, 24, 36)


def test_motion_in_the_dark_counts_and_a_change_of_exposure_does_not() -> None:
    frames = still(8, noise=0).astype(np.int16) // 2
    assert is_motionless([(frame + 3 * step).astype(np.uint8) for step, frame in enumerate(frames)], [0] * 8)
    dark = [np.roll(frame // 12, step, axis=1).astype(np.uint8) for step, frame in enumerate(frames)]
    assert not is_motionless(dark, [0] * 8)


@pytest.mark.slow
def test_dry_runs_and_training_say_which_fraction_is_read(
    make_video: Any, rendered_flow: str, tmp_path: Path, capfd: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    words = ["train", rendered_flow, str(tmp_path / "model"), "--config", "conf/train_unet.yaml"]
    for more in (["--dry-run"], []):
        assert main([*words, "num_steps=1", "batch_size=2", *more]) == 0
        said = capfd.readouterr()
        assert json.loads(said.out)["fraction_read"] == 0.1
    assert "training reads 10 % of the 20 frames" in said.err

    make_video(num_frames=40)
    for bound in ("MIN_STEPS", "MAX_STEPS"):
        monkeypatch.setattr(f"gwm.formats.flow_reader.{bound}", 1)
    for more, expected in (([], (40, 0.2)), (["max_frames=16"], (16, 0.5))):
        assert main(["prepare", str(tmp_path / "videos"), str(tmp_path / "flow"), "--dry-run", *more]) == 0
        plan = json.loads(capfd.readouterr().out)
        assert (plan["frames"], plan["fraction_read"]) == expected
