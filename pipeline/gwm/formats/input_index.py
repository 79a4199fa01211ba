"""An in-memory index from input files to the work units that processed them: a sorted array, 24 bytes per input."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import compress
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from gwm.formats.manifest import (
    ANY_SIZE,
    HAS_ERROR,
    KEY,
    VERSION,
    ShardEntry,
    batches_of,
    name_digest,
    name_hashes,
)
from gwm.formats.shard_index import ShardTable
from gwm.inputs.checksums import UNKNOWN, stamp, stamp_of
from gwm.inputs.clip_lists import times_in
from gwm.inputs.kinds import Source
from gwm.inputs.still_images import StillImages

RECORD = np.dtype(
    [("name", "<u8"), ("holder", ">u4"), ("size", "<u4"), ("checksum", "<u4"), ("stamp", "<u4")]
)
AS_BYTES = f"S{RECORD.itemsize}"
"""A record viewed as a byte string, which NumPy can sort in place: by name hash, then by unit number."""
AT_ONCE = 2**22

Places = npt.NDArray[np.int64]


class Held(NamedTuple):
    """A lookup result: a work unit that processed an input file, and whether the file is unchanged since."""

    entry: ShardEntry
    is_current: bool
    """Whether the unit holds the file's current version, judged by its size and by `Manifest.mark_changed`."""
    has_error: bool
    """Whether the input is an image for which no mask could be made."""
    place: int
    """The record's position in the index, for `Manifest.not_found`."""


class Recorded(NamedTuple):
    """What one work unit has recorded of an input file."""

    place: int
    """The record's position in the index."""
    holder: int
    """The unit's position in `Manifest.entries`."""
    size: int
    checksum: int
    stamp: int

    def fits(self, size_bytes: int | None) -> bool:
        """Whether the file may have had this size."""
        return _fits(self.size, size_bytes)


class Content(NamedTuple):
    """What identifies an input, whatever its name."""

    size: int
    """Its size as the manifest records it, which is ANY_SIZE if it is unknown."""
    checksum: int
    clip: str
    """The times of the clip, if a list names only that part of the file."""


