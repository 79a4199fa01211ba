"""The rows of a job's Ray datasets. A row holds units of work that one worker does, one after another.

Large arrays, such as pixels, lie beside the pickled units in one column of Arrow. So they are copied once into the row
and once into Ray's object store, and a stage that only reads them finds them there.
"""

import pickle
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

Row = Mapping[str, Any]
"""One row as `rows_in` yields it."""

LARGE_BYTES = 2**16
"""A smaller array is pickled with its unit."""
ALIGNMENT_BYTES = 64
FOR_THE_FEED: Mapping[str, Any] = {
    "position": 0,
    "together": 1,
    "unit_bytes": 0.0,
    "unit_s": 0.0,
    "has_reported": False,
}
"""The further columns, with their defaults. `Feed` explains the first two. `unit_bytes` and `unit_s` are the size and
the time of such a unit in the network, and `has_reported` says whether a stage has sent progress."""


def as_row(units: list[Any], before: Row | None = None, **values: Any) -> pa.Table:
    """Packs units into a table of one row. It keeps what the row `before` holds for the feed, except for `values`."""
    arrays: list[memoryview] = []

    def is_small(buffer: pickle.PickleBuffer) -> bool:
        if buffer.raw().nbytes < LARGE_BYTES:
            return True
        arrays.append(buffer.raw())
        return False

    pickled = pickle.dumps(units, protocol=5, buffer_callback=is_small)
    return pickled_row(pickled, arrays, **{**(before or {}), **values})


def pickled_row(pickled: bytes, buffers: Sequence[memoryview] = (), /, **values: Any) -> pa.Table:
    """Returns the row of units that are pickled already, with these `buffers` beside them."""
    sizes = [buffer.nbytes for buffer in buffers]
    starts = _starts(sizes)
    packed = np.zeros(starts[-1], np.uint8)
    for start, buffer in zip(starts, buffers, strict=False):
        packed[start : start + buffer.nbytes] = buffer
    ends = pa.py_buffer(np.array([0, len(packed)], np.int64))
    return pa.table(
        {
            "units": pa.array([pickled], pa.large_binary()),
            "arrays": pa.Array.from_buffers(pa.large_binary(), 1, [None, ends, pa.py_buffer(packed)]),
            "array_sizes": pa.array([sizes], pa.list_(pa.int64())),
            **{name: [values.get(name, default)] for name, default in FOR_THE_FEED.items()},
        }
    )


def with_values(row: pa.Table, **values: Any) -> pa.Table:
    """Returns a table of one row with other values for the feed."""
    for name, value in values.items():
        row = row.set_column(row.column_names.index(name), name, [[value]])
    return row


def rows_in(block: pa.Table) -> Iterator[Row]:
    """Yields the rows of a block of Ray Data, without copying their arrays."""
    for number, values in enumerate(block.drop_columns("arrays").to_pylist()):
        yield values | {"arrays": block["arrays"][number].as_buffer()}


def units_of(row: Row, *, read_only: bool = False) -> list[Any]:
    """Unpacks a row's units. With `read_only`, their large arrays stay where the row has them."""
    packed = np.frombuffer(row["arrays"], np.uint8)
    sizes = row["array_sizes"]
    views = [packed[start : start + size] for start, size in zip(_starts(sizes), sizes, strict=False)]
    units: list[Any] = pickle.loads(row["units"], buffers=views if read_only else map(np.copy, views))  # noqa: S301
    return units


def _starts(sizes: list[int]) -> list[int]:
    """Returns where each of the arrays of these sizes begins, and where the last one's padding ends."""
    padded = [-(-size // ALIGNMENT_BYTES) * ALIGNMENT_BYTES for size in sizes]
    return [0, *np.cumsum(padded, dtype=np.int64).tolist()]
