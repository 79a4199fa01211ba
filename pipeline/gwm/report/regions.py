"""Adds the regions from which masks were merged to a report's samples, where the shards do not hold them."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, cast

import numpy as np

from gwm.common.errors import GwmError, UnitError
from gwm.config import SegmentConfig
from gwm.formats.model import Model
from gwm.formats.rle import encode_mask
from gwm.media.frames import channels_last
from gwm.report.page import Sample
from gwm_model.config import RefineConfig
from gwm_model.images import anchor_positions, resize_map

if TYPE_CHECKING:  # it imports torch
    from gwm_model.inference.predictor import VideoPredictor

MAX_COMPUTED = 6
"""The regions of so many samples are computed again, which takes about a second each."""


def with_regions(samples: Sequence[Sample], model: Model, config: SegmentConfig) -> list[Sample]:
    """Returns the samples, of which a few evenly spaced ones have got their regions."""
    refine = RefineConfig(method="none", remove_bars=config.refine.remove_bars)
    scales = config.input_scales or (1.0,)
    predictor = cast("VideoPredictor", model.predictor.with_options(refine=refine, input_scales=scales))
    shown = [*samples]
    for index in anchor_positions(len(samples), MAX_COMPUTED):
        with suppress(GwmError, UnitError, FloatingPointError):  # drawing it names the cause
            shown[index] = replace(samples[index], regions=_regions(samples[index], predictor, config))
    return shown


def _regions(sample: Sample, predictor: "VideoPredictor", config: SegmentConfig) -> list[bytes]:
    """Returns the RLE mask of each of a sample's regions; none if its mask was not merged."""
    is_still = sample.frame_index is None
    was_merged = predictor.merges_regions(still=True) if is_still else predictor.needs_anchors
    if sample.image is None or 0 in sample.size or not was_merged:
        return []
    (planes,) = sample.image.read(*predictor.inputs.for_image(*sample.size), config.decode)
    image = channels_last(planes)
    (output,) = predictor.predict(
        [image], decision=None if is_still else predictor.decide_by_anchors([image])
    )
    likeliest = np.argmax([resize_map(region, sample.size) for region in output.regions.numpy()], 0)
    return [encode_mask(likeliest == region) for region in range(len(output.regions))]
