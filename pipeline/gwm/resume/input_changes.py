"""Finds the inputs that have changed since masks or flow were made of them, so that no outdated result is used.

An output is a dataset of masks or flow. Its manifest lists the inputs of each shard, with their sizes and checksums.
A shard is identified by the ID of its unit of work.
"""

import logging
import threading
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import chain, islice
from typing import Literal, NamedTuple

import numpy as np

from gwm.common.console import LOGGER, REFUSED, Progress, counted, printable
from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits
from gwm.formats.dataset import MADE_BY, Dataset, quarantine_entry
from gwm.formats.input_index import Manifest
from gwm.formats.input_lists import is_stored_list
from gwm.formats.manifest import KEY, VERSION, ShardEntry, entries_of, name_hash
from gwm.formats.masks import MaskRow
from gwm.formats.originals import Inputs
from gwm.formats.repeats import repeated_images, surplus_shards
from gwm.inputs.checksums import UNKNOWN, UNLISTED
from gwm.inputs.files import present, with_size
from gwm.inputs.kinds import MISSING, Source, is_web, suffix_of
from gwm.inputs.search import input_root
from gwm.inputs.sources import find_images, find_videos
from gwm.inputs.tables import LIST_SUFFIXES, read_columns
from gwm.io import storage
from gwm.io.listing import in_order
from gwm.resume.comparison import ResultMatcher, was_video
from gwm.resume.rewritten import RewrittenInputs

Change = Literal["replaced", "deleted", "moved", "repeated", "unlisted", "renamed", "unchosen"]
"""What has happened to an input. With "unchosen", nothing has, but the user has selected other inputs to export."""
CAUSES: Mapping[Change, str] = {
    "replaced": "changed since",
    "deleted": "deleted or moved since",
    "moved": "moved, and processed again under the new name",
    "repeated": "processed twice",
    "unlisted": "taken off the list since",
    "renamed": "given another key since",
}
"""The words for each change in a message, after "was" or "were"."""
INPUTS_PER_BATCH = 4096
"""This many listed inputs are compared with the manifest at a time."""


@dataclass(slots=True)
class InputChanges:
    """What has happened to the inputs of an output."""

    output: Dataset
    spec: str
    """The path, pattern or list file in which the inputs were looked for."""
    is_listed: bool = False
    """False if the inputs cannot be listed there, as on another machine. Nothing is known of them then."""
    by_unit: dict[str, dict[str, Change]] = field(default_factory=dict)
    """For each shard with changed inputs, their changes by their names. An archive is one input."""
    has_unchanged: bool = False
    """Whether at least one result is still up to date."""
    videos: list[Source] = field(default_factory=list)
    """The videos and archives that exist now."""
    num_new: int = 0
    """The number of inputs that no run has processed."""
    first_new: str = ""
    """The name of the first of those."""

    def of(self, unit: str, source: str) -> Change | None:
        """Returns the change of an image or video in a shard, or of the archive that holds it; None if it has none."""
        if not (shard_changes := self.by_unit.get(unit)):
            return None
        for name in name_and_parents(source):
            if name in shard_changes:
                return shard_changes[name]
        return None

    def sentence(self, change: Change, consequence: str) -> str:
        """Returns a message about the inputs with this change, its consequence and the remedy; empty without any."""
        names = set[str]()
        for shard_changes in self.by_unit.values():
            names.update(name for name in shard_changes if shard_changes[name] == change)
        if not names:
            return ""
        remedy = f"rerun {self._command}"
        if self.output.record.is_closed:
            remedy += " with a new output"
        elif change in ("deleted", "moved", "unlisted"):
            can_prune = not (self.output.record.has_other_inputs and suffix_of(self.spec) in LIST_SUFFIXES)
            remedy += " with prune=true" if can_prune else " with a new output"
        return (
            f"{counted(len(names), 'input')} of {self.output.url}, such as {printable(min(names))}, "
            f"{'was' if len(names) == 1 else 'were'} {CAUSES[change]}, {consequence}: {remedy}."
        )

    def sentence_of_new(self) -> str:
        """Returns a message about the inputs that have no results yet, with the remedy; empty without any."""
        if not self.num_new:
            return ""
        return (
            f"{self.output.url} lacks {counted(self.num_new, 'new input')} of {self.spec}, such as "
            f"{printable(self.first_new)}: rerun {self._command}."
        )

    @property
    def _command(self) -> str:
        """Returns the words by which messages name the command that made the output."""
        return f"its {MADE_BY[self.output.record.kind][1]} command"


