"""A dataset of Parquet shards, one per work unit. A unit is done exactly if its shard exists.

<url>/dataset.json              the dataset's kind, and the fingerprint of the config that made it
<url>/shards/<unit>.parquet     one per finished unit; byte-identical whichever worker writes it
<url>/quarantine/<unit>.json    one per failed unit, with the reason
<url>/skipped/<unit>.parquet    one without rows for each unit that had nothing to compute
<url>/ledger/*.parquet          the manifest: an index of these three folders, so that a rerun need not read them
<url>/chunk-sizes/<number>      one per additional chunk_images value with which the job was resumed

Ray Data can resume a job itself, but it counts an input as done when its first row is written. If a stage splits
one input into several units, the others are then lost.
"""

import base64
import json
import posixpath
import re
import uuid
from collections import deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial
from itertools import chain
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from gwm.common.console import Progress, public_values, say_once, without_secrets
from gwm.common.errors import GwmError
from gwm.common.fingerprint import Scalar
from gwm.formats import manifest, ownership
from gwm.formats.input_index import Manifest
from gwm.formats.layouts import FAILURE_REPORT
from gwm.formats.manifest import READERS, ShardEntry, shard_entry, unit_of, with_rows
from gwm.formats.model_folder import has_model
from gwm.formats.record import (
    DatasetRecord,
    Kind,
    Naming,
    encode_record,
    parse_record,
    read_record,
    update_record,
)
from gwm.formats.shard_index import INDEXED, ListedUnits, ShardIndex, ShardTable
from gwm.io import storage
from gwm.io.listing import in_order

OWN_FAULT = "UnitError"
"""Appears in the traceback of a quarantined unit if its own input caused the failure."""
SKIPPED, CHUNK_SIZES = "skipped", "chunk-sizes"
OWN_PREFIX = "gwm_"
"""Goes before the name of one of gwm's columns if a column of `keep_columns` has that name."""

MADE_BY = {
    "flow": ("optical flow", "gwm prepare"),
    "masks": ("mask", "gwm segment"),
    "model": ("model", "gwm train"),
}
"""For each kind of dataset, its name in messages and the command that writes it."""

NAMESPACE = uuid.UUID("6a0b4c0e-3a0f-5d7e-9a52-8f0a3f6f2a11")


def kind_of(url: str) -> str | None:
    """Returns the kind of gwm output at a URL ("flow", "masks" or "model"), or None if there is none."""
    if record := read_record(url):
        return record.kind
    return "model" if has_model(url) else None


def unit_id(*parts: str | int) -> str:
    """The name of a work unit: a UUID that is a pure function of the parts."""
    return str(uuid.uuid5(NAMESPACE, json.dumps(parts)))


