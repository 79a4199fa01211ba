"""What is left to do: the inputs of a job, listed once, less those that earlier runs have settled."""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice

import numpy as np

from gwm.common import storage
from gwm.config import PrepareConfig, SegmentConfig
from gwm.datasets.dataset import Dataset
from gwm.datasets.ledger import HAS_ERROR, KEY, Held, Ledger, ShardEntry, name_hash
from gwm.datasets.names import delete_files, file_url
from gwm.datasets.units import Input, Outcome, Settled, Status
from gwm.media.sources import Source, find_images, find_videos, input_root, matched_by

Config = PrepareConfig | SegmentConfig
LOOKED_UP_AT_ONCE = 4096
MOST_KEPT = 1_000_000
"""Sources that are kept in memory; whoever asks again for more has them listed again."""


@dataclass(frozen=True, slots=True)
class LostFiles:
    """Photographs whose masks a shard holds, and some of whose files are not there."""

    unit: str
    names: frozenset[int]
    """Hashes of the photographs' names."""


class JobInputs:
    """The videos and photographs that a configuration names, or those of its `part`.

    A folder of numbered pictures stays what it was, photographs or a video, when more pictures join it.
    """

    def __init__(self, config: Config) -> None:
        """GwmError where a new output would have no inputs."""
        found = Dataset.found(config.output)
        self.config = config
        self.spec = config.videos if isinstance(config, PrepareConfig) else config.images
        self.root = (found and found.root) or input_root(self.spec)
        self._ledger: Ledger | None = None
        self._kept: list[Source] = []
        self._others: Iterator[Source] | None = None
        if found is None:
            next(iter(self), None)

    def __iter__(self) -> Iterator[Source]:
        """All of them; GwmError where there are none."""
        yield from self._kept
        if self._others is None or len(self._kept) == MOST_KEPT:
            self._others = islice(self._listed(), len(self._kept), None)
        for source in self._others:
            if len(self._kept) < MOST_KEPT:
                self._kept.append(source)
            yield source

    def _listed(self) -> Iterator[Source]:
        find = find_videos if isinstance(self.config, PrepareConfig) else find_images
        frames = self._was_video if self.config.frames is None else self.config.frames
        sources = find(self.spec, self.root, frames=frames)
        return (source for source in sources if self.is_mine(name_hash(source.name)))

    def _was_video(self, folder: str, pictures: Sequence[str]) -> bool | None:
        """Whether a folder of pictures was taken for a video before; None where it is new."""
        if self._ledger is None:
            return None
        if self._ledger.knows(self._name_of(folder)):
            return True
        return False if any(self._ledger.knows(self._name_of(picture)) for picture in pictures) else None

    def _name_of(self, url: str) -> str:
        """The name of a source; a folder of frames that is itself the root is called like it."""
        name = storage.path_from(url, self.root)
        return self.root.rsplit("/", 1)[-1] if name == "." else name

    def is_mine(self, hashed: int) -> bool:
        """Whether the input whose name has this hash belongs to the job's part."""
        if self.config.part is None:
            return True
        part, num_parts = map(int, self.config.part.split("/"))
        return hashed % num_parts == part - 1

    def to_do(
        self, dataset: Dataset, ledger: Ledger, *, retry: bool = False, tidy: bool = False
    ) -> Iterator[Input | Outcome]:
        """Each video and each group of photographs to do, and between them counts of what is settled.

        With `retry`, photographs that have no mask are tried again. `tidy` removes what the dataset holds of inputs
        whose files were replaced, before they are done again, and with `prune` what it holds of inputs that are gone.
        """
        self._ledger = ledger
        known, photographs = _Known(dataset, ledger, retry=retry), list[Source]()
        group_size = self.config.chunk_images if isinstance(self.config, SegmentConfig) else 1
        for source in known.without_plain(iter(self)):
            found = None
            if source is None:  # a long run of finished inputs must not look like a listing that hangs
                yield from known.flush(tidy=tidy)
            elif source.kind != "image":
                settled = known.begun_video(source)
                found = None if settled is None else Input(sources=[source], settled=settled)
            elif not known.has_photograph(source):
                photographs.append(source)
                if len(photographs) == group_size:
                    found, photographs = Input(sources=photographs), []
            if found is not None:
                yield from known.flush(tidy=tidy)
                yield found
        yield from known.flush(tidy=tidy)
        if dataset.root:
            known.look_for_gone(self, prune=self.config.prune and tidy)
        yield from known.flush(tidy=tidy)
        if photographs:
            yield Input(sources=photographs)


def lost_files(inputs: JobInputs, output: Dataset, folders: Sequence[str]) -> Iterator[LostFiles]:
    """The photographs that lack a file in one of the folders: somebody has deleted it, or did not want it before.

    They are found by one listing of the output, and in the ledger. Of photographs with one stem, some may be named that
    lack none.
    """
    there = {url for url in storage.list_files(output.url) if url.endswith(".png")}
    by_stem: dict[str, str] = {}
    lost = set[int]()
    for source in inputs:
        if source.kind != "image":
            continue
        urls = [file_url(source.name, folder, ".png", output.naming) for folder in folders]
        if not there.issuperset(urls):
            lost.add(name_hash(source.name))
        elif output.naming == "stem":
            stem = urls[0]
            lost |= {name_hash(name) for name in (source.name, by_stem.get(stem)) if name and stem in by_stem}
            by_stem[stem] = source.name
    for entry in output.entries() if lost else ():
        keys = np.frombuffer(entry.keys, KEY)
        names = lost.intersection(keys["name"][keys["size"] < HAS_ERROR].tolist())
        if names and not entry.video_units:
            yield LostFiles(entry.unit, frozenset(names))


