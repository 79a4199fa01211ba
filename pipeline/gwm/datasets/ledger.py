"""The ledger: which shards a dataset has, and which inputs they were made of.

The shards are the truth. The ledger is a cache that saves reading them all: deleting it only costs time. It lies in
parts, `ledger/<time>-<random>.parquet`, which are written while a job runs: jobs that write into one dataset at once
are not in each other's way.

Delta Lake and Iceberg were tried instead. They know files but not inputs, so this list would still be needed, and a job
that removes a file makes the commits of all others fail.
"""

import base64
import hashlib
import json
import time
import uuid
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import cached_property
from itertools import islice
from typing import Any, NamedTuple, overload

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.parquet as pq

from gwm.common import storage
from gwm.common.errors import GwmError, UnitError
from gwm.common.fingerprint import digest
from gwm.inputs.files import present
from gwm.inputs.kinds import ARCHIVE_SUFFIXES, suffix_of

FOLDER, CHECKED = "ledger", "checked"
READERS = 16
FOOTER_BYTES = 2**16
"""Read from the end of a shard at first: enough for the footer of most."""
MAX_PARTS = 100
"""A job that finds more puts them together."""
SECONDS_BETWEEN_PARTS = 60.0

KEY = np.dtype([("name", "<u8"), ("size", "<u4")])
"""What the ledger keeps of an input: a hash of its name, and its size."""
ANY_SIZE = 2**31 - 1
"""Stands for a size that is not known, as in a list."""
INDEXED = np.dtype([("num_bytes", "<i8"), ("num_rows", "<i4"), ("video", "<i4")])
UUID_LENGTH, ROWS_AT_ONCE = 36, 2**16
HAS_ERROR = 2**31
"""Added to the size of an image that has no mask."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardEntry:
    """One shard, or one unit in quarantine: a row of the ledger."""

    unit: str
    source: str
    """The video or the images that it was made from."""
    num_rows: int = 0
    num_bytes: int = 0
    """0: the unit is in quarantine and has no shard."""
    num_errors: int = 0
    """Images or frames without a mask."""
    sha256: str = ""
    """Empty where a killed run left the shard, until `gwm verify` has read it."""
    keys: bytes = b""
    """`input_key` of each of its photographs, or of its video, or of the archive that holds them."""
    video_units: int = 0
    """How many units its video or its archive has in all; 0 for photographs that are files of their own."""

    @property
    def is_video(self) -> bool:
        """Whether its rows are frames. The `source` of an archive's photographs is the archive."""
        return self.video_units > 0 and suffix_of(self.source.partition("?")[0]) not in ARCHIVE_SUFFIXES

    @property
    def input_name(self) -> str:
        """Where it has `video_units`: the name of its video, or of the archive that holds it."""
        parts = self.source.split("/")
        names = ("/".join(parts[:count]) for count in range(len(parts), 0, -1))
        return next((name for name in names if self.keys.startswith(name_digest(name))), self.source)

    @property
    def is_done(self) -> bool:
        """Whether there is a shard."""
        return self.num_bytes > 0


SCHEMA = pa.schema(
    [
        pa.field("unit", pa.string(), nullable=False),
        pa.field("source", pa.string(), nullable=False),
        pa.field("num_rows", pa.int64(), nullable=False),
        pa.field("num_bytes", pa.int64(), nullable=False),
        pa.field("num_errors", pa.int64(), nullable=False),
        pa.field("sha256", pa.string(), nullable=False),
        pa.field("keys", pa.binary(), nullable=False),
        pa.field("video_units", pa.int64(), nullable=False),
    ]
)


@dataclass(frozen=True, slots=True, kw_only=True)
class DatasetTotals:
    """Sums over all shards of a dataset."""

    num_shards: int
    num_rows: int
    num_bytes: int
    num_photographs: int
    """Rows that are single images; the others are frames."""
    num_videos: int


def totals(entries: Iterable[ShardEntry]) -> DatasetTotals:
    """The sums over these shards."""
    done = [entry for entry in entries if entry.is_done]
    return DatasetTotals(
        num_shards=len(done),
        num_rows=sum(entry.num_rows for entry in done),
        num_bytes=sum(entry.num_bytes for entry in done),
        num_photographs=sum(entry.num_rows for entry in done if not entry.is_video),
        num_videos=len({entry.source for entry in done if entry.is_video}),
    )


def content_digest(entries: Iterable[ShardEntry]) -> str:
    """Equal for equal shards, wherever they lie: a unit's name stands for its input and all that decides the result."""
    if isinstance(entries, ShardIndex):
        return entries.digest
    return digest({entry.unit: entry.num_bytes for entry in entries})


