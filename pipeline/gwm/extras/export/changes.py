"""Finds how the inputs of masks or flow have changed since these were made, so that no old result passes for new."""

import logging
import posixpath
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import chain, islice
from typing import Literal

import numpy as np

from gwm.common.console import LOGGER, REFUSED, counted, printable
from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits
from gwm.formats.dataset import MADE_BY, Dataset, quarantine_entry
from gwm.formats.input_index import Held, Ledger
from gwm.formats.manifest import KEY, VERSION, ShardEntry, entries_of, name_hash
from gwm.formats.masks import Inputs, MaskRow
from gwm.inputs.checksums import UNKNOWN, checksum
from gwm.inputs.files import present, with_size
from gwm.inputs.kinds import MISSING, Source, is_web, suffix_of
from gwm.inputs.search import input_root
from gwm.inputs.sources import find_images, find_videos
from gwm.inputs.tables import LIST_SUFFIXES, read_columns
from gwm.inputs.web import public_url
from gwm.io import storage
from gwm.io.listing import in_order

Change = Literal["replaced", "deleted", "moved", "repeated", "unlisted", "renamed"]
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
        parts = source.split("/")
        names = ("/".join(parts[:count]) for count in range(len(parts), 0, -1))
        return next((own[name] for name in names if name in own), None)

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


def find_changes(
    output: Dataset, images: str | None, limits: DecodeLimits, *, with_keys: bool = False
) -> InputChanges:
    """Compares an output with its inputs, which are at `images` or where it read them. It writes nothing.

    A folder's files are read only where its listing leaves a doubt. Inputs on the web count as unchanged.
    `with_keys` also compares the keys of masks with those that a list gives now.
    """
    if not (spec := images or output.record.inputs):  # an empty path would be the working directory
        return InputChanges(output, spec)
    comparison = _Comparison(output, spec, output.record.list_options(limits))
    with suppress(GwmError, UnitError), without_notes():
        return comparison.run(with_keys=with_keys)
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


