"""The objects of an image as labelling tools want them: each with its area, its box and, by option, its outlines."""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import cv2
import numpy as np
from pycocotools import mask as coco

from gwm.common.console import Progress
from gwm.config import DecodeLimits, ExportConfig
from gwm.extras.export.shards import OBJECT_COLUMNS, FileNames, by_source, mask_dataset, rows_to_export
from gwm.formats.dataset import Dataset
from gwm.formats.masks import MaskRow, decode_mask, readable_mask
from gwm.inputs.sandbox import sandboxed
from gwm.media.images import Mask

Outline = list[tuple[float, float]]
"""Corners x and y in pixels, of which the first is not repeated; an image's lower right corner is its width, height."""
TOLERANCE_PX = 0.5
"""How far an outline may lie from the edge of its pixels: then it has a third of the corners."""
FINE_PIXELS = 2**22
"""Masks of fewer pixels keep gaps that are one pixel wide."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FoundObject:
    """One object of an image or frame."""

    number: int | None
    """Its number in `object_ids`; none where objects were not told apart, and this is the whole mask."""
    rle: bytes
    """COCO compressed run lengths."""
    area_px: int
    box: list[float]
    """Left, top, width and height in pixels."""
    outlines: list[Outline]
    """Of its parts, the largest first; empty unless asked for."""
    confidence: float | None = None
    """From 0 to 1; only the objects of an instance head have one."""


NameImages = Callable[[Sequence[MaskRow]], Sequence[str]]
"""Returns the names of some rows' images; all rows are of one source."""


def labelled_images(
    config: ExportConfig, names_of: NameImages, counts: Counter[str], *, with_outlines: bool = False
) -> Iterator[tuple[MaskRow, str, list[FoundObject]]]:
    """All images one after another, each with its name and its objects; adds to `counts` what was read."""
    dataset = mask_dataset(config)
    columns = object_columns(dataset)
    with Progress("export", unit="shards") as progress:
        for shard in dataset.shards():
            rows, found = rows_to_export(shard, config, columns)
            for run in by_source(rows):
                for row, name in zip(run, names_of(run), strict=True):
                    yield row, name, objects_of(row, config.decode, with_outlines=with_outlines)
            counts += found
            progress.advance(**counts)


def file_names(config: ExportConfig) -> NameImages:
    """Names images as the input did."""
    return FileNames(config, mask_dataset(config))


def object_columns(dataset: Dataset) -> Sequence[str]:
    """The columns that `rows_to_export` needs for `objects_of`, where objects were told apart."""
    return OBJECT_COLUMNS if dataset.record.number("write_objects") else ()


def objects_of(row: MaskRow, limits: DecodeLimits, *, with_outlines: bool = False) -> list[FoundObject]:
    """The objects that `gwm segment write_objects=true` told apart, or else the mask as one, unless it is empty."""
    if not (
        row.area_fraction or row.object_confidences
    ):  # an instance head finds objects outside the mask too
        return []
    numbers: Sequence[int | None] = [None] if row.object_ids is None else row.object_ids
    masks = [row.mask_rle or b""] if row.object_ids is None else row.objects_rle or []
    size = row.height_px or 0, row.width_px or 0
    with readable_mask(row.source):
        measured = sandboxed(limits, _measured, masks, size, with_outlines)
        confidences: Sequence[float | None] = row.object_confidences or [None] * len(masks)
        found = zip(numbers, masks, confidences, measured, strict=True)
        return [
            FoundObject(
                number=number, rle=rle, area_px=area_px, box=box, outlines=outlines, confidence=confidence
            )
            for number, rle, confidence, (area_px, box, outlines) in found
            if area_px
        ]


def joined(outlines: Sequence[Outline]) -> Outline:
    """One outline around all parts of an object: a line leads to each further part, and back."""
    whole, *others = outlines
    for part in others:
        here, there = np.asarray(whole), np.asarray(part)
        near = int(np.square(here - there.mean(0)).sum(1).argmin())
        start = int(np.square(there - here[near]).sum(1).argmin())
        whole = [*whole[: near + 1], *part[start:], *part[: start + 1], *whole[near:]]
    return whole


def _measured(
    masks: Sequence[bytes], size: tuple[int, int], with_outlines: bool
) -> list[tuple[int, list[float], list[Outline]]]:
    """Area, box and outlines of each mask."""
    measured = []
    for counts in masks:
        rle = {"size": [*size], "counts": counts}
        box = [float(side) for side in coco.toBbox(rle)]
        outlines = outlines_of(decode_mask(counts, *size)) if with_outlines else []
        measured.append((int(coco.area(rle)), box, outlines))
    return measured


def outlines_of(mask: Mask) -> list[Outline]:
    """The outer edges of a mask's parts [H, W], the largest first; holes are lost.

    They follow the corners of pixels, not their centres. So a single pixel is a square, and a line has an area.
    """
    left, top, width, height = cv2.boundingRect(mask.astype(np.uint8))
    pixels = mask[top : top + height, left : left + width].astype(np.uint8)
    scale = 2 if pixels.size <= FINE_PIXELS else 1
    corners = np.pad(pixels, ((0, 1), (0, 1))).repeat(scale, 0).repeat(scale, 1)
    corners = cv2.dilate(corners, np.ones((2, 2), np.uint8), anchor=(1, 1))  # of a pixel, all four
    contours, _ = cv2.findContours(corners, cv2.RETR_EXTERNAL, cv2.CHAIN_APPROX_SIMPLE)
    outlines = []
    for contour in sorted(contours, key=cv2.contourArea, reverse=True):
        simple = cv2.approxPolyDP(contour, TOLERANCE_PX * scale, closed=True)
        points = (simple if len(simple) > 2 else contour)[:, 0] / scale + (left, top)
        outlines.append([(float(x), float(y)) for x, y in points])
    return outlines