def name_digest(name: str) -> bytes:
    """Stands for the name of an input: 64 bits, the same for ever."""
    return hashlib.blake2b(name.encode(errors="replace"), digest_size=8).digest()


def name_hash(name: str) -> int:
    """The digest of an input's name as a number."""
    return int.from_bytes(name_digest(name), "little")


def input_key(name: str, size_bytes: int | None, *, has_error: bool = False) -> bytes:
    """The KEY of an input; the size is that of its file, or None where nobody knows it."""
    size = ANY_SIZE if size_bytes is None else size_bytes % ANY_SIZE
    return np.array((name_hash(name), size + HAS_ERROR * has_error), KEY).tobytes()


def with_errors(keys: bytes, has_error: Sequence[bool]) -> bytes:
    """The keys of photographs with a mark at those that have no mask."""
    marked = np.frombuffer(keys, KEY).copy()
    marked["size"] |= np.where(has_error, np.uint32(HAS_ERROR), np.uint32(0))
    return marked.tobytes()


def shard_metadata(keys: bytes, video_units: int) -> dict[bytes, bytes]:
    """What a shard's schema says of its inputs, so that the ledger can be made anew from the shards."""
    return {b"inputs": base64.b64encode(keys), b"video_units": str(video_units).encode()}


def with_rows(table: pa.Table, is_kept: Sequence[bool]) -> pa.Table:
    """Some of the rows of a shard of photographs, whose metadata says no more than they hold."""
    keys = np.frombuffer(base64.b64decode(table.schema.metadata[b"inputs"]), KEY)[np.array(is_kept)]
    metadata = shard_metadata(keys.tobytes(), 0)
    metadata[b"num_errors"] = str(int((keys["size"] >= HAS_ERROR).sum())).encode()
    return table.filter(pa.array(is_kept)).replace_schema_metadata({**table.schema.metadata, **metadata})


def unit_of(url: str) -> str:
    """The unit for which the name of a shard or of a record in quarantine stands."""
    return url.rsplit("/", 1)[-1].rpartition(".")[0]


def is_unit(name: str) -> bool:
    """Whether a name is one that gwm gives to units."""
    try:
        return uuid.UUID(name).version == 5
    except ValueError:
        return False


def shard_entry(unit: str, data: bytes, num_bytes: int | None = None) -> ShardEntry:
    """The entry of a shard with this content; ArrowException where it is no Parquet file.

    Where `num_bytes` is its size, `data` is but its end, and the SHA-256 stays open.
    """
    footer = pq.read_metadata(pa.BufferReader(data))
    metadata: Mapping[bytes, bytes] = footer.schema.to_arrow_schema().metadata or {}
    return ShardEntry(
        unit=unit,
        source=metadata.get(b"source", b"").decode(),
        num_rows=footer.num_rows,
        num_bytes=num_bytes or len(data),
        num_errors=int(metadata.get(b"num_errors", b"0")),
        sha256="" if num_bytes else hashlib.sha256(data).hexdigest(),
        keys=base64.b64decode(metadata.get(b"inputs", b"")),
        video_units=int(metadata.get(b"video_units", b"0")),
    )


def read_shard_entry(shard_url: str, num_bytes: int) -> ShardEntry | None:
    """The entry of a shard by its footer alone; None for somebody else's file. GwmError if a shard is damaged."""
    for end in (FOOTER_BYTES, num_bytes):
        data = storage.read_bytes(shard_url, max(0, num_bytes - end), num_bytes)
        try:
            entry = shard_entry(unit_of(shard_url), data, num_bytes)
        except pa.ArrowException as error:
            problem = error
        else:
            return entry if entry.source else None  # our shards name theirs
    if not is_unit(unit_of(shard_url)):
        return None
    raise GwmError(f"{shard_url} is damaged: delete it and run the command again.") from problem


def by_size(url: str) -> dict[tuple[str, int], ShardEntry]:
    """All that the ledger knows, by unit and size: a shard that was written anew is another one."""
    return {(entry.unit, entry.num_bytes): entry for entry in read_parts(url)}


def read_parts(url: str) -> list[ShardEntry]:
    """The rows of all parts, the oldest first; a damaged part counts as missing."""
    while True:
        try:
            with ThreadPoolExecutor(READERS) as threads:
                return [entry for part in threads.map(read_part, part_urls(url)) for entry in part or ()]
        except GwmError as error:
            if not isinstance(error.__cause__, FileNotFoundError):
                raise  # or else another job has just put the parts together


def read_batches(url: str) -> Iterator[dict[str, list[Any]]]:
    """Some columns of all parts, some rows at a time; a part that is damaged, or has just gone, counts as missing."""
    for part in part_urls(url):
        with suppress(pa.ArrowException, OSError, UnitError), present(part), storage.open_read(part) as file:
            batches = pq.ParquetFile(file).iter_batches(
                ROWS_AT_ONCE, columns=["unit", "source", "num_rows", "num_bytes"]
            )
            yield from (batch.to_pydict() for batch in batches)


