"""Writes a table with the number of objects in each image and frame, in all and by class, zeros included."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import groupby
from operator import itemgetter

import pyarrow as pa

from gwm.common.console import say
from gwm.config import ExportConfig
from gwm.extras.export.objects import converted_images, file_names, object_columns
from gwm.extras.export.shards import mask_dataset
from gwm.extras.export.tables import INTEGER, TEXT, Row, Table, count_column
from gwm.formats.masks import MaskRow
from gwm.formats.objects import ObjectRecord
from gwm_model.detector.objects import Category

SCHEMA = pa.schema({"image": TEXT, "source": TEXT, "frame_index": INTEGER, "objects": INTEGER})
"""The columns of every table of counts. A model with classes adds one for each class."""


def write_counts(config: ExportConfig) -> Counter[str]:
    """Writes a row for each image or frame that has a mask, and returns the numbers of images for the summary."""
    if not object_columns(mask_dataset(config)):
        say(
            "gwm: these masks have no separate objects, so their connected components are counted; gwm segment with "
            "write_objects=true tells objects apart."
        )
    summary_counts: Counter[str] = Counter()
    classes = mask_dataset(config).record.classes
    count_objects = partial(_count_objects, classes)
    images = converted_images(config, file_names(config), summary_counts, count_objects, sort_by_source=True)
    rows = (
        {"image": name, "source": row.source, "frame_index": row.frame_index, **object_counts}
        for row, name, object_counts in images
    )
    class_fields = [pa.field(count_column(category.name), INTEGER) for category in classes]
    Table(pa.schema([*SCHEMA, *class_fields]), _with_frames_in_order(rows)).write(config)
    return summary_counts


def _count_objects(
    classes: Sequence[Category], _row: MaskRow, objects: Sequence[ObjectRecord]
) -> dict[str, int]:
    """Counts an image's objects in all and for each class, and returns the numbers by the names of their columns."""
    by_class = Counter(record.category for record in objects)
    class_columns = {count_column(category.name): by_class[category] for category in classes}
    return {"objects": by_class.total(), **class_columns}


def _with_frames_in_order(rows: Iterable[Row]) -> Iterator[Row]:
    """Yields the rows with each video's frames sorted by their index. A video's rows must be consecutive."""
    for _, source_rows in groupby(rows, itemgetter("source")):
        yield from sorted(source_rows, key=lambda row: row["frame_index"] or 0)
