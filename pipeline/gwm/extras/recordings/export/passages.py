"""Counts how often a tracked object enters each zone, whether it sways on a border or jumps over a line."""

import math
from collections import Counter
from collections.abc import Mapping

import numpy as np

from gwm.extras.export.tables import Row
from gwm.media.images import Mask

LEAVING_DISTANCE = 0.25
"""An object has left a zone once its centre is this far from it, as a share of the square root of its area."""
MAX_BRIDGED_S = 4.0
"""Between two sightings that are no further apart, an object is taken to have moved in a straight line."""


class Passages:
    """The entries of one object into zones. To begin in a zone counts as an entry."""

    def __init__(self) -> None:
        self.entries = Counter[str]()
        self._not_left: set[str] = set()
        """The zones that the object has entered, and is still in or close to."""
        self._last: Row | None = None

    def add(self, sighting: Row, zones: Mapping[str, Mask]) -> None:
        """Follows the object to its next sighting, which has `x`, `y`, `area_px` and `time_s`."""
        start = sighting
        if self._last is not None and sighting["time_s"] - self._last["time_s"] <= MAX_BRIDGED_S:
            start = self._last
        self._last = sighting
        for name, zone in zones.items():
            if name not in self._not_left and _is_on_line(zone, start, sighting):
                self.entries[name] += 1
                self._not_left.add(name)
            if name in self._not_left and not _is_near(zone, sighting):
                self._not_left.remove(name)


def pixel_of(sighting: Row) -> tuple[int, int]:
    """Returns the row and the column of an object's centre of mass."""
    return int(sighting["y"] + 0.5), int(sighting["x"] + 0.5)


def _is_on_line(zone: Mask, start: Row, end: Row) -> bool:
    """Whether the line between two sightings touches a zone."""
    ends = np.array([pixel_of(start), pixel_of(end)])
    num_pixels = 1 + np.ptp(ends, 0).max()
    rows, columns = np.linspace(ends[0], ends[1], num_pixels).round().astype(int).T
    # A diagonal step could slip through a diagonal line of single pixels, so the corner of each step counts too.
    return bool(zone[rows, columns].any() or zone[rows[:-1], columns[1:]].any())


def _is_near(zone: Mask, sighting: Row) -> bool:
    row, column = pixel_of(sighting)
    reach = math.ceil(LEAVING_DISTANCE * math.sqrt(sighting["area_px"]))
    return bool(
        zone[max(0, row - reach) : row + reach + 1, max(0, column - reach) : column + reach + 1].any()
    )
