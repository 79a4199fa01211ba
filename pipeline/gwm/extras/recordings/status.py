"""How far the result of each video can be trusted. `empty` is said only of one that is whole and was checked."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Literal, NamedTuple

from gwm.common.console import printable
from gwm.extras.recordings.events import Activity, timecode
from gwm.formats.dataset import Dataset, quarantine_entry
from gwm.formats.input_index import Ledger
from gwm.formats.manifest import ShardEntry
from gwm.formats.validation import LEAST_AGREEMENT, Checks
from gwm.inputs.kinds import Source
from gwm.inputs.lists import name_today
from gwm.io import storage
from gwm.io.listing import in_order

AGAIN = "rerun the same gwm segment command"
MOST_NAMED = 100


class Status(NamedTuple):
    """That of one video."""

    word: Literal["events", "empty", "doubtful", "failed", "unfinished"]
    reason: str = ""
    """Why it is not to be trusted, if so."""


class Statuses:
    """Those of all videos of an output, and of those among its inputs that it lacks."""

    def __init__(self, output: Dataset, entries: Sequence[ShardEntry], sources: Iterable[Source]) -> None:
        self._checks = Checks.read(output.url)
        self._has_range = any(output.record.values.get(f"decode.{end}_s") for end in ("start", "end"))
        self.incomplete = incomplete_videos(output, entries, sources)
        self.names = sorted({*self.incomplete, *(entry.source for entry in entries if entry.is_video)})

    def of(self, name: str, activity: Activity | None, *, has_events: bool) -> Status:
        """That of one of `names`; a video without masks has no activity."""
        if name in self.incomplete or activity is None:
            return self.incomplete.get(name, Status("unfinished", f"it has no masks yet: {AGAIN}"))
        disagrees = self._checks.agreements.get(name, 1.0) < LEAST_AGREEMENT
        if name in self._checks.doubts:
            return Status("doubtful", self._checks.doubts[name])
        if has_events:
            return Status("doubtful", "its masks disagree with what moves") if disagrees else Status("events")
        if disagrees or self._checks.unscored.get(name):
            return Status("doubtful", "it has no event, but its masks miss something that moves")
        if activity.num_left_out:
            return Status("doubtful", f"min_quality leaves out {activity.num_left_out:,} of its masks")
        if name not in self._checks:
            return Status("unfinished", f"it has no event, and has not been checked: {AGAIN}")
        start_s, end_s = activity.span_s
        if self._has_range and end_s - start_s < activity.length_s - 0.1:
            return Status("unfinished", f"only {timecode(start_s)} to {timecode(end_s)} was segmented")
        return Status("empty")


def incomplete_videos(
    output: Dataset,
    entries: Sequence[ShardEntry],
    sources: Iterable[Source] = (),
    *,
    with_reasons: bool = True,
) -> dict[str, Status]:
    """The videos and archives that lack the mask of any frame.

    Without reasons no record of quarantine is read: a video there, or its whole archive, counts as unfinished.
    """
    failed, skipped = _quarantined(output) if with_reasons else {}, output.skipped()
    units = [each for each in (*entries, *skipped, *failed) if each.video_units]
    num_units, ledger, found = Counter(each.keys for each in units), Ledger(units), {}
    for entry in (each for each in skipped if each.is_video):
        found[entry.source] = Status("unfinished", "it has no frame between decode.start_s and decode.end_s")
    for entry in (each for each in units if num_units[each.keys] < each.video_units):
        status = Status("unfinished", f"some frames have no masks yet: {AGAIN}")
        found |= dict.fromkeys((entry.source, entry.input_name), status)
    num_errors = Counter[str]()
    for entry in (each for each in entries if each.is_video and each.num_errors):
        num_errors[entry.source] += entry.num_errors
        found[entry.source] = Status("failed", f"{num_errors[entry.source]:,} of its frames cannot be read")
    found |= {entry.source: Status("failed", reason) for entry, reason in failed.items() if entry.video_units}
    known = {name_today(each.source) for each in units}
    ledger.verify(videos := [each for each in sources if each.kind != "image"])
    for source in videos:
        held = ledger.find(source.name, source.size_bytes)
        if not held and source.name not in known:
            found[source.name] = Status("unfinished", f"it has no masks yet: {AGAIN}")
        for unit in (each for each in held if not each.is_current):
            found[unit.entry.source] = Status("unfinished", f"its file has changed since: {AGAIN}")
    return found


def _quarantined(output: Dataset) -> dict[ShardEntry, str]:
    """Units in quarantine, and why. One whose record is damaged counts as missing."""

    def read(url: str) -> tuple[ShardEntry, str] | None:
        try:
            record = storage.read_json(url)
            return quarantine_entry(record), str(record["reason"])
        except (ValueError, KeyError, TypeError, RecursionError):
            return None

    return dict(filter(None, in_order(read, storage.list_files(storage.join(output.url, "quarantine")))))


def untrusted_in_words(statuses: Mapping[str, Status]) -> str:
    """A sentence that names the videos which are not to be trusted; empty if there are none."""
    named = [f"{printable(name)} ({status.word})" for name, status in statuses.items() if status.reason]
    if not named:
        return ""
    more = f" and {len(named) - MOST_NAMED:,} more" if named[MOST_NAMED:] else ""
    return (
        f"not to be trusted, {len(named):,} of {len(statuses):,} videos: {', '.join(named[:MOST_NAMED])}{more}. "
        "An export to videos.csv has each with its reason."
    )
