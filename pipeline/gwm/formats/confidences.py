"""Reads the confidence threshold of a mask dataset."""

from typing import cast

from gwm.common.fingerprint import NEUTRAL
from gwm.formats.record import DatasetRecord


def written_min_confidence(record: DatasetRecord) -> float:
    """Returns the `min_confidence` with which `gwm segment` wrote a dataset's objects."""
    value = record.values.get("min_confidence")
    return float(value) if isinstance(value, int | float) else cast("float", NEUTRAL["min_confidence"])
