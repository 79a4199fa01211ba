"""Tells which results of earlier runs still hold for an input, and which are outdated. It changes no output.

A unit whose entry has `video_units` belongs to one video or archive. Any other unit is a chunk of loose images.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import filterfalse
from typing import NamedTuple

from gwm.formats.dataset import Dataset
from gwm.formats.input_index import Held
from gwm.formats.manifest import ShardEntry
from gwm.inputs.kinds import KINDS, Source, is_web, suffix_of
from gwm.inputs.legacy_names import input_url
from gwm.inputs.still_images import StillImages
from gwm.inputs.web import is_signed
from gwm.io import storage
from gwm.resume.comparison import Mask, ResultMatcher, name_below
from gwm.resume.rewritten import RewrittenInputs
from gwm.resume.units import Input, Outcome, Settled, Status

EARLIER_STATUSES: tuple[Status, ...] = ("skipped", "quarantined")
"""The statuses that a unit of an earlier run can have."""


class ImageResults(NamedTuple):
    """The results that earlier runs have of a still image."""

    valid: Held | None
    """The one result to keep, or None if the image must be processed."""
    outdated: Sequence[Held]


class VideoResults(NamedTuple):
    """The units that earlier runs have of a video or archive."""

    current: Sequence[ShardEntry]
    """The units that were made from the file as it is now."""
    settled: Sequence[ShardEntry]
    """The current units that are not to be retried."""
    outdated: Sequence[ShardEntry]


class FinishedInputs:
    """Looks up a job's inputs in the manifest of its output."""

    def __init__(
        self, output: Dataset, rewritten: RewrittenInputs, *, retry: bool, frames: bool | None
    ) -> None:
        """Prepares the lookups.

        Args:
            output: the job's output.
            rewritten: what checks inputs against its manifest.
            retry: whether images and frames without a mask are tried again.
            frames: whether folders of images are read as videos, if the user has said so. The results of reading them
                the other way are then outdated.
        """
        self._output = output
        self._rewritten = rewritten
        self._manifest = rewritten.manifest
        self._retry = retry
        self._frames = frames
        self._matcher = ResultMatcher(rewritten, output.root)

    def without_deleted(self, sources: Sequence[Source]) -> list[Source]:
        """Returns the inputs except the files that a list still names, but that were deleted after an earlier run."""
        return [*filterfalse(self._rewritten.is_deleted, sources)]

    def split_off_unchanged_images(self, sources: Sequence[Source]) -> tuple[list[ShardEntry], list[Source]]:
        """Returns the chunks that hold the finished and unchanged images among `sources`, and all other inputs."""
        positions, others = self._matcher.sift(sources)
        return self._manifest.units_at(positions), others

    def split_off_untouched_images(self, images: StillImages) -> tuple[list[ShardEntry], Mask, Mask]:
        """Returns the chunks of the finished images that are untouched, and which others are new or need a check."""
        positions, is_new, needs_check = self._matcher.sift_untouched(images)
        return self._manifest.units_at(positions), is_new, needs_check

    def knows_any_without_version(self, sources: Sequence[Source]) -> bool:
        """Whether one of these inputs has a result, but no storage version that would show a change."""
        if not len(self._manifest):
            return False
        names = [source.name for source in sources if not source.version]
        return bool((self._manifest.first_places(names) >= 0).any())

    def as_recorded(self, source: Source) -> Source:
        """Returns a listed web input with the kind that earlier runs gave it, and any other unchanged."""
        is_from_list = source.size_bytes is None
        if not is_from_list or not len(self._manifest) or not is_web(source.url):
            return source
        if source.kind == "image":
            results = self._manifest.find(source.name, None)
            if any(result.entry.video_units for result in results):
                return replace(source, kind="video")
        return source

    def image_results(self, image: Source) -> ImageResults:
        """Divides the results of a still image into at most one valid result, and the outdated ones."""
        best_first = [result for result, _ in self._matcher.results_of(image)]
        if best_first and self._is_valid(best_first[0], image):
            best, *others = best_first
            if best.entry.video_units:  # an animation that this listing has not looked into
                others = [each for each in others if not (each.is_current and each.entry.video_units)]
            return ImageResults(valid=best, outdated=others)
        return ImageResults(valid=None, outdated=best_first)

    def _is_valid(self, result: Held, image: Source) -> bool:
        """Whether a result was made from the image as it is now, and is not a failure to be tried again."""
        if not result.is_current:
            return False
        if not result.has_error:
            return True
        # A signed URL that has failed is always tried again, because it may have a new signature.
        return not self._retry and not is_signed(image.url)

    def video_results(self, video: Source) -> VideoResults:
        """Divides the units of a video or archive into current and outdated ones."""
        current = []
        outdated = []
        for result, why_outdated in self._matcher.results_of(video):
            was_read_as_image = not result.entry.video_units
            if why_outdated or was_read_as_image:
                outdated.append(result.entry)
            else:
                current.append(result.entry)
        settled = [entry for entry in current if not entry.num_errors] if self._retry else current
        return VideoResults(current, settled, outdated)

    def stills_replaced_by(self, video: Source) -> Iterator[tuple[str, ShardEntry]]:
        """Yields the name and chunk of each still image that is outdated because its folder is now this video."""
        if self._frames:
            yield from self._matcher.stills_in(video)

    def is_replaced_by_stills(self, video_name: str, is_in_scope: Callable[[str], bool]) -> bool:
        """Whether a video of an earlier run is a folder, all of whose frames this job reads as still images."""
        is_file = suffix_of(video_name) in KINDS
        if self._frames is not False or is_file:
            return False
        root = self._output.root
        url = input_url(root, video_name)
        if video_name == name_below(root, root) and not storage.exists(url):
            url = root  # the input folder itself was the video
        frame_names = self._matcher.frame_names(Source(url=url, name=video_name, kind="frames"))
        return bool(frame_names) and all(map(is_in_scope, frame_names))

    def remaining_work(self, video: Source, results: VideoResults, max_units: int | None) -> Input | None:
        """Returns the work that a video or archive still needs, or None. A frame budget allows `max_units` more."""
        needs_units = max_units != 0 and not _is_complete(results.settled)
        needs_rereading = bool(results.current) and video.name in self._rewritten.archives_to_reread
        if not (needs_units or needs_rereading):
            return None
        settled: Settled = {entry.unit: (_status_of(entry), entry.num_errors) for entry in results.settled}
        return Input(sources=[video], settled=settled, begun=results.current, max_units=max_units)

    def not_looked_up(self) -> Iterator[tuple[ShardEntry, set[int]]]:
        """Yields each unit with inputs whose results no lookup has returned, and the hashes of their names."""
        return self._matcher.not_found()


