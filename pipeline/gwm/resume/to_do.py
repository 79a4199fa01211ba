"""Finds a job's remaining work: its inputs, listed once, minus those that earlier runs finished or quarantined."""

import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from itertools import accumulate, chain, islice, takewhile
from typing import get_args

import numpy as np

from gwm.common.errors import GwmError, UnitError
from gwm.config import PrepareConfig, SegmentConfig
from gwm.formats.dataset import Dataset
from gwm.formats.input_index import Held, Ledger
from gwm.formats.manifest import READERS, ShardEntry, checked_url, checked_urls, input_key, name_hash
from gwm.formats.names import delete_files
from gwm.formats.side_files import SideFiles
from gwm.inputs.columns import type_of
from gwm.inputs.files import present, with_size
from gwm.inputs.kinds import Kind, Source, is_web
from gwm.inputs.lists import ListedSources, name_today
from gwm.inputs.search import input_root
from gwm.inputs.sources import find_images, find_videos, frame_urls, matched_by, unpacked
from gwm.inputs.web import is_signed, public_url
from gwm.io import storage
from gwm.media.runs import WINDOW_CHUNKS
from gwm.resume.budget import MAX_COUNT, FramesOfClips, levelled
from gwm.resume.moves import follow_move
from gwm.resume.units import Input, InputVideo, Outcome, Settled, Status

Config = PrepareConfig | SegmentConfig
LOOKED_UP_AT_ONCE = 4096
MOST_KEPT = 200_000
"""The most sources that are cached in memory. A larger job caches none, because it has to list them again anyway."""
MOST_KEPT_ROWS = 50_000
"""The most sources from an input list that are cached in memory. Such a list is quick to read again."""
FETCHED_AHEAD = 512
"""How many web URLs one worker takes at a time, so that it waits for the slow ones concurrently."""
ROWS_TYPED = 1000
USUAL_PHOTOGRAPH_BYTES = 50_000
"""The assumed size of an image, for estimating how many an unopened archive holds."""
ARCHIVES_COUNTED = 2
NEAR_ENOUGH = 0.02
"""A remainder of the frame budget below this fraction is not worth another round."""