class _Comparison:
    """Compares the manifest of an output with a listing of its inputs."""

    def __init__(self, output: Dataset, spec: str, limits: DecodeLimits) -> None:
        self._output, self._spec, self._limits = output, spec, limits
        self._ledger, self._changes = Ledger(rows=output.rows()), InputChanges(output, spec, is_listed=True)
        self._was_found = np.zeros(len(self._ledger), np.bool_)

    def run(self, *, with_keys: bool) -> InputChanges:
        """Raises GwmError if the inputs cannot be listed."""
        record = self._output.record
        columns = [name for name, _ in record.kept_types]  # an input's stamp covers them
        find = find_videos if record.kind == "flow" else partial(find_images, keep_columns=columns)
        if with_keys and record.has_keys:
            self._ledger.watch_rows(keeps_columns=False)
        sources = find(
            self._spec,
            self._root,
            frames=self._was_video,
            archives=record.has_keys,
            all_resolutions=not record.knows_recordings,
            limits=self._limits,
        )
        while some := [*islice(sources, AT_ONCE)]:
            self._changes.videos += [each for each in some if each.kind != "image"]
            self._compare(some)
            self._compare_keys()
        if not self._was_found.all():
            self._look_for_others()
        if any("deleted" in own.values() for own in self._changes.by_unit.values()):
            self._find_moved()
        return self._changes

    @cached_property
    def _root(self) -> str:
        return self._output.root_for(self._spec) or input_root(self._spec)

    def _was_video(self, folder: str, pictures: Sequence[str]) -> bool | None:
        name = posixpath.basename(folder) if folder == self._root else storage.path_from(folder, self._root)
        if self._ledger.knows(name):
            return True
        return (
            False if any(self._ledger.knows(storage.path_from(url, self._root)) for url in pictures) else None
        )

    def _compare(self, sources: Sequence[Source]) -> None:
        ledger = self._ledger
        ledger.verify(sources)
        places = ledger.plain_places([each.name for each in sources], [each.size_bytes for each in sources])
        is_plain = (places >= 0) & [*map(_is_verified, sources)]
        self._was_found[places[is_plain]] = True
        self._changes.has_unchanged |= bool(is_plain.any())
        others = [each for each, plain in zip(sources, is_plain, strict=True) if not plain]
        for source, held in zip(others, in_order(self._held, others), strict=True):
            if held:
                self._note(source.name, held)
            elif held is not None and not self._is_settled(source):
                self._changes.num_new += 1
                self._changes.first_new = self._changes.first_new or source.name

    def _compare_keys(self) -> None:
        for entry, sources in self._ledger.take_described():
            columns = read_columns(self._output.shard_url(entry.unit), ["source", "key"], self._limits)
            keys = dict(zip(*columns.values(), strict=True))
            for source in (each for each in sources if keys.get(each.name, each.key) != each.key):
                self._changes.by_unit.setdefault(entry.unit, {}).setdefault(source.name, "renamed")

    def _held(self, source: Source) -> list[Held] | None:
        """The shards of an input, and whether each is of its present content; None if there is no such file."""
        if _is_verified(source) or not self._ledger.knows(source.name):
            return self._ledger.find(source.name, source.size_bytes)
        with suppress(UnitError), present(source.url):  # a list gives no sizes, and only local versions
            if not storage.exists(source.url):
                return None
            if source.kind != "image" and storage.is_folder(source.url):
                source = with_size(replace(source, kind="frames"))
            else:
                file = storage.details(source.url)
                source = replace(source, size_bytes=file.size_bytes, version=file.version)
            expected = self._ledger.checksum_of(source.name)
            is_same = expected == UNKNOWN or checksum(source) in (expected, UNKNOWN)
            held = self._ledger.find(source.name, source.size_bytes)
            return [each._replace(is_current=each.is_current and is_same) for each in held]
        return self._ledger.find(source.name, None)  # whoever reads it says why that fails

    def _note(self, name: str, held: Sequence[Held], otherwise: Change | None = None) -> None:
        first = min(held, key=lambda each: (not each.is_current, each.has_error)).entry.unit
        for each in held:
            self._was_found[each.place] = True
            is_second = not each.entry.video_units and each.entry.unit != first
            change = "replaced" if not each.is_current else "repeated" if is_second else otherwise
            if change:
                self._changes.by_unit.setdefault(each.entry.unit, {})[name] = change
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

    def _look_for_others(self) -> None:
        """Looks for each input that the listing lacks. Another run into this output may have named it."""
        inputs = Inputs(self._spec, self._limits, self._root)
        missing = self._ledger.not_found(self._was_found.copy())
        names = [*dict.fromkeys(chain.from_iterable(in_order(lambda each: self._names(*each), missing)))]
        sources = (
            Source(url=inputs.frame_list([MaskRow(source=name)]).urls[0], name=name, kind="video")
            for name in names
        )
        found = in_order(lambda each: None if each.url.startswith(REFUSED) else self._held(each), sources)
        record = self._output.record
        is_list = suffix_of(self._spec) in LIST_SUFFIXES or (
            not record.is_shared and record.is_made_of(self._spec)
        )
        for name, held in zip(names, found, strict=True):
            if held:
                self._note(name, held, "unlisted" if is_list else None)
            else:
                for each in (each for each in self._ledger.find(name, None) if not each.has_error):
                    self._changes.by_unit.setdefault(each.entry.unit, {})[name] = "deleted"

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


def _is_verified(source: Source) -> bool:
    """Whether `Ledger.verify` finds all that can be known of an input's changes."""
    is_local_image = source.kind == "image" and source.version not in ("", MISSING)
    return source.size_bytes is not None or is_local_image or is_web(source.url)


def _contents(entry: ShardEntry) -> Iterator[tuple[int, tuple[int, int]]]:
    """The hash of each input's name in a shard, with its size and checksum if that is known."""
    keys, versions = np.frombuffer(entry.keys, KEY), np.frombuffer(entry.versions, VERSION)
    for (hashed, size), (known, _) in zip(keys.tolist(), versions.tolist(), strict=False):
        if known != UNKNOWN:
            yield hashed, (size, known)
