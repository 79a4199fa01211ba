"""What a report shows of a dataset: some of its masks, and what failed."""

import json
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, groupby, islice

import numpy as np
import pyarrow.parquet as pq

from gwm.common import storage
from gwm.common.errors import UnitError
from gwm.config import DecodeLimits
from gwm.datasets.dataset import Dataset
from gwm.datasets.ledger import READERS, ShardEntry
from gwm.datasets.masks import NUM_ERRORS, Inputs, MaskRow, mask_rows
from gwm.datasets.model import read_typical
from gwm.datasets.samples import Sample
from gwm.masks.videos import in_order, read_shard, shards_by_video
from gwm.media.sandbox import sandboxed
from gwm.media.video import probe
from gwm.report.page import Failure
from gwm_model.images import anchor_positions

MOST_RANKED = 400
LARGE_VIDEO_PX = 1e9
"""In all frames: twenty seconds of Full HD."""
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


def at_keyframes(
    rows: Sequence[MaskRow],
    dataset: Dataset,
    entries: Sequence[ShardEntry],
    inputs: Inputs,
    limits: DecodeLimits,
) -> Iterator[MaskRow]:
    """The rows, those of large videos moved back to a keyframe: to reach them all would decode much of the video."""
    videos = shards_by_video(entries)
    for name, group in groupby(rows, lambda row: row.source):
        own, shards = [*group], videos.get(name, [])
        last = max(own, key=lambda row: row.frame_index or 0)
        if (last.frame_index or 0) * (last.height_px or 0) * (last.width_px or 0) < LARGE_VIDEO_PX:
            yield from own
            continue
        try:
            index = sandboxed(limits, probe, inputs.video(last))
        except UnitError:  # the samples will say so
            yield from own
            continue
        keyframes = [0, *np.searchsorted(index.pts, index.keyframe_pts).tolist()]
        firsts, moved = [*(ordered := in_order(dataset, shards))], {}
        for row in own:
            keyframe = keyframes[bisect_right(keyframes, row.frame_index or 0) - 1]
            shard = read_shard(dataset, ordered[firsts[max(0, bisect_right(firsts, keyframe) - 1)]])
            near = next((each for each in mask_rows(shard) if (each.frame_index or 0) >= keyframe), row)
            moved[near.frame_index] = near
        yield from moved.values() if len(index.keyframe_pts) > 1 else own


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
    with storage.open_read(dataset.shard_url(entry.unit)) as file:
        rows = mask_rows(pq.read_table(file))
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
    shards = (dataset.shard_url(entry.unit) for entry in entries or dataset.entries() if entry.num_errors)
    with ThreadPoolExecutor(READERS) as threads:
        found = threads.map(_errors_of, islice(shards, MAX_LISTED))
        return list(islice(chain.from_iterable(found), MAX_LISTED))


def _errors_of(shard: str) -> list[Failure]:
    with storage.open_read(shard) as source:
        file = pq.ParquetFile(source)
        if not int((file.schema_arrow.metadata or {}).get(NUM_ERRORS, b"0")):
            return []
        rows = file.read(columns=["source", "frame_index", "error"]).to_pylist()
    return [
        Failure(
            source=Sample(name=row["source"], frame_index=row["frame_index"]).title,
            stage="load_chunk",
            reason=row["error"],
        )
        for row in rows
        if row["error"] is not None
    ]
