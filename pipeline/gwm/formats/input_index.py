"""Which units of an output hold each input: the ledger's keys in one sorted array, 24 bytes for each input."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from gwm.common.console import say_once
from gwm.formats.manifest import ANY_SIZE, HAS_ERROR, KEY, VERSION, ShardEntry, batches_of, name_digest
from gwm.formats.shard_index import ShardTable
from gwm.inputs.checksums import UNKNOWN, checksum, stamp
from gwm.inputs.kinds import Source
from gwm.io.listing import in_order

RECORD = np.dtype(
    [("name", "<u8"), ("holder", ">u4"), ("size", "<u4"), ("checksum", "<u4"), ("stamp", "<u4")]
)
AS_BYTES = f"S{RECORD.itemsize}"
"""Records are sorted as strings, which numpy does in place: by name, and then by their unit's number."""
AT_ONCE = 2**22
MANY_TO_READ = 1000

Places = npt.NDArray[np.int64]


class Held(NamedTuple):
    """One unit that holds an input."""

    entry: ShardEntry
    is_current: bool
    """Whether it holds the file as it is now: by its size, and after `Ledger.verify` by its content."""
    has_error: bool
    """Whether the input, a photograph, has no mask."""
    place: int
    """In the ledger, for `not_found`."""


class Ledger:
    """Finds inputs by name and size, among hundreds of millions."""

    def __init__(
        self, entries: Iterable[ShardEntry] = (), *, rows: Iterable[pa.RecordBatch] | None = None
    ) -> None:
        """Takes `entries`, or the ledger's `rows`."""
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
        self._is_restamped = np.zeros(len(self.entries), np.bool_)

    def __len__(self) -> int:
        """How many times units hold an input."""
        return len(self._records)

    def find(self, name: str, size_bytes: int | None) -> list[Held]:
        """The units that hold an input."""
        if not (places := self._places(name)):
            return []
        own = self._records[places.start : places.stop]
        entries, found = self.entries.take(own["holder"].tolist()), []
        for place, entry, size in zip(places, entries, own["size"].tolist(), strict=True):
            is_current = size_bytes is None or size % HAS_ERROR in (ANY_SIZE, size_bytes % ANY_SIZE)
            found.append(Held(entry, is_current, size >= HAS_ERROR, place))
        return found

    def knows(self, name: str) -> bool:
        """Whether any unit holds an input of this name."""
        return len(self._places(name)) > 0

    def checksum_of(self, name: str) -> int:
        """The checksum that an input had; UNKNOWN if an earlier version has read it."""
        return next((int(self._records[place]["checksum"]) for place in self._places(name)), UNKNOWN)

    def first_places(self, names: Sequence[str]) -> Places:
        """The first place of each of these inputs; -1 for new ones. It takes a tenth of the time of `find`."""
        if not len(self):
            return np.full(len(names), -1)
        return self._first_places(np.frombuffer(b"".join(map(name_digest, names)), "<u8"))

    def plain_places(self, names: Sequence[str], sizes: Sequence[int | None]) -> Places:
        """Where one unit alone holds each of these photographs, as it is now and with a mask; -1 for all others."""
        first = self.first_places(names)
        if len(self):
            own, following = self._records[first], self._records[(first + 1).clip(max=len(self) - 1)]
            is_alone = (following["name"] != own["name"]) | (first == len(self) - 1)
            first[~is_alone | (own["size"] != _as_kept(sizes))] = -1
        return first

    def verify(self, sources: Sequence[Source]) -> None:
        """Reads those inputs that were written anew at the same size. Afterwards, changed ones are not current."""
        if not len(self) or not (sources := [source for source in sources if source.version]):
            return
        own = self._records[first := self.first_places([source.name for source in sources])]
        is_same_size = own["size"] % HAS_ERROR == _as_kept([source.size_bytes for source in sources])
        is_rewritten = own["stamp"] != [stamp(source.version) for source in sources]
        is_doubtful = (first >= 0) & is_same_size & is_rewritten & (own["checksum"] != UNKNOWN)
        doubtful = [sources[number] for number in np.flatnonzero(is_doubtful)]
        if len(doubtful) >= MANY_TO_READ:
            say_once(
                "gwm: many inputs were copied or touched since the last run, so their checksums are compared once."
            )
        for source, found in zip(doubtful, in_order(checksum, doubtful), strict=True):
            for place in self._places(source.name) if found != UNKNOWN else ():
                record = self._records[place]
                if record["checksum"] == found:
                    record["stamp"], self._is_restamped[record["holder"]] = stamp(source.version), True
                elif record["size"] % HAS_ERROR == (source.size_bytes or 0) % ANY_SIZE:
                    record["size"] = ((source.size_bytes or 0) + 1) % ANY_SIZE

    def take_restamped(self) -> dict[str, int]:
        """The units with their sizes whose inputs have got new stamps since the last call."""
        entries = self.entries.take(np.flatnonzero(self._is_restamped).tolist())
        self._is_restamped[:] = False
        return {entry.unit: entry.num_bytes for entry in entries}

    def stamped(self, entry: ShardEntry) -> ShardEntry:
        """The entry with the stamps that are known here of its inputs."""
        if not entry.versions or not len(self):
            return entry
        versions = np.frombuffer(entry.versions, VERSION).copy()
        own = self._records[first := self._first_places(np.frombuffer(entry.keys, KEY)["name"])]
        np.copyto(
            versions["stamp"], own["stamp"], where=(first >= 0) & (own["checksum"] == versions["checksum"])
        )
        return replace(entry, versions=versions.tobytes())

    def units_at(self, places: Places) -> list[ShardEntry]:
        """The units that hold what lies at these places, each once."""
        return self.entries.take(np.unique(self._records["holder"][places]).tolist())

    def not_found(self, was_found: npt.NDArray[np.bool_]) -> Iterator[tuple[ShardEntry, set[int]]]:
        """The units that hold inputs at other places than those marked, with the hashes of these inputs' names."""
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
        """Units that hold what an earlier one in the list holds too, and how many inputs; a video at another size."""
        names, holders, sizes = (self._records[field] for field in ("name", "holder", "size"))
        found: Counter[int] = Counter()
        for place in 1 + np.flatnonzero(names[1:] == names[:-1]):
            if not self.entries[int(holders[place])].video_units or sizes[place] != sizes[place - 1]:
                found[int(holders[place])] += 1
        for holder, number in sorted(found.items()):
            yield self.entries[holder], number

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


def _as_kept(sizes: Sequence[int | None]) -> npt.NDArray[np.uint32]:
    return np.array([ANY_SIZE if size is None else size % ANY_SIZE for size in sizes], np.uint32)


def _records(batch: pa.RecordBatch, first_holder: int) -> npt.NDArray[np.void]:
    """A RECORD for each key of these rows."""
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
