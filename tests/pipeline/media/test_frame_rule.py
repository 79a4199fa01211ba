"""Row n is the n-th frame that FFmpeg shows, whatever the file and however it is cut into units."""

import random
from pathlib import Path

import numpy as np
import pytest

from gwm.engine import planning
from gwm.flow.decode_clip import DecodeClip
from gwm.inputs.kinds import Source
from gwm.masks import load_chunk
from gwm.masks.chunks import Chunk
from gwm.media import frames, video
from gwm.media.ffmpeg.pixels import upright
from gwm.media.runs import keyframes_before
from gwm.resume.units import Clip
from tests.helpers.numbered_videos import STEP_MS, as_decoded, encoded, number_in, plain_decode, shifted

CODECS = {
    ".mp4": ("libx264", "libx265", "mpeg4", "libvpx-vp9"),
    ".mkv": ("libx264", "libx265", "mpeg4", "libvpx-vp9", "mjpeg"),
    ".ts": ("libx264", "libx265", "mpeg2video"),
    ".mpg": ("mpeg2video",),
    ".avi": ("libx264", "mpeg4", "mjpeg"),
    ".flv": ("libx264",),
    ".asf": ("wmv2", "mpeg4"),
    ".h264": ("libx264",),
    ".265": ("libx265",),
    ".mjpeg": ("mjpeg",),
}
JOINABLE = (".ts", ".mpg", ".h264", ".265", ".mjpeg")
FAULTS = {
    "none": CODECS,
    "late start": CODECS,
    "jump": (".mp4", ".mkv", ".ts", ".flv"),
    "repeat": (".mkv", ".flv"),
    "decoding order": (".mp4", ".mkv", ".ts"),
    "restart": JOINABLE,
    "joined": JOINABLE,
    "joined late": JOINABLE,
    "other size": JOINABLE,
}
"""With the containers that can have them."""


def recording(fault: str, draw: random.Random, folder: Path) -> Path:
    suffix, count = draw.choice([*FAULTS[fault]]), draw.randint(40, 70)
    making = {
        "codec": draw.choice(CODECS[suffix]),
        "b_frames": {"repeat": 0, "decoding order": 2}.get(fault, draw.choice((0, 1, 3))),
        "keyframe_every": draw.choice((5, 8, 20)),
        "open_gop": draw.random() < 0.3,
    }
    at, lost = draw.randint(22, count - 12), draw.randint(1, 4)
    edit = {
        "late start": lambda packets: packets[lost:],
        "jump": shifted(at, 7 * 3_600_000),
        "repeat": shifted(at, -STEP_MS, at + 1),
        "decoding order": as_decoded,
    }.get(fault, list)
    if FAULTS[fault] is JOINABLE:
        second = {"start_ms": 1000 if fault == "restart" else 1000 + STEP_MS * at}
        second |= {"size_px": (48, 96)} if fault == "other size" else {}
        begin = lost if fault == "joined late" else 0
        content = encoded(suffix, range(at), **making)
        content += encoded(suffix, range(at, count), lambda packets: packets[begin:], **making, **second)
    else:
        content = encoded(suffix, range(count), edit, **making)
    folder.mkdir(exist_ok=True)
    path = folder / f"{'-'.join(map(str, making.values()))}{suffix}"
    path.write_bytes(content)
    return path


@pytest.fixture(autouse=True)
def _in_this_process_and_eager_to_seek(monkeypatch):
    monkeypatch.setattr(video, "FAR_FRAMES", 2)
    for module in (frames, planning, load_chunk):
        monkeypatch.setattr(module, "sandboxed", lambda _, function, *args, **words: function(*args, **words))


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 20))])
def test_each_unit_has_the_frames_of_a_plain_decode(fault, seed, stages, segment_stages, tmp_path):
    draw = random.Random(f"{fault} {seed}")
    path = recording(fault, draw, tmp_path / "videos")
    shown = plain_decode(path)
    if fault in ("none", "repeat", "restart", "joined"):  # of the others, FFmpeg may drop or spoil some
        assert [number_in(frame.to_ndarray(format="rgb24")) for frame in shown] == [*range(len(shown))]

    def check(numbers, images):
        for number, image in zip(numbers, images, strict=True):
            assert np.array_equal(image, upright(shown[number], *image.shape)), (path.name, number)

    config = segment_stages.config(chunk_images=draw.choice((1, 3, 8, 17)))
    job = segment_stages.job(config)
    chunks = [unit for unit in segment_stages.plan(config) if isinstance(unit, Chunk)]
    assert [number for chunk in chunks for number in chunk.frame_index] == [*range(len(shown))], path.name
    for chunk in draw.sample(chunks, min(6, len(chunks))):  # as after a kill: each by itself
        own = chunk.files.pick([number - chunk.window_start for number in chunk.frame_index])
        check(chunk.frame_index, own.read(32, 64, config.decode))
    loader = load_chunk.LoadChunk(job)
    for chunk in chunks:
        check(chunk.frame_index, [frame.transpose(2, 0, 1) for frame in next(loader(chunk)).loaded.pictures])

    size = {"height_px": 32, "width_px": 64}
    flow = stages.config(
        decode={"clip_frames": draw.choice((4, 9)), "stride": draw.choice((1, 3)), **size},
        skip_motionless=False,
    )
    clips, decode = (
        [unit for unit in stages.plan(flow) if isinstance(unit, Clip)],
        DecodeClip(stages.job(flow)),
    )
    for clip in reversed(clips):
        check(clip.frame_index, next(decode(clip)).frames)
        assert np.isnan(clip.pts_s).all() if path.suffix == ".mjpeg" else (np.diff(clip.pts_s) > 0).all()

    source = Source(url=str(path), name=path.name, kind="video")
    index = video.probe(source)
    few = sorted({*keyframes_before(index).tolist(), draw.randrange(len(shown))})  # as a budget takes them
    check(few, frames.all_frames(source, index).pick(few).read(32, 64, config.decode))
    video.close_video()
