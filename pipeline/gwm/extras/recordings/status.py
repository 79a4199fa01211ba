"""Decides how far each video's result can be trusted. Only a complete, checked and unmarked video is called empty."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Literal, NamedTuple

from gwm.common.console import counted, printable
from gwm.extras.recordings.events import Activity
from gwm.formats.dataset import Dataset, quarantine_entry
from gwm.formats.input_index import Manifest
from gwm.formats.manifest import ShardEntry
from gwm.formats.validation import LEAST_AGREEMENT, Checks
from gwm.inputs.kinds import Source
from gwm.inputs.lists import name_today
from gwm.io import storage
from gwm.io.listing import in_order
from gwm.resume.rewritten import RewrittenInputs

RERUN_ADVICE = "rerun the same gwm segment command"
MAX_NAMES = 100
"""A message names at most this many videos."""


class Status(NamedTuple):
    """The verdict on one video, as in the column `status` of the table of videos."""

    word: Literal["events", "empty", "doubtful", "failed", "unfinished"]
    reason: str = ""
    """Why its result is not to be trusted; empty for `events` and `empty`."""


class Statuses:
    """Gives a status to each video of an output, and to each video among its inputs that has no masks."""

    def __init__(self, output: Dataset, entries: Sequence[ShardEntry], sources: Iterable[Source]) -> None:
        self._checks = Checks.read(output.url)
        self._has_time_range = any(
            output.record.values.get(key) for key in ("decode.start_s", "decode.end_s")
        )
        self.incomplete = incomplete_videos(output, entries, sources)
        self.names = sorted({*self.incomplete, *(entry.source for entry in entries if entry.is_video)})

    def of(self, name: str, activity: Activity | None, *, has_events: bool) -> Status:
        """Returns the status of one of `names`. `activity` is None for a video without masks."""
        if name in self.incomplete or activity is None:
            return self.incomplete.get(name, Status("unfinished", f"it has no masks yet: {RERUN_ADVICE}"))
        disagrees = self._checks.agreements.get(name, 1.0) < LEAST_AGREEMENT
        if name in self._checks.doubts:
            return Status("doubtful", self._checks.doubts[name])
        if has_events:
            return Status("doubtful", "its masks disagree with what moves") if disagrees else Status("events")
        if disagrees or self._checks.unscored.get(name):
            return Status("doubtful", "it has no event, but its masks miss something that moves")
        if activity.num_left_out:
            return Status("doubtful", f"min_quality leaves out {activity.num_left_out:,} of its masks")
        if activity.num_marked:
            marked = counted(activity.num_marked, "marked frame")
            return Status("doubtful", f"it has {marked}, but nothing that counts as an event")
        if name not in self._checks:
            return Status("unfinished", f"it has no event, and has not been checked: {RERUN_ADVICE}")
        start_s, end_s = activity.span_s
        if self._has_time_range and end_s - start_s < activity.length_s - 0.1:
            return Status("unfinished", "only its part between decode.start_s and decode.end_s was segmented")
        return Status("empty")


def incomplete_videos(
    output: Dataset,
    entries: Sequence[ShardEntry],
    sources: Iterable[Source] = (),
    *,
    with_reasons: bool = True,
) -> dict[str, Status]:
    """Returns the status of each video or archive that lacks the mask of any frame. Of two causes, the later one wins.

    Args:
        output: the dataset of masks.
        entries: its shards.
        sources: its inputs, among which new and changed videos are found.
        with_reasons: whether to read the quarantine. If not, a video in it, or its whole archive, counts as unfinished.
    """
    failures = _quarantine_reasons(output) if with_reasons else {}
    skipped = output.skipped()
    video_entries = [entry for entry in (*entries, *skipped, *failures) if entry.video_units]
    statuses = {
        entry.source: Status("unfinished", "it has no frame between decode.start_s and decode.end_s")
        for entry in skipped
        if entry.is_video
    }

    num_units_by_input = Counter(entry.keys for entry in video_entries)
    for entry in video_entries:
        if num_units_by_input[entry.keys] < entry.video_units:
            status = Status("unfinished", f"some frames have no masks yet: {RERUN_ADVICE}")
            statuses[entry.source] = status
            statuses[entry.input_name] = status

    num_errors = Counter[str]()
    for entry in entries:
        if entry.is_video and entry.num_errors:
            num_errors[entry.source] += entry.num_errors
    statuses |= {
        name: Status("failed", f"{count:,} of its frames cannot be read")
        for name, count in num_errors.items()
    }
    statuses |= {
        entry.source: Status("failed", reason) for entry, reason in failures.items() if entry.video_units
    }
    return statuses | _new_or_changed_videos(video_entries, sources)


def _new_or_changed_videos(entries: Sequence[ShardEntry], sources: Iterable[Source]) -> dict[str, Status]:
    """Returns the status of each video among the inputs that the manifest lacks, or whose file has changed."""
    manifest = Manifest(entries)
    known_names = {name_today(entry.source) for entry in entries}
    videos = [source for source in sources if source.kind != "image"]
    RewrittenInputs(manifest).check(videos)
    statuses = {}
    for source in videos:
        units = manifest.find(source.name, source.size_bytes)
        if not units and source.name not in known_names:
            statuses[source.name] = Status("unfinished", f"it has no masks yet: {RERUN_ADVICE}")
        for unit in units:
            if not unit.is_current:
                statuses[unit.entry.source] = Status(
                    "unfinished", f"its file has changed since: {RERUN_ADVICE}"
                )
    return statuses


def _quarantine_reasons(output: Dataset) -> dict[ShardEntry, str]:
    """Reads why each quarantined unit has failed. One whose record is damaged is left out, and so counts as missing."""

    def read(url: str) -> tuple[ShardEntry, str] | None:
        try:
            record = storage.read_json(url)
            return quarantine_entry(record), str(record["reason"])
        except (ValueError, KeyError, TypeError, RecursionError):
            return None

    return dict(filter(None, in_order(read, output.quarantine_urls())))


def describe_untrusted_videos(statuses: Mapping[str, Status]) -> str:
    """Returns a message that names the videos which are not to be trusted, or "" if there are none."""
    named = [f"{printable(name)} ({status.word})" for name, status in statuses.items() if status.reason]
    if not named:
        return ""
    more = f" and {len(named) - MAX_NAMES:,} more" if len(named) > MAX_NAMES else ""
    return (
        f"not to be trusted, {len(named):,} of {len(statuses):,} videos: {', '.join(named[:MAX_NAMES])}{more}. "
        "An export to videos.csv has each with its reason."
    )
