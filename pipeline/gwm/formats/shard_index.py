"""Array-backed collections of shards, from storage listings or the manifest, that scale to millions of entries."""

from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from copy import copy
from functools import cached_property
from itertools import accumulate, chain, groupby, islice
from typing import overload

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from gwm.formats.manifest import ROWS_AT_ONCE, SCHEMA, ShardEntry, entries_of, sorted_digest, unit_of

INDEXED = np.dtype([("num_bytes", "<i8"), ("num_rows", "<i4"), ("video", "<i4")])
UUID_LENGTH = 36


class ListedUnits:
    """The files in one folder of a dataset, sorted by unit, to be matched against the manifest's rows."""

    def __init__(self, files: Iterable[tuple[str, int]]) -> None:
        """`files` are URLs with their sizes."""
        sizes = array("q")

        def names() -> Iterator[bytes]:
            for url, num_bytes in files:
                sizes.append(num_bytes)
                yield unit_of(url).encode(errors="surrogateescape")

        units = as_names(names())
        order = np.argsort(units, kind="stable")  # nearly sorted already
        self.units, self.sizes = units[order], np.array(sizes, np.int64)[order]
        self._is_claimed = np.zeros(len(units), np.bool_)

    def claim(self, rows: pa.RecordBatch) -> npt.NDArray[np.int64]:
        """Matches manifest rows to listed files by unit ID and size, each file once. Returns file indices, or -1."""
        claimed = np.full(len(rows), -1)
        if len(self.units):
            named = as_names(unit.encode() for unit in rows["unit"].to_pylist())
            places = np.searchsorted(self.units, named.astype(self.units.dtype)).clip(max=len(self.units) - 1)
            fits = (self.units[places] == named) & (self.sizes[places] == rows["num_bytes"].to_numpy())
            # Within a part, the last row counts.
            fitting = np.flatnonzero(fits & ~self._is_claimed[places])[::-1]
            places, first = np.unique(places[fitting], return_index=True)
            claimed[fitting[first]], self._is_claimed[places] = places, True
        return claimed

    @property
    def num_unclaimed(self) -> int:
        """The number of files that no manifest row has matched."""
        return len(self.units) - int(self._is_claimed.sum())

    def unclaimed(self) -> Iterator[tuple[str, int]]:
        """Yields the unit and size of each file that no manifest row has matched."""
        for place in np.flatnonzero(~self._is_claimed):
            yield self.units[place].decode(errors="surrogateescape"), int(self.sizes[place])


class ShardTable(Sequence[ShardEntry]):
    """Manifest rows in Arrow columns, about 120 bytes each, without `sha256` and standalone images' name hashes."""

    def __init__(self, batches: Iterable[pa.RecordBatch], *, by_unit: bool = False) -> None:
        self._batches, self._by_unit = [_light(batch) for batch in batches if len(batch)], by_unit
        if by_unit:
            self._sort()
        self._starts = [0, *accumulate(map(len, self._batches))]

    def _sort(self) -> None:
        """Sorts by unit, one column at a time: Arrow's `sort_by` would hold two whole tables."""
        columns = pa.Table.from_batches(self._batches, SCHEMA).columns
        self._batches = []
        order = pc.sort_indices(columns[SCHEMA.get_field_index("unit")])
        for number in range(len(columns)):
            columns[number] = columns[number].take(order)
            pa.default_memory_pool().release_unused()
        self._batches = pa.table(columns, schema=SCHEMA).to_batches(ROWS_AT_ONCE)

    def __len__(self) -> int:
        return self._starts[-1]

    def __iter__(self) -> Iterator[ShardEntry]:
        return chain.from_iterable(map(entries_of, self._batches))

    @overload
    def __getitem__(self, number: int) -> ShardEntry: ...
    @overload
    def __getitem__(self, number: slice) -> Sequence[ShardEntry]: ...
    def __getitem__(self, number: int | slice) -> ShardEntry | Sequence[ShardEntry]:
        chosen = range(len(self))[number]
        return self.take(chosen) if isinstance(chosen, range) else self.take([chosen])[0]

    def take(self, numbers: Iterable[int]) -> list[ShardEntry]:
        """Returns the manifest rows at these indices. Consecutive ones in a batch are read together, for speed."""
        by_batch = groupby(numbers, lambda number: bisect_right(self._starts, number) - 1)
        batches = (
            self._batches[place].take([each - self._starts[place] for each in own]) for place, own in by_batch
        )
        return [*chain.from_iterable(map(entries_of, batches))]

    def video_units(self) -> npt.NDArray[np.int64]:
        """Returns the `video_units` of all rows."""
        return np.concatenate([batch["video_units"].to_numpy() for batch in self._batches])

    def has_source_in(self, folder: str) -> bool:
        """Whether the name of any shard's video, or of its first image, begins with this folder path."""
        return any(pc.any(pc.starts_with(batch["source"], folder)).as_py() for batch in self._batches)

    @cached_property
    def digest(self) -> str | None:
        """Returns a hash of all shards' unit IDs and file sizes; None unless the table is sorted by unit ID."""
        columns = ((batch["unit"].to_pylist(), batch["num_bytes"].to_pylist()) for batch in self._batches)
        return (
            sorted_digest(chain.from_iterable(zip(*each, strict=True) for each in columns))
            if self._by_unit
            else None
        )