class Manifest:
    """Looks up, by name and size, which input files an output has processed. It scales to hundreds of millions."""

    def __init__(
        self, entries: Iterable[ShardEntry] = (), *, rows: Iterable[pa.RecordBatch] | None = None
    ) -> None:
        """Builds the index from `entries`, or from the manifest's `rows`."""
        content = bytearray()  # it grows without a copy

        def noted(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
            first = 0
            for batch in batches:
                content.extend(_records(batch, first).tobytes())
                first += len(batch)
                yield batch

        self.entries = ShardTable(noted(batches_of(entries) if rows is None else rows))
        self._records = np.frombuffer(content, RECORD)
        self._records.view(AS_BYTES).sort()
        self._is_changed = np.zeros(len(self), np.bool_)  # it takes no memory until it is written
        self._looked_up: tuple[list[str], Places] = [], np.empty(0, np.int64)

    def __len__(self) -> int:
        """Returns the number of (input, unit) pairs."""
        return len(self._records)

    def find(self, name: str, size_bytes: int | None) -> list[Held]:
        """Returns the work units that processed the input file of this name, and whether its size still matches."""
        return self._held(self._places(name), size_bytes)

    def _held(self, places: range, size_bytes: int | None = None) -> list[Held]:
        own = self._records[places.start : places.stop]
        entries, found = self.entries.take(own["holder"].tolist()), []
        for place, entry, size in zip(places, entries, own["size"].tolist(), strict=True):
            is_current = _fits(size, size_bytes) and not self._is_changed[place]
            found.append(Held(entry, is_current, size >= HAS_ERROR, place))
        return found

    def current(self, source: Source) -> list[ShardEntry]:
        """Returns the work units that processed an input as it is now."""
        return [unit.entry for unit in self.find(source.name, source.size_bytes) if unit.is_current]

    def knows(self, name: str) -> bool:
        """Whether an earlier run processed an input file of this name."""
        return len(self._places(name)) > 0

    def knows_whole(self, archive: str) -> bool:
        """Whether an earlier run has read all of the archive of this name, and not only members that a list named."""
        return any(self._records[place]["size"] != ANY_SIZE for place in self._places(archive)[:1])

    def checksum_of(self, name: str) -> int:
        """Returns an input's recorded checksum, or UNKNOWN if there is none, as in outputs of earlier versions."""
        return next((int(self._records[place]["checksum"]) for place in self._places(name)), UNKNOWN)

    def records_of(self, name: str) -> list[Recorded]:
        """Returns what each work unit has recorded of the input file of this name."""
        return [*map(self._recorded_at, self._places(name))]

    def _recorded_at(self, place: int) -> Recorded:
        _, *values = self._records[place].item()
        return Recorded(place, *values)

    def with_other_stamps(self, sources: Sequence[Source]) -> list[tuple[Source, Recorded]]:
        """Returns the known inputs that were written again and are not marked as changed, with their first records."""
        first = self.first_places([source.name for source in sources])
        is_other = self._is_unmarked(first) & (self._records["stamp"][first] != [*map(stamp_of, sources)])
        records = map(self._recorded_at, first[is_other].tolist())
        return [*zip(compress(sources, is_other), records, strict=True)]

    def without_checksums(self, sources: Sequence[Source]) -> list[Source]:
        """Returns the known inputs that have no recorded checksum and are not marked as changed."""
        first = self.first_places([source.name for source in sources])
        return [*compress(sources, self._is_unmarked(first) & (self._records["checksum"][first] == UNKNOWN))]

    def _is_unmarked(self, first: Places) -> npt.NDArray[np.bool_]:
        return (first >= 0) & ~self._is_changed[first]

    def first_places(self, names: Sequence[str]) -> Places:
        """Returns each input name's first position in the index, or -1 if it is new. Ten times faster than `find`."""
        if not len(self):
            return np.full(len(names), -1)
        if names != self._looked_up[0]:  # a batch of inputs is checked, and then looked up
            self._looked_up = [*names], self._first_places(name_hashes(names))
        return self._looked_up[1].copy()

    def plain_places(self, names: Sequence[str], sizes: Sequence[int | None]) -> Places:
        """Returns each image's index position if it was segmented exactly once and has the same file size; else -1."""
        first = self.first_places(names)
        if len(self):
            own, following = self._records[first], self._records[(first + 1).clip(max=len(self) - 1)]
            is_alone = (following["name"] != own["name"]) | (first == len(self) - 1)
            first[~is_alone | (own["size"] != _as_kept(sizes)) | self._is_changed[first]] = -1
        return first

    def untouched_places(self, images: StillImages) -> Places:
        """Returns the `plain_places` of those images that were not even written again, and so need no checksum."""
        places = self.plain_places(images.names, images.files.sizes)
        if (places >= 0).any():
            stamps = np.fromiter(map(stamp, images.files.versions), np.uint32)
            places[self._records["stamp"][places] != stamps] = -1
        return places

    def mark_changed(self, name: str) -> None:
        """Makes an input's results count as those of a file that was replaced since."""
        self._is_changed[self._places(name)] = True

    def mark_changed_at(self, place: int) -> None:
        """Does so for only one of an input's records."""
        self._is_changed[place] = True

    def set_stamp_at(self, place: int, new_stamp: int) -> None:
        """Gives a record the storage version that its unchanged file has now."""
        self._records["stamp"][place] = new_stamp

    def stamped(self, entry: ShardEntry) -> ShardEntry:
        """Returns a copy of a manifest row with updated storage versions for the files whose checksums still match."""
        if not entry.keys or not len(self):
            return entry
        names = np.frombuffer(entry.keys, KEY)["name"]
        versions = np.frombuffer(entry.versions or bytes(len(names) * VERSION.itemsize), VERSION).copy()
        own = self._records[first := self._first_places(names)]
        np.copyto(
            versions["stamp"], own["stamp"], where=(first >= 0) & (own["checksum"] == versions["checksum"])
        )
        return (
            replace(entry, versions=versions.tobytes())
            if entry.versions or versions["stamp"].any()
            else entry
        )

    def contents_of(self, names: Collection[int]) -> Iterator[tuple[int, Content]]:
        """Yields the hash of the name and the content of these inputs, as far as their checksums are known."""
        is_named = np.isin(self._records["name"], np.fromiter(names, np.uint64))
        return self._contents(is_named & (self._records["checksum"] != UNKNOWN))

    def contents_with(self, checksums: Collection[int], *, apart_from: Collection[int]) -> Iterator[Content]:
        """Yields the content of the unchanged inputs that have these checksums, apart from some names.

        Their copies in the same unit are left out too, since these were there at the same time.
        """
        has_checksum = np.isin(self._records["checksum"], np.fromiter(checksums, np.uint32))
        is_named = np.isin(self._records["name"], np.fromiter(apart_from, np.uint64))
        in_unit = self._records["holder"].astype(np.uint64) << np.uint64(32) | self._records["checksum"]
        is_chosen = has_checksum & ~self._is_changed & ~np.isin(in_unit, in_unit[is_named])
        return (content for _, content in self._contents(is_chosen))

    def _contents(self, is_chosen: npt.NDArray[np.bool_]) -> Iterator[tuple[int, Content]]:
        records = self._records[is_chosen]
        holders = np.unique(records["holder"]).tolist()
        clips = (
            times_in(entry.input_name) if entry.video_units else "" for entry in self.entries.take(holders)
        )
        clip_of = dict(zip(holders, clips, strict=True))
        for name, holder, size, found, _ in records.tolist():
            yield name, Content(size % HAS_ERROR, found, clip_of[holder])

    def knows_each(self, hashes: npt.NDArray[np.uint64]) -> npt.NDArray[np.bool_]:
        """Returns for each of these name hashes whether an earlier run has processed such an input."""
        return self._first_places(hashes) >= 0 if len(self) else np.zeros(len(hashes), np.bool_)

    def units_at(self, places: Places) -> list[ShardEntry]:
        """Returns the distinct work units that processed the input files at these positions of the index."""
        return self.entries.take(np.unique(self._records["holder"][places]).tolist())

    def not_found(self, was_found: npt.NDArray[np.bool_]) -> Iterator[tuple[ShardEntry, set[int]]]:
        """Yields each work unit with input files that `was_found` does not mark, and the hashes of their names."""
        num_passes = -(-(len(self) - np.count_nonzero(was_found)) // AT_ONCE)
        for number in range(num_passes):
            parts = (np.s_[start : start + AT_ONCE] for start in range(0, len(self), AT_ONCE))
            some = (self._records[part][~was_found[part]] for part in parts)
            missing = np.concatenate([each[each["holder"] % num_passes == number] for each in some])
            missing = missing[np.argsort(missing["holder"], kind="stable")]
            holders, starts = np.unique(missing["holder"], return_index=True)
            for holder, names in zip(holders.tolist(), np.split(missing["name"], starts[1:]), strict=False):
                yield self.entries[holder], set(names.tolist())

    def doubles(self) -> Iterator[tuple[ShardEntry, int]]:
        """Yields work units that repeat earlier units' inputs, and how many. Videos count only if sizes differ."""
        names, holders, sizes = (self._records[field] for field in ("name", "holder", "size"))
        found: Counter[int] = Counter()
        for place in 1 + np.flatnonzero(names[1:] == names[:-1]):
            if not self.entries[int(holders[place])].video_units or sizes[place] != sizes[place - 1]:
                found[int(holders[place])] += 1
        for holder, number in sorted(found.items()):
            yield self.entries[holder], number

    def repeats(self) -> Iterator[tuple[int, list[Held]]]:
        """Yields the name hash and the results of each input whose work units cannot all be of one job."""
        names = self._records["name"]
        is_first = np.append(True, names[1:] != names[:-1])
        if is_first.all():
            return
        starts = np.flatnonzero(is_first)
        stops = np.append(starts[1:], len(self))
        totals = self.entries.video_units().clip(min=1)[self._records["holder"]]
        fewest, most = np.minimum.reduceat(totals, starts), np.maximum.reduceat(totals, starts)
        for number in np.flatnonzero((stops - starts > fewest) | (most > fewest)):
            yield int(names[starts[number]]), self._held(range(starts[number], stops[number]))

    def _first_places(self, hashes: npt.NDArray[np.uint64]) -> Places:
        wanted = np.zeros(len(hashes), RECORD)
        wanted["name"] = hashes
        first = np.searchsorted(self._records.view(AS_BYTES), wanted.view(AS_BYTES)).clip(max=len(self) - 1)
        return np.where(self._records["name"][first] == hashes, first, -1)

    def _places(self, name: str) -> range:
        if not len(self):
            return range(0)
        digest, records = name_digest(name), self._records.view(AS_BYTES)
        bounds = np.array([digest, digest.ljust(RECORD.itemsize, b"\xff")], AS_BYTES)
        return range(*np.searchsorted(records, bounds).tolist())


def _fits(recorded: int, size_bytes: int | None) -> bool:
    return size_bytes is None or recorded % HAS_ERROR in (ANY_SIZE, size_bytes % ANY_SIZE)


def _as_kept(sizes: Sequence[int | None]) -> npt.NDArray[np.uint32]:
    if None not in sizes:
        return (np.array(sizes, np.int64) % ANY_SIZE).astype(np.uint32)
    return np.array([ANY_SIZE if size is None else size % ANY_SIZE for size in sizes], np.uint32)


def _records(batch: pa.RecordBatch, first_holder: int) -> npt.NDArray[np.void]:
    """Returns an index row (name hash, work unit, size, checksum, storage version) per input in these manifest rows."""
    counts = pc.binary_length(batch["keys"]).to_numpy() // KEY.itemsize
    keys = np.frombuffer(b"".join(batch["keys"].to_pylist()), KEY)
    padded = (
        own if len(own) == count * VERSION.itemsize else bytes(count * VERSION.itemsize)
        for own, count in zip(batch["versions"].to_pylist(), counts.tolist(), strict=True)
    )
    versions, records = np.frombuffer(b"".join(padded), VERSION), np.empty(len(keys), RECORD)
    records["holder"] = np.repeat(np.arange(first_holder, first_holder + len(batch)), counts)
    records["name"], records["size"] = keys["name"], keys["size"]
    records["checksum"], records["stamp"] = versions["checksum"], versions["stamp"]
    return records
