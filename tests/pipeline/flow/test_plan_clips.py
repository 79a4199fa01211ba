from collections import Counter
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from gwm.engine.planning import clip_spans
from gwm.flow.plan_clips import decoded_span
from gwm.formats.dataset import Dataset
from gwm.resume.units import Clip, Failure


@pytest.mark.parametrize("num_frames", [1, 7, 8, 9, 15, 16, 17, 33, 100])
def test_spans_cover_every_frame_once(num_frames):
    spans = clip_spans(num_frames, 8)
    assert [frame for start, stop in spans for frame in range(start, stop)] == list(range(num_frames))


def test_a_tiny_remainder_joins_the_last_clip():
    assert clip_spans(17, 8) == [(0, 8), (8, 17)]
    assert clip_spans(18, 8) == [(0, 8), (8, 16), (16, 18)]
    assert clip_spans(1, 8) == [(0, 1)]


@pytest.mark.parametrize("gaps", [(1, -1), (1,), (-1,), (2, -3), (1, -1, 2, -2), (40,)])
def test_every_pair_at_every_gap_is_computed_exactly_once(gaps):
    num_frames = 30
    computed = Counter()
    for start, stop in clip_spans(num_frames, 8):
        first, last = decoded_span(start, stop, num_frames, gaps)
        for gap in gaps:
            computed.update((t, t + gap) for t in range(start, stop) if first <= t + gap < last)
    expected = {(t, t + gap) for gap in gaps for t in range(num_frames) if 0 <= t + gap < num_frames}
    assert set(computed) == expected
    assert set(computed.values()) <= {1}


def test_clips_of_a_video(make_video, stages):
    make_video("a/b.mp4", num_frames=30)
    clips = stages.plan(stages.config())
    assert {clip.source for clip in clips} == {"a/b.mp4"}
    assert [(clip.start, clip.stop, clip.owned) for clip in clips] == [
        (0, 8, 0),
        (8, 16, 1),
        (16, 24, 1),
        (24, 30, 1),
    ]
    assert clips[1].frame_index == list(range(7, 17))
    assert clips[1].pts_s == pytest.approx(np.arange(7, 17) / 25)
    assert clips[1].files.seek_pts[0] <= clips[1].files.pts[0]
    assert (clips[0].height_px, clips[0].width_px) == (48, 64)
    assert len({clip.unit for clip in clips}) == 4


def test_frame_numbers_are_the_videos_own_when_frames_are_left_out(make_video, stages):
    make_video(num_frames=30)
    clips = stages.plan(stages.config(decode={"stride": 3, "clip_frames": 5}))
    assert [clip.frame_index for clip in clips] == [[0, 3, 6, 9, 12, 15], [12, 15, 18, 21, 24, 27]]
    assert [(clip.start, clip.stop) for clip in clips] == [(0, 5), (5, 10)]


def test_units_depend_on_the_video_and_the_configuration_only(make_video, stages, tmp_path):
    path = make_video()
    config = stages.config()
    units = [clip.unit for clip in stages.plan(config)]
    assert units == [clip.unit for clip in stages.plan(config)]
    path.rename(path.with_name("other.mp4"))
    assert not set(units) & {clip.unit for clip in stages.plan(config)}


def test_a_folder_of_frames_is_one_video(make_frame_folder, stages):
    make_frame_folder("seq", num_frames=10)
    clips = stages.plan(stages.config(decode={"height_px": 24}))
    assert [clip.files.kind for clip in clips] == ["files", "files"]
    assert [url.rsplit("/", 1)[1] for url in clips[1].files.urls] == ["00007.png", "00008.png", "00009.png"]
    assert clips[1].frame_index == [7, 8, 9]
    assert (clips[0].height_px, clips[0].width_px) == (24, 32)


def test_finished_and_quarantined_clips_are_counted_and_not_planned(make_video, stages):
    make_video(num_frames=30)
    config = stages.config()
    stages.run(config)
    dataset = Dataset(url=config.output)
    (count,) = stages.plan(config)
    assert (count.status, count.num_units) == ("skipped", 4)
    first, second, *_ = dataset.entries()
    for entry in (first, second):
        Path(dataset.shard_url(entry.unit)).unlink()
    dataset.quarantine(second, stage="decode_clip", reason="broken", traceback="UnitError: broken")
    clip, *counts = stages.plan(config)
    assert clip.unit == first.unit
    assert {count.status: count.num_units for count in counts} == {"skipped": 2, "quarantined": 1}


@pytest.mark.parametrize(
    ("content", "reason"),
    [(b"only text", "is not a video that can be read"), (b"", "is not a video that can be read")],
)
def test_a_video_without_an_index_fails_as_one_unit(stages, tmp_path, content, reason):
    path = tmp_path / "videos" / "text.mp4"
    path.parent.mkdir()
    path.write_bytes(content)
    config = stages.config()
    (failed,) = stages.plan(config)
    assert isinstance(failed, Failure)
    assert (failed.unit.source, failed.stage) == ("text.mp4", "plan_clips")
    assert reason in failed.reason
    assert "Traceback" in failed.traceback
    stages.run(config)
    (again,) = stages.plan(config)
    assert (again.status, again.num_units) == ("quarantined", 1)


def test_a_single_frame_has_no_pair(make_video, stages):
    make_video(num_frames=1)
    (failed,) = stages.plan(stages.config())
    assert failed.reason == "video.mp4 has 1 frame to use, so there is no pair of frames to estimate flow for"


def test_frames_before_a_cut_are_planned_and_the_missing_end_fails(make_video, stages):
    path = make_video(num_frames=60, container_options={"movflags": "faststart"})
    path.write_bytes(path.read_bytes()[: path.stat().st_size * 6 // 10])
    *clips, end = stages.plan(stages.config())
    assert len(clips) >= 2
    assert {type(clip) for clip in clips} == {Clip}
    assert "lists 60 frames and only" in end.reason


def test_a_video_in_quarantine_is_not_looked_at_until_it_is_retried(make_video, stages):
    make_video("v.mp4", num_frames=1)
    config = stages.config()
    assert [outcome.status for outcome in stages.run(config)] == ["quarantined"]
    assert [(count.status, count.num_units) for count in stages.plan(config)] == [("quarantined", 1)]
    (failure,) = stages.plan(replace(config, retry_quarantined=True))
    assert "has 1 frame to use" in failure.reason


@pytest.mark.parametrize(("frame_rate", "frames_per_s"), [(None, np.nan), (10.0, 10)])
def test_frames_of_a_folder_have_times_only_at_a_stated_rate(
    make_frame_folder, stages, frame_rate, frames_per_s
):
    make_frame_folder(num_frames=4)
    (clip,) = stages.plan(stages.config(decode={"frame_rate": frame_rate}))
    assert clip.pts_s == pytest.approx(np.arange(4) / frames_per_s, nan_ok=True)