def name_and_parents(name: str) -> list[str]:
    """Returns a path and its parents, longest first: a/b/c, a/b and a. A parent may be a video or an archive."""
    parts = name.split("/")
    return ["/".join(parts[:count]) for count in range(len(parts), 0, -1)]


def find_changes(
    output: Dataset,
    images: str | None,
    limits: DecodeLimits,
    *,
    with_keys: bool = False,
    only: Collection[str] = (),
) -> InputChanges:
    """Compares an output with its inputs as they are now, and writes nothing.

    A file is read only if its folder's listing cannot tell whether it has changed. Inputs on the web count as
    unchanged. If the inputs cannot be listed, the result has only repeated ones, and its `is_listed` is false.

    Args:
        output: a dataset of masks or flow.
        images: where the inputs are now; by default, where the output read them.
        limits: the options for reading them.
        with_keys: whether to also compare the masks' column `key` with the keys that a list gives now.
        only: the names of the inputs to compare; by default, all are listed and compared.
    """
    spec = images or output.record.inputs
    changes = InputChanges(output, spec)
    with suppress(GwmError):  # whoever reads a damaged shard reports it
        manifest = Manifest(rows=output.rows())
        if spec:  # an empty path would be the working directory
            with suppress(GwmError, UnitError):
                rewritten = RewrittenInputs(manifest, copied="keys" if with_keys and not only else "nothing")
                search = _ChangeSearch(output, rewritten, spec, output.record.list_options(limits))
                changes = search.compare_named(only) if only else search.compare_all()
        _mark_repeated(changes, manifest)
    return changes


def _mark_repeated(changes: InputChanges, manifest: Manifest) -> None:
    """Marks the results that another shard has too, which is known even if their inputs are gone."""
    output = changes.output
    repeated = repeated_images(output, manifest)
    repeated |= {entry.unit: {entry.input_name} for entry in surplus_shards(output, manifest)}
    replaced = {name for own in changes.by_unit.values() for name in own if own[name] == "replaced"}
    for unit, names in repeated.items():
        for name in names - replaced:
            changes.by_unit.setdefault(unit, {})[name] = "repeated"


@contextmanager
def without_log_messages() -> Iterator[None]:
    """Suppresses this thread's log messages, since those of a listing advise options that only the jobs take."""
    thread = threading.get_ident()

    def is_from_another_thread(record: logging.LogRecord) -> bool:
        return record.thread != thread

    LOGGER.addFilter(is_from_another_thread)
    try:
        yield
    finally:
        LOGGER.removeFilter(is_from_another_thread)


class _Content(NamedTuple):
    """What identifies a file's content, whatever its name."""

    size_bytes: int
    checksum: int


