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
from gwm.formats import job_states, layouts, manifest, ownership
from gwm.formats.dataset import Dataset
from gwm.formats.input_index import Manifest
from gwm.formats.manifest import READERS, ShardEntry, is_unit, shard_entry, unit_of
from gwm.formats.side_files import PATHS, SIDE_FILES, SideFiles
from gwm.io import storage
from gwm.io.listing import in_order
from gwm_model.errors import first_line

COMMANDS = {"flow": "gwm prepare", "masks": "gwm segment"}
"""The command that writes each kind of dataset that has shards."""
OURS = re.compile(
    r"ledger/checked(-tiffs|-flow-files)?/[0-9a-f]+|dataset\.json|ledger/[^/]+\.parquet"
    r"|(summary|progress)[-\w]*\.json|(shards|skipped)/[^/]+\.parquet"
    r"|quarantine/[^/]+\.json|mlflow\.db(-\w+)?|mlflow_artifacts/.+|report\.html|(model|models)/.+|.+\.(png|mp4|mov)"
    r"|(.*/)?\.gwm_(export|replaced|files).*"
    rf"|to_correct\.txt|(object-limit|unfamiliar-images)/[^/]+|chunk-sizes/\d+|(validation|regions)\.json|{PATHS.pattern}"
)
"""Paths that gwm writes into a dataset."""
ABANDONED_AFTER_S = 600.0
"""A temporary file older than this is abandoned: writing one takes only seconds."""
MISSING = "missing, though the manifest lists it"
QUARANTINE_KEYS = frozenset({"unit", "source", "stage", "reason", "traceback", "attempts", "inputs"})
"""The keys that every failure report has."""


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
    alone what gwm did not write. A closed output is only checked. Raises GwmError if `url` is no dataset of shards.
    """
    dataset = _open_dataset_of_shards(url)
    if repair:
        dataset.record.check_not_closed(url)
    command = COMMANDS[dataset.record.kind]
    parts = manifest.part_urls(dataset.url)
    entries, problems = _check_shards(dataset, parts)
    problems.extend(_repeated_inputs(dataset, entries, command))
    problems.extend(_bad_failure_reports(dataset))
    problems.extend(_bad_side_files(dataset, entries))
    problems.extend(_foreign_files(dataset))
    problems.extend(_abandoned_files(dataset))
    for problem in problems:
        print_result(f"{problem.url}: {problem.reason}\n")
    if repair:
        if any(map(_costs_results, problems)):
            job_states.reopen(dataset.url)
        problems = _remove_bad_files(dataset, problems)
    if repair or not problems:
        if not dataset.record.is_closed:
            manifest.replace_parts(dataset.url, parts, entries)
        _print_totals(url, entries, len(problems))
    if repair:
        print_result(f"Run the same `{command}` again to recompute what is missing.\n")
    return [f"{problem.url}: {problem.reason}" for problem in problems]


def _open_dataset_of_shards(url: str) -> Dataset:
    """Returns the dataset of flow or masks at a URL. Raises GwmError if there is none."""
    dataset = Dataset.found(url)
    if dataset is None:
        raise GwmError(f"{storage.absolute(url)} is not a dataset: it has no dataset.json.")
    if dataset.record.kind not in COMMANDS:
        raise GwmError(f"{dataset.url} is a {dataset.record.kind}, not a dataset of shards.")
    return dataset


def _check_shards(dataset: Dataset, parts: Sequence[str]) -> tuple[list[ShardEntry], list[Problem]]:
    """Compares all shards with the manifest's files `parts`. Returns a row for each intact shard, and the problems."""
    expected, problems = _read_manifest(parts)
    entries = []
    urls = (url for url, _ in dataset.shard_sizes())
    examined = in_order(lambda url: (url, _examine(url)), urls, READERS)
    with Progress("check", unit="shards", total=len(expected) or None) as progress:
        for shard_url, found in examined:
            listed = expected.pop(unit_of(shard_url), [])
            problem = _shard_problem(shard_url, listed, found)
            if problem is not None:
                problems.append(problem)
            is_intact = problem is None or problem.remedy == "rewrite the manifest"
            if is_intact and isinstance(found, ShardEntry):
                entries.append(_with_listed_versions(found, listed))
            progress.advance()
    problems.extend(Problem(dataset.shard_url(unit), MISSING, "rewrite the manifest") for unit in expected)
    return entries, problems


def _with_listed_versions(found: ShardEntry, listed: Sequence[ShardEntry]) -> ShardEntry:
    """Returns a shard's row with the input versions of its newest row in the manifest, since shards store no stamps."""
    for entry in reversed(listed):
        if entry.sha256 in ("", found.sha256) and entry.keys == found.keys:
            return replace(found, versions=entry.versions)
    return found


def _print_totals(url: str, entries: Sequence[ShardEntry], num_problems: int) -> None:
    """Prints a dataset's size, and how many problems remain."""
    totals = manifest.totals(entries)
    counts = f"{totals.num_shards} shards, {totals.num_rows} rows, {totals.num_bytes} bytes"
    state = f"{num_problems} files that are not gwm's left alone" if num_problems else "all well"
    print_result(f"{url}: {counts}, {state}\n")


def _costs_results(problem: Problem) -> bool:
    """Whether a shard is gone, or will be after the repair."""
    is_shard = PurePosixPath(problem.url).match("shards/*.parquet")
    return problem.reason == MISSING or (is_shard and problem.remedy == "remove")