class _Known:
    """What earlier runs did of the inputs, while these are listed."""

    def __init__(self, dataset: Dataset, ledger: Ledger, *, retry: bool) -> None:
        self._dataset, self._ledger, self._retry = dataset, ledger, retry
        self._was_found = np.zeros(len(ledger), np.bool_)
        self._outdated: dict[str, set[int] | None] = {}
        """As in `Dataset.remove`."""
        self._counted: set[str] = set()
        """Units of photographs that have been counted."""
        self._counts: dict[Status, Counter[str]] = {"skipped": Counter(), "quarantined": Counter()}
        """Numbers for the next outcomes that count units of earlier runs."""

    def without_plain(self, sources: Iterator[Source]) -> Iterator[Source | None]:
        """The sources less the photographs that are done and unchanged, and None after each batch of look-ups."""
        while some := list(islice(sources, LOOKED_UP_AT_ONCE)):
            places = self._ledger.plain_places(
                [source.name for source in some], [source.size_bytes for source in some]
            )
            for number, source in enumerate(some):
                if source.kind != "image":
                    places[number] = -1
            plain = places[places >= 0]
            self._was_found[plain] = True
            self._count_units(self._ledger.units_at(plain))
            yield from (source for source, place in zip(some, places, strict=True) if place < 0)
            yield None

    def has_photograph(self, source: Source) -> bool:
        """Whether a unit holds it as it is now. Any other that holds it is to lose it."""
        held = self._find(source)
        held.sort(key=lambda unit: (not unit.is_current, not unit.entry.is_done))
        has_it = bool(held) and held[0].is_current and not (held[0].has_error and self._retry)
        for unit in held[has_it:]:
            hashes = self._outdated.setdefault(unit.entry.unit, set())
            if hashes is not None:
                hashes.add(name_hash(source.name))
        if has_it:
            self._count_units([held[0].entry], num_errors=int(held[0].has_error))
        return has_it

    def _count_units(self, entries: Sequence[ShardEntry], num_errors: int = 0) -> None:
        """Counts units of photographs, each once, however many of its photographs are still there."""
        new = [entry for entry in entries if entry.unit not in self._counted]
        self._counted.update(entry.unit for entry in new)
        self._count(new, num_inputs=len(new), num_errors=num_errors)

    def begun_video(self, source: Source) -> Settled | None:
        """The units of a video that are settled; None where all are. Those of a replaced file are to go."""
        held = self._find(source)
        self._outdated |= {unit.entry.unit: None for unit in held if not unit.is_current}
        entries = [unit.entry for unit in held if unit.is_current]
        if self._retry:
            entries = [entry for entry in entries if not entry.num_errors]
        if entries and len(entries) >= entries[0].video_units:
            self._count(entries, num_inputs=1, num_errors=sum(entry.num_errors for entry in entries))
            return None
        return {entry.unit: (_status_of(entry), entry.num_errors) for entry in entries}

    def _find(self, source: Source) -> list[Held]:
        held = self._ledger.find(source.name, source.size_bytes)
        self._was_found[[unit.place for unit in held]] = True
        return held

    def look_for_gone(self, inputs: JobInputs, *, prune: bool) -> None:
        """Counts the inputs that are there no more; with `prune`, what the dataset holds of them is to go."""
        matches = matched_by(inputs.spec)

        def is_named(name: str) -> bool:
            return matches(storage.follow(self._dataset.root, name))

        for entry, missing in self._ledger.not_found(self._was_found):
            hashes = {hashed for hashed in missing if inputs.is_mine(hashed)}
            if prune and hashes:
                hashes = self._prune(entry, hashes, is_named)
            elif not all(map(is_named, [entry.source] if entry.video_units else entry.source.split(" to "))):
                continue  # its photographs lie between those two, and so within what the job names
            self._counts["skipped"].update(gone=len(hashes))

    def _prune(self, entry: ShardEntry, missing: set[int], is_named: Callable[[str], bool]) -> set[int]:
        """Lets those go that the job names; only the shard itself knows the names of its photographs."""
        names = [entry.source] if entry.video_units else self._dataset.photographs_in(entry)
        gone = {name_hash(name): name for name in names if name_hash(name) in missing and is_named(name)}
        if gone:
            self._outdated[entry.unit] = None if entry.video_units else {*gone}
        for name in gone.values():
            delete_files(name, self._dataset.url, self._dataset.naming, is_video=entry.video_units > 0)
        return {*gone}

    def flush(self, *, tidy: bool) -> Iterator[Outcome]:
        """Counts of what was settled since the last time; `tidy` removes what is outdated before."""
        if tidy and self._outdated:
            self._dataset.remove(self._outdated)
        self._outdated = {}
        for status, counts in self._counts.items():
            if any(counts.values()):
                yield Outcome(
                    status=status,
                    num_units=counts["units"],
                    num_inputs=counts["inputs"],
                    input_units=counts["units"],
                    num_errors=counts["errors"],
                    num_gone=counts["gone"],
                )
                counts.clear()

    def _count(self, entries: Sequence[ShardEntry], *, num_inputs: int, num_errors: int) -> None:
        for entry in entries:
            self._counts[_status_of(entry)].update(units=1)
        of_input = _status_of(entries[0]) if entries else "skipped"
        self._counts[of_input].update(inputs=num_inputs, errors=num_errors)


def _status_of(entry: ShardEntry) -> Status:
    """What a rerun says of a unit that an earlier run has settled."""
    return "skipped" if entry.is_done else "quarantined"