class EarlierCounts:
    """Counts the work of earlier runs, for a job's progress and summary."""

    def __init__(self) -> None:
        self._by_status = {status: Outcome(status=status, num_units=0) for status in EARLIER_STATUSES}
        self._counted_chunks: set[int] = set()
        """The hashes of the names of the chunks that have been counted."""

    def add_image_chunks(self, chunks: Sequence[ShardEntry], num_errors: int = 0) -> None:
        """Counts each chunk of still images that was not counted before as one unit and one input."""
        uncounted = [chunk for chunk in chunks if hash(chunk.unit) not in self._counted_chunks]
        self._counted_chunks.update(hash(chunk.unit) for chunk in uncounted)
        self._add(uncounted, num_inputs=len(uncounted), num_errors=num_errors)

    def add_video(self, units: Sequence[ShardEntry]) -> None:
        """Counts a video or archive as one input with these units."""
        self._add(units, num_inputs=1, num_errors=sum(entry.num_errors for entry in units))

    def add_gone(self, num_inputs: int) -> None:
        """Counts inputs that have results, but no longer exist."""
        self._by_status["skipped"].num_gone += num_inputs

    def drain(self) -> Iterator[Outcome]:
        """Yields the counts of each status that has any, and resets them."""
        for status, counts in self._by_status.items():
            if counts.num_units or counts.num_inputs or counts.num_errors or counts.num_gone:
                yield replace(counts, input_units=counts.num_units)
                self._by_status[status] = Outcome(status=status, num_units=0)

    def _add(self, units: Sequence[ShardEntry], *, num_inputs: int, num_errors: int) -> None:
        """Counts each unit under its status, and the inputs and errors under that of the first unit."""
        for entry in units:
            self._by_status[_status_of(entry)].num_units += 1
        first_status: Status = _status_of(units[0]) if units else "skipped"
        self._by_status[first_status].num_inputs += num_inputs
        self._by_status[first_status].num_errors += num_errors


def _is_complete(units: Sequence[ShardEntry]) -> bool:
    """Whether these are all the units of a video or archive. Each of them records the total."""
    return bool(units) and len(units) >= max(entry.video_units for entry in units)


def _status_of(entry: ShardEntry) -> Status:
    """Returns the status that a unit of an earlier run has in this one."""
    return "skipped" if entry.is_done else "quarantined"
