"""Zones count passages: not the swaying on a border, but a jump over a line."""

import numpy as np
import pytest

from gwm.extras.recordings.export.passages import Passages

ROWS, COLUMNS = np.indices((100, 200))
ZONES = {"east": COLUMNS >= 100, "line": COLUMNS == 100, "diagonal": ROWS + COLUMNS == 150}


def entries(path: list[tuple[float, float]], step_s: float = 0.1) -> dict[str, int]:
    passages = Passages()
    for number, (x, y) in enumerate(path):
        passages.add({"x": x, "y": y, "area_px": 900, "time_s": number * step_s}, ZONES)
    return dict(passages.entries)


@pytest.mark.parametrize(
    ("xs", "expected"),
    [
        ([70, *[102, 98] * 5, 130], {"east": 1, "line": 1}),
        ([88, 112], {"east": 1, "line": 1}),
        ([70, 130, 70, 130], {"east": 2, "line": 3}),
        ([130, 120], {"east": 1}),
        ([70, 98, 70], {}),
    ],
    ids=["sways", "jumps", "to and fro", "begins inside", "turns back"],
)
def test_each_passage_counts_once(xs: list[float], expected: dict[str, int]) -> None:
    assert entries([(x, 5) for x in xs]) == expected


@pytest.mark.parametrize("offset", [0, 1])
def test_nothing_slips_through_a_diagonal_line(offset: int) -> None:
    assert entries([(60 + offset, 70), (80 + offset, 90)]) == {"diagonal": 1}


def test_the_way_of_an_object_that_was_long_hidden_is_unknown() -> None:
    assert entries([(88, 5), (112, 5)], step_s=60) == {"east": 1}
