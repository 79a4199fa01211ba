"""The objects of an image as labelling tools want them: each with its area, its box and, by option, its outlines."""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TypeVar

import cv2
import numpy as np
from pycocotools import mask as coco

from gwm.config import DecodeLimits, ExportConfig
from gwm.extras.export.shards import (
    OBJECT_COLUMNS,
    FileNames,
    by_source,
    map_shards,
    mask_dataset,
    rows_to_export,
)
from gwm.formats.dataset import Dataset
from gwm.formats.masks import MaskRow, box_of, boxes_of, decode_mask, encode_mask, readable_mask, run_lengths
from gwm.inputs.sandbox import allow_more_time, sandboxed
from gwm.media.images import Mask
from gwm_model.postprocessing.components import separate_objects, split_components

T = TypeVar("T")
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
    """Left, top, width and height in pixels. It may reach beyond the mask, as where the object is hidden."""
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
    return converted_images(config, names_of, counts, partial(find_objects, with_outlines=with_outlines))


def converted_images(
    config: ExportConfig,
    names_of: NameImages,
    counts: Counter[str],
    convert: Callable[[MaskRow], T],
    *,
    by_name: bool = False,
) -> Iterator[tuple[MaskRow, str, T]]:
    """Yields each image's row and name, and what `convert` makes of the row; adds to `counts` what was read.

    Several shards are converted at once, each in a sandbox process. They come in the order of their files, or
    `by_name` of their inputs, which keeps those of a video together.
    """
    dataset, limits = mask_dataset(config), config.decode

    def read(shard: str) -> tuple[Iterator[tuple[MaskRow, str, T]], Counter[str]]:
        rows, found = rows_to_export(shard, config, object_columns(dataset))
        names = [name for run in by_source(rows) for name in names_of(run)]
        with readable_mask(shard):
            made = sandboxed(limits, _convert_all, convert, rows) if rows else []
        return zip(rows, names, made, strict=True), found

    shards = [*dataset.shards()]
    if by_name:
        sources = {dataset.shard_url(entry.unit): entry.source for entry in dataset.table()}
        shards.sort(key=lambda shard: sources.get(shard, ""))
    for images in map_shards(shards, read, counts):
        yield from images


def _convert_all(convert: Callable[[MaskRow], T], rows: Sequence[MaskRow]) -> list[T]:
    """Converts rows in the sandbox, whose time limit is for each of them."""
    made = []
    for row in rows:
        began = time.monotonic()
        with readable_mask(row.source):
            made.append(convert(row))
        allow_more_time(time.monotonic() - began)
    return made


def file_names(config: ExportConfig) -> NameImages:
    """Names images as the input did."""
    return FileNames(config, mask_dataset(config))


def object_columns(dataset: Dataset) -> Sequence[str]:
    """The columns that `rows_to_export` needs for `objects_of`, where objects were told apart."""
    return OBJECT_COLUMNS if dataset.record.number("write_objects") else ()


def objects_of(row: MaskRow, limits: DecodeLimits, *, with_outlines: bool = False) -> list[FoundObject]:
    """Returns a row's objects, which `find_objects` finds in the sandbox."""
    with readable_mask(row.source):
        return sandboxed(limits, find_objects, row, with_outlines=with_outlines)


def find_objects(row: MaskRow, *, with_outlines: bool = False) -> list[FoundObject]:
    """The objects that `gwm segment write_objects=true` told apart, or else the mask as one, unless it is empty."""
    # An instance head finds objects outside the mask too.
    if not (row.area_fraction or row.object_confidences):
        return []
    numbers: Sequence[int | None] = [None] if row.object_ids is None else row.object_ids
    masks = [row.mask_rle or b""] if row.object_ids is None else row.objects_rle or []
    confidences: Sequence[float | None] = row.object_confidences or [None] * len(masks)
    size_px, objects = (row.height_px or 0, row.width_px or 0), []
    boxes = boxes_of(row) or [box_of(rle, *size_px) for rle in masks]
    for number, rle, confidence, sides in zip(numbers, masks, confidences, boxes, strict=True):
        if sides and (area_px := int(coco.area({"size": size_px, "counts": rle}))):
            left, top, right, bottom = map(float, sides)
            box = [left, top, right - left + 1, bottom - top + 1]
            outlines = outlines_of(*cropped_mask(row, rle)) if with_outlines else []
            objects.append(
                FoundObject(
                    number=number, rle=rle, area_px=area_px, box=box, outlines=outlines, confidence=confidence
                )
            )
    return objects


def with_components(row: MaskRow, *, as_one: bool = False) -> MaskRow:
    """Gives a row without separate objects its mask's connected components, or all of them `as_one`, but no specks."""
    if row.object_ids is not None:
        return row
    mask = decode_mask(row.mask_rle or b"", row.height_px or 0, row.width_px or 0)
    parts = [split_components(mask) > 0] if as_one else separate_objects(mask)
    return replace(row, object_ids=[*range(1, len(parts) + 1)], objects_rle=[*map(encode_mask, parts)])


def cropped_mask(row: MaskRow, rle: bytes) -> tuple[Mask, tuple[int, int]]:
    """Decodes one of a row's masks only in its tight box; returns that with its left and top, or raises ValueError."""
    height_px, runs = row.height_px or 0, run_lengths(rle)
    if runs.sum() > height_px * (row.width_px or 0) or (runs < 0).any():
        raise ValueError(f"its RLE does not fit {row.width_px} x {height_px} pixels")
    left, top, width, height = map(int, coco.toBbox({"size": [height_px, row.width_px], "counts": rle}))
    columns, rows = np.divmod(runs.cumsum(), height_px)
    ends = ((columns - left) * height + (rows - top).clip(0, height)).clip(0, width * height)
    values = np.append(np.arange(len(runs)) % 2 == 1, False)
    pixels = values.repeat(np.diff(ends, prepend=0, append=width * height)).reshape(width, height)
    return np.ascontiguousarray(pixels.T), (left, top)


def joined(outlines: Sequence[Outline]) -> Outline:
    """One outline around all parts of an object: a line leads to each further part, and back."""
    whole, *others = outlines
    for part in others:
        here, there = np.asarray(whole), np.asarray(part)
        near = int(np.square(here - there.mean(0)).sum(1).argmin())
        start = int(np.square(there - here[near]).sum(1).argmin())
        whole = [*whole[: near + 1], *part[start:], *part[: start + 1], *whole[near:]]
    return whole


def outlines_of(mask: Mask, origin: tuple[int, int] = (0, 0)) -> list[Outline]:
    """The outer edges of a mask's parts [H, W] whose corner is at `origin`, the largest first; holes are lost.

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
        points = (simple if len(simple) > 2 else contour)[:, 0] / scale + (left, top) + origin
        outlines.append([(float(x), float(y)) for x, y in points])
    return outlines
