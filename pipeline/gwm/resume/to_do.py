"""Finds a job's remaining work: its inputs, listed once, minus those that earlier runs finished or quarantined."""

import posixpath
import sys
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, partial
from itertools import accumulate, chain, compress, filterfalse, groupby, islice, takewhile
from typing import get_args

from gwm.common.errors import GwmError
from gwm.config import PrepareConfig, SegmentConfig
from gwm.formats.dataset import Dataset
from gwm.formats.flow_folders import has_flow_folder
from gwm.formats.input_index import Manifest
from gwm.formats.manifest import input_key
from gwm.formats.record import DatasetRecord
from gwm.formats.repeats import surplus_shards
from gwm.formats.side_files import SideFiles
from gwm.inputs.checksums import UNKNOWN
from gwm.inputs.columns import TEXT, columns_of_partitions, types_of
from gwm.inputs.files import with_size
from gwm.inputs.kinds import Kind, ListedMembers, Source, is_web
from gwm.inputs.listed_versions import with_listed_versions
from gwm.inputs.lists import listed_name
from gwm.inputs.search import Search, input_root, searched_by
from gwm.inputs.sources import find_inputs, unpacked
from gwm.inputs.still_images import Found, StillImages, as_sequence, joined, names_in, sources_in
from gwm.io import storage
from gwm.resume.comparison import name_below, was_video
from gwm.resume.corrections import has_correction
from gwm.resume.members import compared
from gwm.resume.missing import JobScope
from gwm.resume.moves import follow_move
from gwm.resume.parts import PartListing
from gwm.resume.reconcile import Reconciler
from gwm.resume.rewritten import Copied, RewrittenInputs
from gwm.resume.shares import Shares, group_recordings, parse_part, share_budget
from gwm.resume.units import Input, InputVideo, Outcome
from gwm.resume.work_items import WorkCollector

Config = PrepareConfig | SegmentConfig
LOOKED_UP_AT_ONCE = 4096
"""How many inputs are looked up in the manifest together, which is much faster than one by one."""
MOST_KEPT = 200_000
"""The most sources that are cached in memory. A larger job caches none, because it has to list them again anyway."""
MOST_KEPT_ROWS = 50_000
"""The most sources from an input list that are cached in memory. Such a list is quick to read again."""
NUM_TYPED = 100_000
"""The number of inputs whose values decide the type of a kept column. Listing them takes a few seconds."""
NUM_INSPECTED = 1000
"""How many of the first inputs stand for all, for the columns that they have or for what an archive holds."""
USUAL_PHOTOGRAPH_BYTES = 50_000
"""The assumed size of an image, for estimating how many an unopened archive holds."""
ARCHIVES_COUNTED = 2
"""How many archives are opened to estimate the number of videos in each."""


