"""Chooses the objects of each image for labelling tools, and gives their cropped masks and their outlines."""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

import cv2
import numpy as np

from gwm.config import ExportConfig
from gwm.extras.export.shards import (
    FileNames,
    by_source,
    map_shards,
    mask_dataset,
    rows_to_export,
)
from gwm.formats.dataset import Dataset
from gwm.formats.masks import MaskRow, readable_mask
from gwm.formats.objects import OBJECT_COLUMNS, ObjectList, ObjectRecord
from gwm.formats.rle import decode_mask, is_empty, run_lengths, tight_box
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


NameImages = Callable[[Sequence[MaskRow]], Sequence[str]]
"""Returns the names of some rows' images; all rows are of one source."""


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
    """The columns that `rows_to_export` needs for `find_objects`, where objects were told apart."""
    return OBJECT_COLUMNS if dataset.record.number("write_objects") else ()


def find_objects(row: MaskRow) -> list[ObjectRecord]:
    """The objects that `gwm segment write_objects=true` told apart, or else the mask as one, unless it is empty."""
    # An instance head finds objects outside the mask too.
    if not (row.area_fraction or row.has_confidences):
        return []
    if row.has_object_ids:
        records = row.objects.records
    else:
        records = [ObjectRecord(rle=row.mask_rle or b"", size_px=row.size_px)]
    return [record for record in records if not is_empty(record.rle)]


def objects_or_components(row: MaskRow, *, as_one: bool = False) -> list[ObjectRecord]:
    """A row's separate objects, or else its mask's connected components, or all of them `as_one`, but no specks."""
    if row.has_object_ids or not row.area_fraction:
        return find_objects(row)
    mask = decode_mask(row.mask_rle or b"", *row.size_px)
    parts = [split_components(mask) > 0] if as_one else separate_objects(mask)
    return [record for record in ObjectList.of_masks(parts) if not is_empty(record.rle)]


def cropped_mask(record: ObjectRecord) -> tuple[Mask, tuple[int, int]]:
    """Decodes an object's mask only in its tight box; returns that with its left and top, or raises ValueError."""
    height_px, width_px = record.size_px
    runs = run_lengths(record.rle)
    if runs.sum() > height_px * width_px or (runs < 0).any():
        raise ValueError(f"its RLE does not fit {width_px} x {height_px} pixels")
    left, top, width, height = tight_box(record.rle, record.size_px).as_xywh()
    columns, rows = np.divmod(runs.cumsum(), height_px)
    ends = ((columns - left) * height + (rows - top).clip(0, height)).clip(0, width * height)
    values = np.append(np.arange(len(runs)) % 2 == 1, False)
    pixels = values.repeat(np.diff(ends, prepend=0, append=width * height)).reshape(width, height)
    return np.ascontiguousarray(pixels.T), (left, top)


def object_outlines(record: ObjectRecord) -> list[Outline]:
    """The outlines of an object's parts, the largest first."""
    return outlines_of(*cropped_mask(record))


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
