"""Estimates the black and white levels of images and videos with more than 8 bits per channel."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from itertools import islice

import cv2
import numpy as np

from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits
from gwm.inputs.file_kinds import READ_AT_ONCE
from gwm.inputs.files import open_input
from gwm.inputs.image_files import image_bytes, max_pixels_here, tiff_axes_here
from gwm.inputs.kinds import Source, is_web, member_at, suffix_of
from gwm.inputs.sandbox import each_sandboxed, sandboxed
from gwm.inputs.search import LISTING_LIMITS
from gwm.inputs.sources import Spread, frame_urls, unpacked
from gwm.inputs.tiff import is_tiff
from gwm.io import storage
from gwm.media.stacks import Stack
from gwm.media.video_levels import FRAMES_MEASURED, FRAMES_SEARCHED
from gwm_model.image_io.decoding import (
    AS_STORED,
    PNG_MARK,
    TIFF_MARK,
    UnreadableImageError,
    first_tiff_picture,
)
from gwm_model.image_io.estimated_range import EstimatedRange
from gwm_model.image_io.tiff.pixels import TiffFrame
from gwm_model.image_io.value_range import (
    FAR_BEYOND,
    WHOLE_RANGE,
    Values,
    common_range,
    exceeds,
    thinned,
    values_of,
)
from gwm_model.images import anchor_positions

DEEP_SUFFIXES = frozenset((".png", ".tif", ".tiff", ".pgm", ".ppm", ".jp2"))
"""The suffixes of image formats that may have more than 8 bits per channel."""
IMAGES_MEASURED = 8
IMAGES_SEARCHED = 32
"""The number of images that are searched for objects beyond the range of the measured ones."""
MAX_DISTANCE = FAR_BEYOND / 2
"""The background of an input is unlike that of the others if their medians differ by so many times their range."""


@dataclass(frozen=True, slots=True)
class Measured:
    """The values of the sampled frames of one input."""

    values: Sequence[Values]
    """The range of each frame."""
    median: float

    @property
    def dtype(self) -> str:
        """The name of its type of numbers."""
        return self.values[0][0]


def _measured(pictures: Iterable[TiffFrame]) -> Measured | None:
    """Measures an input's frames with more than 8 bits; returns None if none of them has data."""
    frames = []
    for picture in pictures:
        image = picture.values
        if image.dtype == np.uint8:
            continue
        data = thinned(image if picture.is_void is None else image[~picture.is_void])
        data = data[np.isfinite(data)]
        if data.size:
            frames.append(Measured([values_of(image, picture.is_void)], float(np.median(data))))
    frames = _without_empty(frames)
    if not frames:
        return None
    return Measured(_values_in(frames), float(np.median([frame.median for frame in frames])))


def _without_empty(inputs: Sequence[Measured]) -> list[Measured]:
    """Leaves out what is all black or all white, like a dropped frame or a tile beyond a map's edge, unless all is."""
    plain_levels = [(level, level) for level in WHOLE_RANGE]
    filled = [each for each in inputs if any(values[1:] not in plain_levels for values in each.values)]
    return filled or [*inputs]


def _measured_video(url: str) -> Measured | None:
    """Measures a few frames of a video or TIFF stack over 8 bits, or raises UnitError."""
    from gwm.media.ffmpeg.streams import errors_of, open_stream, sampled_values  # FFmpeg; help needs none

    with errors_of(url), open_input(url) as file:
        if not is_tiff(file):
            with open_stream(url, file) as opened:
                frames = sampled_values(*opened, FRAMES_MEASURED)
                return _measured(TiffFrame(values=frame) for frame in frames)
        with closing(Stack(url, file)) as stack:
            return _measured_stack(stack)


def _measured_stack(stack: Stack) -> Measured | None:
    frames = stack.layout().frames
    found = _measured(stack.sample(frames, FRAMES_MEASURED))
    if found is None or len(frames) <= FRAMES_MEASURED or (ends := common_range(found.values)) is None:
        return found
    searched = _measured(stack.sample(frames, FRAMES_SEARCHED)) or found
    return replace(found, values=[*found.values, *(each for each in searched.values if exceeds(each, *ends))])


