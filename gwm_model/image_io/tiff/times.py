"""Reads the times of a stack's frames from the metadata of OME or ImageJ."""

from contextlib import suppress
from functools import partial
from xml.etree import ElementTree as ET

import numpy as np
import numpy.typing as npt
from tifffile import TiffFile

Seconds = npt.NDArray[np.float64]

UNITS = {
    1e-9: "ns nsec nanosecond",
    1e-6: r"us usec µs μs µsec μsec \u00b5s \u00b5sec microsecond",
    1e-3: "ms msec millisecond",
    1.0: "s sec second",
    60.0: "min minute",
    3600.0: "h hr hour",
    86400.0: "d day",
}
"""The names of each unit of time, by its seconds. ImageJ's are typed by its users, and it escapes the letter µ."""
SHORTEST_STEP_S, LONGEST_STEP_S = 1e-8, 1e8
"""The plausible times from one frame to the next. Writers that do not know the time state 0."""


def stated_times_s(tiff: TiffFile, num_frames: int, series: int = 0) -> Seconds | None:
    """Returns the time of each frame of a series since its first; None if the file states no plausible ones.

    The times that OME records for its planes come first, then its interval, and then that of ImageJ.
    """
    readers = (
        partial(_of_ome_planes, series=series),
        partial(_of_ome_interval, series=series),
        partial(_of_imagej_interval),
    )
    for read in readers:
        with suppress(LookupError, ValueError, ET.ParseError):
            times_s = read(tiff, num_frames)
            steps_s = np.diff(times_s)
            if np.all((steps_s >= SHORTEST_STEP_S) & (steps_s <= LONGEST_STEP_S)):
                return times_s - times_s[:1]
    return None


def _of_ome_planes(tiff: TiffFile, num_frames: int, series: int) -> Seconds:
    """Returns when the first plane of each time point was recorded. A file that is cut off has the first ones."""
    times_s: dict[int, float] = {}
    for plane in _ome_pixels(tiff, series).iterfind("{*}Plane[@DeltaT]"):
        time_s = _seconds(plane.attrib["DeltaT"], plane.get("DeltaTUnit", "s"))
        point = int(plane.attrib["TheT"])
        times_s[point] = min(time_s, times_s.get(point, time_s))
    return np.array([times_s[point] for point in range(num_frames)])


def _of_ome_interval(tiff: TiffFile, num_frames: int, series: int) -> Seconds:
    stated = _ome_pixels(tiff, series).attrib
    return _steady(num_frames, _seconds(stated["TimeIncrement"], stated.get("TimeIncrementUnit", "s")))


def _of_imagej_interval(tiff: TiffFile, num_frames: int) -> Seconds:
    """Ignores ImageJ's `fps`, which is only the speed of its animation."""
    stated = tiff.imagej_metadata or {}
    return _steady(num_frames, _seconds(stated["finterval"], stated.get("tunit", "sec")))


def _steady(num_frames: int, interval_s: float) -> Seconds:
    return np.arange(num_frames, dtype=np.float64) * interval_s


def _ome_pixels(tiff: TiffFile, series: int) -> ET.Element:
    """Returns OME's description of a series. Raises ParseError or IndexError if there is none."""
    root = ET.fromstring(tiff.ome_metadata or "")  # noqa: S314  tifffile has parsed it in the same way
    return root.findall("{*}Image/{*}Pixels")[series]


def _seconds(value: str | float, unit: object) -> float:
    """Converts a time to seconds. Raises ValueError for a value or a unit that is none."""
    name = str(unit).strip().lower()
    for unit_s, names in UNITS.items():
        if {name, name.removesuffix("s")} & {*names.split()}:
            return float(value) * unit_s
    raise ValueError(f"{unit} is no unit of time")
