"""A video's decoded frames as pixels: in the right colours, upright, and with their transparency."""

from collections.abc import Callable, Iterable
from typing import Any

import av
import numpy as np
import numpy.typing as npt
from av.video.frame import VideoFrame
from av.video.reformatter import Colorspace, Interpolation
from av.video.stream import VideoStream

from gwm_model.originals import Original

HD_LINES = 720
"""Frames that do not name their colours have those of HD (BT.709) from this height on, and below it those of SD."""
UNNAMED_COLOURS = 2
"""AVCOL_SPC_UNSPECIFIED."""
FULL_CHROMA = Interpolation.FULL_CHR_H_INT | Interpolation.FULL_CHR_H_INP
EXACT = Interpolation.ACCURATE_RND | Interpolation.BITEXACT | FULL_CHROMA
"""Resizing that gives the same pixels on every processor, nearer to a true area average than the default."""
WITH_ALPHA = {"vp8": "libvpx", "vp9": "libvpx-vp9"}
"""FFmpeg's own decoders ignore the transparency of WebM."""


def decoder_of(stream: VideoStream) -> Callable[[Any], Iterable[object]]:
    """What decodes the stream's packets, from a keyframe on."""
    has_alpha = any(name.lower() == "alpha_mode" and value == "1" for name, value in stream.metadata.items())
    name = WITH_ALPHA.get(stream.codec_context.name) if has_alpha else None
    codec: Any = av.CodecContext.create(name, "r") if name in av.codecs_available else stream
    return codec.decode  # type: ignore[no-any-return]


def upright(frame: VideoFrame, channels: int, height_px: int, width_px: int) -> npt.NDArray[np.uint8]:
    """The frame [channels, H, W]: RGB before a plain background, or RGBA.

    It is resized before the conversion, then rotated by the file's display matrix.
    """
    has_alpha = any(component.is_alpha for component in frame.format.components)
    turns = quarter_turns(frame)
    height, width = (width_px, height_px) if turns % 2 else (height_px, width_px)
    shrinks = height < frame.height and width < frame.width
    kernel = Interpolation.AREA if shrinks else Interpolation.BICUBIC  # at equal size, chroma still grows
    is_unnamed_hd = frame.colorspace == UNNAMED_COLOURS and frame.height >= HD_LINES
    resized = frame.reformat(
        width,
        height,
        "rgba" if channels == 4 or has_alpha else "rgb24",
        src_colorspace=Colorspace.ITU709 if is_unnamed_hd else None,
        interpolation=kernel | EXACT,
        threads=1,
    )
    pixels = np.asarray(resized.to_ndarray(), dtype=np.uint8)
    return np.rot90(Original.of(pixels).shown() if channels < pixels.shape[2] else pixels, turns).transpose(
        2, 0, 1
    )


def quarter_turns(frame: VideoFrame) -> int:
    """Quarter turns counter-clockwise that put the frame upright (display matrix)."""
    return round(frame.rotation / 90) % 4
