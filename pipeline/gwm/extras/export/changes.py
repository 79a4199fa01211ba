"""Finds how the inputs of masks or flow have changed since these were made, so that no old result passes for new."""

import logging
import threading
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import chain, islice
from typing import Literal

import numpy as np

from gwm.common.console import LOGGER, REFUSED, Progress, counted, printable
from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits
from gwm.formats.dataset import MADE_BY, Dataset, quarantine_entry
from gwm.formats.input_index import Ledger
from gwm.formats.manifest import KEY, VERSION, ShardEntry, entries_of, name_hash
from gwm.formats.masks import Inputs, MaskRow
from gwm.inputs.checksums import UNKNOWN, UNLISTED
from gwm.inputs.files import present, with_size
from gwm.inputs.kinds import MISSING, Source, is_web, suffix_of
from gwm.inputs.search import input_root
from gwm.inputs.sources import find_images, find_videos
from gwm.inputs.tables import LIST_SUFFIXES, read_columns
from gwm.inputs.web import public_url
from gwm.io import storage
from gwm.io.listing import in_order
from gwm.resume.comparison import Comparison, was_video

Change = Literal["replaced", "deleted", "moved", "repeated", "unlisted", "renamed", "unchosen"]
CAUSES: Mapping[Change, str] = {
    "replaced": "changed since",
    "deleted": "deleted or moved since",
    "moved": "moved, and processed again under the new name",
    "repeated": "processed twice",
    "unlisted": "taken off the list since",
    "renamed": "given another key since",
}
AT_ONCE = 4096


@dataclass(slots=True)
class InputChanges:
    """What has happened to the inputs of an output."""

    output: Dataset
    spec: str
    """Where the inputs were looked for."""
    is_listed: bool = False
    """False if the inputs cannot be found there, as on another machine. Nothing is known of them then."""
    by_unit: dict[str, dict[str, Change]] = field(default_factory=dict)
    """The changed inputs of each shard, by their names. An archive is one input."""
    has_unchanged: bool = False
    videos: list[Source] = field(default_factory=list)
    """The videos and archives that are there now."""
    num_new: int = 0
    """The inputs that no run has reached."""
    first_new: str = ""

    def of(self, unit: str, source: str) -> Change | None:
        """The change of an image or video of a shard, or of the archive that holds it."""
        if not (own := self.by_unit.get(unit)):
            return None
        return next((own[name] for name in with_parents(source) if name in own), None)

    def sentence(self, change: Change, consequence: str) -> str:
        """Names the inputs with a change, what follows from it, and the remedy; empty if there are none."""
        if not (names := {name for own in self.by_unit.values() for name in own if own[name] == change}):
            return ""
        remedy = f"rerun {self._command}"
        if change in ("deleted", "moved", "unlisted"):
            can_prune = not (self.output.record.is_shared and suffix_of(self.spec) in LIST_SUFFIXES)
            remedy += " with prune=true" if can_prune else " with a new output"
        return (
            f"{counted(len(names), 'input')} of {self.output.url}, such as {printable(min(names))}, "
            f"{'was' if len(names) == 1 else 'were'} {CAUSES[change]}, {consequence}: {remedy}."
        )

    def sentence_of_new(self) -> str:
        """Names the inputs without results, and the remedy; empty if there are none."""
        if not self.num_new:
            return ""
        return (
            f"{self.output.url} lacks {counted(self.num_new, 'new input')} of {self.spec}, such as "
            f"{printable(self.first_new)}: rerun {self._command}."
        )

    @property
    def _command(self) -> str:
        return f"its {MADE_BY[self.output.record.kind][1]} command"


def with_parents(name: str) -> list[str]:
    """Returns a name and those of all that hold it, the longest first: its video, its archive and their folders."""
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
    """Compares an output with its inputs, which are at `images` or where it read them. It writes nothing.

    A folder's files are read only where its listing leaves a doubt. Inputs on the web count as unchanged.
    `with_keys` also compares the keys of masks with those that a list gives now. With the names of `only` some
    inputs, no others are looked at.
    """
    if not (spec := images or output.record.inputs):  # an empty path would be the working directory
        return InputChanges(output, spec)
    with suppress(GwmError, UnitError):
        search = _ChangeSearch(output, spec, output.record.list_options(limits))
        return search.among(only) if only else search.in_listing(with_keys=with_keys)
    return InputChanges(output, spec)


