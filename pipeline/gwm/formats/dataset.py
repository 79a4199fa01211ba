"""A dataset of shards: one shard for each work unit, whose existence means that the unit is done.

<url>/dataset.json              what it is, and the fingerprint of the configuration that made it
<url>/shards/<unit>.parquet     one for each finished unit; equal bytes whoever writes it
<url>/quarantine/<unit>.json    one for each unit that cannot be done, with the reason
<url>/skipped/<unit>.parquet    one without rows for each unit that had nothing to compute
<url>/ledger/*.parquet          what these three folders hold, so that a rerun need not read them
<url>/ledger/checked/<hash>     where an earlier version began it: one for each video whose frames have today's numbers
<url>/chunk-sizes/<number>      one for each other chunk_images with which a rerun went on

Ray Data can resume a job itself, but it counts an input as done when its first row is written. Where a stage makes
several units of one input, the others are then lost.
"""

import base64
import json
import uuid
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import cache
from itertools import chain
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from gwm.common.console import Progress, say_once, without_secrets
from gwm.common.errors import GwmError
from gwm.common.fingerprint import Scalar
from gwm.formats import manifest
from gwm.formats.input_index import Ledger
from gwm.formats.manifest import READERS, ShardEntry, shard_entry, unit_of, with_rows
from gwm.formats.record import FILE, DatasetRecord, Kind, Naming, encode_record, parse_record, read_record
from gwm.formats.shard_index import INDEXED, ListedUnits, ShardIndex, ShardTable
from gwm.io import storage
from gwm.io.listing import in_order
from gwm_model.config import CONFIG_FILE

OWN_FAULT = "UnitError"
"""In the traceback of a unit that is in quarantine by its own fault."""
SKIPPED, CHUNK_SIZES = "skipped", "chunk-sizes"

MADE_BY = {
    "flow": ("optical flow", "gwm prepare"),
    "masks": ("mask", "gwm segment"),
    "model": ("model", "gwm train"),
}
"""What people call a dataset, and the command that writes it."""

NAMESPACE = uuid.UUID("6a0b4c0e-3a0f-5d7e-9a52-8f0a3f6f2a11")


def kind_of(url: str) -> str | None:
    """What gwm has written at a URL, if anything: flow, masks, a model."""
    if record := read_record(url):
        return record.kind
    return "model" if storage.exists(storage.join(url, CONFIG_FILE)) else None


def unit_id(*parts: str | int) -> str:
    """The name of a work unit: a UUID that is a pure function of the parts."""
    return str(uuid.uuid5(NAMESPACE, json.dumps(parts)))


