"""What recorders and instruments write, and outputs in which an earlier version numbered such frames otherwise."""

import json
import shutil
import struct
from dataclasses import replace
from pathlib import Path

import av
import numpy as np
import pytest
from av.stream import Disposition
from PIL import Image

from gwm.commands.export import export
from gwm.config import DecodeLimits, ExportConfig
from gwm.extras.render.video_writer import VideoWriter
from gwm.inputs.kinds import Source
from gwm.inputs.sources import find_images
from gwm.masks.chunks import VideoChunk
from gwm.masks.load_chunk import LoadChunk
from gwm.media.frames import all_frames
from gwm.media.value_range import value_range
from gwm.media.video import probe
from gwm.resume.units import Failure
from tests.helpers.numbered_videos import add_track, encoded, number_in, picture, plain_decode, shifted

LIMITS = DecodeLimits()


@pytest.fixture
def videos(tmp_path):
    (tmp_path / "videos").mkdir()
    return tmp_path / "videos"


def read(source, positions=None, limits=LIMITS, size_px=(32, 64)):
    if isinstance(source, Path):
        source = Source(url=str(source), name=source.name, kind="video")
    frames = all_frames(source, probe(source))
    return frames.pick(positions or range(len(frames))).read(*size_px, limits).transpose(0, 2, 3, 1)


def numbers(*args, **options):
    return [*map(number_in, read(*args, **options))]


def as_dav(raw):
    """A raw stream of H.264 as Dahua's recorders pack it."""
    with av.open(str(raw)) as given:
        for number, packet in enumerate(each for each in given.demux() if each.size):
            about, length = bytes([0x80, 0, 8, 4, 0x81, 0, 2, 25]), 40 + packet.size
            date = 24 << 26 | 5 << 22 | 1 << 17 | number // 25
            kind = 0xFD if packet.is_keyframe else 0xFC
            head = struct.pack("<B3xIIIHBx", kind, number, length, date, 40 * number, len(about))
            yield b"DHAV" + head + about + bytes(packet) + b"dhav" + struct.pack("<I", length)


def test_files_of_recorders_are_videos(videos):
    codecs = {".h264": "libx264", ".265": "libx265", ".mjpeg": "mjpeg", ".asf": "wmv2"}
    for suffix, codec in codecs.items():
        (videos / f"a{suffix}").write_bytes(encoded(suffix, range(40), codec=codec))
    (videos / "a.dav").write_bytes(b"".join(as_dav(videos / "a.h264")))
    shutil.copy(videos / "a.h264", videos / "nameless")
    Image.fromarray(picture(0)).save(videos / "taken at 12.30.265", "JPEG")
    *found, photograph = find_images(str(videos))
    assert [numbers(source, [1, 38, 39]) for source in found] == [[1, 38, 39]] * 6
    assert photograph.kind == "image"


@pytest.mark.parametrize(
    ("tracks", "played"),
    [
        ([(9, (32, 64), False), (9, (64, 128), False)], 1),
        ([(9, (64, 128), False), (9, (32, 64), True)], 1),
        ([(9, (32, 64), False), (9, (32, 64), False)], 0),
    ],
)
def test_the_track_is_the_default_or_else_the_largest(videos, tracks, played):
    with av.open(str(videos / "a.mkv"), "w") as container:
        packets = [
            add_track(container, range(100 * place, 100 * place + count), size_px=size_px)
            for place, (count, size_px, _) in enumerate(tracks)
        ]
        for stream, (*_, is_default) in zip(container.streams, tracks, strict=True):
            stream.disposition = Disposition.default.value * is_default
        container.mux([packet for some in packets for packet in some])
    assert numbers(videos / "a.mkv") == [*range(100 * played, 100 * played + 9)]


def test_a_track_of_one_picture_is_a_cover(videos):
    with av.open(str(videos / "a.mp4"), "w") as container:
        container.mux(add_track(container, [99], size_px=(64, 128)) + add_track(container, range(9)))
    assert numbers(videos / "a.mp4") == [*range(9)]


def test_a_keyframe_that_needs_the_first_packet_is_not_garbage(test_data):
    """Old versions of x264 wrote 4:4:4 otherwise, and only the first packet names the version."""
    path = test_data / "footage" / "long" / "mouse-openfield.mp4"
    if not path.exists():
        pytest.skip("needs footage/long/mouse-openfield.mp4")
    assert np.array_equal(read(path, [182, 183]), read(path, [0, *range(10, 182, 10), 182, 183])[-2:])


def test_what_a_file_wrongly_calls_a_keyframe_is_not_garbage(videos):
    def all_keyframes(packets):
        for packet in packets:
            packet.is_keyframe = True
        return packets

    (videos / "a.mp4").write_bytes(
        encoded(".mp4", range(40), all_keyframes, codec="mpeg4", keyframe_every=99)
    )
    assert np.array_equal(read(videos / "a.mp4", [30]), read(videos / "a.mp4")[[30]])


