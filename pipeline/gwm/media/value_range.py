"""Estimates the black and white levels of images and videos with more than 8 bits per channel."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import islice

import cv2
import numpy as np

from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits
from gwm.inputs.files import READ_AT_ONCE, open_input
from gwm.inputs.image_files import image_bytes
from gwm.inputs.kinds import Source, is_web, member_at, suffix_of
from gwm.inputs.sandbox import each_sandboxed, sandboxed
from gwm.inputs.search import LISTING_LIMITS
from gwm.inputs.sources import Spread, frame_urls, unpacked
from gwm.inputs.tiff import Tiff, is_tiff
from gwm.io import storage
from gwm_model.decoding import AS_STORED, PNG_MARK, Values, common_range, values_of
from gwm_model.images import anchor_positions

FRAMES_MEASURED = 5
"""The number of frames that are sampled to estimate the value range of a video with more than 8 bits."""
DEEP_SUFFIXES = frozenset((".png", ".tif", ".tiff", ".pgm", ".ppm", ".jp2"))
"""The suffixes of image formats that may have more than 8 bits per channel."""
IMAGES_MEASURED = 8


def values_in_video(url: str) -> list[Values]:
    """Measures the value ranges of a few frames of a video or TIFF stack over 8 bits, or raises UnitError."""
    from gwm.media.ffmpeg.streams import errors_of, open_stream, sampled_values  # FFmpeg; help needs none

    with errors_of(url), open_input(url) as file:
        if not is_tiff(file):
            with open_stream(url, file) as opened:
                return [*map(values_of, sampled_values(*opened, FRAMES_MEASURED))]
        stack = Tiff(file)
        pages, _ = stack.readable_frames()
        files = (stack.alone(pages[n], n) for n in anchor_positions(len(pages), FRAMES_MEASURED))
        return [values for encoded in files for values in _deep_values(encoded)]


def _deep_values(encoded: bytes) -> list[Values]:
    with suppress(cv2.error):
        image = cv2.imdecode(np.frombuffer(encoded, np.uint8), AS_STORED)
        return [values_of(image)] if image is not None and image.dtype != np.uint8 else []
    return []


def used_values(urls: Sequence[str], of_videos: Sequence[Values] = ()) -> tuple[float, float] | None:
    """Returns the black and white levels of images over 8 bits; None if they use the full range or differ in type."""
    found = [*of_videos]
    for url in urls:
        with suppress(GwmError, UnitError):  # a stage reports what cannot be read
            whole = image_bytes(url) if is_web(url) or member_at(url) else None
            start = storage.read_bytes(url, 0, 25) if whole is None else whole
            if not start.startswith(PNG_MARK) or start[24:25] > b"\x08":  # bits of a PNG
                found += _deep_values(whole or image_bytes(url))
    return common_range(found)


def value_range(sources: Iterable[Source], limits: DecodeLimits) -> tuple[float, float] | None:
    """Estimates the black and white levels of inputs with more than 8 bits, from a sample of the first inputs."""
    deep, videos, num_folders = Spread[str](IMAGES_MEASURED), Spread[str](IMAGES_MEASURED), 0
    for source in islice(unpacked(islice(sources, READ_AT_ONCE), limits, READ_AT_ONCE), READ_AT_ONCE):
        url = source.url
        if source.kind == "frames" and num_folders < IMAGES_MEASURED:
            num_folders, url = num_folders + 1, next(iter(frame_urls(source)), "")
        if source.kind == "video" or suffix_of(url) in DEEP_SUFFIXES:
            (videos if source.kind == "video" else deep).add(url)
    brief = replace(limits, timeout_s=min(limits.timeout_s, LISTING_LIMITS.timeout_s))
    measured = each_sandboxed(brief, values_in_video, videos.chosen(), num_threads=1)
    of_videos = [values for some in measured if not isinstance(some, UnitError) for values in some]
    with suppress(UnitError):  # what cannot be decoded is reported by a stage
        return (
            sandboxed(limits, used_values, deep.chosen(), of_videos) if deep.chosen() or of_videos else None
        )
    return None
