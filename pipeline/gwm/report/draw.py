"""Draws the report's example images: workers read the inputs again, and draw masks, regions and flow."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

import cv2
import numpy as np

from gwm.common.console import Progress
from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits
from gwm.engine.executor import Executor
from gwm.engine.stage import Stage
from gwm.formats.rle import decode_mask, run_lengths
from gwm.formats.video_flow import read_video_flow
from gwm.inputs.sandbox import sandboxed
from gwm.labels.mask_files import read_truth
from gwm.media.frames import FrameList, channels_last
from gwm.media.pictures import (
    colour_flow,
    colour_regions,
    covered_shares,
    draw_boxes,
    encode_jpeg,
    overlay,
    overlay_objects,
    picture_size,
)
from gwm.media.video import close_video
from gwm.report.page import Sample
from gwm_model.images import Image

SIDE_PX = 480
"""The longest side of a report image, small enough that a single HTML file with 100 samples still opens."""


def draw_samples(
    samples: Sequence[Sample], limits: DecodeLimits, flow: str | None, *, executor: Executor | None = None
) -> list[Sample]:
    """Draws the pictures of the report's example frames; returns them sorted by name. `flow` is a flow dataset."""
    drawn, executor = list[Sample](), executor or Executor()
    if not samples:
        return drawn
    # Where keyframes are rare, to decode on from the last sample is far quicker than to begin anew.
    samples = sorted(samples, key=_place)
    has_regions = any(sample.regions for sample in samples)
    stage = DrawSample(limits, flow, keep_open=not executor.on_ray, has_regions=has_regions)
    with Progress("report", unit="pictures", total=len(samples)) as progress:
        for sample in executor.run([stage], samples):
            drawn.append(sample)
            progress.advance()
    if not executor.on_ray:
        sandboxed(limits, close_video)
    return sorted(drawn, key=_place)


def _place(sample: Sample) -> tuple[str, int]:
    return sample.name, sample.frame_index or 0


class DrawSample(Stage[Sample, Sample]):
    """The pipeline stage that draws one example frame's masks and flow for the report, or notes why it cannot."""

    def __init__(
        self, limits: DecodeLimits, flow: str | None, *, keep_open: bool = False, has_regions: bool = False
    ) -> None:
        self._has_regions = has_regions
        self._limits, self._flow, self._keep_open = limits, flow, keep_open

    def work(self, unit: Sample) -> Iterator[Sample]:
        """Yields a report's example frame with its JPEG `pictures` drawn, or with a `note` that says why not."""
        if unit.image is None or 0 in unit.size:  # it was unreadable when segmented, as its note says
            yield unit
            return
        try:
            drawn = dict(self._pictures(unit, unit.image))
        except (GwmError, UnitError) as error:
            yield replace(unit, note=str(error))
            return
        pictures = {
            title: None if picture is None else encode_jpeg(picture) for title, picture in drawn.items()
        }
        yield replace(unit, pictures=pictures)

    def _pictures(self, sample: Sample, images: FrameList) -> Iterator[tuple[str, Image | None]]:
        """Yields (title, picture) for an example frame's image, flow and masks, all of one size; None if absent."""
        size = picture_size(*sample.size, SIDE_PX)
        (planes,) = images.read(*size, self._limits, keep_open=self._keep_open)
        image = channels_last(planes)
        yield "image", image
        if self._flow is not None:
            yield "flow", _flow_picture(self._flow, sample, size)
        if sample.regions:
            yield "regions", colour_regions(np.stack([_mask(rle, sample, size) for rle in sample.regions]))
        elif self._has_regions:
            yield "regions", None
        if sample.objects or sample.objects.has_confidences or sample.true_boxes is not None:
            yield "objects", objects_picture(image, sample)
        for title, rle in sample.masks.items():
            yield title, None if rle is None else overlay(image, _mask(rle, sample, size))
        if sample.truth_url is not None:
            truth, _ = read_truth(sample.truth_url, self._limits)
            yield "ground truth", overlay(image, covered_shares(truth, *size))
        elif sample.true_boxes is not None:
            yield (
                "ground truth",
                draw_boxes(image, np.array(sample.true_boxes), sample.size, colours=sample.true_colours),
            )


def objects_picture(image: Image, sample: Sample) -> Image:
    """Draws each object's mask, box and confidence. The RLEs are read only at the shown pixels, for speed."""
    numbers = np.zeros(image.shape[:2], np.uint32)
    boxes = [record.box for record in sample.objects]
    rows, columns = (
        ((np.arange(image.shape[axis]) + 0.5) * sample.size[axis] / image.shape[axis]).astype(int)
        for axis in (0, 1)
    )
    for place, record in enumerate(sample.objects):
        ends = run_lengths(record.rle).cumsum()
        near = slice(*np.searchsorted(columns, [boxes[place].left, boxes[place].right]))
        runs = np.searchsorted(ends, columns[near] * sample.size[0] + rows[:, None], side="right")
        numbers[:, near][(runs % 2 == 1) & (runs < len(ends))] = place + 1
    confidences = [record.confidence for record in sample.objects if record.confidence is not None]
    picture = overlay_objects(image, numbers, colours=sample.object_colours)
    return draw_boxes(picture, np.array(boxes, float), sample.size, confidences, sample.object_colours)


def _flow_picture(flow: str, sample: Sample, size: tuple[int, int]) -> Image | None:
    """Returns the colour-coded flow from a frame to the next, or None if the dataset has none."""
    if sample.frame_index is None:
        return None
    try:
        found = read_video_flow(flow, sample.name, [sample.frame_index])
    except (GwmError, UnitError):
        return None
    if not found.has_flow[0, 0]:
        return None
    colours = colour_flow(found.flow[0, 0].astype(np.float32))
    return np.asarray(cv2.resize(colours, size[::-1], interpolation=cv2.INTER_AREA), np.uint8)


def _mask(rle: bytes, sample: Sample, size: tuple[int, int]) -> np.ndarray:
    return covered_shares(decode_mask(rle, *sample.size), *size)
