"""Frames have the times at which FFmpeg shows them."""

import json
import shutil
import subprocess
from fractions import Fraction
from types import SimpleNamespace

import av
import numpy as np
import pytest

from gwm.config import FrameSelection
from gwm.media.ffmpeg.clock import counted_times
from tests.helpers.timed_videos import index_of, record

CODECS = {
    "avi": ("mjpeg", "mpeg4", "libx264", "mpeg2video", "ffv1"),
    "asf": ("wmv2", "mpeg4", "libx264"),
    "mp4": ("libx264", "mpeg4"),
    "mov": ("libx264", "mjpeg"),
    "mkv": ("libx264", "mpeg4", "mjpeg"),
    "webm": ("libvpx",),
    "flv": ("libx264", "flv"),
    "ts": ("libx264", "mpeg2video"),
    "mpg": ("libx264", "mpeg2video"),
}
KINDS = [(suffix, codec) for suffix, codecs in CODECS.items() for codec in codecs]


def ffmpeg_times(path):
    """From the start of the file; NaN for a frame that has none."""
    entries = "-show_entries", "format=start_time:frame=best_effort_timestamp_time"
    command = shutil.which("ffprobe") or pytest.skip("needs ffprobe"), "-v", "quiet", "-of", "json"
    found = json.loads(subprocess.check_output([*command, *entries, path]))
    stamps_s = np.array([float(frame.get("best_effort_timestamp_time", "nan")) for frame in found["frames"]])
    return stamps_s - float(found["format"].get("start_time", 0))


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 8))])
@pytest.mark.parametrize(("suffix", "codec"), KINDS)
def test_times_are_within_a_millisecond_of_ffmpegs(suffix, codec, seed, tmp_path):
    random, path = np.random.default_rng([seed, KINDS.index((suffix, codec))]), tmp_path / f"a.{suffix}"
    steps = np.repeat(random.choice([1, 1, 2, 5, 25], 4), 10)
    steps[random.integers(1, len(steps), seed % 3 + 1)] = random.integers(2, 240)
    b_frames = random.integers(3) * (codec in ("libx264", "mpeg4", "mpeg2video"))
    rate = random.choice([25, 30, Fraction(30000, 1001)])
    index = record(path, codec, np.cumsum(steps) - steps[0], rate, b_frames)
    expected = ffmpeg_times(path)
    has_delay = b_frames or codec == "mpeg2video"
    is_no_gap = expected[0] <= 4.001 * (expected[1] - expected[0])
    if has_delay and is_no_gap and (suffix == "avi" or (suffix, codec) == ("asf", "libx264")):
        expected -= expected[0]  # the decoder's delay
    assert (np.diff(index.times_s) > 0).all()
    assert index.stamps == "all" or suffix == "mpg"
    if index.stamps == "all":
        assert np.nanmax(np.abs(index.times_s - expected)) < 1e-3


@pytest.mark.parametrize("b_frames", [0, 2])
def test_a_stream_that_was_copied_into_avi_keeps_its_times(b_frames, tmp_path):
    record(tmp_path / "a.ts", "libx264", range(50), b_frames=b_frames)
    with av.open(str(tmp_path / "a.ts")) as source, av.open(str(tmp_path / "a.avi"), "w") as copy:
        stream = copy.add_stream_from_template(source.streams.video[0])
        for packet in source.demux():
            if packet.size:
                packet.stream = stream
                copy.mux(packet)
    index = index_of(tmp_path / "a.avi")
    assert index.times_s == pytest.approx(np.arange(50) / 25)
    assert index.look.rate == 25
    kept = index.selected(FrameSelection(fps=5, start_s=1))
    assert kept.tolist() == [25, 30, 35, 40, 45]
    assert index.clock(kept).length_s == index.clock(kept).end_s == pytest.approx(2)


def test_a_gap_after_the_first_packet_is_no_delay_of_the_decoder(tmp_path):
    with av.open(str(path := tmp_path / "a.avi"), "w") as container:
        stream = container.add_stream("mpeg4", 25, {"bf": "2"}, width=16, height=16)
        frames = [av.VideoFrame.from_ndarray(np.zeros((16, 16, 3), np.uint8)) for _ in range(9)]
        for number, packet in enumerate(each for frame in [*frames, None] for each in stream.encode(frame)):
            packet.pts = packet.dts = number + 250 * (number > 0)
            container.mux(packet)
    assert 10 < index_of(path).times_s[4] == pytest.approx(ffmpeg_times(path)[4])


def test_missing_time_stamps_are_known_as_such(tmp_path):
    assert record(tmp_path / "a.h264", "libx264", range(5)).stamps == "all", "it states its rate"
    assert record(tmp_path / "a.mjpeg", "mjpeg", range(5)).stamps == "none"
    assert record(tmp_path / "a.mpg", "libx264", range(30)).stamps == "all"
    index = record(tmp_path / "gap.mpg", "libx264", [*range(15), *range(200, 215)])
    assert (index.stamps, index.times_s[-1]) == ("some", pytest.approx(214 / 25))


@pytest.mark.parametrize(
    ("pts", "stamps"),
    [
        ([0, 1, 2, 3, 4, 5], "all"),
        ([0, 1, 2, 0, 1, 2], "all"),
        ([0, 1, 2, 3, 2, 5], "some"),
        ([0, 1, 1, 3, 4, 5], "some"),
    ],
)
def test_stamps_that_repeat_or_go_back_between_keyframes_are_known_as_wrong(pts, stamps):
    found = SimpleNamespace(pts=np.array(pts), dts=np.array(pts), keyframes=np.array([[0], [3]]))
    times_s, known = counted_times(found, 1.0, 1.0, has_pts=True)
    assert known == stamps
    assert (np.diff(times_s) > 0).all()
