"""The manifest (`ledger/`): an index of a dataset's shards and the inputs that they were made from.

The shards are the source of truth. The manifest only saves reading them all, so it is safe to delete. Jobs append
separate parts, `ledger/<time>-<random>.parquet`, as they run, so concurrent jobs on one dataset do not conflict.

Delta Lake and Iceberg were tried instead. They track files but not inputs, so this index would still be needed, and a
job that removes a file makes the commits of all others fail.
"""

import base64
import hashlib
import json
import posixpath
import re
import time
import uuid
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from gwm.common.errors import GwmError, UnitError
from gwm.common.fingerprint import digest
from gwm.formats import ownership
from gwm.formats.layouts import MANIFEST_PART
from gwm.inputs.checksums import stamp_of
from gwm.inputs.files import present
from gwm.inputs.kinds import ARCHIVE_SUFFIXES, KINDS, Source, suffix_of
from gwm.io import storage
from gwm.io.listing import in_order

FOLDER = "ledger"
READERS = 16
FOOTER_BYTES = 2**16
"""The size of the first read from the end of a shard, which covers the footer of most shards."""
MAX_PARTS = 100
"""A job that finds more manifest parts than this merges them into one."""
SECONDS_BETWEEN_PARTS = 60.0

KEY = np.dtype([("name", "<u8"), ("size", "<u4")])
"""How the manifest identifies an input: by a hash of its name, and its size."""
ANY_SIZE = 2**31 - 1
"""The placeholder for an unknown file size, as for inputs from a list file."""
HAS_ERROR = 2**31
"""A flag that is added to the recorded size of an image for which no mask could be made."""
VERSION = np.dtype([("checksum", "<u4"), ("stamp", "<u4")])
"""Distinguishes files of equal name and size; see `inputs/checksums.py`. Shards store only the checksum."""
ROWS_AT_ONCE, BYTES_AT_ONCE = 2**12, 2**20
"""Limits of a batch of manifest rows. A chunk's row has 20 bytes per image, and batches are copied several times."""
SMALL_PART_BYTES = 2**20
"""Manifest parts below this size are read whole and in parallel; larger ones are streamed."""

_NAME_HASH = hashlib.blake2b(digest_size=8)


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardEntry:
    """A row of the manifest (the index of finished work), which describes one Parquet shard or one failed work unit."""

    unit: str
    source: str
    """The name of the unit's video or archive. For loose images, a label that begins with the first one's name.

    A label cannot be split into names, which may contain any text. They are in the shard: `Dataset.photographs_in`.
    """
    num_rows: int = 0
    num_bytes: int = 0
    """The shard's file size; 0 for a quarantined unit, which has no shard."""
    num_errors: int = 0
    """The number of images or frames without a mask."""
    sha256: str = ""
    """The shard's hash; empty for a shard left by a killed run, until `gwm verify` has read it."""
    keys: bytes = b""
    """The concatenated `input_key` of each of the unit's images, or the key of its video or archive."""
    video_units: int = 0
    """The total number of units of this unit's video or archive; 0 for standalone image files."""
    versions: bytes = field(default=b"", compare=False, repr=False)
    """A VERSION for each key; empty in outputs of earlier versions, which compare inputs by size only."""
    video_digest: bytes = field(default=b"", compare=False, repr=False)
    """For flow, what `media/video_digests.py` tells of the unit's video; empty in outputs of earlier versions."""

    @property
    def is_video(self) -> bool:
        """Whether the shard's rows are video frames. For images in an archive, `source` is the archive."""
        if self.video_units <= 0:
            return False
        if not _is_named_like_an_archive(self.source):
            return True
        # In `pack.tar?version=2/a.mp4`, only the key tells the member from the rest of the query.
        return "?" in self.source and self.input_name != self.source

    @property
    def input_name(self) -> str:
        """The name of a video work unit's input file: the video itself, or the archive that contains it.

        That is the path, `source` or one of its parents, whose hash the unit has recorded as its key.
        """
        path = self.source
        while path:
            if self.keys.startswith(name_digest(path)):
                return path
            path = path.rpartition("/")[0]
        return self.source

    @property
    def content(self) -> bytes | None:
        """The size and checksum of this unit's input file, and its video's path in it. None without a checksum."""
        if not self.video_units or not any(found := self.versions[: VERSION["checksum"].itemsize]):
            return None
        in_archive = self.source[len(self.input_name) :]
        return self.keys[KEY["name"].itemsize :] + found + in_archive.encode()

    @property
    def is_done(self) -> bool:
        """Whether the unit of work produced a Parquet shard, rather than failing."""
        return self.num_bytes > 0