class _ChangeSearch:
    """Compares inputs with an output's manifest. Unlike a rerun, it also looks at files that no listing shows."""

    def __init__(self, output: Dataset, rewritten: RewrittenInputs, spec: str, limits: DecodeLimits) -> None:
        self._output = output
        self._spec = spec
        self._limits = limits
        self._rewritten = rewritten
        self._manifest = rewritten.manifest
        self._changes = InputChanges(output, spec, is_listed=True)
        self._root = output.root_for(spec) or input_root(spec)
        self._comparison = ResultMatcher(rewritten, self._root)

    def compare_all(self) -> InputChanges:
        """Lists all inputs, and returns their changes. Raises GwmError if they cannot be listed."""
        sources = self._list_inputs()
        with Progress("comparison", unit="inputs") as progress:
            while batch := _next_batch(sources):
                self._changes.videos += [source for source in batch if source.kind != "image"]
                self._compare(batch)
                self._compare_keys()
                progress.advance(len(batch))
        self._compare_unlisted()
        return self._changes

    def compare_named(self, names: Collection[str], if_unchanged: Change | None = None) -> InputChanges:
        """Compares the inputs of these names without a listing, and returns all changes found so far.

        An input whose file is gone is "deleted". One whose file is as it was gets the change `if_unchanged`.
        """
        with without_log_messages():
            inputs = Inputs(self._spec, self._limits, self._root)
        urls = {name: inputs.frame_list([MaskRow(source=name)]).urls[0] for name in names}
        sources = [Source(url=url, name=name, kind="video") for name, url in urls.items()]
        allowed = [source for source in sources if not source.url.startswith(REFUSED)]
        existing_names = self._compare(allowed, if_unchanged)
        for name in urls.keys() - existing_names:
            for unit in self._manifest.find(name, None):
                if not unit.has_error:
                    self._record(name, unit.entry, "deleted")
        return self._changes

    def _list_inputs(self) -> Iterator[Source]:
        """Lists the inputs in the same way as the job that made the output."""
        record = self._output.record
        kept_columns = [name for name, _ in record.kept_types]  # an input's stamp covers their values
        find = find_videos if record.kind == "flow" else partial(find_images, keep_columns=kept_columns)
        return find(
            self._spec,
            self._root,
            frames=partial(was_video, self._manifest, self._root),
            archives=True,
            limits=self._limits,
        )

    def _compare_unlisted(self) -> None:
        """Looks for the inputs that have results, but that the listing did not show.

        Such an input may still exist, because another run into the same output may have named it. It then counts as
        "unlisted" only if the inputs come from a list file, or if no run has named other inputs than these. An earlier
        version may have listed or named inputs differently, so no input of a closed output does.
        """
        names_by_shard = in_order(lambda pair: self._input_names(*pair), self._comparison.not_found())
        names = dict.fromkeys(chain.from_iterable(names_by_shard))
        if not names:
            return
        record = self._output.record
        is_only_listing = not record.has_other_inputs and record.is_made_of(self._spec)
        is_list_file = suffix_of(self._spec) in LIST_SUFFIXES and not is_stored_list(self._spec)
        is_unlisted = (is_only_listing or is_list_file) and not record.is_closed
        self.compare_named(names, "unlisted" if is_unlisted else None)
        self._mark_moved()

    def _compare(self, sources: Iterable[Source], if_unchanged: Change | None = None) -> set[str]:
        """Records the changes of these inputs, counts the new ones, and returns the names of those that exist."""
        existing = []
        to_look_up = []
        for source in sources:
            if _has_file_details(source) or not self._manifest.knows(source.name):
                existing.append(source)
            else:
                to_look_up.append(source)
        existing += filter(None, in_order(_with_file_details, to_look_up))
        unchanged_images, others = self._comparison.sift(existing)
        self._changes.has_unchanged |= len(unchanged_images) > 0
        for source in others:
            self._compare_results(source, if_unchanged)
        return {source.name for source in existing}

    def _compare_results(self, source: Source, if_unchanged: Change | None) -> None:
        """Records for each shard of one input whether it is outdated, or else counts the input as new."""
        results = self._comparison.results_of(source)
        for unit, outdated in results:
            self._record(source.name, unit.entry, outdated or if_unchanged)
        if any(not outdated for _, outdated in results):
            # The frames of a folder may also have been read as still images. The video's masks are the ones to use.
            for name, entry in self._comparison.stills_in(source):
                self._record(name, entry, "repeated")
        elif not results and self._is_new(source):
            self._changes.num_new += 1
            self._changes.first_new = self._changes.first_new or source.name

    def _compare_keys(self) -> None:
        """Marks the inputs of the latest batch as "renamed" if their list gives another key than their shard has."""
        for entry, sources in self._rewritten.take_described():
            url = self._output.shard_url(entry.unit)
            columns = read_columns(url, ["source", "key"], self._limits, optional=["key"])
            stored_keys = dict(zip(columns["source"], columns["key"], strict=True))
            for source in sources:
                if stored_keys.get(source.name) not in (None, source.key):
                    self._record(source.name, entry, "renamed")

    def _record(self, name: str, entry: ShardEntry, change: Change | None) -> None:
        """Records the change of an input in a shard, unless it has one already. None means that it is unchanged."""
        if change:
            self._changes.by_unit.setdefault(entry.unit, {}).setdefault(name, change)
        else:
            self._changes.has_unchanged = True

    def _is_new(self, source: Source) -> bool:
        """Returns whether a rerun would process an input without a shard: it has neither failed nor was it skipped."""
        return not self._output.record.is_closed and not self._skipped_or_failed.knows(source.name)

    @cached_property
    def _skipped_or_failed(self) -> Manifest:
        """Builds an index of the inputs that the job skipped or put into quarantine."""
        failed: list[ShardEntry] = []
        with suppress(ValueError, KeyError, TypeError, RecursionError):  # the job repairs a damaged record
            failed += map(quarantine_entry, self._output.quarantined())
        return Manifest(chain(self._output.skipped(), failed))

    def _input_names(self, entry: ShardEntry, name_hashes: set[int]) -> list[str]:
        """Returns the names of a shard's inputs that have these hashes. A video's or archive's shard has one input."""
        if entry.video_units:
            return [entry.input_name]
        names = read_columns(self._output.shard_url(entry.unit), ["source"], self._limits)["source"]
        return [name for name in names if name_hash(name) in name_hashes]

    def _read_manifest(self) -> Iterator[ShardEntry]:
        """Reads the manifest's entries again, because its index in memory keeps them without their checksums."""
        return chain.from_iterable(map(entries_of, self._output.rows()))

    def _mark_moved(self) -> None:
        """Changes "deleted" to "moved" for each input whose content has a current result under another name."""
        deleted = self._deleted_by_content()
        if not deleted:
            return
        for entry in self._read_manifest():
            changed_hashes = {name_hash(name) for name in self._changes.by_unit.get(entry.unit, ())}
            for hashed_name, content in _contents_of_inputs(entry):
                if hashed_name not in changed_hashes:
                    for unit, name in deleted.pop(content, ()):
                        self._changes.by_unit[unit][name] = "moved"

    def _deleted_by_content(self) -> dict[_Content, list[tuple[str, str]]]:
        """Returns the unit ID and the name of each deleted input, grouped by the content that its file had."""
        deleted: dict[_Content, list[tuple[str, str]]] = {}
        for entry in self._read_manifest():
            shard_changes = self._changes.by_unit.get(entry.unit, {})
            names = {name_hash(name): name for name, change in shard_changes.items() if change == "deleted"}
            if not names:
                continue
            for hashed_name, content in _contents_of_inputs(entry):
                if hashed_name in names:
                    deleted.setdefault(content, []).append((entry.unit, names[hashed_name]))
        return deleted


