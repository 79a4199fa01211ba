"""Gives the label formats the objects of each image, with their cropped masks and their outlines.

Masks are stored in COCO's run-length encoding (RLE): the lengths of alternating runs of background and foreground,
counted down the columns.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

import cv2
import numpy as np

from gwm.common.errors import GwmError
from gwm.config import ExportConfig
from gwm.extras.export.shards import FileNames, by_source, map_shards, mask_dataset, rows_to_export
from gwm.formats.dataset import Dataset
from gwm.formats.masks import MaskRow, readable_mask
from gwm.formats.objects import OBJECT_COLUMNS, ObjectRecord
from gwm.formats.rle import decode_mask, encode_boxes, is_empty, run_lengths, tight_box
from gwm.inputs.sandbox import allow_more_time, sandboxed
from gwm.media.images import Mask
from gwm_model.detector.objects import component_instances
from gwm_model.postprocessing.components import MIN_AREA

T = TypeVar("T")
Outline = list[tuple[float, float]]
"""A polygon's corners as x and y in pixels, without repeating the first. An image spans (0, 0) to (width, height)."""
NameImages = Callable[[Sequence[MaskRow]], Sequence[str]]
"""Takes mask rows of one image or video, and returns the name that the export gives each row's image."""
Convert = Callable[[MaskRow, Sequence[ObjectRecord]], T]
"""Takes a mask row and its objects, and returns what a format stores of them."""

WITH_TRACKS = ("youtube_vis", "tracks", "objects", "mot", "cvat_mot")
"""The formats that follow objects throughout a video."""
TOLERANCE_PX = 0.5
"""How far a simplified outline may lie from the edge of its pixels. It then has a third of the corners."""
FINE_PIXELS = 2**22
"""A mask whose box has at most this many pixels is traced at twice its size, which keeps gaps of one pixel open."""


def converted_images(
    config: ExportConfig,
    names_of: NameImages,
    counts: Counter[str],
    convert: Convert[T],
    *,
    sort_by_source: bool = False,
) -> Iterator[tuple[MaskRow, str, T]]:
    """Yields the mask row, the name and the result of `convert` for each image or frame to export.

    Several shards are converted at once, each in a sandbox process, so `convert` must be picklable.

    Args:
        config: the export's options.
        names_of: gives the images their names.
        counts: gets the numbers of the images that were read or left out, for the summary.
        convert: turns a row and its objects into what the format stores of them.
        sort_by_source: whether to order the shards by the names of their inputs, which keeps those of a video
            together. By default, they come in the order of their files.
    """
    dataset = mask_dataset(config)
    min_area = min_component_area(dataset)

    def convert_shard(shard: str) -> tuple[Iterator[tuple[MaskRow, str, T]], Counter[str]]:
        rows, shard_counts = rows_to_export(shard, config, object_columns(dataset))
        names = [name for source_rows in by_source(rows) for name in names_of(source_rows)]
        with readable_mask(shard):
            converted = sandboxed(config.decode, _convert_rows, convert, rows, min_area) if rows else []
        return zip(rows, names, converted, strict=True), shard_counts

    shards = list(dataset.shards())
    if sort_by_source:
        source_by_shard = {dataset.shard_url(entry.unit): entry.source for entry in dataset.table()}
        shards.sort(key=lambda shard: source_by_shard.get(shard, ""))
    for images in map_shards(shards, convert_shard, counts):
        yield from images


def _convert_rows(convert: Convert[T], rows: Sequence[MaskRow], min_area: float) -> list[T]:
    """Converts rows inside the sandbox, and extends its time limit after each, so that the limit applies per row."""
    converted = []
    for row in rows:
        began_s = time.monotonic()
        with readable_mask(row.source):
            converted.append(convert(row, find_objects(row, min_area)))
        allow_more_time(time.monotonic() - began_s)
    return converted


def file_names(config: ExportConfig) -> NameImages:
    """Returns a function that names images by their paths in the input, and a video file's frames by their numbers."""
    return FileNames(config, mask_dataset(config))


def object_columns(dataset: Dataset) -> Sequence[str]:
    """Returns the columns with a dataset's separate objects; none if it was made without `write_objects=true`."""
    return OBJECT_COLUMNS if dataset.record.number("write_objects") else ()


def check_has_tracks(config: ExportConfig) -> None:
    """Raises GwmError if the format follows objects, and the masks have no separate ones."""
    if config.format in WITH_TRACKS and not object_columns(mask_dataset(config)):
        raise GwmError(
            f"{config.masks} has no tracks, because its objects were not told apart: run gwm segment into a new output "
            "with write_objects=true."
        )


