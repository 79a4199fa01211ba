"""What a report shows of a dataset: some of its masks, and what failed."""

import json
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import chain, islice

import numpy as np

from gwm.formats.dataset import Dataset
from gwm.formats.manifest import READERS, ShardEntry
from gwm.formats.masks import Inputs, MaskRow, mask_rows
from gwm.formats.model import read_typical
from gwm.io import storage
from gwm.report.page import Failure, Sample
from gwm_model.images import anchor_positions

MOST_RANKED = 400
MAX_LISTED = 200
"""Failures of each kind; also the shards that are looked at for images without a mask."""


def chosen_masks(
    dataset: Dataset, num_samples: int, entries: Sequence[ShardEntry] | None = None
) -> list[MaskRow]:
    """Rows of a mask dataset: all of a small one, and always the same ones.

    Of a larger one a half is spread evenly over its inputs, in the order of their names. Each brings along the row of
    the lowest quality around it, as far as its shard goes: no other shards are read.
    """
    entries = sorted(entries or dataset.entries(), key=lambda entry: (entry.source, entry.unit))
    if not entries:
        return []
    stops = np.cumsum([entry.num_rows for entry in entries])
    num_rows = int(stops[-1])
    num_parts = num_rows if num_rows <= num_samples else (num_samples + 1) // 2
    chosen: dict[int, list[tuple[int, slice]]] = {}  # by shard: a row, and the part around it
    for part, middle in enumerate(anchor_positions(num_rows, num_parts)):
        shard = int(np.searchsorted(stops, middle, side="right"))
        before = int(stops[shard]) - entries[shard].num_rows
        first, stop = (edge * num_rows // num_parts - before for edge in (part, part + 1))
        chosen.setdefault(shard, []).append((middle - before, slice(max(first, 0), stop)))
    shards = [entries[shard] for shard in chosen]
    with ThreadPoolExecutor(READERS) as threads:
        rows = chain(*threads.map(lambda *parts: _read_rows(dataset, *parts), shards, chosen.values()))
        return list(islice(rows, num_samples))


def rows_to_label(
    dataset: Dataset, model: str, count: int, rows: Sequence[MaskRow] | None = None
) -> list[MaskRow]:
    """Images that are worth an example mask: first typical and different ones, then those with the least sharp masks.

    Without typical ones from learning, some that are spread over the inputs come first. `rows` are `chosen_masks`.
    """
    rows = [row for row in (chosen_masks(dataset, MOST_RANKED) if rows is None else rows) if not row.error]
    first = read_typical(model, dataset.record.inputs)
    first = first or [rows[place] for size in (5, 10) for place in anchor_positions(len(rows), size)]
    by_name = {(row.source, row.frame_index): row for row in (*first, *sorted(rows, key=_quality))}
    return [*by_name.values()][:count]


def _read_rows(dataset: Dataset, entry: ShardEntry, parts: Sequence[tuple[int, slice]]) -> list[MaskRow]:
    """The row that each part names, and then the most doubtful one of the others in it."""
    rows = mask_rows(dataset.read_shard(entry.unit))
    found = []
    for middle, part in parts:
        others = [row for row in rows[part] if row is not rows[middle]]
        found += [rows[middle], *sorted(others, key=_quality)[:1]]
    return found


def _quality(row: MaskRow) -> float:
    """What has no mask comes last, as the report lists it with its reason; so does a frame that shows nothing."""
    return (
        1.0
        if row.quality is None or (row.frame_index is not None and row.area_fraction == 0)
        else row.quality
    )


def mask_to_draw(row: MaskRow, inputs: Inputs) -> Sample:
    """A mask as a sample, ranked by its quality; its image is looked up in `inputs`."""
    return Sample(
        name=row.source,
        frame_index=row.frame_index,
        score=row.quality,
        note=row.error or "",
        image=inputs.frame_list([row]),
        size=(row.height_px or 0, row.width_px or 0),
        masks={"mask": row.mask_rle},
        regions=row.segments_rle or (),
        objects=row.objects_rle or (),
    )


def quarantined_units(dataset: Dataset) -> list[Failure]:
    """The first records of quarantine."""
    urls = islice(storage.list_files(storage.join(dataset.url, "quarantine")), MAX_LISTED)
    with ThreadPoolExecutor(READERS) as threads:
        return list(threads.map(_read_record, urls))


def _read_record(url: str) -> Failure:
    try:
        record = json.loads(storage.read_bytes(url))
        return Failure(**{name: str(record[name]) for name in ("source", "stage", "reason")})
    except (ValueError, KeyError, TypeError, RecursionError):
        return Failure(source=url, stage="", reason="this quarantine record is damaged")


def images_without_mask(dataset: Dataset, entries: Sequence[ShardEntry] | None = None) -> list[Failure]:
    """The images and frames of the first shards whose rows say why they have no mask."""
    units = (entry.unit for entry in entries or dataset.entries() if entry.num_errors)
    with ThreadPoolExecutor(READERS) as threads:
        found = threads.map(partial(_errors_of, dataset), islice(units, MAX_LISTED))
        return list(islice(chain.from_iterable(found), MAX_LISTED))


def _errors_of(dataset: Dataset, unit: str) -> list[Failure]:
    rows = dataset.read_shard(unit, ["source", "frame_index", "error"]).to_pylist()
    return [
        Failure(
            source=Sample(name=row["source"], frame_index=row["frame_index"]).title,
            stage="load_chunk",
            reason=row["error"],
        )
        for row in rows
        if row["error"] is not None
    ]
