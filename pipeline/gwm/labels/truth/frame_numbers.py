"""Checks that a labelled image is the video frame that its number says.

Tools that extract every tenth frame often call them 0, 1, 2 and so on, and FFmpeg counts from 1. Neighbouring frames
look much alike, so an image is also compared with the frames that it would be under those numberings.
"""

from collections.abc import Sequence

import cv2
import numpy as np

from gwm.common.console import printable
from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits
from gwm.inputs.kinds import Source
from gwm.inputs.sandbox import sandboxed
from gwm.labels.truth.pictures import SAME_VIEW, Picture, image_at, likeness
from gwm.media.frames import all_frames, channels_last
from gwm.media.video import probe
from gwm_model.images import DOWNSCALED_SIDE_PX, Image, downscaled_size

COMPARED_PX = (128, 128)
"""The size at which images are compared, which hides the noise of compression."""
MAX_NOISE = 8
"""Images whose grey values differ by no more than this are copies of each other."""
INTERVALS = (*range(2, 31), 50, 60, 100)
"""The intervals, in frames, at which an image may have been extracted."""
CLEARLY_CLOSER = 0.5
"""Another frame fits better if its squared error is less than this share of the numbered frame's."""


def check_frame_number(url: str, frame: Picture, limits: DecodeLimits) -> None:
    """Raises GwmError if an image file is not this frame of a video. What cannot be read is not checked."""
    try:
        closest = _closest_frame(url, frame.source, frame.frame_index or 0, limits)
    except UnitError:
        return
    alike = likeness(url, frame._replace(frame_index=closest), limits)
    if alike is not None and alike < SAME_VIEW:
        finding = "looks different"
    elif closest != frame.frame_index:
        finding = f"looks like frame {closest}"
    else:
        return
    raise GwmError(
        printable(
            f"{url} is numbered as {frame.title}, but {finding}: frames that were extracted at an interval, as by "
            "X-AnyLabeling, or counted from 1 have other numbers, so run gwm segment on the extracted images."
        )
    )


def _closest_frame(url: str, video: Source, number: int, limits: DecodeLimits) -> int:
    """Returns the number of the frame that an image shows: the given one, unless another fits clearly better."""
    image = _small_grey(Picture(image_at(url)).read(limits)[0])
    numbered = _read_frames(video, [number], limits).get(number)
    if numbered is None or np.abs(image - numbered).max() <= MAX_NOISE:
        return number
    candidates = {max(number - 1, 0)}
    for interval in INTERVALS:
        candidates.add(number * interval)
    frames = _read_frames(video, sorted(candidates), limits)
    errors = {candidate: np.var(image - frame) for candidate, frame in frames.items()}
    closest = min(errors, key=errors.__getitem__)
    return closest if errors[closest] < CLEARLY_CLOSER * np.var(image - numbered) else number


def _read_frames(video: Source, numbers: Sequence[int], limits: DecodeLimits) -> dict[int, np.ndarray]:
    """Returns those of these frames that a video has, small and grey, by their numbers."""
    index = sandboxed(limits, probe, video)
    numbers = [number for number in numbers if number < len(index.pts)]
    if not numbers:
        return {}
    size_px = downscaled_size(index.height_px, index.width_px, DOWNSCALED_SIDE_PX)
    frames = all_frames(video, index).pick(numbers).read(*size_px, limits)
    return {number: _small_grey(channels_last(frame)) for number, frame in zip(numbers, frames, strict=True)}


def _small_grey(image: Image) -> np.ndarray:
    small = cv2.resize(image, COMPARED_PX, interpolation=cv2.INTER_AREA)
    return np.asarray(cv2.cvtColor(small, cv2.COLOR_RGB2GRAY), np.float32)