class JobInputs:
    """The videos, images and archives that a job reads: all that its config names, or its share (`part=3/8`).

    When images are added to a folder of numbered images, it is still read as before: as still images or as a video.
    """

    def __init__(self, config: Config, urls: Sequence[str] | None = None) -> None:
        """Prepares to list the config's input files, or `urls` if given. Raises GwmError if a new job has none."""
        found = Dataset.found(config.output)
        self.spec = config.videos if isinstance(config, PrepareConfig) else config.images
        self._ledger: Ledger | None = None
        self.config, self._found = config, found
        if found is not None:
            self._found = found = follow_move(found, self.spec, config.decode, self.ledger)
        self.root = (found and found.root) or input_root(self.spec)
        self.kinds: set[Kind] = {*get_args(Kind)}
        """The kinds that the inputs may have; after a complete listing, the kinds that they do have."""
        self._kinds_seen = set[Kind]()
        self._urls, self._takes_archives = urls, found is None or found.record.has_keys
        self._kept: list[Source] = []
        self._is_full = False
        self._others: Iterator[Source] | None = None
        if found is None:
            next(iter(self), None)

    def __iter__(self) -> Iterator[Source]:
        """Yields each image, video or archive in this job's share. Raises GwmError if the config names no inputs."""
        num_given = 0
        for source in self._kept:
            num_given += 1
            yield source
        if self._others is None or self._is_full:
            mine = (
                source
                for source in self._listed()
                if self.config.part is None or self.is_mine(name_hash(source.name))
            )
            self._others = islice(mine, num_given, None)
        for source in self._others:
            self._kinds_seen.add(source.kind)
            if self._is_full:
                self._kept = []
            else:
                self._kept.append(source)
                self._is_full = len(self._kept) >= (
                    MOST_KEPT_ROWS if source.size_bytes is None else MOST_KEPT
                )
            yield source
        self.kinds = self._kinds_seen

    def _listed(self) -> Iterator[Source]:
        """Lists all input files afresh, including those that `part=` assigns to other jobs."""
        config = self.config
        limits = self._found.record.list_options(config.decode) if self._found else config.decode
        frames = self._was_video if config.frames is None else config.frames
        if self._urls is not None:
            return ListedSources(usual="video").of(((url, {}) for url in self._urls), self.root, self.root)
        if isinstance(config, PrepareConfig):
            return find_videos(self.spec, self.root, frames=frames, archives=True, limits=limits)
        return find_images(
            self.spec,
            self.root,
            frames=frames,
            archives=self._takes_archives,
            keep_columns=config.keep_columns,
            limits=limits,
        )

    def kept_types(self) -> list[tuple[str, str]]:
        """Infers the types of the input columns that a new output copies. Raises GwmError for missing columns."""
        config = self.config
        if isinstance(config, PrepareConfig) or not config.keep_columns or Dataset.found(config.output):
            return []
        first = unpacked(islice(self._listed(), ROWS_TYPED), config.decode, ROWS_TYPED, config.keep_columns)
        rows = [dict(source.columns) for source in islice(first, ROWS_TYPED)]
        if missing := [name for name in config.keep_columns if not any(name in row for row in rows)]:
            raise GwmError(
                f"keep_columns: the first rows of {self.spec} have no column {', '.join(missing)}."
            )
        return [(name, type_of(row.get(name) for row in rows)) for name in dict.fromkeys(config.keep_columns)]

    def clips_allowed(self, ledger: Ledger) -> dict[str, int] | None:
        """Returns how many more clips each video or archive gets, by name, or None without a frame budget.

        Inputs with the fewest clips come first. The next call reassigns what short or motionless videos leave unused.
        """
        config = self.config
        if not isinstance(config, PrepareConfig) or config.max_frames is None:
            return None
        budget = min(config.max_frames, MAX_COUNT) // int((config.part or "1/1").partition("/")[2])
        num_frames, unfinished = 0, []
        ledger.verify([*self])
        for source in self:
            held = [unit.entry for unit in ledger.find(source.name, source.size_bytes) if unit.is_current]
            num_frames += sum(entry.num_rows for entry in held)
            num_units = max((entry.video_units for entry in held), default=budget + 1)
            if len(held) < num_units:
                unfinished.append((name_hash(source.name), source.name, len(held), num_units, source.kind))
        if not unfinished or (num_frames and budget - num_frames < NEAR_ENOUGH * budget):
            return {}
        _, names, have, most, kinds = zip(*sorted(unfinished), strict=True)
        videos = np.ones(len(names), np.int64)
        if config.decode.spread_frames and "archive" in kinds:
            videos[np.equal(kinds, "archive")] = self._videos_of_an_archive
        frames = FramesOfClips(config.decode)
        one_clip = int(frames(max(have) + 1) - frames(max(have)))
        left = budget - num_frames if num_frames else max(budget, one_clip)
        more = levelled(np.array(have), np.array(most), left, frames, videos)
        return {name: count for name, count in zip(names, more.tolist(), strict=True) if count}

    @property
    def output(self) -> Dataset | None:
        """The job's existing output, or None if there is none yet."""
        return self._found

    def has_only_images(self, count: int) -> bool:
        """Whether the input listing begins with `count` still images, loose or in archives, before any video."""
        sources = iter(self) if self.config.part is None else self._listed()
        first = next(sources, None)
        if first is not None and first.kind == "archive":
            sizes = (each.size_bytes or 0 for each in islice(chain([first], sources), count))
            if not any(total >= count * USUAL_PHOTOGRAPH_BYTES for total in accumulate(sizes)):
                return False
            members = [*unpacked([first], self.config.decode, ROWS_TYPED, frames=bool(self.config.frames))]
            return bool(members) and all(member.kind == "image" for member in members)
        images = takewhile(lambda each: each and each.kind == "image", islice(chain([first], sources), count))
        return sum(1 for _ in images) == count

    def num_videos(self) -> int:
        """Estimates the number of input videos, including those in archives and those of other `part=` jobs."""
        sources = iter(self) if self.config.part is None else self._listed()
        kinds = Counter(source.kind for source in sources)
        return kinds.total() + (kinds["archive"] and kinds["archive"] * (self._videos_of_an_archive - 1))

    @cached_property
    def _videos_of_an_archive(self) -> int:
        """The mean number of videos per input archive, estimated from the first few archives."""
        archives = [*islice((each for each in self._listed() if each.kind == "archive"), ARCHIVES_COUNTED)]
        members = unpacked(archives, self.config.decode, sys.maxsize, frames=self.config.frames)
        return max(1, round(sum(member.kind != "image" for member in members) / len(archives)))

    def _was_video(self, folder: str, pictures: Sequence[str]) -> bool | None:
        """Whether an earlier run read this folder of images as a video; None if the folder is new."""
        ledger = self.ledger()
        if ledger.knows(self._name_of(folder)):
            return True
        return False if len(ledger) and any(ledger.knows(self._name_of(each)) for each in pictures) else None

    def ledger(self) -> Ledger:
        """Returns the output's manifest (its index of finished inputs), loaded on the first call and then cached."""
        if self._ledger is None:
            self._ledger = self._found.take_up() if self._found else Ledger()
        return self._ledger

    def take_up(self, output: Dataset, *, retry: bool = False) -> Ledger:
        """Reloads and returns the output's index of finished inputs, first freeing the old one (maybe gigabytes)."""
        self.forget_ledger(output)
        self._ledger = output.take_up(retry=retry)
        return self._ledger

    def forget_ledger(self, output: Dataset) -> None:
        """Frees the cached index of finished inputs, because the output has changed."""
        self._found, self._ledger = output, None

    def _name_of(self, url: str) -> str:
        """Returns an input file's path relative to the input folder, or the folder's name if that is the input."""
        name = storage.path_from(url, self.root)
        return self.root.rsplit("/", 1)[-1] if name == "." else name

    def is_mine(self, hashed: int) -> bool:
        """Whether the input file whose name has this hash is in this job's share of the inputs (`part=3/8`)."""
        if self.config.part is None:
            return True
        part, num_parts = map(int, self.config.part.split("/"))
        return hashed % num_parts == part - 1

    def new_videos(self, dataset: Dataset | None, among_first: int | None) -> list[InputVideo]:
        """Returns the videos, among the first `among_first` input files, that have no results in `dataset` yet."""
        videos = [each for each in islice(self, among_first) if each.kind in ("video", "frames")]
        ledger = self.ledger() if videos and dataset else Ledger()
        ledger.verify(videos)
        new = (v for v in videos if not any(unit.is_current for unit in ledger.find(v.name, v.size_bytes)))
        return [InputVideo(each, input_key(each.name, each.size_bytes)) for each in map(with_size, new)]

    def sweep(self, dataset: Dataset) -> None:
        """Deletes the per-video files of videos that were removed from the output, and compacts its manifest."""
        matches = matched_by(self.spec)
        SideFiles(dataset).sweep(dataset.table(), lambda name: matches(storage.follow(self.root, name)))
        dataset.rewrite_ledger()

    def to_do(
        self, dataset: Dataset, ledger: Ledger, *, retry: bool = False, tidy: bool = False
    ) -> Iterator[Input | Outcome]:
        """Yields each video, archive and group of images to process, and between them counts of finished work.

        With `retry`, images that have no mask are tried again. `tidy` removes the results of inputs whose files were
        replaced, before they are processed again, and with `prune` also the results of inputs that no longer exist.
        """
        self._ledger = ledger
        allowed = self.clips_allowed(ledger)
        known, photographs = _Known(dataset, ledger, retry=retry), list[Source]()
        group_size = self.config.chunk_images if isinstance(self.config, SegmentConfig) else 1
        run_length = min(WINDOW_CHUNKS, max(1, FETCHED_AHEAD // group_size))
        for source in known.without_plain(iter(self)):
            found = None
            if source is None:  # a long run of finished inputs must not look like a listing that hangs
                yield from known.flush(tidy=tidy)
            elif (before := known.as_before(source)).kind != "image":
                found = known.left_of_video(before, None if allowed is None else allowed.get(source.name, 0))
            elif not known.has_photograph(before):
                photographs.append(source)
                if len(photographs) == group_size * (run_length if is_web(photographs[0].url) else 1):
                    found = Input(sources=photographs, num_chunks=len(photographs) // group_size)
                    photographs = []
            if found is not None:
                yield from known.flush(tidy=tidy)
                yield found
        yield from known.flush(tidy=tidy)
        dataset.record_stamps(ledger)
        if dataset.root:
            known.look_for_gone(self, prune=self.config.prune and tidy)
        yield from known.flush(tidy=tidy)
        if photographs:
            yield Input(sources=photographs, num_chunks=-(-len(photographs) // group_size))


class _Known:
    """Looks up input files in the index of earlier runs' results; counts finished work and notes outdated results."""

    def __init__(self, dataset: Dataset, ledger: Ledger, *, retry: bool) -> None:
        self._dataset, self._ledger, self._retry = dataset, ledger, retry
        self._was_found = np.zeros(len(ledger), np.bool_)
        self._outdated: dict[str, set[int] | None] = {}
        """The units to remove, each with the hashes of its outdated images, or None for the whole unit."""
        self._side_files, self._outdated_videos = SideFiles(dataset), list[ShardEntry]()
        self._counted: set[int] = set()
        """Hashes of the units of still images that have been counted."""
        self._counts: dict[Status, Counter[str]] = {"skipped": Counter(), "quarantined": Counter()}
        """Counts of earlier runs' units, by status, that the next `flush` yields."""

    def without_plain(self, sources: Iterator[Source]) -> Iterator[Source | None]:
        """Yields the input files except images that are done and unchanged, and None after each batch of look-ups."""
        while some := list(islice(sources, LOOKED_UP_AT_ONCE)):
            self._ledger.verify(some)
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

    def as_before(self, source: Source) -> Source:
        """Returns an input URL with the name (maybe signed) and the kind (image or video) that earlier runs gave it."""
        if source.size_bytes is not None or not len(self._ledger) or not is_web(source.url):
            return source
        if public_url(source.url) != source.url and not self._ledger.knows(source.name):
            source = replace(source, name=self._former_names.get(source.name, source.name))
        is_video = source.kind == "image" and any(unit.entry.video_units for unit in self._find(source))
        return replace(source, kind="video") if is_video else source

    @cached_property
    def _former_names(self) -> dict[str, str]:
        """Maps the names of web inputs to the names that older gwm versions gave them, which kept the URL's query."""
        entries = self._ledger.entries
        names = [entry.input_name for entry in entries if entry.video_units]
        if not self._dataset.record.has_keys:
            with ThreadPoolExecutor(READERS) as threads:
                of_photographs = (entry for entry in entries if not entry.video_units)
                names += chain.from_iterable(threads.map(self._dataset.photographs_in, of_photographs))
        return {name_today(name): name for name in names if "?" in name or "@" in name}

    def has_photograph(self, source: Source) -> bool:
        """Whether an earlier run processed this version of the image. Marks its other results for removal.

        A signed URL that has failed is tried again, because it may have a new signature.
        """
        if not (held := self._find(source)):
            return False
        held.sort(key=lambda unit: (not unit.is_current, not unit.entry.is_done))
        has_it = held[0].is_current and not (held[0].has_error and (self._retry or is_signed(source.url)))
        for unit in held[has_it:]:
            self._take_out(source, unit.entry)
        if has_it:
            self._count_units([held[0].entry], num_errors=int(held[0].has_error))
        return has_it

    def _count_units(self, entries: Sequence[ShardEntry], num_errors: int = 0) -> None:
        """Adds chunks of still images that earlier runs processed to the progress counts, each chunk only once."""
        new = [entry for entry in entries if hash(entry.unit) not in self._counted]
        self._counted.update(hash(entry.unit) for entry in new)
        self._count(new, num_inputs=len(new), num_errors=num_errors)

    def left_of_video(self, source: Source, max_units: int | None) -> Input | None:
        """Returns the remaining work of a video or archive, or None. Marks a replaced file's results for removal."""
        begun = []
        for unit in self._find(source):
            if not unit.entry.video_units:  # a stack, of which the first page was taken for a photograph
                self._take_out(source, unit.entry)
            elif unit.is_current:
                begun.append(unit.entry)
            else:
                self._outdated[unit.entry.unit] = None
                self._outdated_videos += [unit.entry] * unit.entry.is_video
        if source.kind == "frames" and not begun and self._dataset.record.has_old_frames:
            self._take_out_frames(source)
        entries = [entry for entry in begun if not (self._retry and entry.num_errors)]
        has_videos = source.kind != "archive" or any(entry.is_video for entry in begun)
        is_unchecked = self._dataset.record.has_old_frames and (
            checked_url(self._dataset.url, source.name) not in self._checked
        )
        has_all = max_units == 0 or (entries and len(entries) >= max(each.video_units for each in entries))
        if has_all and not (is_unchecked and has_videos and begun):
            self._count(entries, num_inputs=1, num_errors=sum(entry.num_errors for entry in entries))
            return None
        settled: Settled = {entry.unit: (_status_of(entry), entry.num_errors) for entry in entries}
        return Input(
            sources=[source], settled=settled, begun=begun, max_units=max_units, is_unchecked=is_unchecked
        )

    @cached_property
    def _checked(self) -> set[str]:
        return checked_urls(self._dataset.url)

    def _take_out(self, photograph: Source, entry: ShardEntry) -> None:
        hashes = self._outdated.setdefault(entry.unit, set())
        if hashes is not None:
            hashes.add(name_hash(photograph.name))

    def _take_out_frames(self, folder: Source) -> None:
        """Marks for removal the results of a folder's frames that an older gwm wrongly read as still images."""
        with suppress(UnitError), present(folder.url):  # a stage says that it is missing
            for url in frame_urls(folder):
                frame = Source(url=url, name=storage.path_from(url, self._dataset.root), kind="image")
                for unit in self._find(frame):
                    self._take_out(frame, unit.entry)

    def _find(self, source: Source) -> list[Held]:
        held = self._ledger.find(source.name, source.size_bytes)
        for unit in held:
            self._was_found[unit.place] = True
        return held

    def look_for_gone(self, inputs: JobInputs, *, prune: bool) -> None:
        """Counts the inputs that no longer exist. With `prune`, also marks their results for removal."""
        matches = matched_by(inputs.spec)

        def is_named(name: str) -> bool:
            return matches(storage.follow(self._dataset.root, name))

        counted = set[int]()
        for entry, missing in self._ledger.not_found(self._was_found):
            hashes = {hashed for hashed in missing if inputs.is_mine(hashed)}
            if prune and hashes:
                hashes = self._prune(entry, hashes, is_named)
            elif not all(
                map(is_named, [entry.input_name] if entry.video_units else entry.source.split(" to "))
            ):
                continue  # its photographs lie between those two, and so within what the job names
            self._counts["skipped"].update(gone=len(hashes - counted))
            counted |= hashes if entry.video_units else set()

    def _prune(self, entry: ShardEntry, missing: set[int], is_named: Callable[[str], bool]) -> set[int]:
        """Removes the results of deleted input files that the job's input path covers; returns their names' hashes."""
        names = [entry.input_name] if entry.video_units else self._dataset.photographs_in(entry)
        gone = {name_hash(name): name for name in names if name_hash(name) in missing and is_named(name)}
        if gone:
            self._outdated[entry.unit] = None if entry.video_units else {*gone}
        names = [*gone.values()]
        if names and entry.video_units:
            self._outdated_videos += [entry] * entry.is_video
            names = [] if entry.is_video else self._dataset.photographs_in(entry)
        for name in names:
            delete_files(name, self._dataset.url, self._dataset.naming, is_video=False)
        return {*gone}

    def flush(self, *, tidy: bool) -> Iterator[Outcome]:
        """Yields counts of earlier runs' work seen since the last call. With `tidy`, first deletes outdated results."""
        if tidy and self._outdated_videos:
            self._side_files.remove(self._outdated_videos)
        if tidy and self._outdated:
            self._dataset.remove(self._outdated, self._ledger)
        self._outdated, self._outdated_videos = {}, []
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
    return "skipped" if entry.is_done else "quarantined"