@dataclass(frozen=True, slots=True, kw_only=True)
class Dataset:
    """A handle to an output folder of shards, small enough to be sent to workers."""

    url: str
    root: str = ""
    """The folder to which all input names are relative, set by the first run's inputs."""
    naming: Naming = "full"
    """The naming scheme of user-facing files, such as mask PNGs."""
    record: DatasetRecord = field(default_factory=DatasetRecord)

    @staticmethod
    def found(url: str) -> "Dataset | None":
        """Returns the existing dataset at `url`, of any kind, or None if there is none."""
        return _recorded(url, record) if (record := read_record(url)) else None

    @staticmethod
    def open(
        url: str,
        *,
        kind: Kind,
        values: Mapping[str, Scalar],
        root: str = "",
        kept_types: Sequence[tuple[str, str]] = (),
        rests_on: Collection[str] = (),
        may_differ: Collection[str] = (),
    ) -> "Dataset":
        """Creates a dataset for writing, or opens one that has the same `values` (options that affect the result).

        The inputs may differ from the first run's; their names stay relative to that run's `root`. Raises GwmError,
        naming the differences, if the dataset was made with other values, apart from those that `may_differ`.
        """
        check_writable(url)
        encoded = encode_record(kind, values, root, kept_types, rests_on)
        found = new = parse_record(encoded)
        if not ownership.create_file(storage.absolute(url), ownership.RECORD, encoded):
            found = read_record(url) or new
        found.check_same(new, url, may_differ)
        if new.inputs and not found.has_other_inputs and not found.is_made_of(new.inputs):
            update_record(url, found.values, shared=True)
            found = replace(found, has_other_inputs=True)
        if found.method != new.method:
            say_once(
                f"gwm: {url} was started by an earlier version of gwm, whose masks may be less accurate. New masks "
                "use the current method; to get consistent masks, choose a new output."
            )
        return _recorded(url, found)

    @staticmethod
    def read(url: str, *, kind: Kind) -> "Dataset":
        """Opens a dataset for reading. Raises GwmError if there is none of this kind."""
        dataset = Dataset.found(url)
        if dataset is None:
            what, command = MADE_BY[kind]
            raise GwmError(f"There is no {what} in {url}: {command} makes it.")
        if dataset.record.kind != kind:
            raise GwmError(f"{url} is a {dataset.record.kind} dataset; a {kind} dataset is needed here.")
        return dataset

    def root_for(self, images: str) -> str | None:
        """Returns the folder that input names are relative to; None if `images` is not the original input path."""
        made_of = self.record.inputs
        return (self.root or None) if made_of in (images, without_secrets(storage.absolute(images))) else None

    def shard_url(self, unit: str, folder: str = "shards") -> str:
        """Where a unit's shard is, or will be. In the folder SKIPPED, it marks a unit that had nothing to compute."""
        return storage.join(self.url, folder, f"{unit}.parquet")

    def quarantine_url(self, unit: str) -> str:
        """Returns the URL of the JSON file that says why a unit of work failed."""
        return storage.join(self.url, "quarantine", f"{unit}.json")

    def add_chunk_size(self, chunk_images: int) -> None:
        """Records that a resumed job uses a chunk size other than the one in dataset.json."""
        ownership.write_bytes(storage.join(self.url, CHUNK_SIZES, str(chunk_images)), b"\n", ownership.never)

    def added_chunk_sizes(self) -> list[int]:
        """Returns the chunk sizes that resumed jobs have used besides the one in dataset.json."""
        names = (url.rpartition("/")[2] for url in storage.list_folder(storage.join(self.url, CHUNK_SIZES)))
        return [int(name) for name in names if name.isdecimal() and int(name)]

    def take_up(self, *, retry: bool = False) -> Manifest:
        """Returns an index of the inputs that earlier runs processed, and adds any missing units to the manifest.

        Units can be missing after a kill. `retry` clears the quarantine, so that its units are tried again. Units that
        were quarantined through no fault of their input are always retried.
        """
        if retry:
            ownership.delete_all(self.quarantine_urls(), ownership.proven)
        return Manifest(rows=self._updated_rows())

    def read_manifest(self, *, retry: bool = False) -> Manifest:
        """Returns the index that `take_up` would, and writes nothing."""
        folders = self._folders(has_quarantine=not retry)
        return Manifest(rows=chain(self._known_rows(folders), self._new_rows(folders, deletes=False)))

    def lost_shards(self) -> set[str]:
        """Returns the units whose shards something other than gwm has deleted. Ask only while no job is running."""
        return manifest.units_apart_from(self.url, (unit_of(url) for url, _ in self.shard_sizes()))

    def rewrite_manifest(self) -> None:
        """Compacts the manifest (the index of finished work) into one file, dropping the rows of deleted work units."""
        deque(self._updated_rows(merges=True), maxlen=0)

    def _updated_rows(self, *, merges: bool = False) -> Iterator[pa.RecordBatch]:
        """Yields a manifest row per done, skipped or failed work unit. Also completes and compacts the manifest."""
        parts = manifest.list_parts(self.url)
        folders = self._folders()
        merges |= len(parts) > manifest.MAX_PARTS
        with ExitStack() as stack:
            new_part = cache(lambda: stack.enter_context(manifest.new_part(self.url)))
            for rows in self._known_rows(folders, parts):
                if merges:
                    new_part()(rows)
                yield rows
            for rows in self._new_rows(folders):
                new_part()(rows)
                yield rows
        manifest.delete_parts(parts if merges else ())

    def _folders(self, *, has_quarantine: bool = True) -> list[ListedUnits]:
        """Lists the done, the skipped and the failed work units."""
        urls = self.quarantine_urls() if has_quarantine else ()
        failed = ((url, 0) for url in urls if url == self.quarantine_url(unit_of(url)))
        return [*map(ListedUnits, (self.shard_sizes(), self.shard_sizes(SKIPPED), failed))]

    def _new_rows(self, folders: Sequence[ListedUnits], *, deletes: bool = True) -> Iterator[pa.RecordBatch]:
        """Yields manifest rows for the files of `_folders` that `_known_rows` has had none for."""
        shards, skipped, quarantine = folders
        urls = (self.quarantine_url(unit) for unit, _ in quarantine.unclaimed())
        records = in_order(partial(_read_record, deletes=deletes), urls)
        new = chain(self._read_shards(shards), self._read_shards(skipped, SKIPPED), records)
        yield from manifest.batches_of(filter(None, new))

    def _read_shards(self, listed: ListedUnits, folder: str = "shards") -> Iterator[ShardEntry]:
        """Yields manifest rows for shards that the manifest lacks, from their footers. A kill can leave many."""
        if total := listed.num_unclaimed:
            files = ((self.shard_url(unit, folder), num_bytes) for unit, num_bytes in listed.unclaimed())
            with Progress("list of shards", unit="shards", total=total) as progress:
                for entry in in_order(lambda file: manifest.read_shard_entry(*file), files):
                    if entry is not None:
                        yield entry
                    progress.advance()

    def _known_rows(
        self, folders: Sequence[ListedUnits], parts: Mapping[str, int] | None = None
    ) -> Iterator[pa.RecordBatch]:
        """Yields the newest manifest row for each of the listed files."""
        for rows in manifest.newest_rows(self.url, parts) if any(len(each.units) for each in folders) else ():
            is_known = np.any([each.claim(rows) >= 0 for each in folders], 0)
            if is_known.any():
                yield rows.filter(is_known)

    def rows(self, folder: str = "shards") -> Iterator[pa.RecordBatch]:
        """Yields a manifest row per existing shard, unordered. Only shards missing from the manifest are read."""
        listed = ListedUnits(self.shard_sizes(folder))
        yield from self._known_rows([listed])
        yield from manifest.batches_of(self._read_shards(listed, folder))

    def entries(self) -> list[ShardEntry]:
        """Returns each shard's manifest row, sorted by unit ID. For millions, `table` needs a tenth of the memory."""
        return sorted(
            chain.from_iterable(map(manifest.entries_of, self.rows())), key=lambda entry: entry.unit
        )

    def table(self) -> ShardTable:
        """Returns each shard's manifest row, sorted by unit ID, in compact Arrow columns."""
        return ShardTable(self.rows(), by_unit=True)

    def skipped(self) -> Sequence[ShardEntry]:
        """Returns the manifest row of each unit of work that had nothing to compute."""
        return ShardTable(self.rows(SKIPPED), by_unit=True)

    def index(self) -> ShardIndex:
        """Returns a compact index of the shards, with only the fields that training needs."""
        listed, sources = ListedUnits(self.shard_sizes()), dict[str, int]()
        values = np.zeros(len(listed.units), INDEXED)
        values["num_bytes"], values["video"] = listed.sizes, -1
        known = manifest.newest_rows(self.url) if len(values) else ()
        for rows in chain(known, manifest.batches_of(self._read_shards(listed))):
            places = listed.claim(rows)
            rows, places = rows.filter(places >= 0), places[places >= 0]
            values["num_rows"][places] = rows["num_rows"].to_numpy()
            values["video"][places] = [
                sources.setdefault(name, len(sources)) for name in rows["source"].to_pylist()
            ]
        is_ours = values["video"] >= 0
        return ShardIndex(listed.units[is_ours], values[is_ours], [*sources])

    def video_entries(self) -> dict[str, ShardEntry]:
        """Returns one manifest row of each video that has a shard, by name; if possible, one with a `video_digest`."""
        found: dict[str, ShardEntry] = {}
        for rows in self.rows():
            places = {name: place for place, name in enumerate(rows["source"].to_pylist())}
            new = [
                place for name, place in places.items() if not (name in found and found[name].video_digest)
            ]
            found |= {
                e.source: e for e in manifest.entries_of(rows.take(np.array(new, np.int64))) if e.is_video
            }
        return found

    def video_contents(self) -> dict[str, bytes | None]:
        """Returns the `ShardEntry.content` of each video that has a shard, by name, as `recordings_of` takes it."""
        return {name: entry.content for name, entry in self.video_entries().items()}

    def remove(self, inputs: Mapping[str, Collection[int] | None], known: Manifest | None = None) -> None:
        """Removes inputs from the output. `inputs` maps units to the hashes of image names, or to None for all.

        A shard that keeps some rows is rewritten atomically, so these are never missing. `known` gives their stamps.
        """
        with ThreadPoolExecutor(READERS) as threads:
            left = filter(None, threads.map(self._remove, inputs.keys(), inputs.values()))
            manifest.write_part(self.url, [*(left if known is None else map(known.stamped, left))])

    def record_stamps(self, known: Manifest, sizes: Mapping[str, int]) -> None:
        """Saves the new storage versions of files that were only copied or touched, so reruns need not reread them.

        `sizes` has the size of each shard with such files, by its unit ID.
        """
        sizes, writer = {**sizes}, manifest.PartWriter(self.url)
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

    def forget_stamps(self) -> None:
        """Forgets the storage versions of all inputs, which say nothing of the copies in another place."""
        writer = manifest.PartWriter(self.url)
        for rows in self._known_rows(self._folders()):
            for entry in manifest.entries_of(rows):
                checksums = manifest.encode_checksums(entry.versions)
                writer.add(replace(entry, versions=manifest.decode_checksums(checksums)))
        writer.write()

    def read_shard(self, unit: str, columns: Sequence[str] | None = None) -> pa.Table:
        """Reads a shard of this output, by default all its columns. Raises GwmError if it is damaged.

        Export and evaluation may get untrusted shards, so they use the sandboxed `read_columns` instead.
        """
        with self.open_shard(unit) as file:
            return file.read(columns, use_threads=False)

    @contextmanager
    def open_shard(self, unit: str) -> Iterator[pq.ParquetFile]:
        """Yields a shard of this output as an open Parquet file. Raises GwmError if it proves to be damaged."""
        url = self.shard_url(unit)
        try:
            with storage.open_read(url) as file:
                yield pq.ParquetFile(file)
        except (pa.ArrowException, OSError) as error:
            if getattr(error, "errno", None):  # Arrow's OSError for a damaged page has none
                raise
            raise GwmError(f"{url} is damaged: gwm verify --repair removes it.") from error

    def photographs_in(self, entry: ShardEntry) -> list[str]:
        """Returns the names of the images whose masks a shard holds; empty for a quarantined unit."""
        if not entry.num_rows:
            return []
        return [*map(str, self.read_shard(entry.unit, ["source"])["source"].to_pylist())]

    def _remove(self, unit: str, names: Collection[int] | None) -> ShardEntry | None:
        """Deletes inputs from a work unit. Returns its new manifest row (blank if deleted), or None if unchanged."""
        gone = ShardEntry(unit=unit, source="")
        if names is None:
            urls = [self.shard_url(unit), self.quarantine_url(unit), self.shard_url(unit, SKIPPED)]
            ownership.delete_all(urls, ownership.proven)
            return gone
        if not storage.exists(self.shard_url(unit)):
            return None
        table = self.read_shard(unit)
        is_kept = [manifest.name_hash(source) not in names for source in table["source"].to_pylist()]
        if not any(is_kept):
            ownership.delete(self.shard_url(unit), ownership.proven)
            return gone
        return None if all(is_kept) else self.write_shard(unit, with_rows(table, is_kept))

    def quarantine_urls(self) -> list[str]:
        """Lists the failure reports, without any files that a user has put beside them."""
        urls = storage.list_folder(storage.join(self.url, "quarantine"))
        return [url for url in urls if re.fullmatch(FAILURE_REPORT, posixpath.basename(url))]

    def is_done(self, unit: str) -> bool:
        """Whether a unit of work is finished, which means that its Parquet shard exists."""
        return storage.exists(self.shard_url(unit))

    def is_quarantined(self, unit: str) -> bool:
        """Whether a unit of work is recorded as failed in the `quarantine/` folder."""
        return storage.exists(self.quarantine_url(unit))

    def write_shard(self, unit: str, table: pa.Table, **parquet_options: Any) -> ShardEntry:
        """Atomically writes a work unit's Parquet shard; returns its manifest row. Equal tables give equal bytes.

        Every page has a checksum, so damage is detected even in a shard that the manifest does not list. The table's
        schema metadata must name its `source`, and its inputs as `manifest.shard_metadata` does.
        """
        options = {"compression": "zstd", "write_page_checksum": True} | parquet_options
        data = manifest.parquet_bytes(table, **options)
        ownership.write_bytes(self.shard_url(unit), data, ownership.proven)
        return shard_entry(unit, data)

    def skip(self, entry: ShardEntry, reason: str) -> ShardEntry:
        """Records that a unit has nothing to compute, and why."""
        metadata = manifest.shard_metadata(entry.keys, entry.video_units, entry.versions) | {
            "source": entry.source,
            "reason": reason,
        }
        data = manifest.parquet_bytes(pa.schema({"source": pa.string()}, metadata).empty_table())
        ownership.write_bytes(self.shard_url(entry.unit, SKIPPED), data, ownership.proven)
        return shard_entry(entry.unit, data)

    def quarantine(
        self, entry: ShardEntry, *, stage: str, reason: str, traceback: str = "", attempts: int = 1
    ) -> None:
        """Writes a JSON file to `quarantine/` that says that a unit of work failed, and why."""
        record = {"unit": entry.unit, "source": entry.source, "stage": stage, "attempts": attempts}
        record |= {"reason": reason, "traceback": traceback}
        record |= {"inputs": base64.b64encode(entry.keys).decode(), "video_units": entry.video_units}
        record |= {"checksums": manifest.encode_checksums(entry.versions)} if entry.versions else {}
        text = json.dumps(public_values(record), indent=1, sort_keys=True) + "\n"
        ownership.write_bytes(self.quarantine_url(entry.unit), text.encode(), ownership.proven)

    def shards(self) -> Iterator[str]:
        """URLs of all shards, sorted by name. Other Parquet files among them, such as an export, are left out."""
        for url, num_bytes in self.shard_sizes():
            if manifest.is_unit(unit_of(url)) or manifest.read_shard_entry(url, num_bytes):
                yield url

    def shard_sizes(self, folder: str = "shards") -> Iterator[tuple[str, int]]:
        """URLs of all shards with their sizes in bytes, sorted by name."""
        root = storage.absolute(storage.join(self.url, folder))
        for url, num_bytes in storage.list_file_sizes(root):
            if url.endswith(".parquet") and "/" not in url[len(root) + 1 :]:
                yield url, num_bytes

    def quarantined(self) -> list[dict[str, Any]]:
        """Returns the parsed JSON failure reports in the `quarantine/` folder, sorted by unit ID."""
        return [storage.read_json(url) for url in self.quarantine_urls()]


