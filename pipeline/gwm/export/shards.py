"""Reads the shards of a dataset, their rows and their masks for all formats."""

from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import groupby, islice

from gwm.common.console import Progress
from gwm.common.errors import GwmError
from gwm.config import DecodeLimits, ExportConfig
from gwm.datasets.dataset import Dataset
from gwm.datasets.masks import MaskRow, decode_mask, readable_mask
from gwm.datasets.names import safe_key
from gwm.media.images import Mask
from gwm.media.sandbox import sandboxed
from gwm.media.tables import read_columns

WRITERS = 4
"""Number of shards that are processed at the same time: one is decoded while another waits for storage."""
OBJECT_COLUMNS = ("object_ids", "objects_rle")
LEFT_OUT = ("segments_rle", "alpha_png", *OBJECT_COLUMNS)
COLUMNS = tuple(name for name in MaskRow.__slots__ if name not in LEFT_OUT)


def mask_dataset(config: ExportConfig) -> Dataset:
    """The masks to export; GwmError where there are none."""
    return Dataset.read(str(config.masks), kind="masks")


def each_shard(dataset: Dataset, write: Callable[[str], Counter[str]]) -> Counter[str]:
    """Calls `write` with the URL of each shard, a few at a time; returns the sums of its counts."""
    totals: Counter[str] = Counter()
    shards = dataset.shards()
    with Progress("export", unit="shards") as progress, ThreadPoolExecutor(WRITERS) as threads:
        while batch := list(islice(shards, WRITERS)):
            for counts in threads.map(write, batch):
                totals += counts
                progress.advance(**totals)
    return totals


def read_masks(
    shard: str, config: ExportConfig, more: Sequence[str] = ()
) -> tuple[list[MaskRow], Counter[str]]:
    """The rows of a shard with a mask of at least `min_quality`; their number, and the numbers of rows left out.

    Columns with regions and separate objects are read only if `more` names them.
    """
    columns = read_columns(
        shard, (*COLUMNS, *more), config.decode, optional=["quality", "key", "archive", "position"]
    )
    rows = [
        MaskRow(**dict(zip(columns, values, strict=True))) for values in zip(*columns.values(), strict=True)
    ]
    found = [row for row in rows if row.mask_rle is not None]
    if config.min_quality and any(row.quality is None for row in found):
        raise GwmError(
            f"min_quality={config.min_quality:g} needs masks that say their quality, and an earlier version of gwm "
            f"made those of {config.masks}: make them again, or leave it out."
        )
    kept = [row for row in found if (row.quality or 0.0) >= config.min_quality]
    counts = {"errors": len(rows) - len(found), "low_quality": len(found) - len(kept)}
    return kept, Counter(images=len(kept), **counts)


def by_source(rows: Sequence[MaskRow]) -> list[list[MaskRow]]:
    """Splits the rows wherever their source changes."""
    return [list(run) for _, run in groupby(rows, key=lambda row: row.source)]


def mask_of(row: MaskRow, limits: DecodeLimits) -> Mask:
    """The row's mask [H, W]; GwmError if its bytes are no mask of its size."""
    with readable_mask(row.source):
        return sandboxed(limits, decode_mask, row.mask_rle, row.height_px, row.width_px)  # type: ignore[arg-type]


def folder_of(source: str, name: str, sources: dict[str, str]) -> str:
    """The name of a source's folder, made safe for file systems; GwmError where one of `sources` has it already."""
    folder = safe_key(name, is_folder=True)
    if sources.setdefault(folder, source) != source:
        raise GwmError(f"{sources[folder]} and {source} would lie in one folder, {folder}.")
    return folder
