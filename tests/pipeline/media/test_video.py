import io
import subprocess
import sys
from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np
import pytest
from av.video.reformatter import Interpolation

from gwm.common.errors import UnitError
from gwm.inputs.kinds import Source
from gwm.media import video
from gwm.media.ffmpeg import streams
from gwm.media.ffmpeg.index import VideoIndex, kept_frames
from gwm.media.ffmpeg.pixels import EXACT, deep_values
from gwm.media.frames import all_frames
from gwm.media.video import Frames, close_video, decode_frames, fitted_size, probe

UNNAMED_COLOURS = 2
"""FFmpeg's code for an unspecified colour matrix."""
VARIABLE_MS = np.cumsum([0] + [40, 20, 70] * 10)[:30].tolist()


def index_of(path: Path) -> VideoIndex:
    return probe(Source(url=str(path), name=path.name, kind="video"))


def sequential(path: Path) -> Frames:
    """Every frame of the file decoded in order at its own size, RGB [T, 3, H, W], rotated by hand."""
    frames = []
    with av.open(str(path)) as container:
        for frame in container.decode(video=0):
            image = frame.reformat(format="rgb24", interpolation=Interpolation.BICUBIC | EXACT).to_ndarray()
            frames.append(np.rot90(image, round(frame.rotation / 90)).transpose(2, 0, 1))
    return np.stack(frames)


def decoded(
    path: Path,
    positions: Any,
    size: tuple[int, int] = (48, 64),
    index: VideoIndex | None = None,
    **options: Any,
) -> Frames:
    """Frames of a video by their number."""
    source = Source(url=str(path), name=path.name, kind="video")
    frames = all_frames(source, index or probe(source)).pick(positions)
    columns = ("seek_pts", "seek_dts", "seek_bytes", "checksums", "timed")
    where = {name: getattr(frames, name) for name in columns} | options
    return decode_frames(str(path), frames.pts, size_px=size, **where)