def _recorded(url: str, record: DatasetRecord) -> Dataset:
    return Dataset(url=storage.absolute(url), root=record.root, naming=record.naming, record=record)


def check_writable(url: str) -> None:
    """Raises GwmError if `url` is a Hugging Face repository, which cannot be an output."""
    if url.startswith("hf://") and not url.startswith("hf://buckets/"):
        raise GwmError(
            f"{url} cannot be an output, because a repository accepts only a few hundred files an hour: choose a "
            "folder or a bucket."
        )


def quarantine_entry(record: Mapping[str, Any]) -> ShardEntry:
    """Converts the JSON failure report of a work unit, as `Dataset.quarantine` wrote it, to a manifest row."""
    return ShardEntry(
        unit=str(record["unit"]),
        source=str(record["source"]),
        keys=base64.b64decode(record["inputs"]),
        video_units=int(record["video_units"]),
        versions=manifest.decode_checksums(record.get("checksums", "")),
    )


def _read_record(url: str, *, deletes: bool = True) -> ShardEntry | None:
    """Reads a failure report as a manifest row. Deletes it and returns None if damaged or not the input's fault."""
    with suppress(ValueError, KeyError, TypeError, RecursionError):
        record = storage.read_json(url)
        if OWN_FAULT in record["traceback"]:
            return quarantine_entry(record)
    if deletes:
        ownership.delete(url, ownership.proven)
    return None


def own_column(output: Dataset, name: str) -> str:
    """Returns an output column's name, such as `box`, with `OWN_PREFIX` if a user's column already has that name."""
    return OWN_PREFIX + name if name in dict(output.record.kept_types) else name