def part_urls(url: str) -> list[str]:
    """The parts of a dataset's ledger, the oldest first."""
    return storage.list_folder(storage.join(url, FOLDER))


def read_part(part_url: str) -> list[ShardEntry] | None:
    """The rows of one part; None where it is damaged."""
    try:
        table = pq.read_table(pa.BufferReader(storage.read_bytes(part_url)), schema=SCHEMA)
    except (pa.ArrowException, OSError):
        return None
    return [ShardEntry(**row) for row in table.to_pylist()]


def parquet_bytes(table: pa.Table, **options: Any) -> bytes:
    """A table as a Parquet file."""
    pq.write_table(table, sink := pa.BufferOutputStream(), **options)
    return bytes(sink.getvalue())


def write_part(url: str, entries: Collection[ShardEntry]) -> None:
    """Adds a part with these rows, if there are any."""
    if entries:
        rows = [asdict(entry) for entry in sorted(entries, key=lambda entry: entry.unit)]
        table = pa.Table.from_pylist(rows, schema=SCHEMA)
        name = f"{time.time():017.6f}-{uuid.uuid4().hex[:8]}.parquet"
        storage.write_bytes(storage.join(url, FOLDER, name), parquet_bytes(table, compression="zstd"))


def replace_parts(url: str, parts: Iterable[str], entries: Collection[ShardEntry]) -> None:
    """Writes one part in the place of those that were read."""
    write_part(url, entries)
    storage.delete_all(parts)


def checked_url(url: str, name: str) -> str:
    """Where a dataset that `has_old_frames` notes that it holds no outdated ones of this video or archive."""
    return storage.join(url, FOLDER, CHECKED, name_digest(name).hex())


def checked_urls(url: str) -> set[str]:
    """All these notes."""
    return {*storage.list_folder(storage.join(url, FOLDER, CHECKED))}


class PartWriter:
    """Writes a part of the ledger every minute while units end, and keeps no more than that in memory."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._entries: list[ShardEntry] = []
        self._written = time.monotonic()

    def add(self, entry: ShardEntry) -> None:
        """Takes the line of a unit that has ended."""
        self._entries.append(entry)
        if time.monotonic() - self._written >= SECONDS_BETWEEN_PARTS:
            self.write()

    def write(self) -> None:
        """Writes what has come since the last part."""
        entries, self._entries = self._entries, []
        write_part(self._url, entries)
        self._written = time.monotonic()


class Held(NamedTuple):
    """One unit that holds an input."""

    entry: ShardEntry
    is_current: bool
    """Whether it holds the file as it is now, by its size."""
    has_error: bool
    """Whether the input, a photograph, has no mask."""
    place: int
    """In the ledger, for `not_found`."""


class Ledger:
    """Finds inputs by name and size, among millions."""

    def __init__(self, entries: Sequence[ShardEntry]) -> None:
        self._entries = entries
        keys = np.frombuffer(b"".join(entry.keys for entry in entries), KEY)
        holders = np.repeat(np.arange(len(entries)), [len(entry.keys) // KEY.itemsize for entry in entries])
        order = np.argsort(keys["name"], kind="stable")
        self._names, self._sizes, self._holders = keys["name"][order], keys["size"][order], holders[order]

    def __len__(self) -> int:
        """How many times units hold an input."""
        return len(self._names)

    def find(self, name: str, size_bytes: int | None) -> list[Held]:
        """The units that hold an input."""
        found = []
        for place in self._places(name):
            size = int(self._sizes[place])
            known = size % HAS_ERROR
            is_current = size_bytes is None or known in (ANY_SIZE, size_bytes % ANY_SIZE)
            found.append(Held(self._entries[self._holders[place]], is_current, size >= HAS_ERROR, place))
        return found

    def plain_places(self, names: Sequence[str], sizes: Sequence[int | None]) -> npt.NDArray[np.int64]:
        """Where one unit alone holds each of these photographs, as it is now and with a mask; -1 for all others.

        For many at once it takes a tenth of the time of `find`.
        """
        hashes = np.frombuffer(b"".join(map(name_digest, names)), "<u8")
        known = np.array([ANY_SIZE if size is None else size % ANY_SIZE for size in sizes], np.uint32)
        first = np.searchsorted(self._names, hashes)
        is_alone = np.searchsorted(self._names, hashes, side="right") == first + 1
        first[~is_alone] = -1
        first[is_alone] = np.where(self._sizes[first[is_alone]] == known[is_alone], first[is_alone], -1)
        return first

    def units_at(self, places: npt.NDArray[np.int64]) -> list[ShardEntry]:
        """The units that hold what lies at these places, each once."""
        return [self._entries[holder] for holder in np.unique(self._holders[places])]

    def knows(self, name: str) -> bool:
        """Whether any unit holds an input of this name."""
        return len(self._places(name)) > 0

    def not_found(self, was_found: npt.NDArray[np.bool_]) -> Iterator[tuple[ShardEntry, set[int]]]:
        """The units that hold inputs at other places than those marked, with the hashes of these inputs' names."""
        missing = np.flatnonzero(~was_found)
        missing = missing[np.argsort(self._holders[missing], kind="stable")]
        holders, starts = np.unique(self._holders[missing], return_index=True)
        for holder, places in zip(holders, np.split(missing, starts[1:]), strict=False):
            yield self._entries[holder], set(self._names[places].tolist())

    def doubles(self) -> Iterator[tuple[ShardEntry, int]]:
        """Units that hold what an earlier one in the list holds too, and how many inputs; a video at another size."""
        is_repeated = np.zeros(len(self), np.bool_)
        is_repeated[1:] = self._names[1:] == self._names[:-1]
        found: Counter[int] = Counter()
        for place in np.flatnonzero(is_repeated):
            is_video = self._entries[self._holders[place]].video_units > 0
            if not is_video or self._sizes[place] != self._sizes[place - 1]:
                found[int(self._holders[place])] += 1
        for holder, number in sorted(found.items()):
            yield self._entries[holder], number

    def _places(self, name: str) -> range:
        hashed = np.uint64(name_hash(name))
        return range(self._names.searchsorted(hashed), self._names.searchsorted(hashed, side="right"))