def min_component_area(dataset: Dataset | None) -> float:
    """Returns the share of an image below which a component of a mask is a speck. Tiles find smaller objects."""
    tiles = dataset.record.number("tiles") if dataset else 1
    return MIN_AREA / (tiles or 1) ** 2


def find_objects(row: MaskRow, min_area: float) -> list[ObjectRecord]:
    """Returns the objects that all labels, counts and scores see in an image or frame.

    These are the row's separate objects if it stores them. Otherwise they are its mask's connected components that
    cover `min_area` of the image, numbered from the largest.
    """
    if row.separates_objects:
        return [record for record in row.objects if not is_empty(record.rle)]
    components = component_instances(decode_mask(row.mask_rle or b"", *row.size_px), min_area, confidence=1.0)
    rles = encode_boxes([(each.mask, each.left, each.top) for each in components], row.size_px)
    return [ObjectRecord(rle=rle, size_px=row.size_px, id=number) for number, rle in enumerate(rles, 1)]


def cropped_mask(record: ObjectRecord) -> tuple[Mask, tuple[int, int]]:
    """Decodes an object's mask only within its bounding box; returns that crop, and the box's left and top.

    Raises ValueError if the runs do not fit the image.
    """
    height_px, width_px = record.size_px
    runs = run_lengths(record.rle)
    if runs.sum() > height_px * width_px or (runs < 0).any():
        raise ValueError(f"its RLE does not fit {width_px} x {height_px} pixels")
    left, top, box_width, box_height = tight_box(record.rle, record.size_px).as_xywh()
    box_area = box_width * box_height
    end_columns, end_rows = np.divmod(runs.cumsum(), height_px)
    ends_in_box = (end_columns - left) * box_height + (end_rows - top).clip(0, box_height)
    # One more run of background fills the box after the last stored run.
    runs_in_box = np.diff(ends_in_box.clip(0, box_area), prepend=0, append=box_area)
    is_foreground = np.append(np.arange(len(runs)) % 2 == 1, False)
    columns = is_foreground.repeat(runs_in_box).reshape(box_width, box_height)
    return np.ascontiguousarray(columns.T), (left, top)


def object_outlines(record: ObjectRecord) -> list[Outline]:
    """Returns the outlines of an object's connected parts in the image's pixels, the largest first."""
    mask, origin = cropped_mask(record)
    return outlines_of(mask, origin)


def joined(outlines: Sequence[Outline]) -> Outline:
    """Joins the outlines of an object's parts into one polygon, for formats that allow no more.

    Each further part is attached by a line without width, which leads to it from a nearby corner, and back.
    """
    polygon, *parts = outlines
    for part in parts:
        polygon_corners = np.asarray(polygon)
        part_corners = np.asarray(part)
        departure = _index_of_nearest(polygon_corners, part_corners.mean(0))
        arrival = _index_of_nearest(part_corners, polygon_corners[departure])
        around_part = [*part[arrival:], *part[: arrival + 1]]
        polygon = [*polygon[: departure + 1], *around_part, *polygon[departure:]]
    return polygon


def _index_of_nearest(corners: np.ndarray, point: np.ndarray) -> int:
    """Returns which of the corners [N, 2] is closest to a point."""
    return int(np.square(corners - point).sum(1).argmin())


def outlines_of(mask: Mask, origin: tuple[int, int] = (0, 0)) -> list[Outline]:
    """Traces the outer edges of a mask's connected parts as simplified polygons, the largest first. Holes are lost.

    They follow the corners of pixels, not their centres. So a single pixel is a square, and a line has an area.
    `origin` is the x and y of the mask's upper left corner in the image, and is added to all corners.
    """
    left, top, width, height = cv2.boundingRect(mask.astype(np.uint8))
    crop = mask[top : top + height, left : left + width].astype(np.uint8)
    scale = 2 if crop.size <= FINE_PIXELS else 1
    enlarged = np.pad(crop, ((0, 1), (0, 1))).repeat(scale, 0).repeat(scale, 1)
    # Growing the mask by one to the right and downwards marks all four corners of each of its pixels.
    corners = cv2.dilate(enlarged, np.ones((2, 2), np.uint8), anchor=(1, 1))
    contours, _ = cv2.findContours(corners, cv2.RETR_EXTERNAL, cv2.CHAIN_APPROX_SIMPLE)
    outlines = []
    for contour in sorted(contours, key=cv2.contourArea, reverse=True):
        simplified = cv2.approxPolyDP(contour, TOLERANCE_PX * scale, closed=True)
        polygon = simplified if len(simplified) > 2 else contour
        points = polygon[:, 0] / scale + (left, top) + origin
        outlines.append([(float(x), float(y)) for x, y in points])
    return outlines