@contextmanager
def without_notes() -> Iterator[None]:
    """Hides what this thread says while it lists inputs, as those notes advise options that only the jobs take."""
    thread = threading.get_ident()

    def is_of_others(record: logging.LogRecord) -> bool:
        return record.thread != thread

    LOGGER.addFilter(is_of_others)
    try:
        yield
    finally:
        LOGGER.removeFilter(is_of_others)


class _ChangeSearch:
    """Collects what a `Comparison` finds. Unlike a rerun, it also looks at the files that no listing shows."""

    def __init__(self, output: Dataset, spec: str, limits: DecodeLimits) -> None:
        self._output, self._spec, self._limits = output, spec, limits
        self._ledger, self._changes = Ledger(rows=output.rows()), InputChanges(output, spec, is_listed=True)
        self._root = output.root_for(spec) or input_root(spec)
        self._comparison = Comparison(self._ledger, self._root)

    def in_listing(self, *, with_keys: bool) -> InputChanges:
        """Compares all inputs. Raises GwmError if they cannot be listed."""
        record = self._output.record
        columns = [name for name, _ in record.kept_types]  # an input's stamp covers them
        find = find_videos if record.kind == "flow" else partial(find_images, keep_columns=columns)
        if with_keys and record.has_keys:
            self._ledger.watch_rows(keeps_columns=False)
        sources = find(
            self._spec,
            self._root,
            frames=partial(was_video, self._ledger, self._root),
            archives=record.has_keys,
            all_resolutions=not record.knows_recordings,
            limits=self._limits,
        )
        with Progress("comparison", unit="inputs") as progress:
            while some := _next_batch(sources):
                self._changes.videos += [each for each in some if each.kind != "image"]
                self._compare(some)
                self._compare_keys()
                progress.advance(len(some))
        missing = in_order(lambda each: self._names(*each), self._comparison.not_found())
        if names := dict.fromkeys(chain.from_iterable(missing)):  # another run may have named them
            is_own = not record.is_shared and record.is_made_of(self._spec)
            self.among(names, "unlisted" if is_own or suffix_of(self._spec) in LIST_SUFFIXES else None)
            self._find_moved()
        return self._changes

    def among(self, names: Collection[str], otherwise: Change | None = None) -> InputChanges:
        """Compares the inputs of these names. One that is there as it was has the change `otherwise`."""
        with without_notes():
            inputs = Inputs(self._spec, self._limits, self._root)
        urls = {name: inputs.frame_list([MaskRow(source=name)]).urls[0] for name in names}
        sources = [Source(url=url, name=name, kind="video") for name, url in urls.items()]
        found = self._compare([each for each in sources if not each.url.startswith(REFUSED)], otherwise)
        for name in urls.keys() - found:
            for unit in (each for each in self._ledger.find(name, None) if not each.has_error):
                self._note(name, unit.entry, "deleted")
        return self._changes

    def _compare(self, sources: Iterable[Source], otherwise: Change | None = None) -> set[str]:
        """Notes the changes of these inputs, and returns the names of those that exist."""
        found, bare = list[Source](), list[Source]()
        for each in sources:
            (found if _has_details(each) or not self._ledger.knows(each.name) else bare).append(each)
        found += filter(None, in_order(_with_details, bare))
        plain, others = self._comparison.sift(found)
        self._changes.has_unchanged |= len(plain) > 0
        for source in others:
            for unit, outdated in (results := self._comparison.results_of(source)):
                self._note(source.name, unit.entry, outdated or otherwise)
            if any(not outdated for _, outdated in results):
                for name, entry in self._comparison.stills_in(source):
                    self._note(name, entry, "repeated")
            elif not results and not self._is_settled(source):
                self._changes.num_new += 1
                self._changes.first_new = self._changes.first_new or source.name
        return {each.name for each in found}

    def _compare_keys(self) -> None:
        for entry, sources in self._ledger.take_described():
            columns = read_columns(self._output.shard_url(entry.unit), ["source", "key"], self._limits)
            keys = dict(zip(*columns.values(), strict=True))
            for source in (each for each in sources if keys.get(each.name, each.key) != each.key):
                self._note(source.name, entry, "renamed")

    def _note(self, name: str, entry: ShardEntry, change: Change | None) -> None:
        if change:
            self._changes.by_unit.setdefault(entry.unit, {}).setdefault(name, change)
        else:
            self._changes.has_unchanged = True

    def _is_settled(self, source: Source) -> bool:
        """Whether an input without a shard has failed or was skipped, or may have one under a former name."""
        has_query = is_web(source.url) and public_url(source.url) != source.url
        return self._without_shards.knows(source.name) or (has_query and not self._output.record.has_keys)

    @cached_property
    def _without_shards(self) -> Ledger:
        failed = list[ShardEntry]()
        with suppress(ValueError, KeyError, TypeError, RecursionError):  # the job mends a damaged record
            failed += map(quarantine_entry, self._output.quarantined())
        return Ledger(chain(self._output.skipped(), failed))

    def _names(self, entry: ShardEntry, hashes: set[int]) -> list[str]:
        if entry.video_units:
            return [entry.input_name]
        names = read_columns(self._output.shard_url(entry.unit), ["source"], self._limits)["source"]
        return [name for name in names if name_hash(name) in hashes]

    def _entries(self) -> Iterator[ShardEntry]:
        """Reads the manifest again, as the ledger keeps no checksums with its entries."""
        return chain.from_iterable(map(entries_of, self._output.rows()))

    def _find_moved(self) -> None:
        """Marks the deleted inputs whose content has a result under another name."""
        gone: dict[tuple[int, int], list[tuple[dict[str, Change], str]]] = {}
        for entry in self._entries():
            own = self._changes.by_unit.get(entry.unit, {})
            deleted = {name_hash(name): name for name in own if own[name] == "deleted"}
            for hashed, content in _contents(entry) if deleted else ():
                if hashed in deleted:
                    gone.setdefault(content, []).append((own, deleted[hashed]))
        for entry in self._entries() if gone else ():
            changed = {*map(name_hash, self._changes.by_unit.get(entry.unit, ()))}
            for hashed, content in _contents(entry):
                for own, name in () if hashed in changed else gone.pop(content, ()):
                    own[name] = "moved"


