"""An interlaced video gives the frames of a progressive one: its first fields, under the same numbers."""

from collections.abc import Container
from fractions import Fraction
from pathlib import Path
from typing import Any

import av
import numpy as np
import pytest
from av.filter import Graph

from gwm.config import DecodeLimits
from gwm.inputs.kinds import Source
from gwm.media.frames import FrameList, all_frames
from gwm.media.video import probe

SIZE = 720, 128
"""So high that frames which name no colour matrix are read as HD, although a field is lower."""
NUM_FRAMES = 6


def field_picture(number: int) -> np.ndarray:
    """A red bar before a green ground, which moves by 8 pixels from one field to the next."""
    picture = np.full((*SIZE, 3), (30, 120, 60), np.uint8)
    picture[:, 8 * number : 8 * number + 24] = 250, 190, 180
    return picture


def written(
    path: Path,
    codec: str,
    order: str,
    rotation_deg: int = 0,
    still: np.ndarray | None = None,
    moving: Container[int] = (),
    num_frames: int = NUM_FRAMES,
) -> FrameList:
    """Writes a video whose fields are in the `order` tff or bff; or with `prog`, their first ones as whole frames.

    A `still` picture takes the place of all fields, except in the frames that are `moving`.
    """
    with av.open(str(path), "w") as container:
        flags = {} if order == "prog" else {"flags": "+ildct+ilme"}
        stream: Any = container.add_stream(codec, 25, options={"qmax": "2", "g": "3", **flags})
        stream.height, stream.width = SIZE
        stream.pix_fmt = "yuv420p"
        stream.set_display_rotation(rotation_deg)
        marking = Graph()
        source = marking.add_buffer(
            width=SIZE[1], height=SIZE[0], format="yuv420p", time_base=Fraction(1, 25)
        )
        marking.link_nodes(source, marking.add("setfield", order), marking.add("buffersink")).configure()
        for number in range(num_frames):
            woven = field_picture(2 * number % 12)
            if order != "prog":
                later_rows = slice(int(order == "tff"), None, 2)
                woven[later_rows] = field_picture(2 * number % 12 + 1)[later_rows]
            frame = av.VideoFrame.from_ndarray(
                woven if still is None or number in moving else still, "rgb24"
            ).reformat(format="yuv420p")
            frame.pts = number
            marking.vpush(frame)
            container.mux(stream.encode(marking.vpull()))
        container.mux(stream.encode())
    video = Source(url=str(path), name=path.name, kind="video")
    return all_frames(video, probe(video))


@pytest.mark.parametrize(
    ("codec", "suffix", "order", "rotation_deg"),
    [("libx264", ".mp4", "tff", 0), ("libx264", ".mov", "bff", 180), ("mpeg2video", ".ts", "bff", 0)],
)
def test_interlaced_frames_show_their_first_field(
    tmp_path: Path, codec: str, suffix: str, order: str, rotation_deg: int
) -> None:
    progressive = written(tmp_path / f"whole{suffix}", codec, "prog", rotation_deg).read(
        *SIZE, DecodeLimits()
    )
    interlaced = written(tmp_path / f"fields{suffix}", codec, order, rotation_deg)
    frames = interlaced.read(*SIZE, DecodeLimits())
    assert len(frames) == NUM_FRAMES
    assert np.abs(frames[:, 1].astype(int) - progressive[:, 1]).max() < 30  # the fields differ by 70
    assert np.median(np.abs(frames.astype(int) - progressive), axis=(0, 2, 3)).max() <= 1
    assert np.array_equal(interlaced.pick([4]).read(*SIZE, DecodeLimits())[0], frames[4])


@pytest.mark.parametrize(("codec", "suffix"), [("libx264", ".mts"), ("mpeg2video", ".ts")])
def test_progressive_frames_that_are_flagged_as_interlaced_keep_all_lines(
    tmp_path: Path, codec: str, suffix: str
) -> None:
    wires = np.full((*SIZE, 3), 40, np.uint8)
    wires[5::8] = 220  # the first field has none of them
    frames = written(tmp_path / f"flagged{suffix}", codec, "tff", still=wires).read(*SIZE, DecodeLimits())
    assert np.abs(frames[:, 1].astype(int) - wires[..., 1]).max() < 30


@pytest.mark.parametrize(
    ("codec", "suffix", "num_frames"),
    [("libx264", ".mts", 6), ("mpeg2video", ".avi", 6), ("mpeg2video", ".ts", 200)],
)
def test_combing_is_judged_once_for_a_video(tmp_path: Path, codec: str, suffix: str, num_frames: int) -> None:
    wires = np.full((*SIZE, 3), 40, np.uint8)
    wires[5::8] = 220
    moving = range(num_frames * 2 // 3, num_frames - 1)
    video = written(tmp_path / f"a{suffix}", codec, "tff", still=wires, moving=moving, num_frames=num_frames)
    assert video.pick([0, num_frames - 1]).read(*SIZE, DecodeLimits()).max() < 100, "both show one field too"
