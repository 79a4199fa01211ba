"""Converts decoded video frames to arrays, with correct colours, rotation and transparency, and without interlacing."""

from collections.abc import Callable, Iterable, Sequence
from fractions import Fraction
from typing import Any

import av
import cv2
import numpy as np
import numpy.typing as npt
from av.filter import Graph
from av.video.format import VideoFormat
from av.video.frame import VideoFrame
from av.video.plane import VideoPlane
from av.video.reformatter import ColorRange, Colorspace, Interpolation, VideoReformatter
from av.video.stream import VideoStream

from gwm.media.video_levels import frame_range
from gwm_model.image_io.originals import Original
from gwm_model.image_io.value_range import Levels, between

HD_LINES = 720
"""Frames whose colour matrix is unspecified or unknown are read as BT.709 from this height on, and as SD below it."""
CONVERTED_MATRICES = (0, 1, 4, 5, 6, 7, 9)
"""The colour matrices, by their numbers in ITU-T H.273, that FFmpeg's scaler converts. It refuses most others."""
WIDE_GAMUT_MATRICES = (10, 11, 14, 15)
"""BT.2020 with constant luminance, SMPTE 2085, ICtCp and IPT-C2, for which BT.2020 is the nearest converted one."""
UNSPECIFIED_MATRIX, YCGCO_MATRIX = 2, 8
YCGCO_TO_RGB = np.array([[1, -1, 1, 0], [1, 1, 0, -128], [1, -1, -1, 256]], np.float32)
"""The affine map from full-range Y, Cg and Co of 8 bits, whose chroma is centred on 128, to red, green and blue."""
FULL_CHROMA = Interpolation.FULL_CHR_H_INT | Interpolation.FULL_CHR_H_INP
EXACT = Interpolation.ACCURATE_RND | Interpolation.BITEXACT | FULL_CHROMA
"""Scaler flags that give identical pixels on every CPU, closer to a true area average than the default."""
SAME_AS_PLANES = ("yuv420p", "yuvj420p", "yuv422p", "yuvj422p", "yuv444p", "yuvj444p", "yuv420p10le")
"""Frames in these formats get the same values in planar RGB as in packed RGB, for which FFmpeg takes longer."""
WITH_ALPHA = {"vp8": "libvpx", "vp9": "libvpx-vp9"}
"""The decoders to use for WebM with transparency, which FFmpeg's built-in decoders ignore."""
COMB_STEPS, LEAST_COMB_STEP = 6, 10
"""In a comb, so many rows are in turn brighter and darker than the one above, by similar amounts over this one."""
COMB_BLOCK_PX, MOST_COMB_PIXELS = 16, 12
"""A frame is combed if a square of this side has more pixels in a comb. An object of 8 pixels that moves by 3 has 18,
and a sharp photograph rarely 9."""


def decoder_of(stream: VideoStream) -> Callable[[Any], Iterable[VideoFrame]]:
    """Returns the function that decodes the stream's packets. It must start at a keyframe."""
    has_alpha = any(name.lower() == "alpha_mode" and value == "1" for name, value in stream.metadata.items())
    name = WITH_ALPHA.get(stream.codec_context.name) if has_alpha else None
    codec: Any = av.CodecContext.create(name, "r") if name in av.codecs_available else stream
    return codec.decode  # type: ignore[no-any-return]


def is_deep(pixels: VideoFormat) -> bool:
    """Whether a pixel format holds raw sensor values: grey over 8 bits, or any with 16. HDR video has 10 or 12."""
    parts = pixels.components
    return not any(part.is_alpha for part in parts) and parts[0].bits > (8 if len(parts) == 1 else 15)


def _matrix_of(frame: VideoFrame) -> Colorspace | None:
    """Returns the colour matrix with which FFmpeg's scaler is to read a frame, or None for the frame's own."""
    if frame.colorspace in CONVERTED_MATRICES:
        return None
    if frame.colorspace in WIDE_GAMUT_MATRICES:
        return Colorspace.BT2020
    return Colorspace.ITU709 if frame.height >= HD_LINES else Colorspace.ITU601