@dataclass(frozen=True, slots=True, kw_only=True)
class Dataset:
    """A place with shards; small, so that it travels to the workers."""

    url: str
    root: str = ""
    """The folder from which the names of all inputs count: that of the first ones."""
    naming: Naming = "full"
    """How the files of masks are called that people open."""
    record: DatasetRecord = field(default_factory=DatasetRecord)

    @staticmethod
    def found(url: str) -> "Dataset | None":
        """The dataset that an earlier run has begun there, whatever it is; None where there is none."""
        return _recorded(url, record) if (record := read_record(url)) else None

    @staticmethod
    def open(
        url: str,
        *,
        kind: Kind,
        values: Mapping[str, Scalar],
        schema_version: int,
        root: str = "",
        kept_types: Sequence[tuple[str, str]] = (),
    ) -> "Dataset":
        """The dataset to write into: created here, or one that the same `values` made, all that decides the result.

        Its inputs may be others than then: their names count from the `root` that the first ones gave it. Raises
        GwmError with the differing values where others made it.
        """
        check_writable(url)
        encoded = encode_record(kind, values, schema_version, root, kept_types)
        found = new = parse_record(encoded)
        if not storage.create_bytes(storage.join(storage.absolute(url), FILE), encoded):
            found = read_record(url) or new
        found.check_same(new, url)
        if found.method != new.method:
            say_once(
                f"gwm: {url} was started by an earlier version of gwm, whose masks are less accurate. New masks use "
                "the current method; to get consistent masks, choose a new output."
            )
        return _recorded(url, found)

    @staticmethod
    def read(url: str, *, kind: Kind) -> "Dataset":
        """The dataset to read; raises GwmError where there is none of this kind."""
        dataset = Dataset.found(url)
        if dataset is None:
            what, command = MADE_BY[kind]
            raise GwmError(f"There is no {what} in {url}: {command} makes it.")
        if dataset.record.kind != kind:
            raise GwmError(f"{url} is a {dataset.record.kind} dataset; a {kind} dataset is needed here.")
        return dataset

    def root_for(self, images: str) -> str | None:
        """The folder from which the names of masks count; None if `images` lie elsewhere than when they were read."""
        made_of = self.record.inputs
        return (self.root or None) if made_of in (images, without_secrets(storage.absolute(images))) else None

    def shard_url(self, unit: str) -> str:
        """Where a unit's shard is, or will be."""
        return storage.join(self.url, "shards", f"{unit}.parquet")

    def quarantine_url(self, unit: str) -> str:
        """Where it is written down why a unit cannot be done."""
        return storage.join(self.url, "quarantine", f"{unit}.json")

    def skipped_url(self, unit: str) -> str:
        """Where it is written down that a unit had nothing to compute."""
        return storage.join(self.url, SKIPPED, f"{unit}.parquet")

    def add_chunk_size(self, chunk_images: int) -> None:
        """Writes down that a rerun cuts its inputs into chunks of another size than dataset.json states."""
        storage.write_bytes(storage.join(self.url, CHUNK_SIZES, str(chunk_images)), b"\n")

    def added_chunk_sizes(self) -> list[int]:
        """Those sizes."""
        names = (url.rpartition("/")[2] for url in storage.list_folder(storage.join(self.url, CHUNK_SIZES)))
        return [int(name) for name in names if name.isdecimal() and int(name)]

    def take_up(self, *, retry: bool = False) -> Ledger:
        """What earlier runs did. What the ledger did not know yet, as after a kill, is read and written down.

        With `retry`, units in quarantine are forgotten, so that they are tried again. Those that an earlier version put
        there by no fault of their own always are.
        """
        if retry:
            storage.delete_all(self._quarantine_urls())
        return Ledger(rows=self._updated_rows())

    def rewrite_ledger(self) -> None:
        """Replaces the ledger by one part, without rows about what has gone."""
        deque(self._updated_rows(merges=True), maxlen=0)

    def _updated_rows(self, *, merges: bool = False) -> Iterator[pa.RecordBatch]:
        """A row for each unit that has ended. The ledger gets those that it lacks, and too many parts merge."""
        parts = manifest.list_parts(self.url)
        failed = ((url, 0) for url in self._quarantine_urls() if url == self.quarantine_url(unit_of(url)))
        folders = [*map(ListedUnits, (self.shard_sizes(), self.shard_sizes(SKIPPED), failed))]
        shards, skipped, quarantine = folders
        merges |= len(parts) > manifest.MAX_PARTS
        with ExitStack() as stack:
            new_part = cache(lambda: stack.enter_context(manifest.new_part(self.url)))
            for rows in self._known_rows(folders, parts):
                if merges:
                    new_part()(rows)
                yield rows
            records = in_order(
                _read_record, (self.quarantine_url(unit) for unit, _ in quarantine.unclaimed())
            )
            new = chain(
                _read_shards(shards, self.shard_url), _read_shards(skipped, self.skipped_url), records
            )
            for rows in manifest.batches_of(filter(None, new)):
                new_part()(rows)
                yield rows
        storage.delete_all(parts if merges else ())

    def _known_rows(
        self, folders: Sequence[ListedUnits], parts: Mapping[str, int] | None = None
    ) -> Iterator[pa.RecordBatch]:
        """The ledger's newest row about each of these files."""
        for rows in manifest.newest_rows(self.url, parts) if any(len(each.units) for each in folders) else ():
            is_known = np.any([each.claim(rows) >= 0 for each in folders], 0)
            if is_known.any():
                yield rows.filter(is_known)

    def rows(self, folder: str = "shards") -> Iterator[pa.RecordBatch]:
        """A row for each shard there is, in no order; only shards that the ledger does not know are read."""
        listed = ListedUnits(self.shard_sizes(folder))
        yield from self._known_rows([listed])
        url_of = self.skipped_url if folder == SKIPPED else self.shard_url
        yield from manifest.batches_of(_read_shards(listed, url_of))

    def entries(self) -> list[ShardEntry]:
        """One for each shard there is, sorted by unit. For millions of shards, `table` takes a tenth of the memory."""
        return sorted(
            chain.from_iterable(map(manifest.entries_of, self.rows())), key=lambda entry: entry.unit
        )

    def table(self) -> ShardTable:
        """The `entries` in arrays."""
        return ShardTable(self.rows(), by_unit=True)

    def skipped(self) -> Sequence[ShardEntry]:
        """One for each unit that had nothing to compute."""
        return ShardTable(self.rows(SKIPPED), by_unit=True)

    def index(self) -> ShardIndex:
        """The `entries` as training needs them."""
        listed, sources = ListedUnits(self.shard_sizes()), dict[str, int]()
        values = np.zeros(len(listed.units), INDEXED)
        values["num_bytes"], values["video"] = listed.sizes, -1
        known = manifest.newest_rows(self.url) if len(values) else ()
        for rows in chain(known, manifest.batches_of(_read_shards(listed, self.shard_url))):
            places = listed.claim(rows)
            rows, places = rows.filter(places >= 0), places[places >= 0]
            values["num_rows"][places] = rows["num_rows"].to_numpy()
            values["video"][places] = [
                sources.setdefault(name, len(sources)) for name in rows["source"].to_pylist()
            ]
        is_ours = values["video"] >= 0
        return ShardIndex(listed.units[is_ours], values[is_ours], [*sources])

    def remove(self, inputs: Mapping[str, Collection[int] | None], known: Ledger | None = None) -> None:
        """Takes inputs out of the units that hold them: by unit, the hashes of photographs' names, or None for all.

        A shard that keeps some rows is written again in one piece, so that nobody ever misses these. Their stamps are
        those that are `known`.
        """
        with ThreadPoolExecutor(READERS) as threads:
            left = filter(None, threads.map(self._remove, inputs.keys(), inputs.values()))
            manifest.write_part(self.url, [*(left if known is None else map(known.stamped, left))])

    def record_stamps(self, known: Ledger) -> None:
        """Writes down the new stamps of inputs that were only copied or touched, so that no rerun reads these again."""
        sizes, writer = known.take_restamped(), manifest.PartWriter(self.url)
        for rows in manifest.newest_rows(self.url) if sizes else ():
            for entry in manifest.entries_of(
                rows.filter([unit in sizes for unit in rows["unit"].to_pylist()])
            ):
                if not entry.source:  # it was removed since
                    sizes.pop(entry.unit, None)
                elif sizes.get(entry.unit) == entry.num_bytes:
                    del sizes[entry.unit]
                    writer.add(known.stamped(entry))
        writer.write()

    def read_shard(self, unit: str, columns: Sequence[str] | None = None) -> pa.Table:
        """Reads a shard of this output, by default all its columns; GwmError if it is damaged.

        Exports and scores may be given anybody's shards, and read them in the sandbox with `read_columns` instead.
        """
        url = self.shard_url(unit)
        try:
            with storage.open_read(url) as file:
                return pq.ParquetFile(file).read(columns, use_threads=False)
        except pa.ArrowException as error:
            raise GwmError(f"{url} is damaged: gwm verify --repair removes it.") from error

    def photographs_in(self, entry: ShardEntry) -> list[str]:
        """The names of the photographs whose masks a shard holds; none of a unit in quarantine."""
        if not entry.num_rows:
            return []
        return [*map(str, self.read_shard(entry.unit, ["source"])["source"].to_pylist())]

    def _remove(self, unit: str, names: Collection[int] | None) -> ShardEntry | None:
        """The new entry of a shard that was written again, or one without content for a unit that is gone."""
        gone = ShardEntry(unit=unit, source="")
        if names is None:
            storage.delete_all([self.shard_url(unit), self.quarantine_url(unit), self.skipped_url(unit)])
            return gone
        if not storage.exists(self.shard_url(unit)):
            return None
        table = self.read_shard(unit)
        is_kept = [manifest.name_hash(source) not in names for source in table["source"].to_pylist()]
        if not any(is_kept):
            storage.delete(self.shard_url(unit))
            return gone
        return None if all(is_kept) else self.write_shard(unit, with_rows(table, is_kept))

    def _quarantine_urls(self) -> list[str]:
        return list(storage.list_files(storage.join(self.url, "quarantine")))

    def is_done(self, unit: str) -> bool:
        """Whether the unit's shard exists."""
        return storage.exists(self.shard_url(unit))

    def is_quarantined(self, unit: str) -> bool:
        """Whether an earlier run gave the unit up."""
        return storage.exists(self.quarantine_url(unit))

    def write_shard(self, unit: str, table: pa.Table, **parquet_options: Any) -> ShardEntry:
        """Serialises the table in memory and writes it in one piece: equal tables give equal bytes.

        Every page has a checksum, so that a damaged shard is found even where the ledger does not know it.
        The table's schema metadata names its `source`, and its inputs as `ledger.shard_metadata` does.
        """
        options = {"compression": "zstd", "write_page_checksum": True} | parquet_options
        data = manifest.parquet_bytes(table, **options)
        storage.write_bytes(self.shard_url(unit), data)
        return shard_entry(unit, data)

    def skip(self, entry: ShardEntry, reason: str) -> ShardEntry:
        """Writes down that a unit has nothing to compute, and why."""
        metadata = manifest.shard_metadata(entry.keys, entry.video_units, entry.versions) | {
            "source": entry.source,
            "reason": reason,
        }
        data = manifest.parquet_bytes(pa.schema({"source": pa.string()}, metadata).empty_table())
        storage.write_bytes(self.skipped_url(entry.unit), data)
        return shard_entry(entry.unit, data)

    def quarantine(
        self, entry: ShardEntry, *, stage: str, reason: str, traceback: str = "", attempts: int = 1
    ) -> None:
        """Writes down that a unit cannot be done, and why."""
        record = {"unit": entry.unit, "source": entry.source, "stage": stage, "attempts": attempts}
        record |= {"reason": reason, "traceback": traceback}
        record |= {"inputs": base64.b64encode(entry.keys).decode(), "video_units": entry.video_units}
        record |= {"checksums": manifest.encode_checksums(entry.versions)} if entry.versions else {}
        text = without_secrets(json.dumps(record, indent=1, sort_keys=True)) + "\n"
        storage.write_bytes(self.quarantine_url(entry.unit), text.encode())

    def shards(self) -> Iterator[str]:
        """URLs of all shards, sorted by name."""
        for url, _ in self.shard_sizes():
            yield url

    def shard_sizes(self, folder: str = "shards") -> Iterator[tuple[str, int]]:
        """URLs of all shards with their sizes in bytes, sorted by name."""
        root = storage.absolute(storage.join(self.url, folder))
        for url, num_bytes in storage.list_file_sizes(root):
            if url.endswith(".parquet") and "/" not in url[len(root) + 1 :]:
                yield url, num_bytes

    def quarantined(self) -> list[dict[str, Any]]:
        """All quarantine records, sorted by unit."""
        return [json.loads(storage.read_bytes(url)) for url in self._quarantine_urls()]


