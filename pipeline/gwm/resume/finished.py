"""Compares a job's inputs with what earlier runs did: what is finished, what is outdated, and what is gone."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache, cached_property
from itertools import chain

from gwm.formats.dataset import Dataset
from gwm.formats.input_index import Manifest
from gwm.formats.manifest import READERS, ShardEntry, checked_url, checked_urls, name_hash
from gwm.formats.names import delete_image_files
from gwm.formats.side_files import SideFiles
from gwm.inputs.kinds import KINDS, MISSING, Source, is_web, suffix_of
from gwm.inputs.legacy_names import input_url
from gwm.inputs.lists import name_today
from gwm.inputs.web import is_signed, public_url
from gwm.io import storage
from gwm.io.listing import in_order
from gwm.resume.comparison import ResultMatcher, name_below
from gwm.resume.corrections import correct_rows
from gwm.resume.units import Input, Outcome, Settled, Status

EARLIER: tuple[Status, ...] = ("skipped", "quarantined")


@dataclass(slots=True)
class Findings:
    """How a job's inputs differ from its output, besides the work that is left."""

    num_gone: int = 0
    """The number of inputs of earlier runs that the job would name if they still existed."""
    num_of_others: int = 0
    """The number of inputs of earlier runs that the job does not name, and that may belong to other jobs."""
    has_list: bool = False
    has_unchecked: bool = False
    """Whether a list names finished inputs that are remote, so that it is not known if they have changed."""