def _is_named_like_an_archive(name: str) -> bool:
    """Whether an input's name has an archive's suffix. A `?` begins a URL's query only after a known suffix."""
    suffix = suffix_of(name.partition("?")[0])
    if suffix not in KINDS and suffix not in ARCHIVE_SUFFIXES:
        suffix = suffix_of(name)
    return suffix in ARCHIVE_SUFFIXES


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
        pa.field("video_digest", pa.binary(), nullable=False),
    ]
)


@dataclass(frozen=True, slots=True, kw_only=True)
class DatasetTotals:
    """The total numbers of shards, rows, bytes, still images and videos in a dataset."""

    num_shards: int
    num_rows: int
    num_bytes: int
    num_photographs: int
    """The number of rows that are still images; the other rows are video frames."""
    num_videos: int


def totals(entries: Iterable[ShardEntry]) -> DatasetTotals:
    """Returns the total counts and size of the finished shards among `entries`."""
    num_shards = num_rows = num_bytes = num_photographs = 0
    videos = set[str]()
    for entry in (each for each in entries if each.is_done):
        num_shards += 1
        num_rows += entry.num_rows
        num_bytes += entry.num_bytes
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
    """Returns a location-independent digest of shards: their sizes and unit IDs, which hash input and options."""
    return getattr(entries, "digest", None) or digest({entry.unit: entry.num_bytes for entry in entries})


def sorted_digest(sizes: Iterable[tuple[str, int]]) -> str:
    """Computes `content_digest` incrementally from (unit, size) pairs that are sorted by unit."""
    hashed = hashlib.sha256(b"{")
    for number, (unit, num_bytes) in enumerate(sizes):
        hashed.update(f"{', ' if number else ''}{json.dumps(unit)}: {num_bytes}".encode())
    hashed.update(b"}")
    return hashed.hexdigest()[:32]


def name_digest(name: str) -> bytes:
    """Returns a 64-bit hash of an input's name. It must never change between versions."""
    hashed = _NAME_HASH.copy()  # a third quicker than making a new one
    hashed.update(name.encode("utf-8", "replace"))
    return hashed.digest()


def name_hash(name: str) -> int:
    """The digest of an input's name as a number."""
    return int.from_bytes(name_digest(name), "little")


def name_hashes(names: Iterable[str]) -> npt.NDArray[np.uint64]:
    """The `name_hash` of each of many names."""
    return np.frombuffer(b"".join(map(name_digest, names)), "<u8")


def input_key(name: str, size_bytes: int | None) -> bytes:
    """Returns the 12 bytes that identify an input file in the manifest: its name's hash and its size (may be None)."""
    size = ANY_SIZE if size_bytes is None else size_bytes % ANY_SIZE
    return np.array((name_hash(name), size), KEY).tobytes()


def with_errors(keys: bytes, has_error: Sequence[bool]) -> bytes:
    """Returns the packed (name hash, size) keys of images, with the HAS_ERROR bit set for those without a mask."""
    marked = np.frombuffer(keys, KEY).copy()
    marked["size"] |= np.where(has_error, np.uint32(HAS_ERROR), np.uint32(0))
    return marked.tobytes()


def input_versions(checksums: Iterable[int], sources: Iterable[Source]) -> bytes:
    """Packs each input file's checksum and the hash of its storage version into bytes, to detect later changes."""
    return np.array([*zip(checksums, map(stamp_of, sources), strict=True)], VERSION).tobytes()


def shard_metadata(keys: bytes, video_units: int, versions: bytes = b"") -> dict[bytes, bytes]:
    """Returns the schema metadata that lists a shard's inputs, so that the manifest can be rebuilt from shards."""
    checksums = {b"checksums": encode_checksums(versions).encode()} if versions else {}
    return {b"inputs": base64.b64encode(keys), b"video_units": str(video_units).encode(), **checksums}


