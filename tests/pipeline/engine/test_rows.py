"""Units arrive from a row as they were packed, and their large arrays are not copied for a stage that only reads."""

import numpy as np
import pyarrow as pa

from gwm.engine.rows import as_row, rows_in, units_of


def test_units_arrive_whole_from_any_row_of_a_block() -> None:
    random = np.random.default_rng(0)
    pixels = random.integers(0, 255, (301, 333, 3), np.uint8)
    units = [
        {
            "large": pixels,
            "flow": random.random((200, 100)).T,
            "small": pixels[:2].copy(),
            "view": pixels[::2],
        },
        "text",
    ]
    block = pa.concat_tables([as_row([], position=3), as_row(units, {"position": 7}, together=2)])
    empty, row = rows_in(block)
    assert (units_of(empty), empty["position"], row["position"], row["together"]) == ([], 3, 7, 2)
    np.testing.assert_equal(units_of(row), units)
    assert all(array.flags.writeable and array.flags.aligned for array in units_of(row)[0].values())


def test_a_reader_finds_large_arrays_in_the_row_itself() -> None:
    (row,) = rows_in(as_row([np.ones(10**6, np.uint8)]))
    in_row = np.frombuffer(row["arrays"], np.uint8)
    assert np.shares_memory(units_of(row, read_only=True)[0], in_row)
    assert not np.shares_memory(units_of(row)[0], in_row)
