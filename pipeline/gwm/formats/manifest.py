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
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from gwm.common.errors import GwmError, UnitError
from gwm.common.fingerprint import digest
from gwm.inputs.checksums import stamp
from gwm.inputs.files import present
from gwm.inputs.kinds import ARCHIVE_SUFFIXES, Source, suffix_of
from gwm.io import storage
from gwm.io.listing import in_order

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
HAS_ERROR = 2**31
"""Added to the size of an image that has no mask."""
VERSION = np.dtype([("checksum", "<u4"), ("stamp", "<u4")])
"""What tells two files of one name and size apart; see `inputs/checksums.py`. Shards hold only the checksums."""
ROWS_AT_ONCE, BYTES_AT_ONCE = 2**12, 2**20
"""Limits of a batch: the row of a chunk has 20 bytes for each image, and a batch is copied several times."""
SMALL_PART_BYTES = 2**20
"""Smaller parts are read whole and several at a time, and larger ones as a stream."""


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
    versions: bytes = field(default=b"", compare=False, repr=False)
    """A VERSION for each key; empty in what earlier versions wrote, whose inputs are known by their size alone."""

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
        pa.field("versions", pa.binary(), nullable=False),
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
    num_shards = num_rows = num_bytes = num_photographs = 0
    videos = set[str]()
    for entry in (each for each in entries if each.is_done):
        num_shards, num_rows, num_bytes = (
            num_shards + 1,
            num_rows + entry.num_rows,
            num_bytes + entry.num_bytes,
        )
        if entry.is_video:
            videos.add(entry.source)
        else:
            num_photographs += entry.num_rows
    return DatasetTotals(
        num_shards=num_shards,
        num_rows=num_rows,
        num_bytes=num_bytes,
        num_photographs=num_photographs,
        num_videos=len(videos),
    )


def content_digest(entries: Iterable[ShardEntry]) -> str:
    """Equal for equal shards, wherever they lie: a unit's name stands for its input and all that decides the result."""
    return getattr(entries, "digest", None) or digest({entry.unit: entry.num_bytes for entry in entries})


def sorted_digest(sizes: Iterable[tuple[str, int]]) -> str:
    """The `content_digest` of units with their sizes, sorted by unit, without a copy of them all as text."""
    hashed = hashlib.sha256(b"{")
    for number, (unit, num_bytes) in enumerate(sizes):
        hashed.update(f"{', ' if number else ''}{json.dumps(unit)}: {num_bytes}".encode())
    hashed.update(b"}")
    return hashed.hexdigest()[:32]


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


def input_versions(checksums: Iterable[int], sources: Iterable[Source]) -> bytes:
    """The VERSION of each of these inputs."""
    return np.array(
        [*zip(checksums, (stamp(each.version) for each in sources), strict=True)], VERSION
    ).tobytes()


def shard_metadata(keys: bytes, video_units: int, versions: bytes = b"") -> dict[bytes, bytes]:
    """What a shard's schema says of its inputs, so that the ledger can be made anew from the shards."""
    checksums = {b"checksums": encode_checksums(versions).encode()} if versions else {}
    return {b"inputs": base64.b64encode(keys), b"video_units": str(video_units).encode(), **checksums}


def encode_checksums(versions: bytes) -> str:
    """The checksums of these versions as text. Stamps would make the shards of equal inputs differ."""
    return base64.b64encode(np.frombuffer(versions, VERSION)["checksum"].tobytes()).decode()


def decode_checksums(text: str | bytes) -> bytes:
    """The versions with these checksums, and without stamps."""
    checksums = np.frombuffer(base64.b64decode(text), "<u4")
    return np.stack([checksums, np.zeros_like(checksums)], 1).tobytes()


def with_rows(table: pa.Table, is_kept: Sequence[bool]) -> pa.Table:
    """Some of the rows of a shard of photographs, whose metadata says no more than they hold."""
    keys = np.frombuffer(base64.b64decode(table.schema.metadata[b"inputs"]), KEY)[np.array(is_kept)]
    versions = np.frombuffer(decode_checksums(table.schema.metadata.get(b"checksums", b"")), VERSION)
    metadata = shard_metadata(
        keys.tobytes(), 0, versions[np.array(is_kept)].tobytes() if len(versions) else b""
    )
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
        versions=decode_checksums(metadata.get(b"checksums", b"")),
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


