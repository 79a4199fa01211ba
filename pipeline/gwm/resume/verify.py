"""`gwm verify`: checks every file of a dataset, and compares every shard with the manifest."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import PurePosixPath
from typing import Literal

import pyarrow as pa
import pyarrow.parquet as pq

from gwm.common.console import Progress, print_result
from gwm.common.errors import GwmError
from gwm.formats import layouts, manifest, ownership
from gwm.formats.dataset import Dataset
from gwm.formats.input_index import Manifest
from gwm.formats.manifest import READERS, ShardEntry, is_unit, shard_entry, unit_of
from gwm.formats.side_files import PATHS, SIDE_FILES, SideFiles
from gwm.io import storage
from gwm.io.listing import in_order
from gwm_model.errors import first_line

COMMANDS = {"flow": "gwm prepare", "masks": "gwm segment"}
OURS = re.compile(
    r"ledger/checked(-tiffs)?/[0-9a-f]+|dataset\.json|ledger/[^/]+\.parquet"
    r"|(summary|progress)[-\w]*\.json|(shards|skipped)/[^/]+\.parquet"
    r"|quarantine/[^/]+\.json|mlflow\.db(-\w+)?|mlflow_artifacts/.+|report\.html|(model|models)/.+|.+\.(png|mp4|mov)"
    r"|(.*/)?\.gwm_(export|replaced|files).*"
    rf"|to_correct\.txt|(object-limit|unfamiliar-images)/[^/]+|chunk-sizes/\d+|(validation|regions)\.json|{PATHS.pattern}"
)
"""Paths that gwm writes into a dataset."""
ABANDONED_AFTER_S = 600.0
"""A temporary file older than this is abandoned: writing one takes only seconds."""
QUARANTINE_KEYS = frozenset({"unit", "source", "stage", "reason", "traceback", "attempts", "inputs"})


@dataclass(frozen=True, slots=True)
class Problem:
    """A damaged, missing or unexpected file in a dataset, and how to repair it."""

    url: str
    reason: str
    remedy: Literal["remove", "rewrite the manifest", "none"] = "none"
    """What a repair does. It removes only gwm's own bad files, which a rerun writes again or nothing needs."""


def verify(url: str, *, repair: bool = False) -> list[str]:
    """Prints a line for each problem in a dataset, and returns those that remain.

    Without any, or with `repair`, the manifest is rewritten. `repair` also removes gwm's own bad files, and leaves
    alone what gwm did not write. Raises GwmError if `url` is not a dataset of shards.
    """
    if (dataset := Dataset.found(url)) is None:
        raise GwmError(f"{storage.absolute(url)} is not a dataset: it has no dataset.json.")
    if (kind := dataset.record.kind) not in COMMANDS:
        raise GwmError(f"{dataset.url} is a {kind}, not a dataset of shards.")
    parts = manifest.part_urls(dataset.url)
    expected, problems = _expected(parts)
    entries: list[ShardEntry] = []
    with Progress("check", unit="shards", total=len(expected) or None) as progress:
        for shard_url, found in in_order(lambda shard: (shard, _examine(shard)), dataset.shards(), READERS):
            listed = expected.pop(unit_of(shard_url), [])
            problem = _shard_problem(shard_url, listed, found)
            if problem is not None:
                problems.append(problem)
            if isinstance(found, ShardEntry) and (
                problem is None or problem.remedy == "rewrite the manifest"
            ):
                stamped = (each.versions for each in reversed(listed) if each.sha256 in ("", found.sha256))
                entries.append(replace(found, versions=next(stamped, found.versions)))
            progress.advance()
    missing = "missing, though the manifest lists it"
    problems += [Problem(dataset.shard_url(unit), missing, "rewrite the manifest") for unit in expected]
    problems += [
        *_doubles(dataset, entries, COMMANDS[kind]),
        *_bad_records(dataset),
        *(Problem(*each, "remove") for each in SideFiles(dataset).problems({e.source for e in entries})),
        *_foreign_files(dataset),
        *_abandoned_files(dataset),
    ]
    for problem in problems:
        print_result(f"{problem.url}: {problem.reason}\n")
    if repair:
        problems = _repair(dataset, problems)
    if repair or not problems:
        manifest.replace_parts(dataset.url, parts, entries)
        totals = manifest.totals(entries)
        counts = f"{totals.num_shards} shards, {totals.num_rows} rows, {totals.num_bytes} bytes"
        state = "all well" if not problems else f"{len(problems)} files that are not gwm's left alone"
        print_result(f"{url}: {counts}, {state}\n")
        if repair:
            print_result(f"Run the same `{COMMANDS[kind]}` again to recompute what is missing.\n")
    return [f"{problem.url}: {problem.reason}" for problem in problems]


