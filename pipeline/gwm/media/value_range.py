"""Estimates the black and white levels of images and videos with more than 8 bits per channel."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from itertools import islice
from typing import Any

import cv2
import numpy as np
import numpy.typing as npt

from gwm.common.console import say_once
from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits
from gwm.inputs.files import READ_AT_ONCE, open_input
from gwm.inputs.image_files import image_bytes, max_pixels_here
from gwm.inputs.kinds import TIFF_SUFFIXES, Source, is_web, member_at, suffix_of
from gwm.inputs.sandbox import each_sandboxed, sandboxed
from gwm.inputs.search import LISTING_LIMITS
from gwm.inputs.sources import Spread, frame_urls, unpacked
from gwm.inputs.tiff import is_tiff
from gwm.io import storage
from gwm.media.stacks import Stack
from gwm_model.decoding import AS_STORED, PNG_MARK, TIFF_MARK, UnreadableImageError, first_tiff_picture
from gwm_model.images import anchor_positions
from gwm_model.value_range import FAR_BEYOND, Values, common_range, exceeds, values_of

FRAMES_MEASURED = 5
"""The number of frames that are sampled to estimate the value range of a video with more than 8 bits."""
FRAMES_SEARCHED = 32
"""The number of a TIFF stack's frames that are searched for objects beyond the range of the measured ones."""
DEEP_SUFFIXES = frozenset((".png", ".tif", ".tiff", ".pgm", ".ppm", ".jp2"))
"""The suffixes of image formats that may have more than 8 bits per channel."""
IMAGES_MEASURED = 8
IMAGES_SEARCHED = 32
"""The number of images that are searched for objects beyond the range of the measured ones."""


def values_in_video(url: str) -> list[Values]:
    """Measures the value ranges of a few frames of a video or TIFF stack over 8 bits, or raises UnitError."""
    from gwm.media.ffmpeg.streams import errors_of, open_stream, sampled_values  # FFmpeg; help needs none

    with errors_of(url), open_input(url) as file:
        if not is_tiff(file):
            with open_stream(url, file) as opened:
                return [*map(values_of, sampled_values(*opened, FRAMES_MEASURED))]
        with closing(Stack(url, file)) as stack:
            return _values_in_stack(stack)


def _values_in_stack(stack: Stack) -> list[Values]:
    frames = stack.layout().frames

    def measured(num_frames: int) -> list[Values]:
        images = (
            stack.picture(frames[number]).values for number in anchor_positions(len(frames), num_frames)
        )
        return [values_of(image) for image in images if image.dtype != np.uint8]

    found = measured(FRAMES_MEASURED)
    ends = common_range(found)
    if ends is None or len(frames) <= FRAMES_MEASURED:
        return found
    return [*found, *(values for values in measured(FRAMES_SEARCHED) if exceeds(values, *ends))]


def _deep_images(urls: Sequence[str]) -> Iterator[npt.NDArray[Any]]:
    """Yields the stored values of each image that has more than 8 bits and can be read."""
    for url in urls:
        image = None
        with suppress(GwmError, UnitError, UnreadableImageError, cv2.error):  # a stage reports these
            whole = image_bytes(url) if is_web(url) or member_at(url) else None
            start = storage.read_bytes(url, 0, 25) if whole is None else whole
            if not start.startswith(PNG_MARK) or start[24:25] > b"\x08":  # bits of a PNG
                image = _stored_values(whole or image_bytes(url))
        if image is not None and image.dtype != np.uint8:
            yield image


def _stored_values(encoded: bytes) -> npt.NDArray[Any] | None:
    if TIFF_MARK.match(encoded):
        return first_tiff_picture("", encoded, max_pixels_here()).values
    return cv2.imdecode(np.frombuffer(encoded, np.uint8), AS_STORED)


def values_in_images(urls: Sequence[str]) -> list[Values]:
    """Measures the value range of each image that has more than 8 bits and can be read."""
    return [*map(values_of, _deep_images(urls))]


def _values_of_objects(urls: Sequence[str], dtype: str, black: float, white: float) -> list[Values]:
    """Measures those images whose background fits a range, but whose sparse objects do not."""
    found = []
    for image in _deep_images(urls):
        has_same_background = image.dtype == dtype and black <= np.nanmedian(image) <= white
        if has_same_background and exceeds(values := values_of(image), black, white):
            found.append(values)
    return found


def used_values(urls: Sequence[str], of_videos: Sequence[Values] = ()) -> tuple[float, float] | None:
    """Returns the black and white levels of images over 8 bits; None if they use the full range or differ in type."""
    return common_range([*of_videos, *values_in_images(urls)])


def value_range(sources: Iterable[Source], limits: DecodeLimits) -> tuple[float, float] | None:
    """Estimates the black and white levels of inputs with more than 8 bits, from a sample of the first inputs."""
    return common_range(_sampled_values(sources, limits))


def check_old_range(sources: Iterable[Source], limits: DecodeLimits, recorded: Sequence[float]) -> None:
    """Warns if the range of an older output, which missed sparse objects and misread some TIFFs, does not fit."""
    if not recorded:  # most such outputs have only 8-bit inputs, which need not be opened
        sources = [
            source for source in islice(sources, READ_AT_ONCE) if suffix_of(source.url) in TIFF_SUFFIXES
        ]
    found = _sampled_values(sources, limits)
    black, white = recorded or (0, np.iinfo(np.uint16).max)
    measured = common_range(found)
    if recorded and any(exceeds(values, black, white) for values in found):
        problem = "clips bright or dark objects"
    elif measured and (measured[1] - measured[0]) * FAR_BEYOND < white - black:
        problem = "leaves its images with more than 8 bits few grey levels"
    else:
        return
    say_once(
        f"gwm: this output keeps the value range of an earlier version, which {problem}, so their results may be "
        "wrong; a new output measures the range again."
    )


def _sampled_values(sources: Iterable[Source], limits: DecodeLimits) -> list[Values]:
    images = Spread[str](IMAGES_MEASURED)
    searched = Spread[str](IMAGES_SEARCHED)
    videos = Spread[str](IMAGES_MEASURED)
    num_folders = 0
    for source in islice(unpacked(islice(sources, READ_AT_ONCE), limits, READ_AT_ONCE), READ_AT_ONCE):
        urls = [source.url]
        if source.kind == "frames" and num_folders < IMAGES_MEASURED:
            num_folders += 1
            urls = frame_urls(source)
        if source.kind == "video":
            videos.add(source.url)
        elif urls and suffix_of(urls[0]) in DEEP_SUFFIXES:
            images.add(urls[0])
            for position in anchor_positions(len(urls), IMAGES_SEARCHED):
                searched.add(urls[position])
    brief = replace(limits, timeout_s=min(limits.timeout_s, LISTING_LIMITS.timeout_s))
    measured = each_sandboxed(brief, values_in_video, videos.chosen(), num_threads=1)
    found = [values for some in measured if not isinstance(some, UnitError) for values in some]
    with suppress(UnitError):  # what cannot be decoded is reported by a stage
        found += sandboxed(limits, values_in_images, images.chosen()) if images.chosen() else []
        others = [url for url in searched.chosen() if url not in images.chosen()]
        if others and (ends := common_range(found)):
            dtype, _, _ = found[0]
            found += sandboxed(brief, _values_of_objects, others, dtype, *ends)
    return found
