"""Writes a table with the number of objects in each image and frame, in all and by class, zeros included."""

from collections import Counter
from collections.abc import Sequence
from functools import partial
from itertools import groupby
from operator import itemgetter

import pyarrow as pa

from gwm.common.console import say
from gwm.config import ExportConfig
from gwm.extras.export.objects import (
    converted_images,
    file_names,
    object_columns,
    objects_or_components,
)
from gwm.extras.export.shards import mask_dataset
from gwm.extras.export.tables import TEXT, WHOLE, Table, count_column
from gwm.formats.masks import MaskRow
from gwm_model.detector.objects import Category

SCHEMA = pa.schema({"image": TEXT, "source": TEXT, "frame_index": WHOLE, "objects": WHOLE})


def write_counts(config: ExportConfig) -> Counter[str]:
    """One row for each image or frame that has a mask; the frames of a video are in order."""
    if not object_columns(mask_dataset(config)):
        say(
            "gwm: these masks have no separate objects, so their connected components are counted; gwm segment with "
            "write_objects=true tells objects apart."
        )
    counts: Counter[str] = Counter()
    classes = mask_dataset(config).record.classes
    images = converted_images(config, file_names(config), counts, partial(_count, classes), by_name=True)
    rows = (
        {"image": name, "source": row.source, "frame_index": row.frame_index, **numbers}
        for row, name, numbers in images
    )
    videos = (own for _, own in groupby(rows, itemgetter("source")))
    ordered = (row for own in videos for row in sorted(own, key=lambda row: row["frame_index"] or 0))
    class_fields = [pa.field(count_column(category.name), WHOLE) for category in classes]
    Table(pa.schema([*SCHEMA, *class_fields]), ordered).write(config)
    return counts


def _count(classes: Sequence[Category], row: MaskRow) -> dict[str, int]:
    found = Counter(record.category for record in objects_or_components(row))
    return {"objects": found.total()} | {count_column(category.name): found[category] for category in classes}