def list_parts(url: str) -> dict[str, int]:
    """The parts of a dataset's ledger with their sizes, the oldest first."""
    return dict(sorted(storage.list_file_sizes(storage.join(url, FOLDER), is_deep=False)))


def part_urls(url: str) -> list[str]:
    """The parts of a dataset's ledger, the oldest first."""
    return [*list_parts(url)]


def newest_rows(url: str, parts: Mapping[str, int] | None = None) -> Iterator[pa.RecordBatch]:
    """The rows of all parts, the newest part first and a few rows at a time; a damaged part counts as missing."""
    sizes, seen = list_parts(url) if parts is None else parts, set[str]()

    def fetched(part: str) -> bytes | str | None:
        with suppress(UnitError), present(part):
            return storage.read_bytes(part) if sizes[part] < SMALL_PART_BYTES else part
        return None

    while unread := [part for part in reversed([*sizes]) if part not in seen]:
        seen.update(unread)
        has_lost = False
        for content in in_order(fetched, unread, READERS):
            has_lost |= content is None
            with suppress(pa.ArrowException, OSError, UnitError, KeyError), present(url):
                yield from () if content is None else _batches(content)
        if has_lost:  # another job has just put the parts together
            sizes = list_parts(url)


def _batches(part: bytes | str) -> Iterator[pa.RecordBatch]:
    """The rows of a part, which is given by its content or its URL."""
    with pa.BufferReader(part) if isinstance(part, bytes) else storage.open_read(part) as source:
        file = pq.ParquetFile(source, buffer_size=2**20, pre_buffer=False)
        groups = map(file.metadata.row_group, range(file.num_row_groups))
        row_bytes = max((each.total_byte_size // max(1, each.num_rows) for each in groups), default=0)
        for batch in file.iter_batches(_rows_at_once(row_bytes), use_threads=False):
            columns = {
                "versions": pa.repeat(b"", len(batch)),
                **dict(zip(batch.schema.names, batch.columns, strict=True)),
            }
            yield pa.record_batch([columns[name] for name in SCHEMA.names], schema=SCHEMA)


def read_part(part_url: str) -> list[ShardEntry] | None:
    """The rows of one part; None where it is damaged."""
    try:
        return [entry for batch in _batches(storage.read_bytes(part_url)) for entry in entries_of(batch)]
    except (pa.ArrowException, OSError, KeyError):
        return None


def entries_of(batch: pa.RecordBatch) -> list[ShardEntry]:
    """Rows of the ledger as objects."""
    return [ShardEntry(**row) for row in batch.to_pylist()]


def batches_of(entries: Iterable[ShardEntry]) -> Iterator[pa.RecordBatch]:
    """Entries as rows of the ledger, a few at a time."""
    entries = iter(entries)
    for first in entries:
        some = [first, *islice(entries, _rows_at_once(len(first.keys) + len(first.versions)) - 1)]
        yield pa.record_batch(
            [[getattr(entry, name) for entry in some] for name in SCHEMA.names], schema=SCHEMA
        )


def _rows_at_once(row_bytes: int) -> int:
    return max(1, min(ROWS_AT_ONCE, BYTES_AT_ONCE // max(1, row_bytes)))


def parquet_bytes(table: pa.Table, **options: Any) -> bytes:
    """A table as a Parquet file."""
    pq.write_table(table, sink := pa.BufferOutputStream(), **options)
    return bytes(sink.getvalue())


def write_part(url: str, entries: Collection[ShardEntry]) -> None:
    """Adds a part with these rows, if there are any."""
    if entries:
        with new_part(url) as add:
            for batch in batches_of(sorted(entries, key=lambda entry: entry.unit)):
                add(batch)


@contextmanager
def new_part(url: str) -> Iterator[Callable[[pa.RecordBatch], None]]:
    """Yields a function that adds rows to a new part, which appears at the end."""
    name = f"{time.time():017.6f}-{uuid.uuid4().hex[:8]}.parquet"
    with (
        storage.open_write(storage.join(url, FOLDER, name)) as file,
        pq.ParquetWriter(file, SCHEMA, compression="zstd") as writer,
    ):
        yield writer.write_batch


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