def encode_checksums(versions: bytes) -> str:
    """Encodes the checksums in `versions` as base64. Stamps are omitted, so that equal inputs give equal shards."""
    return base64.b64encode(np.frombuffer(versions, VERSION)["checksum"].tobytes()).decode()


def decode_checksums(text: str | bytes) -> bytes:
    """Decodes base64 checksums into VERSION records whose stamps are zero."""
    checksums = np.frombuffer(base64.b64decode(text), "<u4")
    return np.stack([checksums, np.zeros_like(checksums)], 1).tobytes()


def with_rows(table: pa.Table, is_kept: Sequence[bool]) -> pa.Table:
    """Filters the rows of a shard of images, and updates its metadata to list only the remaining inputs."""
    keys = np.frombuffer(base64.b64decode(table.schema.metadata[b"inputs"]), KEY)[np.array(is_kept)]
    versions = np.frombuffer(decode_checksums(table.schema.metadata.get(b"checksums", b"")), VERSION)
    metadata = shard_metadata(
        keys.tobytes(), 0, versions[np.array(is_kept)].tobytes() if len(versions) else b""
    )
    metadata[b"num_errors"] = str(int((keys["size"] >= HAS_ERROR).sum())).encode()
    return table.filter(pa.array(is_kept)).replace_schema_metadata({**table.schema.metadata, **metadata})


def unit_of(url: str) -> str:
    """Returns the work unit's ID from the URL of its Parquet shard or its failure report."""
    return url.rsplit("/", 1)[-1].rpartition(".")[0]


def is_unit(name: str) -> bool:
    """Whether a name has the form of a unit ID, a version 5 UUID."""
    try:
        return uuid.UUID(name).version == 5
    except ValueError:
        return False


def shard_entry(unit: str, data: bytes, num_bytes: int | None = None) -> ShardEntry:
    """Returns the manifest entry for a shard's bytes. Raises ArrowException if they are not Parquet.

    If the file size `num_bytes` is given, `data` is only the end of the file, and `sha256` is left empty.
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
        video_digest=bytes.fromhex(metadata.get(b"video_digest", b"").decode()),
    )


def read_shard_entry(shard_url: str, num_bytes: int) -> ShardEntry | None:
    """Reads a shard's entry from its footer; None if the file is not gwm's. Raises GwmError if it is damaged."""
    for end in (FOOTER_BYTES, num_bytes):
        data = storage.read_bytes(shard_url, max(0, num_bytes - end), num_bytes)
        try:
            entry = shard_entry(unit_of(shard_url), data, num_bytes)
        except (pa.ArrowException, OSError, ValueError) as error:  # a damaged footer, which is in memory
            problem = error
        else:
            return entry if entry.source else None  # our shards name theirs
    if not is_unit(unit_of(shard_url)):
        return None
    raise GwmError(
        f"{shard_url} is damaged: gwm verify --repair removes it, and its job then makes it again."
    ) from problem


def list_parts(url: str) -> dict[str, int]:
    """Returns the size of each part of a dataset's manifest, by URL, oldest first."""
    return dict(sorted(storage.list_file_sizes(storage.join(url, FOLDER), is_deep=False)))


def part_urls(url: str) -> list[str]:
    """Returns the URLs of the parts of a dataset's manifest, oldest first."""
    return [*list_parts(url)]


def newest_rows(url: str, parts: Mapping[str, int] | None = None) -> Iterator[pa.RecordBatch]:
    """Yields the manifest's rows in batches, newest part first. Damaged parts are skipped."""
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


def units_apart_from(url: str, units_listed: Iterable[str]) -> set[str]:
    """Returns the units that have a shard by the manifest, but are not among these. Damaged parts are skipped."""
    known = pa.array(units_listed, pa.string())
    units = set[str]()
    for part in list_parts(url):
        with (
            suppress(pa.ArrowException, OSError, UnitError, KeyError),
            present(part),
            storage.open_read(part) as file,
        ):
            rows = pq.ParquetFile(file).read(["unit", "num_rows"], use_threads=False)
            for row in rows.filter(pc.invert(pc.is_in(rows["unit"], known))).to_pylist():
                if row["num_rows"]:
                    units.add(row["unit"])
                else:  # it was removed since, went into quarantine or was skipped
                    units.discard(row["unit"])
    return units