@pytest.mark.parametrize("suffix", [".mp4", ".mkv", ".ts", ".avi"])
def test_frames_before_the_first_keyframe_are_counted(videos, segment_stages, suffix):
    (videos / f"a{suffix}").write_bytes(encoded(suffix, range(16), lambda packets: packets[5:]))
    chunk, lost = segment_stages.plan(segment_stages.config())
    assert (type(chunk), type(lost)) == (VideoChunk, Failure)
    assert numbers(videos / f"a{suffix}") == [*range(8, 16)]
    assert "has 3 frames that cannot be decoded" in lost.reason


def test_a_damaged_frame_costs_only_its_own_mask(videos, segment_stages):
    path = videos / "a.mp4"
    path.write_bytes(encoded(".mp4", range(16)))
    with av.open(str(path)) as container:
        packet = bytes([*container.demux()][7])
    path.write_bytes(path.read_bytes().replace(packet, bytes(len(packet))))
    config = segment_stages.config()
    assert sum(outcome.num_errors for outcome in segment_stages.run(config)) == 1
    rows = segment_stages.masks(config)
    assert [number for number in range(16) if rows["a.mp4", number].mask_rle is None] == [7]


def test_a_change_of_size_is_said(videos, segment_stages):
    (videos / "a.h264").write_bytes(encoded(".h264", range(8)) + encoded(".h264", range(8), size_px=(48, 96)))
    chunks = segment_stages.pass_on(segment_stages.config(), LoadChunk)
    assert "a.h264 changes its size" in chunks[-1].work_unit.notes[0]


def test_a_film_leaves_out_a_jump_of_the_clock(videos, tmp_path):
    (videos / "a.mkv").write_bytes(encoded(".mkv", range(4), shifted(2, 7 * 3_600_000)))
    index = probe(Source(url=str(videos / "a.mkv"), name="a", kind="video"))
    with VideoWriter(str(tmp_path / "film.mp4"), 32, 64, rate=index.look.rate) as film:
        for number, time_s in enumerate(index.pts_s):
            film.add(time_s, picture(number))
    assert film.has_left_out_time
    assert [frame.time for frame in plain_decode(tmp_path / "film.mp4")] == pytest.approx(
        [0, 0.04, 0.08, 0.12]
    )


@pytest.mark.parametrize(("pixels", "lowest"), [("gray16le", 7400), ("gray12le", 700)])
def test_a_video_with_more_than_8_bits_has_its_value_range(videos, pixels, lowest):
    with av.open(str(videos / "a.mkv"), "w") as container:
        stream = container.add_stream("ffv1", 25)
        stream.height, stream.width, stream.pix_fmt = 32, 64, pixels
        for number in range(1, 4):
            values = lowest + picture(number)[..., 0].astype(np.uint16)
            container.mux(stream.encode(av.VideoFrame.from_ndarray(values, format=pixels)))
        container.mux(stream.encode(None))
    assert value_range(find_images(str(videos)), LIMITS) == (lowest + 40, lowest + 210)
    found = read(videos / "a.mkv", limits=replace(LIMITS, value_range=(lowest, lowest + 255)))
    assert np.array_equal(found, [picture(number) for number in range(1, 4)])


def test_exports_name_frames_as_their_folder_does(videos, segment_stages, stages, tmp_path):
    (videos / "walk").mkdir()
    stems = ["img_0001", "img_0002", "img_0003"]
    for stem in stems:
        Image.fromarray(picture(0)).save(videos / "walk" / f"{stem}.png")
    masks, flow = segment_stages.config(frames=True), stages.config(frames=True, skip_motionless=False)
    segment_stages.run(masks)
    stages.run(flow)
    for name, folder in {"png": "walk", "yolo": "labels", "flo": "JPEGImages/walk"}.items():
        made_of = {"flow": flow.output} if name == "flo" else {"masks": masks.output}
        export(ExportConfig(output=str(tmp_path / name), format=name, **made_of))
        assert (
            sorted(path.stem.removeprefix("walk__") for path in (tmp_path / name / folder).iterdir()) == stems
        )
    export(ExportConfig(masks=masks.output, output=str(tmp_path / "coco.json"), format="coco"))
    images = json.loads((tmp_path / "coco.json").read_text())["images"]
    assert [image["file_name"] for image in images] == [f"walk/{stem}.png" for stem in stems]


@pytest.mark.parametrize(
    ("stems", "is_revised"), [(["f9", "f10", "f11"], False), (["a1", "a2", "b1", "b2"], True)]
)
def test_a_folder_is_revised_if_trailing_numbers_give_another_order(videos, stems, is_revised):
    for stem in stems:
        Image.fromarray(picture(0)).save(videos / f"{stem}.png")
    assert probe(Source(url=str(videos), name="videos", kind="frames")).is_revised == is_revised
