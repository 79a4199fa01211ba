"""Finds a job's remaining work: its inputs, listed once, minus those that earlier runs finished or quarantined."""

import logging
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import cache, cached_property
from itertools import accumulate, chain, islice, takewhile
from typing import get_args

from gwm.common.console import counted, say_once
from gwm.common.errors import GwmError
from gwm.config import PrepareConfig, SegmentConfig
from gwm.formats.dataset import Dataset
from gwm.formats.input_index import Manifest
from gwm.formats.manifest import input_key, name_hash
from gwm.formats.record import DatasetRecord, read_record
from gwm.formats.side_files import SideFiles
from gwm.inputs.columns import type_of
from gwm.inputs.files import with_size
from gwm.inputs.kinds import Kind, Source, is_web
from gwm.inputs.legacy_names import input_url
from gwm.inputs.lists import listed_name
from gwm.inputs.search import input_root
from gwm.inputs.sources import find_images, matched_by, say_repeated_keys, unpacked
from gwm.media.runs import WINDOW_CHUNKS
from gwm.resume.comparison import was_video
from gwm.resume.finished import Findings, FinishedInputs
from gwm.resume.misread_tiffs import MisreadTiffs
from gwm.resume.moves import follow_move
from gwm.resume.shares import RecordingGroups, Shares, share_budget
from gwm.resume.units import Input, InputVideo, Outcome
from gwm.resume.units import Settled as Settled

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
        found = Dataset.found(config.output)
        self.spec = config.videos if isinstance(config, PrepareConfig) else config.images
        self._manifest: Manifest | None = None
        self.config, self.is_dry = config, is_dry
        self.output = found
        """The job's existing output, or None if there is none yet."""
        self._is_rerun = found is not None and videos is None
        self.shares = Shares()
        """How the frame budget was last shared out."""
        self._checksums: dict[str, int] = {}
        if found is not None:
            self.output = found = follow_move(
                found, self.spec, config.decode, self.manifest, writes=not is_dry
            )
        self._misread = (
            MisreadTiffs(found, config.decode) if found and found.record.settings.due_tiff_checks else None
        )
        self.root = (found and found.root) or input_root(self.spec)
        self.kinds: set[Kind] = {*get_args(Kind)}
        """The kinds that the inputs may have; after a complete listing, the kinds that they do have."""
        self._kinds_seen = set[Kind]()
        self._videos = videos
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
        limits = self.output.record.list_options(config.decode) if self.output else config.decode
        frames = self._was_video if config.frames is None else config.frames
        if self._videos is not None:
            return map(_as_listed, self._videos)
        stills = not isinstance(config, PrepareConfig)
        return find_images(
            self.spec,
            self.root,
            frames=frames,
            archives=not stills or self._record.settings.reads_archives,
            keep_columns=() if isinstance(config, PrepareConfig) else config.keep_columns,
            limits=limits,
            all_resolutions=not self._record.settings.groups_recordings,
            stills=stills,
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

    def clips_allowed(self, manifest: Manifest) -> dict[str, int] | None:
        """Returns how many more clips each video or archive gets, by name, or None without a frame budget.

        Inputs with the fewest clips come first. The next call reassigns what short or motionless videos leave unused.
        """
        config = self.config
        if not isinstance(config, PrepareConfig) or config.max_frames is None:
            return None
        manifest.verify(sources := [*self])
        self._mark_misread(sources, manifest)
        recordings = (
            RecordingGroups.of(sources, manifest, self._checksums)
            if self._record.settings.groups_recordings
            else RecordingGroups()
        )
        self.shares = share_budget(config, sources, manifest, recordings, lambda: self._videos_of_an_archive)
        return self.shares.clips

    @property
    def _record(self) -> DatasetRecord:
        return self.output.record if self.output else DatasetRecord()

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
        """Estimates into how many equal shares a frame budget is first cut: as a rule, the number of input videos.

        It includes those in archives and those of other `part=` jobs, and no copies. Clips count as their file's parts.
        """
        return self._num_videos

    @cached_property
    def _num_videos(self) -> int:
        sources = [*(self if self.config.part is None else self._listed())]
        recordings = RecordingGroups.of(sources, Manifest(), self._checksums)
        kinds = Counter(source.kind for source in sources if source.name not in recordings.copies)
        num_archives = kinds.pop("archive", 0)
        in_archives = num_archives and num_archives * self._videos_of_an_archive
        return recordings.num_shares(kinds.total() + in_archives)

    @cached_property
    def _videos_of_an_archive(self) -> int:
        """The mean number of videos per input archive, estimated from the first few archives."""
        archives = [*islice((each for each in self._listed() if each.kind == "archive"), ARCHIVES_COUNTED)]
        members = unpacked(archives, self.config.decode, sys.maxsize, frames=self.config.frames)
        return max(1, round(sum(member.kind != "image" for member in members) / len(archives)))

    def _was_video(self, folder: str, pictures: Sequence[str]) -> bool | None:
        return was_video(self.manifest(), self.root, folder, pictures)

    def manifest(self) -> Manifest:
        """Returns the output's manifest (its index of finished inputs), loaded on the first call and then cached."""
        if self._manifest is None and self.output and self.is_dry:
            self._manifest = self._watching(self.output.read_manifest(retry=self.config.retry_quarantined))
        elif self._manifest is None:
            self._manifest = self._watching(self.output.take_up()) if self.output else Manifest()
        return self._manifest

    def _watching(self, manifest: Manifest) -> Manifest:
        if isinstance(self.config, SegmentConfig) and self._record.settings.writes_keys:
            manifest.watch_rows(keeps_columns=bool(self._record.kept_types))
        return manifest

    def take_up(self, output: Dataset, *, retry: bool = False) -> Manifest:
        """Reloads and returns the output's index of finished inputs, first freeing the old one (maybe gigabytes)."""
        self.forget_manifest(output)
        self._manifest = self._watching(output.take_up(retry=retry))
        return self._manifest

    def forget_manifest(self, output: Dataset) -> None:
        """Frees the cached index of finished inputs, because the output has changed."""
        self.output, self._manifest = output, None

    def is_mine(self, hashed: int) -> bool:
        """Whether the input file whose name has this hash is in this job's share of the inputs (`part=3/8`)."""
        if self.config.part is None:
            return True
        part, num_parts = map(int, self.config.part.split("/"))
        return hashed % num_parts == part - 1

    def new_videos(self, dataset: Dataset | None, among_first: int | None) -> list[InputVideo]:
        """Returns the videos, among the first `among_first` input files, that have no results in `dataset` yet."""
        videos = [each for each in islice(self, among_first) if each.kind in ("video", "frames")]
        manifest = self.manifest() if videos and dataset else Manifest()
        manifest.verify(videos)
        self._mark_misread(videos, manifest)
        new = (video for video in videos if not manifest.current(video))
        return [InputVideo(each, input_key(each.name, each.size_bytes)) for each in map(with_size, new)]

    def sweep(self, dataset: Dataset) -> None:
        """Deletes the per-video files of videos that were removed from the output, and compacts its manifest."""
        SideFiles(dataset).sweep(dataset.table(), self._namer(dataset))
        dataset.rewrite_manifest()

    def to_do(
        self, dataset: Dataset, manifest: Manifest, *, retry: bool = False, tidy: bool = False
    ) -> Iterator[Input | Outcome]:
        """Yields each video, archive and group of images to process, and between them counts of finished work.

        With `retry`, images that have no mask are tried again. `tidy` removes the results of inputs whose files were
        replaced, before they are processed again, and with `prune` also the results of inputs that no longer exist.
        """
        self._manifest = self._watching(manifest)
        allowed, archives = self.clips_allowed(manifest), _ArchivePair(self.config)
        frames = self.config.frames if isinstance(self.config, SegmentConfig) else None
        known = FinishedInputs(dataset, manifest, retry=retry, is_dry=self.is_dry, frames=frames)
        photographs = list[Source]()
        group_size = self.config.chunk_images if isinstance(self.config, SegmentConfig) else 1
        run_length, sources = min(WINDOW_CHUNKS, max(1, FETCHED_AHEAD // group_size)), iter(self)
        while some := [*islice(sources, LOOKED_UP_AT_ONCE)]:
            self._mark_misread(some, manifest)
            for source in known.without_plain(some):
                found = None
                if (before := known.as_before(source)).kind != "image":
                    found = known.left_of_video(
                        before, None if allowed is None else allowed.get(source.name, 0)
                    )
                    if tidy and source.kind == "archive":
                        archives.see(source, is_new=found is not None and not found.begun)
                elif not known.has_photograph(before):
                    photographs.append(source)
                    if len(photographs) == group_size * (run_length if is_web(photographs[0].url) else 1):
                        found = Input(sources=photographs, num_chunks=len(photographs) // group_size)
                        photographs = []
                if found is not None:
                    yield from known.flush(tidy=tidy)
                    yield found
            # A long run of finished inputs must not look like a listing that hangs.
            yield from known.flush(tidy=tidy)
            if self._misread and tidy:
                self._misread.record(some)
        yield from self._finish(known, dataset, manifest, tidy=tidy)
        if photographs:
            yield Input(sources=photographs, num_chunks=-(-len(photographs) // group_size))

    def _mark_misread(self, sources: Sequence[Source], manifest: Manifest) -> None:
        if self._misread and len(manifest):
            self._misread.mark_outdated(sources, manifest)

    def _finish(
        self, known: FinishedInputs, dataset: Dataset, manifest: Manifest, *, tidy: bool
    ) -> Iterator[Outcome]:
        """Records which inputs were merely touched, and deals with those that the listing has not shown."""
        if not self.is_dry:
            dataset.record_stamps(manifest)
        if dataset.root:
            known.look_for_gone(self.is_mine, self._namer(dataset), prune=self.config.prune and tidy)
        yield from known.flush(tidy=tidy)
        if (tidy or self.is_dry) and self._is_rerun:
            self._say(known.findings, dataset)

    def _namer(self, dataset: Dataset) -> Callable[[str], bool]:
        """Returns a test of whether the input of this name was one of this job's, and not of another job's.

        A list does not show what it once named. So its former entries are known only in an output of that list alone.
        """

        @cache  # most runs miss no input, and need no request for this
        def matches() -> Callable[[str], bool]:
            is_own = not dataset.record.has_other_inputs and dataset.record.is_made_of(self.spec)
            if is_own and self.config.prune:  # another job may have joined since this one began
                is_own = not (read_record(dataset.url) or dataset.record).has_other_inputs
            # A query is not recorded, and may choose the list.
            has_query = is_web(self.spec) and "?" in self.spec
            return (lambda _: True) if is_own and not has_query else matched_by(self.spec)

        return lambda name: matches()(input_url(dataset.root, name))

    def _say(self, found: Findings, dataset: Dataset) -> None:
        """Says what is out of date in the output, or may be, and stays so."""
        if found.num_gone and not self.config.prune:
            say_once(
                f"gwm: {dataset.url} still has the results of {counted(found.num_gone, 'input')} that {self.spec} no "
                "longer has, as after deleting, moving or correcting; prune=true removes them."
            )
        if found.num_of_others and found.has_list:
            say_once(
                f"gwm: {dataset.url} also has the results of {counted(found.num_of_others, 'input')} that {self.spec} "
                "does not list. They may be another job's, so even prune=true keeps them; a new output has none."
            )
        if found.has_unchecked:
            say_once(
                "gwm: listed files in a bucket or on the web are not checked for changes; to have one processed "
                "again, run once without its row and with prune=true.",
                logging.INFO,
            )


def _as_listed(video: Source) -> Source:
    """Returns a video as a list of URLs would name it. A clip keeps its times."""
    clip = f"/{video.name.rpartition('/')[2]}" if video.span_s else ""
    size_bytes = None if video.kind == "frames" else video.size_bytes  # there, a list counts other files too
    return replace(video, name=listed_name(video.url) + clip, size_bytes=size_bytes, row_hash=0)


class _ArchivePair:
    """Compares the keys of a run's first new archive with those of its neighbour, since masks are joined by key."""

    def __init__(self, config: Config) -> None:
        self._config, self._is_done = config, not isinstance(config, SegmentConfig)
        self._last: tuple[Source, bool] | None = None

    def see(self, archive: Source, *, is_new: bool) -> None:
        if not self._is_done and self._last and (is_new or self._last[1]):
            say_repeated_keys(self._last[0], archive, self._config.decode)
            self._is_done = True
        self._last = archive, is_new