def _measured_images(urls: Sequence[str]) -> list[Measured]:
    """Measures each image that has more than 8 bits and can be read."""
    found = (_measured(_stored_pictures(url)) for url in urls)
    return [measured for measured in found if measured is not None]


def _stored_pictures(url: str) -> Iterator[TiffFrame]:
    """Yields an image with the values that it stores, unless it is unreadable or a PNG of 8 bits."""
    with suppress(GwmError, UnitError, UnreadableImageError, cv2.error):  # a stage reports these
        whole = image_bytes(url) if is_web(url) or member_at(url) else None
        start = storage.read_bytes(url, 0, 25) if whole is None else whole
        if start.startswith(PNG_MARK) and start[24:25] <= b"\x08":  # bits of a PNG
            return
        encoded = whole or image_bytes(url)
        if TIFF_MARK.match(encoded):
            yield first_tiff_picture("", encoded, max_pixels_here(), tiff_axes_here())
        elif (image := cv2.imdecode(np.frombuffer(encoded, np.uint8), AS_STORED)) is not None:
            yield TiffFrame(values=image)


def _values_of_objects(urls: Sequence[str], dtype: str, black: float, white: float) -> list[Values]:
    """Measures those images whose background fits a range, but whose sparse objects do not."""
    alike = (
        image for image in _measured_images(urls) if image.dtype == dtype and black <= image.median <= white
    )
    return [values for values in _values_in(alike) if exceeds(values, black, white)]


def _values_in(inputs: Iterable[Measured]) -> list[Values]:
    return [values for measured in inputs for values in measured.values]


def _without_outliers(inputs: Sequence[Measured]) -> list[Measured]:
    """Returns the inputs of the most frequent type of numbers, without a minority whose values lie far from theirs."""
    if not inputs:
        return []
    counts = Counter(measured.dtype for measured in inputs)
    dtype = max(counts, key=lambda name: (counts[name], name == "uint16"))
    alike = [measured for measured in inputs if measured.dtype == dtype]
    middle = float(np.median([measured.median for measured in alike]))
    nearest_first = sorted(alike, key=lambda measured: abs(measured.median - middle))
    kept = nearest_first[: len(alike) // 2 + 1]
    for measured in nearest_first[len(kept) :]:
        span = _span_of(kept)
        has_other_background = abs(measured.median - middle) > MAX_DISTANCE * span > 0
        black, white = common_range(_values_in([*kept, measured])) or WHOLE_RANGE
        if has_other_background and white - black > FAR_BEYOND * span:
            continue
        kept.append(measured)
    return kept


def _span_of(inputs: Iterable[Measured]) -> float:
    _, lowest, highest = zip(*_values_in(inputs), strict=True)
    return float(max(highest) - min(lowest))


def value_range(sources: Iterable[Source], limits: DecodeLimits) -> EstimatedRange | None:
    """Estimates black and white of inputs with more than 8 bits, from a sample of the first, without outliers."""
    images = Spread[str](IMAGES_MEASURED)
    searched = Spread[str](IMAGES_SEARCHED)
    videos = Spread[str](IMAGES_MEASURED)
    num_folders = 0
    first = (
        each for each in islice(sources, READ_AT_ONCE) if not each.members.are_images_without(DEEP_SUFFIXES)
    )
    for source in islice(unpacked(first, limits, READ_AT_ONCE), READ_AT_ONCE):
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
    of_videos = each_sandboxed(brief, _measured_video, videos.chosen(), num_threads=1)
    inputs = [measured for measured in of_videos if isinstance(measured, Measured)]
    with suppress(UnitError):  # what cannot be decoded is reported by a stage
        inputs += sandboxed(limits, _measured_images, images.chosen()) if images.chosen() else []
    inputs = _without_empty(inputs)
    kept = _without_outliers(inputs)
    found = _values_in(kept)
    others = [url for url in searched.chosen() if url not in images.chosen()]
    if others and (ends := common_range(found)):
        with suppress(UnitError):
            found += sandboxed(brief, _values_of_objects, others, kept[0].dtype, *ends)
    ends = common_range(found)
    return None if ends is None else EstimatedRange(*ends)
