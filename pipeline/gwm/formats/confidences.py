"""Reads the confidence threshold of a mask dataset, and validates the per-object confidences in its rows."""

from dataclasses import replace
from typing import cast

from gwm.common.fingerprint import ADDED
from gwm.formats.masks import MaskRow
from gwm.formats.record import DatasetRecord


def written_min_confidence(record: DatasetRecord) -> float:
    """Returns the `min_confidence` with which `gwm segment` wrote a dataset's objects."""
    value = record.values.get("min_confidence")
    return float(value) if isinstance(value, int | float) else cast("float", ADDED["min_confidence"])


def with_own_confidences(row: MaskRow) -> MaskRow:
    """Returns a mask row with `object_confidences` cleared, unless that is a list of one float per object.

    In an output without confidences, a column of `keep_columns` may have that name.
    """
    values: object = row.object_confidences
    fits = (
        isinstance(values, list)
        and row.objects_rle is not None
        and len(values) == len(row.objects_rle)
        and all(isinstance(value, float) for value in values)
    )
    return row if values is None or fits else replace(row, object_confidences=None)
