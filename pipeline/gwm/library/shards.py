"""Turns the finished shards of an output into a lazy Ray dataset, whose tasks read neighbouring shards."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from gwm.common.errors import GwmError
from gwm.common.local_ray import local_ray_environment
from gwm.common.placement import ClusterPlacement
from gwm.formats.shard_index import ShardIndex, as_names

if TYPE_CHECKING:
    import ray.data

ReadUnits = Callable[[Sequence[str]], Iterator[pa.Table]]
"""Yields the rows of the shards that have these unit IDs. It runs on Ray's workers."""

BLOCK_BYTES = 2**26
"""Decoded rows are handed to Ray in tables of about this size, however large their shard is."""


def lazy_dataset(name: str, shards: ShardIndex, read: ReadUnits, row_bytes: int) -> "ray.data.Dataset":
    """Returns the dataset of the rows that `read` yields, which are as many as the shards have.

    `row_bytes` is an estimate, by which Ray chooses the number of tasks. Unless Ray is running, this joins the cluster
    at RAY_ADDRESS or starts a local Ray, as a job does.
    """
    with local_ray_environment(None):  # Ray reads the environment when it is imported
        import ray.data

        from gwm.engine.ray_start import connect

        connect(ClusterPlacement())

    units = as_names(unit.encode() for unit in shards.units())
    num_rows = shards.num_rows.astype(np.int64)

    class Shards(ray.data.Datasource):
        def get_name(self) -> str:
            return name

        def estimate_inmemory_data_size(self) -> int:
            return int(num_rows.sum()) * row_bytes

        def get_read_tasks(self, parallelism: int, *_: Any, **__: Any) -> list[ray.data.ReadTask]:
            num_tasks = min(parallelism, len(units))
            parts = zip(np.array_split(units, num_tasks), np.array_split(num_rows, num_tasks), strict=True)
            return [_read_task(read, own, int(rows.sum()), row_bytes) for own, rows in parts]

    # Ray would cut few shards into its least number of blocks, and each block waits for a turn of its scheduler.
    are_few = len(units) < ray.data.DataContext.get_current().read_op_min_num_blocks
    source = Shards()  # type: ignore[no-untyped-call]
    dataset: ray.data.Dataset = ray.data.read_datasource(
        source, override_num_blocks=len(units) if are_few else None
    )
    return dataset


def _read_task(
    read: ReadUnits, units: npt.NDArray[np.bytes_], num_rows: int, row_bytes: int
) -> "ray.data.ReadTask":
    """Returns the task for some shards. With their number of rows, `count()` reads nothing."""
    from ray.data import ReadTask
    from ray.data.block import BlockMetadata

    size = BlockMetadata(
        num_rows=num_rows, size_bytes=num_rows * row_bytes, input_files=None, exec_stats=None
    )
    return ReadTask(partial(_read_named, read, units), size)


def _read_named(read: ReadUnits, units: npt.NDArray[np.bytes_]) -> Iterator[pa.Table]:
    return read([unit.decode() for unit in units.tolist()])


def chosen_columns(output: str, asked: Sequence[str] | None, present: Sequence[str]) -> list[str]:
    """Returns the columns that were asked for, by default all. Raises GwmError for one that the output lacks."""
    if asked is None:
        return [*present]
    if isinstance(asked, str) or not asked:
        raise GwmError(f"columns must be a list of names, such as {[*present[:2]]}, not {asked!r}.")
    for name in asked:
        if name not in present:
            raise GwmError(f"{output} has no column {name}: choose among {', '.join(present)}.")
    return [*dict.fromkeys(asked)]


def tensor_column(arrays: Sequence[npt.NDArray[Any]] | npt.NDArray[Any]) -> pa.Array:
    """Returns one array for each row as a column that Ray hands out as NumPy arrays. Their shapes may differ."""
    from ray.data.extensions import ArrowTensorArray, ArrowVariableShapedTensorArray

    if isinstance(arrays, np.ndarray):
        return ArrowTensorArray.from_numpy(arrays)
    return ArrowVariableShapedTensorArray.from_numpy(list(arrays))