def _recorded(url: str, record: DatasetRecord) -> Dataset:
    return Dataset(url=storage.absolute(url), root=record.root, naming=record.naming, record=record)


def check_writable(url: str) -> None:
    """GwmError for a place that cannot hold a dataset."""
    if url.startswith("hf://") and not url.startswith("hf://buckets/"):
        raise GwmError(
            f"{url} cannot be an output, because a repository accepts only a few hundred files an hour: choose a "
            "folder or a bucket."
        )


def _read_shards(listed: ListedUnits, url_of: Callable[[str], str]) -> Iterator[ShardEntry]:
    """The entries of the shards that no row has claimed. A killed run has left them, and there may be many."""
    if total := listed.num_unclaimed:
        with Progress("list of shards", unit="shards", total=total) as progress:
            for entry in in_order(
                lambda each: manifest.read_shard_entry(url_of(each[0]), each[1]), listed.unclaimed()
            ):
                if entry is not None:
                    yield entry
                progress.advance()


def quarantine_entry(record: Mapping[str, Any]) -> ShardEntry:
    """The entry in a record that `Dataset.quarantine` wrote."""
    return ShardEntry(
        unit=str(record["unit"]),
        source=str(record["source"]),
        keys=base64.b64decode(record["inputs"]),
        video_units=int(record["video_units"]),
        versions=manifest.decode_checksums(record.get("checksums", "")),
    )


def _read_record(url: str) -> ShardEntry | None:
    """The entry of a unit in quarantine. Its record is deleted if it is damaged, or the fault was not the unit's."""
    with suppress(ValueError, KeyError, TypeError, RecursionError):
        record = json.loads(storage.read_bytes(url))
        if OWN_FAULT in record["traceback"]:
            return quarantine_entry(record)
    storage.delete(url)
    return None