class JobInputs:
    """The videos, images and archives that a job reads: all that its config names, or its share (`part=3/8`).

    When images are added to a folder of numbered images, it is still read as before: as still images or as a video.
    """

    def __init__(
        self, config: Config, videos: Sequence[Source] | None = None, *, is_dry: bool = False
    ) -> None:
        """Prepares to list the config's input files, or `videos` if given. Raises GwmError if a new job has none.

        With `is_dry`, nothing is written to the output.
        """
        output = Dataset.found(config.output)
        self.config = config
        self.is_dry = is_dry
        self.spec = config.videos if isinstance(config, PrepareConfig) else config.images
        """The folder, pattern, list or file that names the inputs."""
        self.output = output
        """The job's existing output, or None if there is none yet."""
        self.shares = Shares()
        """How the frame budget was last shared out."""
        self.kinds: set[Kind] = set(get_args(Kind))
        """The kinds that the inputs may have; after a complete listing, the kinds that they do have."""
        self._kinds_seen: set[Kind] = set()
        self._given_videos = videos
        self._part, self._num_parts = parse_part(config.part)
        self._is_rerun = output is not None and videos is None
        self._rewritten: RewrittenInputs | None = None
        self._checksums: dict[str, int] = {}
        """The checksums that were read to find duplicate videos, by URL."""
        self._cache: list[Found] = []
        self._num_listed = 0
        self._listing: Iterator[Found] | None = None
        """The inputs that follow the cached ones; None if the next iteration must list them all."""
        self._by_part = PartListing(self._part, self._num_parts)
        """What the latest complete listing has shown of each part, if the job has parts."""
        self.processed = self._by_part
        """The same for the listing whose inputs the job has processed."""
        self.on_work: Callable[[], None] = lambda: None
        """What is called whenever an input proves to need work, before anything is done or deleted."""
        self._has_moved = False

        if output is None:
            self.root = input_root(self.spec)
            next(iter(self), None)  # raises if there is no input
        else:
            former_root = output.root
            output = follow_move(output, self.spec, config.decode, self.manifest, writes=not is_dry)
            self.output, self._has_moved = output, output.root != former_root
            if self._has_moved:
                self.forget_manifest(output)
            self.root = output.root or input_root(self.spec)

    def __iter__(self) -> Iterator[Source]:
        """Yields each image, video or archive in this job's share. Raises GwmError if the config names no inputs."""
        return sources_in(self.found())

    def found(self) -> Iterator[Found]:
        """Yields the same inputs with many still images at once, which is far quicker.

        It yields the cached inputs, and then continues the listing where an earlier iteration left it.
        """
        yield from self._cache
        if self._listing is None:
            self._listing = with_listed_versions(self._found_in_part(), self.config.decode, self._can_compare)
            self._num_listed = 0
        for found in self._listing:
            self._kinds_seen.add("image" if isinstance(found, StillImages) else found.kind)
            self._update_cache(found)
            yield found
        self.kinds = self._kinds_seen

    def _can_compare(self, source: Source) -> bool:
        """Whether an earlier run has recorded what would show a change: a checksum, or the size of a web video."""
        if self.output is None:
            return False
        if is_web(source.url) and source.kind != "image":
            return self.manifest().knows(source.name)
        return self.manifest().checksum_of(source.name) != UNKNOWN

    def _update_cache(self, found: Found) -> None:
        """Adds inputs to the cache, or gives the cache up if the job has too many."""
        self._num_listed += len(as_sequence(found))
        is_from_list = isinstance(found, Source) and found.size_bytes is None
        if self._listing is None or self._num_listed >= (MOST_KEPT_ROWS if is_from_list else MOST_KEPT):
            self._cache, self._listing = [], None
        else:
            self._cache.append(found)

    def _found(self) -> Iterator[Found]:
        """Lists all input files afresh, including those that `part=` assigns to other jobs."""
        if self._given_videos is not None:
            return map(_as_listed, self._given_videos)
        config = self.config
        search = Search(
            images=isinstance(config, SegmentConfig),
            frames=self._was_video if config.frames is None else config.frames,
            archives=True,
            keep_columns=() if isinstance(config, PrepareConfig) else config.keep_columns,
            limits=self.output.record.list_options(config.decode) if self.output else config.decode,
        )
        return map(self._as_begun, find_inputs(self.spec, self.root, search))

    def _as_begun(self, found: Found) -> Found:
        """Returns an archive as a whole if the output has it so, although a list names only some of its members."""
        if isinstance(found, Source) and found.members and self.manifest().knows_whole(found.name):
            return replace(found, members=ListedMembers(), row_hash=0)
        return found

    def _listed(self) -> Iterator[Source]:
        """Yields each input of `_found` by itself."""
        return sources_in(self._found())

    def _found_in_part(self) -> Iterator[Found]:
        """Lists afresh the input files that `part=` assigns to this job."""
        if self.config.part is None:
            yield from self._found()
            return
        listing = PartListing(self._part, self._num_parts)
        for batch in _in_batches(self._found()):
            is_own = listing.add(batch)
            if not isinstance(batch, StillImages):
                yield from compress(batch, is_own)
            elif own := batch.where(is_own):
                yield own
        self._by_part = listing

    def are_as_processed(self) -> bool:
        """Lists the inputs of all parts again, and returns whether they are still those that this job has listed."""
        listing = PartListing(self._part, self._num_parts)
        with suppress(GwmError):  # the inputs may be gone by now
            for batch in _in_batches(self._found()):
                listing.add(batch)
        parts = range(1, self._num_parts + 1)
        return all(listing.names_hash(part) == self.processed.names_hash(part) for part in parts)

    def lacking_parts(self, apart_from: Collection[int]) -> set[int]:
        """Returns the numbers of the other parts for which this job has listed inputs without results or failures."""
        parts = self.processed.other_parts().difference(apart_from)
        if not parts or self.output is None:
            return parts
        self.forget_manifest(self.output)
        rewritten = self._use(self.output.read_manifest())
        config = self.config
        # Only its own part knows a video's share of a frame budget, and whether its objects are tracked.
        is_plain = (
            config.max_frames is None if isinstance(config, PrepareConfig) else not config.write_objects
        )
        with suppress(GwmError):  # the inputs may be gone by now
            return self.processed.lacking(
                parts, rewritten, _in_batches(self._found()), judges_videos=is_plain
            )
        return parts

    def _new_inputs(self, manifest: Manifest, *, has_work: bool) -> Iterator[Source]:
        """Yields the inputs of all parts that have no current results. It lists them again only if there are any."""
        if not has_work and all(manifest.knows_each(each).all() for each in self._by_part.of_other_parts):
            return
        for batch in _in_batches(self.found() if self.config.part is None else self._found()):
            sources = [*batch]
            places = manifest.plain_places(names_in(batch), [source.size_bytes for source in sources])
            yield from filterfalse(manifest.current, compress(sources, places < 0))

    def of_all_parts(self) -> Iterator[Source]:
        """Yields the inputs regardless of `part=`, from the cache if the job has no parts."""
        yield from self if self.config.part is None else self._listed()

    def kept_types(self) -> list[tuple[str, str]]:
        """Infers the types of the input columns that a new output copies. Raises GwmError for missing columns."""
        config = self.config
        if isinstance(config, PrepareConfig) or not config.keep_columns or Dataset.found(config.output):
            return []
        first_files = islice(self._listed(), NUM_INSPECTED)
        first_inputs = unpacked(first_files, config.decode, NUM_INSPECTED, config.keep_columns)
        sources = [*islice(first_inputs, NUM_INSPECTED)]
        rows = [source.columns for source in sources]
        existing_columns = {name for name, _ in chain.from_iterable(rows)}
        missing = [name for name in config.keep_columns if name not in existing_columns]
        if missing:
            cause = next((f", and {source.fault}" for source in sources if source.fault), "")
            raise GwmError(
                f"keep_columns: the first rows of {self.spec} have no column {', '.join(missing)}{cause}."
            )
        types = types_of(rows, config.keep_columns)
        if all(type_name == TEXT for _, type_name in types):
            return types
        later_rows = (source.columns for source in islice(self._listed(), NUM_TYPED))
        searched = searched_by(self.spec)
        partitions = columns_of_partitions(
            storage.list_files(searched[0]) if searched else (), config.keep_columns
        )
        return types_of(chain(rows, later_rows, partitions), config.keep_columns)

    def clips_allowed(self, rewritten: RewrittenInputs) -> dict[str, int] | None:
        """Returns how many more clips each video or archive gets, by name, or None without a frame budget.

        Inputs with the fewest clips come first. The next call reassigns what short or motionless videos leave unused.
        The details are kept in `shares`.
        """
        config = self.config
        if not isinstance(config, PrepareConfig) or config.max_frames is None:
            return None
        sources = list(self)
        rewritten.check(sources)
        recordings = group_recordings(sources, rewritten.manifest, self._checksums)
        self.shares = share_budget(config, sources, rewritten, recordings, lambda: self._videos_per_archive)
        return self.shares.clips

    @property
    def _record(self) -> DatasetRecord:
        """The output's dataset.json, or the defaults of a new output."""
        return self.output.record if self.output else DatasetRecord()

    def begins_with_images(self, count: int) -> bool:
        """Whether the inputs begin with `count` still images. Of archives, it is estimated from their sizes."""
        sources = self.of_all_parts()
        first = next(sources, None)
        if first is None:
            return count == 0
        leading = islice(chain([first], sources), count)
        if first.members:
            listed = takewhile(lambda archive: archive.members.are_images_without(()), leading)
            return any(total >= count for total in accumulate(len(archive.members) for archive in listed))
        if first.kind == "archive":
            running_bytes = accumulate(source.size_bytes or 0 for source in leading)
            are_large_enough = any(total >= count * USUAL_PHOTOGRAPH_BYTES for total in running_bytes)
            return are_large_enough and self._is_archive_of_images(first)
        images = takewhile(lambda source: source.kind == "image", leading)
        return sum(1 for _ in images) == count

    def _is_archive_of_images(self, archive: Source) -> bool:
        """Whether an archive has members, of which the first ones are all still images."""
        members = list(
            unpacked([archive], self.config.decode, NUM_INSPECTED, frames=bool(self.config.frames))
        )
        return bool(members) and all(member.kind == "image" for member in members)

    def num_videos(self) -> int:
        """Estimates into how many equal shares a frame budget is first cut: as a rule, the number of input videos.

        It includes those in archives and those of other `part=` jobs, and no copies. Clips count as their file's parts.
        """
        return self._num_videos

    @cached_property
    def _num_videos(self) -> int:
        """The cached result of `num_videos`."""
        sources = list(self.of_all_parts())
        recordings = group_recordings(sources, Manifest(), self._checksums)
        kinds = Counter(source.kind for source in sources if source.name not in recordings.copies)
        num_archives = kinds.pop("archive", 0)
        num_videos = kinds.total()
        if num_archives:
            num_videos += num_archives * self._videos_per_archive
        return recordings.num_shares(num_videos)

    @cached_property
    def _videos_per_archive(self) -> int:
        """The mean number of videos per input archive, estimated from the first few archives."""
        all_archives = (source for source in self._listed() if source.kind == "archive")
        archives = list(islice(all_archives, ARCHIVES_COUNTED))
        members = unpacked(archives, self.config.decode, sys.maxsize, frames=self.config.frames)
        num_videos = sum(1 for member in members if member.kind != "image")
        return max(1, round(num_videos / len(archives)))

    def _was_video(self, folder: str, pictures: Sequence[str]) -> bool | None:
        """Whether a folder of images is a video, by an earlier run or by its flow files; None if neither tells."""
        known = was_video(self.manifest(), self.root, folder, pictures)
        if known is None and isinstance(self.config, PrepareConfig):
            return has_flow_folder(self.config.estimate_flow, name_below(folder, self.root)) or None
        return known

    def manifest(self) -> Manifest:
        """Returns the output's manifest (its index of finished inputs), loaded on the first call and then cached."""
        return self.rewritten().manifest

    def rewritten(self) -> RewrittenInputs:
        """Returns what checks inputs against that manifest for this job."""
        return self._rewritten or self._use(self._load_manifest())

    def _load_manifest(self) -> Manifest:
        """Reads the output's manifest. Except in a dry run, this adds the units that a killed run left out of it."""
        if self.output is None:
            return Manifest()
        if self.is_dry:
            return self.output.read_manifest(retry=self.config.retry_quarantined)
        return self.output.take_up()

    def _use(self, manifest: Manifest) -> RewrittenInputs:
        """Makes a manifest the job's, and returns its checks. If it is so already, these keep what they have found."""
        if self._rewritten is None or self._rewritten.manifest is not manifest:
            of_masks: Copied = "columns" if self._record.kept_types else "keys"
            self._rewritten = RewrittenInputs(
                manifest,
                copied=of_masks if isinstance(self.config, SegmentConfig) else "nothing",
                explains_new_stamp=self._explains_new_stamp,
            )
        return self._rewritten

    def _explains_new_stamp(self, source: Source) -> bool:
        """Whether a large input's stamp has changed through a move of the project, or a correction of its rows."""
        if self._has_moved or not source.row_hash or self.output is None:
            return self._has_moved
        if source.members and not self._record.kept_types:
            return any(compared(source, self.output, self.manifest().current(source))) or any(
                member.key is not None for member in source.members
            )
        return source.kind == "archive" or has_correction(
            self.output, self.manifest().current(source), source
        )

    def take_up(self, output: Dataset, *, retry: bool = False) -> Manifest:
        """Reloads and returns the output's index of finished inputs, first freeing the old one (maybe gigabytes)."""
        self.forget_manifest(output)
        self._use(output.take_up(retry=retry))
        if surplus := [entry.unit for entry in surplus_shards(output, self.manifest())]:
            output.remove(dict.fromkeys(surplus))
            return self.take_up(output)
        return self.manifest()

    def forget_manifest(self, output: Dataset) -> None:
        """Frees the cached index of finished inputs, so that it is next loaded from `output`, which has changed."""
        self.output = output
        self._rewritten = None

    def is_mine(self, hashed: int) -> bool:
        """Whether the input file whose name has this hash is in this job's share of the inputs (`part=3/8`)."""
        return hashed % self._num_parts == self._part - 1

    def new_videos(self, dataset: Dataset | None, among_first: int | None) -> list[InputVideo]:
        """Returns the videos, among the first `among_first` input files, that have no results in `dataset` yet."""
        videos = [source for source in islice(self, among_first) if source.kind in ("video", "frames")]
        rewritten = self.rewritten() if videos and dataset else RewrittenInputs(Manifest())
        rewritten.check(videos)
        new_videos = (with_size(video) for video in videos if not rewritten.manifest.current(video))
        return [InputVideo(video, input_key(video.name, video.size_bytes)) for video in new_videos]

    def sweep(self, dataset: Dataset) -> None:
        """Deletes the per-video files of videos that were removed from the output, and compacts its manifest."""
        scope = JobScope(dataset, self.spec, prune=self.config.prune)
        SideFiles(dataset).sweep(dataset.table(), scope.includes)
        dataset.rewrite_manifest()

    def to_do(
        self, dataset: Dataset, manifest: Manifest, *, retry: bool = False, tidy: bool = False
    ) -> Iterator[Input | Outcome]:
        """Yields each video, archive and group of images to process, and between them counts of finished work.

        With `retry`, images that have no mask are tried again. `tidy` removes the results of inputs whose files were
        replaced, before they are processed again, and with `prune` also the results of inputs that no longer exist.
        """
        rewritten = self._use(manifest)
        clips_allowed = self.clips_allowed(rewritten)
        reconciler = Reconciler(
            self.config,
            dataset,
            rewritten,
            retry=retry,
            may_delete=tidy,
            before_deleting=self.on_work,
            is_dry=self.is_dry,
        )
        collector = WorkCollector(self.config, reconciler, clips_allowed, checks_keys=tidy)

        has_work = False
        for batch in _in_batches(self.found()):
            for work in collector.add(batch):
                has_work = True
                self.on_work()
                reconciler.update_output()  # outdated results must go before new ones are written
                yield from reconciler.drain_counts()
                yield work
            if collector.has_images:
                self.on_work()
            reconciler.update_output()
            # A long run of finished inputs must not look like a listing that hangs.
            yield from reconciler.drain_counts()

        if tidy:
            self.processed = self._by_part
        last_images = [*collector.take_images()]
        self._finish_reconciling(reconciler, dataset, rewritten, has_work=has_work or bool(last_images))
        yield from reconciler.drain_counts()
        if self._is_rerun and (tidy or self.is_dry):
            reconciler.warn_of_stale_results()
        yield from last_images

    def _finish_reconciling(
        self, reconciler: Reconciler, dataset: Dataset, rewritten: RewrittenInputs, *, has_work: bool
    ) -> None:
        """Updates the output after the whole listing, for the inputs that were merely touched or no longer exist."""
        manifest = rewritten.manifest
        if not self.is_dry:
            dataset.record_stamps(manifest, rewritten.take_restamped())
        if dataset.root:
            reconciler.reconcile_missing(self.is_mine, partial(self._new_inputs, manifest, has_work=has_work))
        reconciler.update_output()


def _in_batches(found: Iterable[Found]) -> Iterator[Sequence[Source]]:
    """Gathers inputs into batches of about LOOKED_UP_AT_ONCE. Still images that came as columns stay so."""
    for _, alike in groupby(found, type):
        parts, count = [], 0
        for part in map(as_sequence, alike):
            parts.append(part)
            count += len(part)
            if count >= LOOKED_UP_AT_ONCE:
                yield joined(parts)
                parts, count = [], 0
        if parts:
            yield joined(parts)


def _as_listed(video: Source) -> Source:
    """Returns a video as a list of URLs would name it. A clip keeps its times."""
    name = listed_name(video.url)
    if video.span_s:
        name += f"/{posixpath.basename(video.name)}"
    # In a folder of frames, a list counts other files too.
    size_bytes = None if video.kind == "frames" else video.size_bytes
    return replace(video, name=name, size_bytes=size_bytes, row_hash=0)
