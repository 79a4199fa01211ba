"""Counts the inputs of a job that have failed, in this run or an earlier one, for the option `max_failed_share`."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any

from gwm.formats.dataset import Dataset, quarantine_entry
from gwm.formats.manifest import KEY, ShardEntry
from gwm.io import storage
from gwm.io.listing import in_order
from gwm.resume.missing import JobScope

NUM_NAMED = 3
"""How many failed inputs the summary names."""


def failed_inputs(output: Dataset, spec: str, shards: Sequence[ShardEntry]) -> dict[str, Any]:
    """Returns how many of the images and videos of `spec` have `failed`, how many there are `in_all`, and `examples`.

    `shards` are all of the output. The parts of a job count together.
    """
    reports = in_order(storage.read_json, output.quarantine_urls())
    scope = JobScope(output, spec, prune=False)
    quarantined = [quarantine_entry(report) for report in reports]
    skipped = output.skipped()
    # The names do not show which inputs are a list's or a single file's. Then the whole output counts.
    is_narrowed = not scope.is_whole_output and scope.has_folder

    def own(entries: Iterable[ShardEntry]) -> Iterator[ShardEntry]:
        return (entry for entry in entries if not (is_narrowed and scope.begins_outside(entry)))

    tally = _Tally()
    for entries in (shards, skipped):
        for entry in own(entries):
            tally.add_written(entry)
    for entry in own(quarantined):
        tally.add_quarantined(entry)
    names = (
        name
        for entries in (quarantined, shards)
        for entry in own(entries)
        for name in _failed_in(output, entry)
    )
    return {**tally.counts(), "examples": [*dict.fromkeys(islice(names, NUM_NAMED))]}


class _Tally:
    """Counts still images by their rows, and each video once, however many units it has."""

    def __init__(self) -> None:
        self._num_images = self._num_failed_images = 0
        self._videos: set[str] = set()
        self._failed_videos: set[str] = set()
        self._inputs_by_archive = Counter[str]()
        self._failed_archives: set[str] = set()

    def add_written(self, entry: ShardEntry) -> None:
        if entry.is_video:
            if entry.source not in self._videos and entry.input_name != entry.source:
                self._inputs_by_archive[entry.input_name] += 1
            self._videos.add(entry.source)
            if entry.num_errors:
                self._failed_videos.add(entry.source)
            return
        self._num_images += entry.num_rows
        self._num_failed_images += entry.num_errors
        if entry.video_units:
            self._inputs_by_archive[entry.source] += entry.num_rows

    def add_quarantined(self, entry: ShardEntry) -> None:
        if entry.is_video:
            self._videos.add(entry.source)
            self._failed_videos.add(entry.source)
        elif entry.video_units:
            self._failed_archives.add(entry.source)
        else:
            num_images = max(1, len(entry.keys) // KEY.itemsize)
            self._num_images += num_images
            self._num_failed_images += num_images

    def counts(self) -> dict[str, int]:
        """Returns `failed` and `in_all`. A broken archive counts for as many inputs as the others have on average."""
        per_archive = self._inputs_by_archive.total() // max(1, len(self._inputs_by_archive))
        in_archives = len(self._failed_archives) * max(1, per_archive)
        return {
            "failed": self._num_failed_images + len(self._failed_videos) + in_archives,
            "in_all": self._num_images + len(self._videos) + in_archives,
        }


def _failed_in(output: Dataset, entry: ShardEntry) -> list[str]:
    """Returns the names of the inputs of a unit that have failed."""
    if not entry.num_bytes or (entry.is_video and entry.num_errors):
        return [entry.source]
    rows = output.read_shard(entry.unit, ["source", "error"]).to_pylist() if entry.num_errors else ()
    return [row["source"] for row in rows if row["error"]]
