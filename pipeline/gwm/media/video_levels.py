"""Gives all frames of a video with more than 8 bits one value range: that of the output, or its own."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy.typing as npt

from gwm.inputs.image_files import value_range_here
from gwm_model.image_io.estimated_range import is_given
from gwm_model.image_io.tiff.pixels import TiffFrame
from gwm_model.image_io.value_range import Levels, levels_of, range_for, with_objects

FRAMES_MEASURED = 5
"""The number of frames that are sampled to estimate the value range of a video."""
FRAMES_SEARCHED = 32
"""The number of frames that are searched for objects beyond the range of the measured ones."""


def sampled_levels(sample: Callable[[int], Iterable[TiffFrame]]) -> tuple[Levels, ...]:
    """Measures a video, of which `sample` yields so many frames: a few, and more if they need their own range."""
    shared = value_range_here() or ()
    few = tuple(levels_of(each.values, each.is_void) for each in sample(FRAMES_MEASURED))
    if range_for(few, shared) == shared:
        return few
    return tuple(levels_of(each.values, each.is_void) for each in sample(FRAMES_SEARCHED))


def frame_range(values: npt.NDArray[Any], of_video: Sequence[Levels]) -> Sequence[float]:
    """Returns black and white for a frame: those of its video, unless they would clip an object that no sample had."""
    shared = value_range_here() or ()
    chosen = range_for(of_video, shared)
    return with_objects(values, *chosen) if chosen and not is_given(shared) else chosen