def count_decoded(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The number of frames that were decoded since, as the only item."""
    original, num_decoded = streams.decoded, [0]

    def counted(*given):
        for frame in original(*given):
            num_decoded[0] += 1
            yield frame

    monkeypatch.setattr(streams, "decoded", counted)
    return num_decoded


@pytest.mark.parametrize(
    ("name", "making", "timed"),
    [
        ("plain.mp4", {"b_frames": 0}, True),
        ("b_frames.mp4", {"b_frames": 3}, True),
        ("open_gop.mp4", {"options": {"x264-params": "open-gop=1:scenecut=0"}, "b_frames": 3}, True),
        ("variable.mp4", {"times_ms": [time + 5000 for time in VARIABLE_MS]}, True),
        ("rotated.mp4", {"rotation_deg": -90}, True),
        ("upside_down.mp4", {"rotation_deg": 180}, True),
        ("with_sound.mp4", {"audio": True}, True),
        ("h265.mp4", {"codec": "libx265", "options": {"x265-params": "log-level=none"}}, True),
        ("fragmented.mp4", {"container_options": {"movflags": "frag_keyframe+empty_moov"}}, True),
        ("matroska.mkv", {}, True),
        ("transport.ts", {}, True),
        ("vp8.webm", {"codec": "libvpx", "options": {"auto-alt-ref": "1", "lag-in-frames": "16"}}, True),
        ("vp9.webm", {"codec": "libvpx-vp9", "options": {"auto-alt-ref": "1"}}, True),
        ("vp9.mp4", {"codec": "libvpx-vp9", "options": {"auto-alt-ref": "1"}}, True),
        ("old.avi", {"codec": "mpeg4"}, False),
        ("motion.avi", {"codec": "mjpeg", "pixels": "yuvj420p", "b_frames": 0}, False),
        ("h264.avi", {}, False),
        ("raw.h264", {}, False),
    ],
)
def test_any_frames_are_those_of_a_sequential_decode(make_video, name, making, timed, monkeypatch):
    path = make_video(name, **making)
    index, expected = index_of(path), sequential(path)
    size = expected.shape[2:]
    assert index.timed is timed
    assert len(index.pts) == index.declared_frames == len(expected) == 30
    assert (index.height_px, index.width_px) == size
    monkeypatch.setattr(video, "FAR_FRAMES", 4)
    for positions in (range(30), range(11, 18), [0, 13, 14, 27], [29], []):
        assert np.array_equal(decoded(path, positions, size), expected[list(positions)]), positions

    num_decoded = count_decoded(monkeypatch)
    clips = [decoded(path, range(first, first + 6), size, index, keep_open=True) for first in range(0, 30, 6)]
    assert np.array_equal(np.concatenate(clips), expected)
    assert 30 <= num_decoded[0] <= 31, "each frame is decoded once, but for a seek that lands too late"
    assert np.array_equal(decoded(path, [3], size, index, keep_open=True), expected[[3]]), "it starts anew"
    close_video()


@pytest.mark.parametrize(
    "making", [{"codec": "mpeg4"}, {"codec": "mjpeg", "pixels": "yuvj420p", "b_frames": 0}]
)
@pytest.mark.parametrize("whole", [True, False])
def test_a_clip_of_an_avi_is_decoded_from_its_keyframe(make_video, monkeypatch, making, whole):
    """Whether or not the index is there, which stands at the end of the file."""
    path = make_video("old.avi", num_frames=200, **making)
    if not whole:
        path.write_bytes(path.read_bytes().rpartition(b"idx1")[0])
    index, expected = index_of(path), sequential(path)
    num_decoded = count_decoded(monkeypatch)
    for first in range(0, 200, 25):
        clip = range(first, first + 25)
        assert np.array_equal(decoded(path, clip, index=index), expected[list(clip)])
    assert num_decoded[0] < 1.5 * 200


def test_planning_reads_the_tables_of_a_film_and_not_its_pictures(make_video, monkeypatch):
    path = make_video("film.mp4", num_frames=100, height_px=240, width_px=320, options={"qp": "1"})
    num_bytes = 0

    class Counted(io.FileIO):
        def read(self, size=-1):
            nonlocal num_bytes
            data = super().read(size)
            num_bytes += len(data)
            return data

    monkeypatch.setattr(video.storage, "open_read", Counted)
    assert len(index_of(path).pts) == 100
    assert num_bytes < path.stat().st_size / 4


@pytest.mark.parametrize(
    ("height_px", "tagged", "matrix"), [(720, False, 1), (718, False, 5), (718, True, 1)]
)
def test_colours_that_a_video_does_not_name_are_those_of_its_size(tmp_path, height_px, tagged, matrix):
    path, grass = tmp_path / "grass.mp4", np.full((height_px, 64, 3), (40, 160, 60), np.uint8)
    with av.open(str(path), "w") as container:
        stream = container.add_stream("libx264", rate=25, options={"qp": "0"})
        stream.width, stream.height, stream.pix_fmt = 64, height_px, "yuv420p"
        if tagged:
            stream.codec_context.colorspace = matrix
        frame = av.VideoFrame.from_ndarray(grass).reformat(format="yuv420p", dst_colorspace=matrix)
        frame.colorspace = matrix if tagged else UNNAMED_COLOURS
        container.mux(stream.encode(frame))
        container.mux(stream.encode())
    found = decoded(path, [0], (height_px, 64))[0].transpose(1, 2, 0)
    assert np.abs(found.astype(int) - grass).max() <= 2


def write_tagged(path: Path, frame: av.VideoFrame, matrix: int, codec: str = "ffv1") -> None:
    """Writes a frame's planes as they are, into a video that names this colour matrix."""
    with av.open(str(path), "w") as container:
        stream = container.add_stream(codec, rate=25)
        stream.width, stream.height, stream.pix_fmt = frame.width, frame.height, frame.format.name
        stream.codec_context.colorspace = frame.colorspace = matrix
        container.mux(stream.encode(frame))
        container.mux(stream.encode())
    with av.open(str(path)) as container:
        assert next(container.decode(video=0)).colorspace == matrix


@pytest.mark.parametrize("pixel_format", ["yuv420p", "yuva420p", "yuv420p10le", "yuv444p16le"])
@pytest.mark.parametrize(
    ("tag", "height_px", "nearest"),
    [(12, 48, 5), (13, 720, 1), (10, 48, 9), (11, 48, 9), (14, 48, 9)],
)
def test_a_matrix_that_ffmpeg_cannot_convert_is_read_as_the_nearest_one(
    tmp_path, pixel_format, tag, height_px, nearest
):
    grass = np.full((height_px, 64, 3), (40, 160, 60), np.uint8)
    frame = av.VideoFrame.from_ndarray(grass).reformat(format=pixel_format, dst_colorspace=nearest)
    for matrix in (tag, nearest):
        write_tagged(tmp_path / f"{matrix}.mkv", frame, matrix)
    for size in ((height_px, 64), (24, 32)):
        found, expected = (decoded(tmp_path / f"{matrix}.mkv", [0], size) for matrix in (tag, nearest))
        assert np.array_equal(found, expected)
    expected_values = deep_values(frame)
    frame.colorspace = tag
    assert np.array_equal(deep_values(frame), expected_values)


def test_a_reserved_matrix_is_read_as_an_unnamed_one(tmp_path):
    grass = np.full((48, 64, 3), (40, 160, 60), np.uint8)
    write_tagged(
        tmp_path / "a.webm", av.VideoFrame.from_ndarray(grass).reformat(format="yuv420p"), 3, "libvpx-vp9"
    )
    assert np.abs(decoded(tmp_path / "a.webm", [0])[0].transpose(1, 2, 0).astype(int) - grass).max() <= 3


@pytest.mark.parametrize("pixel_format", ["yuv420p", "yuv444p10le"])
def test_ycgco_has_its_true_colours(tmp_path, pixel_format):
    red, green, blue = 200, 120, 40
    luma, cg, co = (red + 2 * green + blue) / 4, (2 * green - red - blue) / 4, (red - blue) / 2
    limited = np.rint([16 + luma * 219 / 255, 128 + cg * 224 / 255, 128 + co * 224 / 255]).astype(np.uint8)
    frame = av.VideoFrame.from_ndarray(np.tile(limited[:, None, None], (1, 48, 64)), "yuv444p")
    write_tagged(tmp_path / "a.mkv", frame.reformat(format=pixel_format), 8)
    found = decoded(tmp_path / "a.mkv", [0], (24, 32))[0].transpose(1, 2, 0)
    assert np.abs(found.astype(int) - (red, green, blue)).max() <= 2


def test_presentation_times(make_video):
    index = index_of(make_video("variable.mp4", times_ms=[time + 5000 for time in VARIABLE_MS]))
    assert index.pts_s == pytest.approx(5 + np.array(VARIABLE_MS) / 1000, abs=1e-3)
    index = index_of(
        make_video("old.avi", codec="mpeg4")
    )  # frames are counted where the container has no times
    assert index.pts_s == pytest.approx(np.arange(30) / 25)


def test_frames_that_a_vp8_stream_hides_are_no_frames(make_video):
    path = make_video("hidden.webm", codec="libvpx", keyframe_every=30)
    with av.open(str(path)) as container:
        packet = bytes([p for p in container.demux(video=0) if p.size][7])
    hidden = bytes([packet[0] & ~0x10]) + packet[1:]  # clears the bit show_frame
    path.write_bytes(path.read_bytes().replace(packet, hidden))
    expected = sequential(path)
    assert len(index_of(path).pts) == len(expected) == 29
    assert np.array_equal(decoded(path, range(29)), expected)


def test_frames_that_an_edit_list_hides_are_no_frames(make_video, tmp_path):
    source, path = make_video(), tmp_path / "videos" / "edited.mp4"
    hidden = 5
    options = {"use_editlist": "1", "avoid_negative_ts": "disabled"}
    with av.open(str(source)) as original, av.open(str(path), "w", options=options) as container:
        stream = container.add_stream_from_template(original.streams.video[0])
        ticks = round(1 / 25 / original.streams.video[0].time_base)
        for packet in original.demux(video=0):
            if packet.size:
                packet.pts, packet.dts = packet.pts - hidden * ticks, packet.dts - hidden * ticks
                packet.stream = stream
                container.mux(packet)
    assert index_of(path).pts_s[:3] == pytest.approx([0, 0.04, 0.08])
    assert np.array_equal(decoded(path, range(25)), sequential(source)[hidden:])


@pytest.mark.parametrize("size", [(49, 65), (31, 41), (97, 129)])
def test_odd_sizes(make_video, size):
    path = make_video("odd.mp4", height_px=49, width_px=65, pixels="yuv444p")
    for frame, image in zip(decoded(path, range(30), size).astype(int), sequential(path), strict=True):
        method = cv2.INTER_AREA if size < (49, 65) else cv2.INTER_CUBIC
        expected = cv2.resize(image.transpose(1, 2, 0), size[::-1], interpolation=method)
        assert np.abs(frame - expected.transpose(2, 0, 1)).mean() < 4


def test_threads_do_not_change_pixels(make_video):
    path = make_video(height_px=240, width_px=320)
    one, two = (decoded(path, range(30), (120, 160), num_threads=threads) for threads in (1, 2))
    assert np.array_equal(one, two)


def test_a_seek_that_lands_too_late_is_answered_by_decoding_from_the_start(make_video):
    path = make_video(keyframe_every=10)
    late = [int(index_of(path).keyframe_pts[1])] * 3
    assert np.array_equal(decoded(path, range(3, 6), seek_pts=late), decoded(path, range(3, 6)))


def test_a_cut_file_keeps_its_readable_frames_and_tells_how_many_it_lists(make_video):
    path = make_video(num_frames=60, container_options={"movflags": "faststart"})
    whole = sequential(path)
    path.write_bytes(path.read_bytes()[: path.stat().st_size * 6 // 10])
    index = index_of(path)
    assert 10 < len(index.pts) < 40
    assert index.declared_frames == 60
    assert np.array_equal(decoded(path, range(len(index.pts))), whole[: len(index.pts)])


def test_damage_in_the_middle_fails_only_the_frames_it_touches(make_video):
    path = make_video(num_frames=48, keyframe_every=12, b_frames=0)
    whole = sequential(path)
    with av.open(str(path)) as container:
        packet = [p for p in container.demux(video=0) if p.size][18]
        start, num_bytes = packet.pos, packet.size
    data = bytearray(path.read_bytes())
    data[start : start + num_bytes] = bytes(num_bytes)
    path.write_bytes(data)
    assert np.array_equal(decoded(path, range(24, 48)), whole[24:])
    with pytest.raises(UnitError, match="cannot be decoded"):
        decoded(path, range(12, 24))
    assert np.array_equal(decoded(path, [0, 18, 47], skip_broken=True), whole[[0, 47]])


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"just text\n" * 300,
        bytes(5000),
        b"ffconcat version 1.0\nfile secret.ts\n",  # a playlist must not open other files
        b"#EXTM3U\n#EXTINF:1,\nsecret.ts\n",
        "half",  # of a video, whose index is at its end
    ],
)
def test_a_file_that_is_no_video(make_video, monkeypatch, content):
    path = make_video("secret.ts").with_name("text.mp4")
    monkeypatch.chdir(path.parent)
    whole = make_video().read_bytes()
    path.write_bytes(whole[: len(whole) // 2] if content == "half" else content)
    with pytest.raises(UnitError, match=r"text\.mp4 is not a video that can be read"):
        index_of(path)


def test_sound_without_pictures_and_a_missing_file_fail_their_unit(make_audio, tmp_path):
    with pytest.raises(UnitError, match="has no video stream"):
        index_of(make_audio())
    with pytest.raises(UnitError, match="there is no"):
        index_of(tmp_path / "gone.mp4")


def test_kept_frames():
    def kept(times_s, fps):
        return kept_frames(np.asarray(times_s), stride=1, fps=fps).tolist()

    assert kept_frames(np.arange(7) / 25, stride=3, fps=None).tolist() == [0, 3, 6]
    assert kept(np.arange(10) / 24, 12.0) == [0, 2, 4, 6, 8]
    assert kept(np.round(np.arange(10) / 24, 3), 12.0) == [0, 2, 4, 6, 8]  # times rounded to milliseconds
    assert kept(np.arange(5) / 24, 60.0) == [0, 1, 2, 3, 4]  # never a frame twice
    assert kept([5.0, 5.1, 5.2, 5.9, 6.0, 8.0], 1.0) == [0, 4, 5]  # variable rate, late start, a gap
    assert kept(1000 * 3600 / 25 + np.arange(50) / 25, 5.0) == list(range(0, 50, 5))
    assert kept([], 5.0) == []


def test_fitted_size():
    wanted = [
        (None, None),
        (240, None),
        (None, 432),
        (240, 432),
        (100, 31),
        (None, None, 240),
        (100, None, 240),
    ]
    expected = [(480, 854), (240, 428), (242, 432), (240, 432), (100, 31), (240, 428), (100, 178)]
    assert [fitted_size(480, 854, *size) for size in wanted] == expected
    assert fitted_size(854, 480, None, None, 240) == (428, 240)  # a portrait video is as large
    assert fitted_size(64, 1024, None, None, 240) == (120, 1920)  # the area of 240 x 960


def test_memory_is_bounded_by_the_clip(make_video):
    """Seven times more video takes no more memory for one clip at its end."""
    script = r"""
import re, sys
from pathlib import Path
from gwm.inputs.sources import Source
from gwm.media.video import FROM_START, decode_frames, probe
for path in sys.argv[1:]:
    index = probe(Source(url=path, name="v", kind="video"))
    decode_frames(path, index.pts[-4:].tolist(), seek_pts=[FROM_START] * 4, timed=True, size_px=(240, 320))
    print(re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1])
"""
    paths = [make_video(f"{count}.mp4", num_frames=count, height_px=240, width_px=320) for count in (50, 350)]
    command = [sys.executable, "-c", script, *map(str, paths)]
    done = subprocess.run(command, check=True, capture_output=True, text=True)
    first_kib, second_kib = map(int, done.stdout.split())
    assert second_kib - first_kib < 20_000  # 300 more frames would be 34 MB of YUV, 69 MB of RGB