def _next_batch(sources: Iterator[Source]) -> list[Source]:
    with without_notes():
        return [*islice(sources, AT_ONCE)]


def _with_details(source: Source) -> Source | None:
    """Returns an input with the size and version that a listing would give it; None if there is no such file."""
    with suppress(UnitError), present(source.url):
        if not storage.exists(source.url):
            return None
        if source.kind != "image" and storage.is_folder(source.url):
            return with_size(replace(source, kind="frames", version=source.version or UNLISTED))
        file = storage.details(source.url)
        return replace(source, size_bytes=file.size_bytes, version=file.version or UNLISTED)
    return source  # whoever reads it says why that fails


def _has_details(source: Source) -> bool:
    """Whether `Ledger.verify` finds all that can be known of an input's changes."""
    is_local_image = source.kind == "image" and source.version not in ("", MISSING)
    return source.size_bytes is not None or is_local_image or is_web(source.url)


def _contents(entry: ShardEntry) -> Iterator[tuple[int, tuple[int, int]]]:
    """The hash of each input's name in a shard, with its size and checksum if that is known."""
    keys, versions = np.frombuffer(entry.keys, KEY), np.frombuffer(entry.versions, VERSION)
    for (hashed, size), (known, _) in zip(keys.tolist(), versions.tolist(), strict=False):
        if known != UNKNOWN:
            yield hashed, (size, known)
