"""Writes a table with the number of objects in each image and frame, zeros included."""

from collections import Counter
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
from gwm.extras.export.tables import TEXT, WHOLE, Table
from gwm.formats.masks import MaskRow

SCHEMA = pa.schema({"image": TEXT, "source": TEXT, "frame_index": WHOLE, "objects": WHOLE})


def write_counts(config: ExportConfig) -> Counter[str]:
    """One row for each image or frame that has a mask; the frames of a video are in order."""
    if not object_columns(mask_dataset(config)):
        say(
            "gwm: these masks have no separate objects, so their connected components are counted; gwm segment with "
            "write_objects=true tells objects apart."
        )
    counts: Counter[str] = Counter()
    rows = (
        {"image": name, "source": row.source, "frame_index": row.frame_index, "objects": count}
        for row, name, count in converted_images(config, file_names(config), counts, _count, by_name=True)
    )
    videos = (own for _, own in groupby(rows, itemgetter("source")))
    ordered = (row for own in videos for row in sorted(own, key=lambda row: row["frame_index"] or 0))
    Table(SCHEMA, ordered).write(config)
    return counts


def _count(row: MaskRow) -> int:
    return len(objects_or_components(row))