def _next_batch(sources: Iterator[Source]) -> list[Source]:
    """Takes the next inputs from a listing, without the listing's log messages."""
    with without_log_messages():
        return list(islice(sources, INPUTS_PER_BATCH))


def _with_file_details(source: Source) -> Source | None:
    """Returns an input with the size and version that a listing would give it; None if there is no such file."""
    with suppress(UnitError), present(source.url):
        if not storage.exists(source.url):
            return None
        if source.kind != "image" and storage.is_folder(source.url):
            return with_size(replace(source, kind="frames", version=source.version or UNLISTED))
        file = storage.details(source.url)
        return replace(source, size_bytes=file.size_bytes, version=file.version or UNLISTED)
    return source  # its details cannot be read, and whoever reads its content will report why


def _has_file_details(source: Source) -> bool:
    """Returns whether an input can be compared without asking its storage for a size and a version."""
    is_local_image = source.kind == "image" and source.version not in ("", MISSING)
    return source.size_bytes is not None or is_local_image or is_web(source.url)


def _contents_of_inputs(entry: ShardEntry) -> Iterator[tuple[int, _Content]]:
    """Yields the hash of the name and the content of each input of a shard whose checksum is known."""
    keys = np.frombuffer(entry.keys, KEY).tolist()
    versions = np.frombuffer(entry.versions, VERSION).tolist()
    for (hashed_name, size_bytes), (checksum, _stamp) in zip(keys, versions, strict=False):
        if checksum != UNKNOWN:
            yield hashed_name, _Content(size_bytes, checksum)