def _remove_bad_files(dataset: Dataset, problems: list[Problem]) -> list[Problem]:
    """Deletes gwm's own files whose remedy is removal, and returns the problems that a new manifest leaves."""
    remaining = []
    for problem in problems:
        if problem.remedy == "none":
            remaining.append(problem)
        elif problem.remedy == "remove":
            was_deleted = ownership.delete(problem.url, partial(_is_named_by_dataset, dataset))
            if was_deleted:
                print_result(f"{problem.url}: removed\n")
            else:
                remaining.append(problem)
    return remaining


def _is_named_by_dataset(dataset: Dataset, url: str) -> bool:
    """Whether gwm has computed a file's name for this dataset, and not for another output inside its folder."""
    path = PurePosixPath(storage.relative(url, dataset.url))
    if ownership.HALF_WRITTEN.fullmatch(path.name):
        # A subfolder with a dataset.json is another output, except for the model that this one has trained.
        subfolders = [str(folder) for folder in path.parents if str(folder) not in (".", "model")]
        other_records = (storage.join(dataset.url, folder, ownership.RECORD) for folder in subfolders)
        return not storage.existing(other_records)
    return layouts.MASKS.has_computed_name(str(path)) or SIDE_FILES.has_computed_name(str(path))


def _read_manifest(parts: Sequence[str]) -> tuple[dict[str, list[ShardEntry]], list[Problem]]:
    """Reads the manifest: returns what it says about each shard, and a `Problem` for each of its unreadable files.

    A shard may have several valid entries: two jobs that computed a unit at once on GPUs wrote different bytes.
    """
    expected: dict[str, list[ShardEntry]] = {}
    problems = []
    for part in parts:
        entries = manifest.read_part(part)
        if entries is None:
            problems.append(Problem(part, "damaged", "remove"))
            continue
        for entry in entries:
            if entry.num_rows:
                expected.setdefault(entry.unit, []).append(entry)
            else:  # it was removed since, went into quarantine or was skipped
                expected.pop(entry.unit, None)
    return expected, problems


def _repeated_inputs(dataset: Dataset, entries: Sequence[ShardEntry], command: str) -> Iterator[Problem]:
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
    """Returns what is wrong with a shard, or None.

    `listed` has its rows in the manifest. `found` is the row that was made from the file, or why that is unreadable.
    """
    if isinstance(found, str):
        is_from_gwm = bool(listed) or is_unit(unit_of(shard_url))
        return Problem(shard_url, found, "remove" if is_from_gwm else "none")
    if not listed:
        # Our shards name their source; any other Parquet file is somebody's.
        return None if found.source else Problem(shard_url, "not a shard of gwm")
    if any(_describes(entry, found) for entry in listed):
        return None
    reason = _difference(listed[-1], found)
    is_file_unchanged = any(entry.sha256 == found.sha256 for entry in listed)
    return Problem(shard_url, reason, "rewrite the manifest" if is_file_unchanged else "remove")


def _describes(listed: ShardEntry, found: ShardEntry) -> bool:
    """Whether a row of the manifest equals the one made from the shard. After a killed run, it may lack the hash."""
    return found == replace(listed, sha256=listed.sha256 or found.sha256)


def _difference(listed: ShardEntry, found: ShardEntry) -> str:
    """Describes the first difference between a row of the manifest and the one made from the shard."""
    if listed.num_bytes != found.num_bytes:
        return f"has {found.num_bytes} bytes, the manifest says {listed.num_bytes}"
    if listed.num_rows != found.num_rows:
        return f"has {found.num_rows} rows, the manifest says {listed.num_rows}"
    if listed.source != found.source:
        return f"belongs to {found.source}, the manifest says {listed.source}"
    return "its content changed: the SHA-256 differs from the manifest's"


def _bad_failure_reports(dataset: Dataset) -> Iterator[Problem]:
    """Yields a `Problem` for each malformed failure report in the quarantine folder. Removing one allows a retry."""
    for url in storage.list_files(storage.join(dataset.url, "quarantine")):
        try:
            record = storage.read_json(url)
        except ValueError:
            record = None
        is_complete = isinstance(record, dict) and record.keys() >= QUARANTINE_KEYS
        if url.endswith(".json") and not is_complete:
            yield Problem(url, "not a record of quarantine", "remove")


def _bad_side_files(dataset: Dataset, entries: Sequence[ShardEntry]) -> Iterator[Problem]:
    """Yields a `Problem` for each bad file among those that videos have beside their shards, such as tracks."""
    names_with_shards = {entry.source for entry in entries}
    for url, reason in SideFiles(dataset).problems(names_with_shards):
        yield Problem(url, reason, "remove")


def _foreign_files(dataset: Dataset) -> Iterator[Problem]:
    """Yields a `Problem` for each file in the dataset whose path is none that gwm writes."""
    for url in storage.list_files(dataset.url):
        if not OURS.fullmatch(storage.relative(url, dataset.url)):
            yield Problem(url, "not a file of gwm")


def _abandoned_files(dataset: Dataset) -> Iterator[Problem]:
    """Yields a `Problem` for each temporary file that is too old to belong to a running job."""
    for url in storage.list_temporary_files(dataset.url, older_than_s=ABANDONED_AFTER_S):
        yield Problem(url, "left by a run that was killed while writing", "remove")