def _repair(dataset: Dataset, problems: list[Problem]) -> list[Problem]:
    """Deletes gwm's own files whose remedy is removal, and returns the problems that remain."""
    remaining = []
    for problem in problems:
        if problem.remedy == "remove" and ownership.delete(problem.url, partial(_has_own_name, dataset)):
            print_result(f"{problem.url}: removed\n")
        elif problem.remedy != "rewrite the manifest":
            remaining.append(problem)
    return remaining


def _has_own_name(dataset: Dataset, url: str) -> bool:
    """Whether gwm has computed a file's name for this dataset, and not for another output inside its folder."""
    path = PurePosixPath(storage.relative(url, dataset.url))
    if ownership.HALF_WRITTEN.fullmatch(path.name):
        folders = [folder for folder in path.parents[:-1] if str(folder) != "model"]
        return not storage.existing(
            storage.join(dataset.url, str(folder), ownership.RECORD) for folder in folders
        )
    return layouts.MASKS.has_computed_name(str(path)) or SIDE_FILES.has_computed_name(str(path))


def _expected(parts: Sequence[str]) -> tuple[dict[str, list[ShardEntry]], list[Problem]]:
    """Reads the manifest: returns what it says about each shard, and a `Problem` for each of its unreadable files.

    A shard may have several valid entries: two jobs that computed a unit at once on GPUs wrote different bytes.
    """
    expected: dict[str, list[ShardEntry]] = {}
    problems = []
    for part in parts:
        entries = manifest.read_part(part)
        if entries is None:
            problems.append(Problem(part, "damaged", "remove"))
        for entry in entries or ():
            if entry.num_rows:
                expected.setdefault(entry.unit, []).append(entry)
            else:  # it was removed since, went into quarantine or was skipped
                expected.pop(entry.unit, None)
    return expected, problems


def _doubles(dataset: Dataset, entries: Sequence[ShardEntry], command: str) -> Iterator[Problem]:
    """Yields a problem for each shard with inputs that another shard also holds, as after two concurrent jobs."""
    for entry, num_inputs in Manifest(entries).doubles():
        what = "an input" if num_inputs == 1 else f"{num_inputs} inputs"
        yield Problem(
            dataset.shard_url(entry.unit), f"holds {what} that another shard holds too: {command} removes it"
        )


def _examine(shard_url: str) -> ShardEntry | str:
    """Reads a whole shard. Returns a manifest row made from it, or a message if it is damaged."""
    data = storage.read_bytes(shard_url)
    try:
        entry = shard_entry(unit_of(shard_url), data)
        with pq.ParquetFile(pa.BufferReader(data), page_checksum_verification=True) as file:
            rows_read = sum(batch.num_rows for batch in file.iter_batches())
    except (pa.ArrowException, OSError, UnicodeDecodeError) as error:
        return f"cannot be read ({first_line(error)})"
    if rows_read != entry.num_rows:
        return f"has {rows_read} rows, though its footer says {entry.num_rows}"
    return entry


def _shard_problem(shard_url: str, listed: Sequence[ShardEntry], found: ShardEntry | str) -> Problem | None:
    if isinstance(found, str):
        return Problem(shard_url, found, "remove" if listed or is_unit(unit_of(shard_url)) else "none")
    if not listed:
        # Our shards name their source; any other Parquet file is somebody's.
        return None if found.source else Problem(shard_url, "not a shard of gwm")
    if any(found == replace(entry, sha256=entry.sha256 or found.sha256) for entry in listed):
        return None
    is_same = any(entry.sha256 == found.sha256 for entry in listed)
    return Problem(shard_url, _difference(listed[-1], found), "rewrite the manifest" if is_same else "remove")


def _difference(listed: ShardEntry, found: ShardEntry) -> str:
    if listed.num_bytes != found.num_bytes:
        return f"has {found.num_bytes} bytes, the manifest says {listed.num_bytes}"
    if listed.num_rows != found.num_rows:
        return f"has {found.num_rows} rows, the manifest says {listed.num_rows}"
    if listed.source != found.source:
        return f"belongs to {found.source}, the manifest says {listed.source}"
    return "its content changed: the SHA-256 differs from the manifest's"


def _bad_records(dataset: Dataset) -> Iterator[Problem]:
    """Yields a `Problem` for each malformed failure report in the quarantine folder. Removing one allows a retry."""
    for url in storage.list_files(storage.join(dataset.url, "quarantine")):
        try:
            record = storage.read_json(url)
        except ValueError:
            record = None
        if url.endswith(".json") and not (isinstance(record, dict) and record.keys() >= QUARANTINE_KEYS):
            yield Problem(url, "not a record of quarantine", "remove")


def _foreign_files(dataset: Dataset) -> Iterator[Problem]:
    for url in storage.list_files(dataset.url):
        if not OURS.fullmatch(storage.relative(url, dataset.url)):
            yield Problem(url, "not a file of gwm")


def _abandoned_files(dataset: Dataset) -> Iterator[Problem]:
    for url in storage.list_temporary_files(dataset.url, older_than_s=ABANDONED_AFTER_S):
        yield Problem(url, "left by a run that was killed while writing", "remove")