def is_combed(frame: VideoFrame) -> bool:
    """Whether a frame's two fields show different moments. Camcorders flag progressive frames as interlaced too."""
    grey = frame.reformat(format="gray", src_colorspace=_matrix_of(frame), interpolation=EXACT, threads=1)
    rows = _as_array(grey.planes[0])
    rising, falling = cv2.subtract(rows[1:], rows[:-1]), cv2.subtract(rows[:-1], rows[1:])
    rising[1::2], falling[1::2] = (
        falling[1::2],
        rising[1::2].copy(),
    )  # all steps of a comb are then in one of them
    column = np.ones((COMB_STEPS, 1), np.uint8)
    weakest = cv2.erode(rising, column) | cv2.erode(falling, column)
    strongest = cv2.dilate(rising | falling, column)
    in_comb = (weakest > LEAST_COMB_STEP) & (weakest > strongest // 2)
    block = COMB_BLOCK_PX, COMB_BLOCK_PX
    return bool(
        cv2.boxFilter(in_comb.view(np.uint8), cv2.CV_16U, block, normalize=False).max() > MOST_COMB_PIXELS
    )


def _first_field(frame: VideoFrame) -> VideoFrame:
    """Returns the earlier field of an interlaced frame, which has half its height.

    Unlike a deinterlacer, this needs no neighbouring frames, so the result is the same wherever decoding began.
    """
    graph = Graph()
    source = graph.add_buffer(
        width=frame.width, height=frame.height, format=frame.format, time_base=Fraction(1)
    )
    graph.link_nodes(source, graph.add("separatefields"), graph.add("buffersink")).configure()
    graph.vpush(frame)
    field = graph.vpull()
    if frame.colorspace == UNSPECIFIED_MATRIX and frame.height >= HD_LINES:
        field.colorspace = Colorspace.ITU709
    return field


def _from_ycgco(frame: VideoFrame) -> VideoFrame:
    """Converts a YCgCo frame to RGB. No matrix of the scaler is near it, so the scaler only unpacks its planes."""
    planes = frame.reformat(
        format="yuv444p",
        src_colorspace=Colorspace.DEFAULT,
        dst_colorspace=Colorspace.DEFAULT,
        dst_color_range=ColorRange.JPEG,
        interpolation=Interpolation.BICUBIC | EXACT,
        threads=1,
    ).planes
    return VideoFrame.from_ndarray(cv2.transform(np.dstack([*map(_as_array, planes)]), YCGCO_TO_RGB))


def deep_values(frame: VideoFrame) -> npt.NDArray[Any]:
    """Returns the stored values of a high-bit-depth (`is_deep`) frame, as [H, W] or [H, W, 3]."""
    parts, whole = frame.format.components, ColorRange.JPEG
    if frame.format.name.startswith(("grayf32", "gbrpf32")):
        return frame.to_ndarray()
    name = "gray16le" if len(parts) == 1 else "rgb48le"
    wide = frame.reformat(
        format=name, src_colorspace=_matrix_of(frame), src_color_range=whole, dst_color_range=whole, threads=1
    )
    return np.asarray(wide.to_ndarray(), np.uint16) >> max(0, 16 - parts[0].bits)


def _in_8_bits(frame: VideoFrame, levels: Sequence[Levels]) -> VideoFrame:
    """Scales an `is_deep` frame to its value range, unless that is the whole range, which FFmpeg's scaler reads."""
    values = deep_values(frame)
    if not (ends := frame_range(values, levels)):
        return frame
    return VideoFrame.from_ndarray(np.dstack([between(values, *ends)] * (1 if values.ndim == 3 else 3)))


def upright(
    frame: VideoFrame,
    channels: int,
    height_px: int,
    width_px: int,
    levels: Sequence[Levels] = (),
    reformatter: VideoReformatter | None = None,
    *,
    is_progressive: bool = False,
) -> npt.NDArray[np.uint8]:
    """Converts a frame to an upright array [channels, H, W]: RGB on a plain background, or RGBA.

    It is deinterlaced, unless its video `is_progressive`, and resized before colour conversion, then rotated by the
    file's display matrix. `levels` are those of an `is_deep` frame's video. Reusing a `reformatter` across frames saves
    a quarter of the time.
    """
    has_alpha = any(component.is_alpha for component in frame.format.components)
    turns = quarter_turns(frame)
    if frame.interlaced_frame and frame.height % 2 == 0 and not is_progressive:
        frame = _first_field(frame)
    if is_deep(frame.format):
        frame = _in_8_bits(frame, levels)
    if frame.colorspace == YCGCO_MATRIX and frame.format.name.startswith("yuv") and not has_alpha:
        frame = _from_ycgco(frame)
    height, width = (width_px, height_px) if turns % 2 else (height_px, width_px)
    shrinks = height < frame.height and width < frame.width
    kernel = Interpolation.AREA if shrinks else Interpolation.BICUBIC  # at equal size, chroma still grows
    if channels == 4 or has_alpha:
        pixel_format = "rgba"
    elif frame.format.name in SAME_AS_PLANES:
        pixel_format = "gbrp"
    else:
        pixel_format = "rgb24"
    resized = (reformatter or VideoReformatter()).reformat(
        frame,
        width,
        height,
        pixel_format,
        src_colorspace=_matrix_of(frame),
        interpolation=kernel | EXACT,
        threads=1,
    )
    if pixel_format == "gbrp":
        green, blue, red = map(_as_array, resized.planes)
        return np.rot90(np.stack([red, green, blue]), turns, (1, 2))
    pixels = np.asarray(resized.to_ndarray(), dtype=np.uint8)
    return np.rot90(Original.of(pixels).shown() if channels < pixels.shape[2] else pixels, turns).transpose(
        2, 0, 1
    )


def _as_array(plane: VideoPlane) -> npt.NDArray[np.uint8]:
    rows = np.frombuffer(memoryview(plane), np.uint8).reshape(plane.height, plane.line_size)
    return rows[:, : plane.width]


def quarter_turns(frame: VideoFrame) -> int:
    """Quarter turns counter-clockwise that put the frame upright (display matrix)."""
    return round(frame.rotation / 90) % 4
