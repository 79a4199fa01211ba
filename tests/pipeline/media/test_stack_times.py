"""A TIFF stack's frames have the times that its metadata states, and none if it states none."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import tifffile

from gwm.config import FrameSelection
from gwm.inputs.kinds import Source
from gwm.media.ffmpeg.index import VideoIndex
from gwm.media.video import probe


def index_of(folder: Path, kind: str, **metadata: Any) -> VideoIndex:
    """Writes four time points of two channels as ImageJ or OME does, and indexes them."""
    path = folder / "stack.tif"
    planes = np.zeros((4, 2, 32, 32), np.uint8)
    tifffile.imwrite(path, planes, metadata={"axes": "TCYX", **metadata}, **{kind: True})
    return probe(Source(url=str(path), name=path.name, kind="video"))


@pytest.mark.parametrize(
    ("kind", "metadata", "interval_s"),
    [
        ("imagej", {"finterval": 60}, 60),
        ("imagej", {"finterval": 1.5, "tunit": "Minutes", "fps": 7}, 90),
        ("imagej", {"finterval": 20, "tunit": "ms"}, 0.02),
        ("imagej", {"finterval": 500, "tunit": "\\u00B5s"}, 0.0005),
        ("ome", {"TimeIncrement": 30}, 30),
        ("ome", {"TimeIncrement": 2, "TimeIncrementUnit": "h"}, 7200),
        ("ome", {"TimeIncrement": 5, "Plane": {"DeltaT": [0.0] * 8}}, 5),
    ],
)
def test_a_stated_interval_gives_the_times(
    tmp_path: Path, kind: str, metadata: dict[str, Any], interval_s: float
) -> None:
    index = index_of(tmp_path, kind, **metadata)
    clock = index.clock(range(4))
    assert index.times_s == pytest.approx(np.arange(4) * interval_s)
    assert (clock.stamps, clock.length_s) == ("all", pytest.approx(4 * interval_s))


def test_the_recorded_times_of_planes_come_before_the_planned_interval(tmp_path: Path) -> None:
    planes = {"DeltaT": [500, 600, 1500, 1600, 2500, 2600, 9500, 9600], "DeltaTUnit": ["ms"] * 8}
    index = index_of(tmp_path, "ome", TimeIncrement=1, Plane=planes)
    assert index.times_s == pytest.approx([0, 1, 2, 9])
    assert index.selected(FrameSelection(start_s=5)).tolist() == [3]
    assert index.at_rate(0.5).times_s.tolist() == [0, 2, 4, 6]


@pytest.mark.parametrize(
    ("kind", "metadata"),
    [
        ("imagej", {"fps": 7}),
        ("imagej", {"finterval": 0}),
        ("imagej", {"finterval": "nan"}),
        ("imagej", {"finterval": "often"}),
        ("imagej", {"finterval": 3, "tunit": "frame"}),
        ("ome", {}),
        ("ome", {"TimeIncrement": -1}),
    ],
)
def test_a_stack_without_a_plausible_interval_has_no_times(
    tmp_path: Path, kind: str, metadata: dict[str, Any]
) -> None:
    index = index_of(tmp_path, kind, **metadata)
    assert (index.start_s, index.stamps, len(index.pts)) == (None, "none", 4)
