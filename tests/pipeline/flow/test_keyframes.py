"""A frame budget decodes little more than it keeps, and still covers each video."""

from collections import Counter
from itertools import islice, pairwise
from pathlib import Path
from typing import Any

import av
import numpy as np
import pytest

from gwm.config import DecodeConfig
from gwm.engine import planning
from gwm.flow.keyframes import Gops
from gwm.inputs.kinds import Source
from gwm.media import frames
from gwm.media.ffmpeg import streams
from gwm.media.video import probe
from gwm.resume.budget import passes
from gwm_model.images import anchor_positions
from tests.helpers.frame_budget import prepare

pytestmark = pytest.mark.usefixtures("without_ray")
MINUTE = 1500


def gops_of(num_frames: int, keyframe_every: int) -> Gops:
    return Gops(np.arange(num_frames) // keyframe_every * keyframe_every)


def even_clips(num_frames: int, first: int) -> list[list[int]]:
    return [clip for some in passes(num_frames, DecodeConfig(spread_frames=first)) for clip in some]


@pytest.mark.parametrize("num_videos", [5, pytest.param(20, marks=pytest.mark.slow)])
def test_at_most_30_frames_are_decoded_for_each_that_is_kept(
    num_videos: int, make_video: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every packet that a decoder gets counts, also in planning, and so does the one with which FFmpeg opens a file."""
    x264 = {"x264-params": "scenecut=0", "preset": "superfast"}
    for number in range(num_videos):
        size = {"height_px": 16, "width_px": 32 + 2 * number}
        make_video(f"{number}.mp4", num_frames=MINUTE, keyframe_every=250, b_frames=3, options=x264, **size)
    decoded, decoder_of, open_file = list[object](), streams.decoder_of, av.open

    def counting(stream: Any) -> Any:
        decode = decoder_of(stream)
        return lambda packet: decoded.extend([packet] * (packet is not None)) or decode(packet)

    monkeypatch.setattr("gwm.flow.job.CHEAP_DECODING_PX", 10**6)
    monkeypatch.setattr(streams, "decoder_of", counting)
    monkeypatch.setattr(av, "open", lambda *given, **named: decoded.append(0) or open_file(*given, **named))
    for module in (frames, planning):
        monkeypatch.setattr(module, "sandboxed", lambda _, function, *args, **words: function(*args, **words))
    _, kept = prepare(tmp_path, f"max_frames={num_videos * 8 // 5}")
    assert (len(kept), len({video for video, _ in kept})) == (num_videos * 8 // 5, num_videos)
    assert {frame % 250 for _, frame in kept} == {4}
    assert 9 * len(kept) < len(decoded) <= 30 * len(kept)


def test_frames_stay_between_their_keyframes_and_each_comes_once() -> None:
    rng = np.random.default_rng(0)
    for num_frames, first, count, lead in rng.integers(1, (3000, 40, 60, 9), (60, 4)).tolist():
        starts = np.unique([0, *rng.integers(0, num_frames, count)])
        keyframes = starts[np.searchsorted(starts, np.arange(num_frames), side="right") - 1]
        even = even_clips(num_frames, first)
        moved = [*Gops(keyframes).sampled(even, first, lead)]
        assert sorted(frame for clip in moved for frame in clip) == [*range(num_frames)]
        assert [keyframes[clip].tolist() for clip in moved] == [keyframes[clip].tolist() for clip in even]
        background = Gops(keyframes).background(12, first)
        assert background == sorted({*background})
        assert {*keyframes[background]} == {*keyframes[anchor_positions(num_frames, 12)]}


@pytest.mark.parametrize("keyframe_every", [30, 50, 250])
@pytest.mark.parametrize(("first", "num_clips"), [(1, 3), (1, 6), (6, 1), (16, 1), (16, 2)])
def test_frames_are_no_near_duplicates_and_reach_both_ends(
    keyframe_every: int, first: int, num_clips: int
) -> None:
    clips = gops_of(MINUTE, keyframe_every).sampled(even_clips(MINUTE, first), first, lead=4)
    taken = sorted(frame for clip in islice(clips, num_clips) for frame in clip)
    assert min(later - earlier for earlier, later in pairwise(taken)) >= 25
    assert Counter(3 * frame // MINUTE for frame in taken).keys() == {0, 1, 2}
    deepest = {frame // keyframe_every: frame % keyframe_every for frame in taken}
    assert sum(deepest.values()) <= 32 * len(taken)


@pytest.mark.parametrize(
    ("num_frames", "keyframe_every", "first"),
    [(MINUTE, MINUTE, 1), (MINUTE, 500, 16), (300, 150, 2), (MINUTE, 1, 4), (320, 10, 10)],
    ids=["one keyframe", "three", "two", "a folder of frames", "dense"],
)
def test_nothing_moves_where_keyframes_would_not_cover_the_video_or_save_nothing(
    num_frames: int, keyframe_every: int, first: int
) -> None:
    gops, even = gops_of(num_frames, keyframe_every), even_clips(num_frames, first)
    assert [*gops.sampled(even, first, lead=4)] == even
    assert gops.background(12, first) == anchor_positions(num_frames, 12)


def test_backgrounds_are_keyframes_and_larger_clips_fill_in_where_these_are_few() -> None:
    assert gops_of(MINUTE, 50).background(12, 1) == [at // 50 * 50 for at in anchor_positions(MINUTE, 12)]
    keyframes = [*range(0, MINUTE, 250)]
    assert gops_of(MINUTE, 250).background(12, 1) == keyframes
    assert gops_of(MINUTE, 250).background(12, 16) == [at + step for at in keyframes for step in (0, 42)]


def test_videos_within_their_share_of_cheap_decoding_are_sampled_evenly_in_every_run(
    make_video: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gwm.flow.job.CHEAP_DECODING_PX", 2 * 240 * 16 * 32)
    video = {"num_frames": 240, "height_px": 16, "options": {"x264-params": "scenecut=0"}}
    make_video("cheap.mp4", width_px=32, **video)
    make_video("large.mp4", width_px=34, **video)
    assert sorted(prepare(tmp_path, "max_frames=2")[1]) == [("cheap.mp4", 80), ("large.mp4", 76)]
    make_video("later.mp4", width_px=30, **video)
    _, kept = prepare(tmp_path, "max_frames=6")
    assert [frame for _, frame in sorted(kept)] == [80, 200, 76, 196, 80, 200]


def test_seeks_in_a_transport_stream_that_slows_down_do_not_return_to_its_start(
    make_video: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    times_ms = np.cumsum([20] * 150 + [1000] * 90).tolist()
    path = make_video("a.ts", num_frames=240, times_ms=times_ms, options={"x264-params": "scenecut=0"})
    index = probe(Source(url=str(path), name="a.ts", kind="video"))
    with path.open("rb") as file:
        reader = streams.Reader(str(path), file, timed=True, num_threads=1, far_frames=16)
        monkeypatch.setattr(reader, "_rewind", lambda: pytest.fail("it has returned to the start"))
        for pts in index.keyframe_pts[14::2].tolist():
            assert reader.find(streams.SeekPoint(pts, pts)).pts == pts
        reader.close()