def _batches(part: bytes | str) -> Iterator[pa.RecordBatch]:
    """Yields the rows of a manifest part, given as bytes or as a URL."""
    with pa.BufferReader(part) if isinstance(part, bytes) else storage.open_read(part) as source:
        file = pq.ParquetFile(source, buffer_size=2**20, pre_buffer=False)
        groups = map(file.metadata.row_group, range(file.num_row_groups))
        row_bytes = max((each.total_byte_size // max(1, each.num_rows) for each in groups), default=0)
        for batch in file.iter_batches(_rows_at_once(row_bytes), use_threads=False):
            for name in {"versions", "video_digest"}.difference(batch.schema.names):
                batch = batch.append_column(name, pa.repeat(b"", len(batch)))
            yield pa.record_batch([batch[name] for name in SCHEMA.names], schema=SCHEMA)


def read_part(part_url: str) -> list[ShardEntry] | None:
    """Returns the entries of one manifest part, or None if it is damaged."""
    try:
        return [entry for batch in _batches(storage.read_bytes(part_url)) for entry in entries_of(batch)]
    except (pa.ArrowException, OSError, KeyError):
        return None


def entries_of(batch: pa.RecordBatch) -> list[ShardEntry]:
    """Converts an Arrow batch of manifest rows to `ShardEntry` objects."""
    return [ShardEntry(**row) for row in batch.to_pylist()]


def batches_of(entries: Iterable[ShardEntry]) -> Iterator[pa.RecordBatch]:
    """Converts `ShardEntry` objects to Arrow batches of manifest rows."""
    entries = iter(entries)
    for first in entries:
        some = [first, *islice(entries, _rows_at_once(len(first.keys) + len(first.versions)) - 1)]
        yield pa.record_batch(
            [[getattr(entry, name) for entry in some] for name in SCHEMA.names], schema=SCHEMA
        )


def _rows_at_once(row_bytes: int) -> int:
    return max(1, min(ROWS_AT_ONCE, BYTES_AT_ONCE // max(1, row_bytes)))


def parquet_bytes(table: pa.Table, **options: Any) -> bytes:
    """Serialises an Arrow table to the bytes of a Parquet file."""
    pq.write_table(table, sink := pa.BufferOutputStream(), **options)
    return bytes(sink.getvalue())


def write_part(url: str, entries: Collection[ShardEntry]) -> None:
    """Writes the entries as a new manifest part, unless there are none."""
    if entries:
        with new_part(url) as add:
            for batch in batches_of(sorted(entries, key=lambda entry: entry.unit)):
                add(batch)


@contextmanager
def new_part(url: str) -> Iterator[Callable[[pa.RecordBatch], None]]:
    """Yields a function that adds rows to a new manifest part, which becomes visible when the context exits."""
    name = f"{time.time():017.6f}-{uuid.uuid4().hex[:8]}.parquet"
    with (
        ownership.open_write(storage.join(url, FOLDER, name), ownership.proven) as file,
        pq.ParquetWriter(file, SCHEMA, compression="zstd") as writer,
    ):
        yield writer.write_batch


def replace_parts(url: str, parts: Iterable[str], entries: Collection[ShardEntry]) -> None:
    """Writes `entries` as one manifest part, and deletes the old `parts`."""
    write_part(url, entries)
    delete_parts(parts)


def delete_parts(parts: Iterable[str]) -> None:
    """Deletes these parts of a manifest, but no file that a user has put among them."""
    own = (url for url in parts if re.fullmatch(MANIFEST_PART, posixpath.basename(url)))
    ownership.delete_all(own, ownership.proven)


class PartWriter:
    """Buffers the manifest rows of finished work units, and writes them to a new manifest file every minute."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._entries: list[ShardEntry] = []
        self._written = time.monotonic()

    def add(self, entry: ShardEntry) -> None:
        """Buffers a finished work unit's manifest row, and writes the buffer to a file if that is due."""
        self._entries.append(entry)
        if time.monotonic() - self._written >= SECONDS_BETWEEN_PARTS:
            self.write()

    def write(self) -> None:
        """Writes the buffered rows as a new Parquet file of the manifest."""
        entries, self._entries = self._entries, []
        write_part(self._url, entries)
        self._written = time.monotonic()
