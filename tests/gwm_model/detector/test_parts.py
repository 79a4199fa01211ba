"""A mask that SAM offers for several of its objects is one thing only if it joins them broadly."""

import numpy as np
import pytest

from gwm_model.detector.labels.sam import is_whole_of

ROWS, COLUMNS = np.indices((120, 120))


def disc(column: int) -> np.ndarray:
    return np.hypot(ROWS - 60, COLUMNS - column) <= 20


def test_a_jacket_and_trousers_are_one_person() -> None:
    jacket = (abs(ROWS - 40) <= 20) & (abs(COLUMNS - 60) <= 15)
    trousers = (abs(ROWS - 81) <= 20) & (abs(COLUMNS - 60) <= 10)
    assert is_whole_of(jacket | trousers, [jacket, trousers])
    assert not is_whole_of(jacket, [jacket, trousers])
    assert not is_whole_of(np.ones_like(jacket), [jacket, trousers])


@pytest.mark.parametrize("distance_px", [38, 40, 46])
def test_neighbours_are_no_whole_even_if_they_touch(distance_px: int) -> None:
    left = disc(35)
    right = disc(35 + distance_px) & ~left
    assert not is_whole_of(left | right, [left, right])


def test_neighbours_are_no_whole_if_a_mask_fills_the_ground_between_them() -> None:
    around_both = (abs(ROWS - 60) <= 20) & (abs(COLUMNS - 60) <= 50)
    assert not is_whole_of(around_both, [disc(30), disc(90)])
