"""Counts and names the inputs of a job that have failed, in this run or an earlier one."""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from itertools import chain, islice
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
    is_own = is_of_inputs(output, spec)
    tally = _Tally()
    for entry in filter(is_own, chain(shards, output.skipped())):
        tally.add_written(entry)
    for entry in filter(is_own, map(quarantine_entry, in_order(storage.read_json, output.quarantine_urls()))):
        tally.add_quarantined(entry)
    names = (failure["source"] for failure in failures(output, spec, shards))
    return {**tally.counts(), "examples": [*dict.fromkeys(islice(names, NUM_NAMED))]}


def failures(output: Dataset, spec: str, shards: Sequence[ShardEntry]) -> Iterator[dict[str, str]]:
    """Yields the `source` and the `reason` of each failed image of `spec`, and of each failed unit of a video."""
    is_own = is_of_inputs(output, spec)
    for report in in_order(storage.read_json, output.quarantine_urls()):
        if is_own(quarantine_entry(report)):
            yield {"source": report["source"], "reason": report["reason"]}
    for entry in shards:
        if entry.num_errors and is_own(entry):
            rows = output.read_shard(entry.unit, ["source", "error"]).drop_null().to_pylist()
            for row in rows[:1] if entry.is_video else rows:
                yield {"source": row["source"], "reason": row["error"]}


def is_of_inputs(output: Dataset, spec: str) -> Callable[[ShardEntry], bool]:
    """Returns a test of whether a unit may have inputs of `spec`."""
    scope = JobScope(output, spec, prune=False)
    # The names do not show which inputs are a list's or a single file's. Then the whole output counts.
    is_narrowed = not scope.is_whole_output and scope.has_folder
    return lambda entry: not (is_narrowed and scope.begins_outside(entry))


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