def _light(batch: pa.RecordBatch) -> pa.RecordBatch:
    is_whole = pc.greater(batch["video_units"], 0)
    emptied = {name: pc.if_else(is_whole, batch[name], b"") for name in ("keys", "versions")}
    emptied["sha256"] = pa.repeat("", len(batch))
    # The copy lets go of the room that was reserved for all keys.
    light = pa.record_batch([emptied.get(name, batch[name]) for name in SCHEMA.names], schema=SCHEMA)
    return light.take(np.arange(len(batch)))


class ShardIndex(Sequence[ShardEntry]):
    """A shard index for training, with 32 bytes per shard: only its unit ID, video, row count and file size."""

    def __init__(
        self, units: npt.NDArray[np.bytes_], values: npt.NDArray[np.void], sources: Sequence[str]
    ) -> None:
        """`values` has the file size, row count and video number of the shard of each work unit ID in `units`."""
        text = units.tobytes()
        digits = text.replace(b"-", b"")
        is_packed = units.itemsize == UUID_LENGTH and len(digits) == 32 * len(units) and _are_uuids(text)
        self._units = np.frombuffer(bytes.fromhex(digits.decode()), "V16") if is_packed else units
        self._values, self._sources = values, pa.array(sources, pa.string())

    @property
    def num_rows(self) -> npt.NDArray[np.int32]:
        """The number of frames in each shard."""
        return self._values["num_rows"]

    @property
    def videos(self) -> npt.NDArray[np.int32]:
        """The ID of each shard's source video."""
        return self._values["video"]

    @property
    def video_names(self) -> list[str]:
        """The name of each video, by its ID. A subset of an index keeps the names of all videos."""
        return [*self._sources.to_pylist()]

    @staticmethod
    def of(entries: Iterable[ShardEntry]) -> "ShardIndex":
        """Builds a compact index from the shards' manifest rows, keeping their order."""
        entries, sources = [*entries], dict[str, int]()
        values = [
            (each.num_bytes, each.num_rows, sources.setdefault(each.source, len(sources))) for each in entries
        ]
        units = np.array([each.unit.encode() for each in entries], np.bytes_)
        return ShardIndex(units, np.array(values, INDEXED), [*sources])

    def __len__(self) -> int:
        return len(self._units)

    @overload
    def __getitem__(self, number: int) -> ShardEntry: ...
    @overload
    def __getitem__(self, number: slice) -> Sequence[ShardEntry]: ...
    def __getitem__(self, number: int | slice) -> ShardEntry | Sequence[ShardEntry]:
        if isinstance(number, slice):
            return [self[each] for each in range(len(self))[number]]
        num_bytes, num_rows, video = self._values[number].item()
        unit, source = self._unit(self._units[number].item()), self._sources[video].as_py()
        return ShardEntry(unit=unit, source=source, num_rows=num_rows, num_bytes=num_bytes)

    def units(self) -> Iterator[str]:
        """Yields the ID of each shard's unit of work, which is also the stem of its file name."""
        for start in range(0, len(self), ROWS_AT_ONCE):
            yield from map(self._unit, self._units[start : start + ROWS_AT_ONCE].tolist())

    def _unit(self, stored: bytes) -> str:
        if self._units.dtype.kind == "S":
            return stored.decode()
        digits = stored.hex()
        return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"

    def where(self, is_taken: npt.NDArray[np.bool_]) -> "ShardIndex":
        """Returns the index of the shards that a boolean mask selects."""
        other = copy(self)
        vars(other).pop("digest", None)
        other._units, other._values = self._units[is_taken], self._values[is_taken]
        return other

    def without_rows(self, counts: Mapping[str, int]) -> "ShardIndex":
        """Returns the index with so many rows fewer in some shards, by unit ID, and without the emptied ones."""
        other = copy(self)
        other._values = self._values.copy()
        other._values["num_rows"] -= np.fromiter((counts.get(unit, 0) for unit in self.units()), np.int32)
        return other.where(other.num_rows > 0)

    @staticmethod
    def joined(by_prefix: Mapping[str, "ShardIndex"]) -> "ShardIndex":
        """Merges shard indexes, sorted by unit ID, and prefixes their video names. Duplicate shards count once."""
        units, values, sources = [], [], list[str]()
        for prefix, index in by_prefix.items():
            units.append(as_names(unit.encode() for unit in index.units()))
            values.append(index._values.copy())
            values[-1]["video"] += len(sources)
            sources += [f"{prefix}{source}" for source in index.video_names]
        unique, first = np.unique(np.concatenate(units), return_index=True)
        return ShardIndex(unique, np.concatenate(values)[first], sources)

    def only(self, units: npt.NDArray[np.bytes_]) -> "ShardIndex":
        """Returns an index of only those shards whose work unit IDs are in `units`."""
        return self.where(np.isin(as_names(unit.encode() for unit in self.units()), units))

    @cached_property
    def digest(self) -> str:
        """Returns a hash of all shards' unit IDs and file sizes. The index must be sorted by unit ID."""
        return sorted_digest(zip(self.units(), self._values["num_bytes"], strict=True))


def as_names(names: Iterable[bytes]) -> npt.NDArray[np.bytes_]:
    """Collects byte strings into one array in batches, without building a list of all of them."""
    names = iter(names)
    batches = iter(lambda: [*islice(names, ROWS_AT_ONCE)], [])
    return np.concatenate([np.empty(0, "S1"), *(np.array(batch, np.bytes_) for batch in batches)])


def _are_uuids(text: bytes) -> bool:
    has_dashes = all(not text[place::UUID_LENGTH].strip(b"-") for place in (8, 13, 18, 23))
    return has_dashes and not text.translate(None, b"0123456789abcdef-")
