"""Chooses the example masks and the failed inputs that a dataset's report shows."""

from collections.abc import Mapping, Sequence
from functools import partial
from itertools import chain, islice

import numpy as np

from gwm.formats.dataset import Dataset
from gwm.formats.manifest import READERS, ShardEntry
from gwm.formats.masks import MaskRow, mask_rows
from gwm.formats.model import read_typical
from gwm.formats.originals import Inputs
from gwm.io import storage
from gwm.io.listing import in_order
from gwm.media.legend import Colour
from gwm.report.page import FailedInput, Sample
from gwm_model.images import anchor_positions

MOST_RANKED = 400
MAX_LISTED = 200
"""The maximum number of listed failures of each kind, and of shards that are searched for failed images."""


def chosen_masks(
    dataset: Dataset, num_samples: int, entries: Sequence[ShardEntry] | None = None
) -> list[MaskRow]:
    """Returns a deterministic sample of a mask dataset's rows, or all rows if there are few.

    Half of the sample is spread evenly over the inputs, in name order. The other half is the lowest-quality row near
    each of those, within the same shard, so that no other shards are read.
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
    rows = in_order(lambda shard: _read_rows(dataset, entries[shard], chosen[shard]), chosen, READERS)
    return list(islice(chain.from_iterable(rows), num_samples))


def rows_to_label(
    dataset: Dataset, model: str, count: int, rows: Sequence[MaskRow] | None = None
) -> list[MaskRow]:
    """Returns the images most worth labelling: typical and diverse ones first, then the least confident masks.

    If training saved no typical images, evenly spaced ones come first. `rows` is the result of `chosen_masks`.
    """
    rows = [row for row in (chosen_masks(dataset, MOST_RANKED) if rows is None else rows) if not row.error]
    first = read_typical(model, dataset.record.inputs)
    first = first or [rows[place] for size in (5, 10) for place in anchor_positions(len(rows), size)]
    by_name = {(row.source, row.frame_index): row for row in (*first, *sorted(rows, key=_quality))}
    return [*by_name.values()][:count]


def varied_rows(rows: Sequence[MaskRow], count: int) -> list[MaskRow]:
    """Returns a typical row, and then those that differ most from it and each other in their objects and position."""
    if len(rows) < 2:
        return [*rows]
    traits = np.array([(place, *_traits(row)) for place, row in enumerate(rows)])
    traits /= traits.std(0) + 1e-6
    distances = np.linalg.norm(traits[:, None] - traits, axis=-1)
    chosen = [int(distances.sum(0).argmin())]
    while len(chosen) < min(count, len(rows)):
        chosen.append(int(distances[chosen].min(0).argmax()))
    return [rows[place] for place in chosen]


def _traits(row: MaskRow) -> tuple[int, float, float]:
    """Returns the number of a row's objects, the area of its mask, and the objects' mean confidence or 0."""
    confidences = [record.confidence or 0.0 for record in row.objects]
    mean_confidence = float(np.mean(confidences)) if confidences else 0.0
    return row.num_objects, row.area_fraction or 0.0, mean_confidence


def _read_rows(dataset: Dataset, entry: ShardEntry, parts: Sequence[tuple[int, slice]]) -> list[MaskRow]:
    """Returns, for each (row index, slice) of a shard, that row and the lowest-quality other row in the slice."""
    rows = mask_rows(dataset.read_shard(entry.unit))
    found = []
    for middle, part in parts:
        others = [row for row in rows[part] if row is not rows[middle]]
        found += [rows[middle], *sorted(others, key=_quality)[:1]]
    return found


def _quality(row: MaskRow) -> float:
    """Returns a mask's confidence as a sort key; 1 for empty video frames and failed rows, so that they come last."""
    is_empty_frame = row.frame_index is not None and row.area_fraction == 0
    return 1.0 if row.quality is None or is_empty_frame else row.quality


def mask_to_draw(row: MaskRow, inputs: Inputs, legend: Mapping[str, Colour] | None = None) -> Sample:
    """Converts a mask row to an example for the report, scored by mask confidence, with its image from `inputs`."""
    return Sample(
        name=row.source,
        frame_index=row.frame_index,
        score=row.quality,
        note=row.error or "",
        image=inputs.frame_list([row]),
        size=row.size_px,
        masks={"mask": row.mask_rle},
        regions=row.segments_rle or (),
        objects=row.objects,
        object_colours=[legend[name] for name in row.objects.shown_classes()] if legend else (),
    )


def quarantined_units(dataset: Dataset) -> list[FailedInput]:
    """Returns the first MAX_LISTED failed units of work, each with its reason, for the report."""
    urls = islice(dataset.quarantine_urls(), MAX_LISTED)
    return list(in_order(_read_record, urls, READERS))


def _read_record(url: str) -> FailedInput:
    try:
        record = storage.read_json(url)
        return FailedInput(**{name: str(record[name]) for name in ("source", "stage", "reason")})
    except (ValueError, KeyError, TypeError, RecursionError):
        return FailedInput(source=url, stage="", reason="this quarantine record is damaged")


def images_without_mask(dataset: Dataset, entries: Sequence[ShardEntry] | None = None) -> list[FailedInput]:
    """Returns the first MAX_LISTED images and frames that have an error instead of a mask."""
    units = (entry.unit for entry in entries or dataset.entries() if entry.num_errors)
    found = in_order(partial(_errors_of, dataset), islice(units, MAX_LISTED), READERS)
    return list(islice(chain.from_iterable(found), MAX_LISTED))


def _errors_of(dataset: Dataset, unit: str) -> list[FailedInput]:
    rows = dataset.read_shard(unit, ["source", "frame_index", "error"]).to_pylist()
    return [
        FailedInput(
            source=Sample(name=row["source"], frame_index=row["frame_index"]).title,
            stage="load_chunk",
            reason=row["error"],
        )
        for row in rows
        if row["error"] is not None
    ]