class FinishedInputs:
    """Looks up input files in the index of earlier runs' results; counts finished work and notes outdated results."""

    def __init__(
        self,
        dataset: Dataset,
        manifest: Manifest,
        *,
        retry: bool,
        is_dry: bool = False,
        frames: bool | None = None,
    ) -> None:
        """If `frames` says how folders of images are read, the results of reading them otherwise are outdated."""
        self._dataset, self._manifest, self._retry, self._is_dry = dataset, manifest, retry, is_dry
        self.findings = Findings()
        self._comparison, self._frames = ResultMatcher(manifest, dataset.root), frames
        self._outdated: dict[str, set[int] | None] = {}
        """The units to remove, each with the hashes of its outdated images, or None for the whole unit."""
        self._side_files, self._outdated_inputs = SideFiles(dataset), list[ShardEntry]()
        """The outdated units of videos and archives, whose files go with them."""
        self._outdated_images: list[str] = []
        """Replaced images, whose PNG files go: an error or a run without `cutouts` would not overwrite them."""
        self._counted: set[int] = set()
        """Hashes of the units of still images that have been counted."""
        self._counts = {status: Outcome(status=status, num_units=0) for status in EARLIER}
        """Counts of earlier runs' units, by status, that the next `flush` yields."""

    def without_plain(self, sources: Sequence[Source]) -> Iterator[Source]:
        """Yields the input files except images that are done and unchanged, and listed files that were deleted."""
        sources = [s for s in sources if s.version != MISSING or not self._manifest.has_lost(s)]
        plain, others = self._comparison.sift(sources)
        if listed := [source for source in sources if source.size_bytes is None]:
            self.findings.has_list = True
            if len(self._manifest) and not self.findings.has_unchecked:
                remote = [source.name for source in listed if not source.version]
                self.findings.has_unchecked = bool((self._manifest.first_places(remote) >= 0).any())
        self._count_units(self._manifest.units_at(plain))
        yield from others

    def as_before(self, source: Source) -> Source:
        """Returns an input URL with the name (maybe signed) and the kind (image or video) that earlier runs gave it."""
        if source.size_bytes is not None or not len(self._manifest) or not is_web(source.url):
            return source
        if public_url(source.url) != source.url and not self._manifest.knows(source.name):
            source = replace(source, name=self._former_names.get(source.name, source.name))
        is_video = source.kind == "image" and any(
            unit.entry.video_units for unit in self._manifest.find(source.name, None)
        )
        return replace(source, kind="video") if is_video else source

    @cached_property
    def _former_names(self) -> dict[str, str]:
        """Maps the names of web inputs to their names in the output, if these kept the URL's query."""
        entries = self._manifest.entries
        names = [entry.input_name for entry in entries if entry.video_units]
        if not self._dataset.record.settings.strips_url_queries:
            of_photographs = (entry for entry in entries if not entry.video_units)
            names += chain.from_iterable(in_order(self._dataset.photographs_in, of_photographs, READERS))
        return {name_today(name): name for name in names if "?" in name or "@" in name}

    def has_photograph(self, source: Source) -> bool:
        """Whether an earlier run processed this version of the image. Marks its other results for removal.

        A signed URL that has failed is tried again, because it may have a new signature.
        """
        if not (held := [unit for unit, _ in self._comparison.results_of(source)]):
            return False
        has_it = held[0].is_current and not (held[0].has_error and (self._retry or is_signed(source.url)))
        for unit in held[has_it:]:
            self._take_out(source.name, unit.entry)
        if not has_it and not all(unit.has_error for unit in held):
            self._outdated_images.append(source.name)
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
        for unit, outdated in self._comparison.results_of(source):
            if outdated or not unit.entry.video_units:  # a stack's first page was once taken for a photograph
                self._take_out(source.name, unit.entry)
            else:
                begun.append(unit.entry)
        if self._frames or (not begun and self._dataset.record.settings.rechecks_frame_numbers):
            for name, entry in self._comparison.stills_in(source):
                self._take_out(name, entry)
                self._outdated_images.append(name)
        entries = [entry for entry in begun if not (self._retry and entry.num_errors)]
        has_videos = source.kind != "archive" or any(entry.is_video for entry in begun)
        is_unchecked = self._dataset.record.settings.rechecks_frame_numbers and (
            checked_url(self._dataset.url, source.name) not in self._checked
        )
        has_all = max_units == 0 or (entries and len(entries) >= max(each.video_units for each in entries))
        is_reread = bool(begun) and source.name in self._manifest.archives_to_reread
        if has_all and not (is_unchecked and has_videos and begun) and not is_reread:
            self._count(entries, num_inputs=1, num_errors=sum(entry.num_errors for entry in entries))
            return None
        settled: Settled = {entry.unit: (_status_of(entry), entry.num_errors) for entry in entries}
        return Input(
            sources=[source], settled=settled, begun=begun, max_units=max_units, is_unchecked=is_unchecked
        )

    @cached_property
    def _checked(self) -> set[str]:
        return checked_urls(self._dataset.url)

    def _take_out(self, name: str, entry: ShardEntry) -> None:
        """Marks an input's result for removal: an image's row, or a whole unit of a video or archive."""
        if entry.video_units:
            self._outdated[entry.unit] = None
            self._outdated_inputs.append(entry)
        elif (hashes := self._outdated.setdefault(entry.unit, set())) is not None:
            hashes.add(name_hash(name))

    def _is_read_as_stills(self, video: str, is_named: Callable[[str], bool]) -> bool:
        """Whether a video of an earlier run is a folder, all of whose frames are still images of this job."""
        if self._frames is not False or suffix_of(video) in KINDS:
            return False
        root, url = self._dataset.root, input_url(self._dataset.root, video)
        is_root = video == name_below(root, root) and not storage.exists(url)
        names = self._comparison.frame_names(Source(url=root if is_root else url, name=video, kind="frames"))
        return bool(names) and not self.findings.has_list and all(map(is_named, names))

    def look_for_gone(
        self, is_mine: Callable[[int], bool], is_named: Callable[[str], bool], *, prune: bool
    ) -> None:
        """Counts the inputs that no longer exist. With `prune`, also marks their results for removal."""
        counted, is_read_as_stills = set[int](), cache(self._is_read_as_stills)
        for entry, missing in self._comparison.not_found():
            if entry.is_video and all(map(is_mine, missing)) and is_read_as_stills(entry.source, is_named):
                self._take_out(entry.source, entry)
                continue
            mine = {hashed for hashed in missing if is_mine(hashed)} - counted
            if prune and (own := {*filter(is_mine, missing)}):
                gone = self._prune(entry, own, is_named) - counted
            else:  # a unit's photographs lie between those two, and so within what the job names
                names = [entry.input_name] if entry.video_units else entry.source.split(" to ")
                gone = mine if mine and all(map(is_named, names)) else set()
            self._counts["skipped"].num_gone += len(gone)
            self.findings.num_gone += len(gone)
            self.findings.num_of_others += len(mine - gone)
            counted |= mine if entry.video_units else set()

    def _prune(self, entry: ShardEntry, missing: set[int], is_named: Callable[[str], bool]) -> set[int]:
        """Removes the results of deleted input files that the job's input path covers; returns their names' hashes."""
        names = [entry.input_name] if entry.video_units else self._dataset.photographs_in(entry)
        gone = {name_hash(name): name for name in names if name_hash(name) in missing and is_named(name)}
        for name in gone.values():
            self._take_out(name, entry)
        if not entry.video_units:
            delete_image_files(gone.values(), self._dataset, [entry.unit])
        return {*gone}

    def flush(self, *, tidy: bool) -> Iterator[Outcome]:
        """Yields counts of earlier runs' work seen since the last call, after it has corrected their `keep_columns`.

        With `tidy`, it first deletes outdated results.
        """
        if (described := self._manifest.take_described()) and not self._is_dry:
            correct_rows(self._dataset, described, self._manifest)
        if tidy and self._outdated:
            self._remove_outdated()
        self._outdated, self._outdated_inputs, self._outdated_images = {}, [], []
        for status, counts in self._counts.items():
            if counts.num_units or counts.num_inputs or counts.num_errors or counts.num_gone:
                yield replace(counts, input_units=counts.num_units)
                self._counts[status] = Outcome(status=status, num_units=0)

    def _remove_outdated(self) -> None:
        """Deletes the files of outdated results, and then their rows: so a rerun finds what a kill has left."""
        output = self._dataset
        if videos := [entry for entry in self._outdated_inputs if entry.is_video]:
            self._side_files.remove(videos)
        of_images = [unit for unit, names in self._outdated.items() if names is not None]
        delete_image_files(self._outdated_images, output, of_images)
        for entry in (entry for entry in self._outdated_inputs if not entry.is_video):
            delete_image_files(output.photographs_in(entry), output, [entry.unit])
        output.remove(self._outdated, self._manifest)

    def _count(self, entries: Sequence[ShardEntry], *, num_inputs: int, num_errors: int) -> None:
        for entry in entries:
            self._counts[_status_of(entry)].num_units += 1
        of_input = _status_of(entries[0]) if entries else "skipped"
        self._counts[of_input].num_inputs += num_inputs
        self._counts[of_input].num_errors += num_errors


def _status_of(entry: ShardEntry) -> Status:
    return "skipped" if entry.is_done else "quarantined"