class ShardIndex(Sequence[ShardEntry]):
    """Shards as training needs them, in 32 bytes each: entries have only their unit, source, rows and bytes."""

    def __init__(
        self, units: npt.NDArray[np.bytes_], values: npt.NDArray[np.void], sources: Sequence[str]
    ) -> None:
        """`values` has the fields of INDEXED for each unit."""
        text = units.tobytes()
        digits = text.replace(b"-", b"")
        is_packed = units.itemsize == UUID_LENGTH and len(digits) == 32 * len(units) and _are_uuids(text)
        self._units = np.frombuffer(bytes.fromhex(digits.decode()), "V16") if is_packed else units
        self._values, self._sources = values, pa.array(sources, pa.string())

    @property
    def num_rows(self) -> npt.NDArray[np.int32]:
        """The frames of each shard."""
        return self._values["num_rows"]

    @property
    def videos(self) -> npt.NDArray[np.int32]:
        """The number of each shard's source."""
        return self._values["video"]

    @staticmethod
    def of(entries: Iterable[ShardEntry]) -> "ShardIndex":
        """The index of these shards, in their order."""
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
        """The names of all units."""
        for start in range(0, len(self), ROWS_AT_ONCE):
            yield from map(self._unit, self._units[start : start + ROWS_AT_ONCE].tolist())

    def _unit(self, stored: bytes) -> str:
        if self._units.dtype.kind == "S":
            return stored.decode()
        digits = stored.hex()
        return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"

    def where(self, is_taken: npt.NDArray[np.bool_]) -> "ShardIndex":
        """The index of the shards at these places."""
        return ShardIndex(
            as_names(unit.encode() for unit in self.units())[is_taken], self._values[is_taken], self._sources
        )

    def only(self, units: npt.NDArray[np.bytes_]) -> "ShardIndex":
        """The index of those shards that are named."""
        return self.where(np.isin(as_names(unit.encode() for unit in self.units()), units))

    @cached_property
    def digest(self) -> str:
        """The `content_digest` of an index that is sorted by unit, without a copy of it as text."""
        hashed, sizes = hashlib.sha256(b"{"), zip(self.units(), self._values["num_bytes"], strict=True)
        for number, (unit, num_bytes) in enumerate(sizes):
            hashed.update(f"{', ' if number else ''}{json.dumps(unit)}: {num_bytes}".encode())
        hashed.update(b"}")
        return hashed.hexdigest()[:32]


def as_names(names: Iterable[bytes]) -> npt.NDArray[np.bytes_]:
    """Millions of names as one array, without a list of them all."""
    names = iter(names)
    batches = iter(lambda: [*islice(names, ROWS_AT_ONCE)], [])
    return np.concatenate([np.empty(0, "S1"), *(np.array(batch, np.bytes_) for batch in batches)])


def _are_uuids(text: bytes) -> bool:
    has_dashes = all(not text[place::UUID_LENGTH].strip(b"-") for place in (8, 13, 18, 23))
    return has_dashes and not text.translate(None, b"0123456789abcdef-")
