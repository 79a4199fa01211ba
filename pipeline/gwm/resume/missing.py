"""Decides whether an input that has a result, but is missing from a job's listing, is gone or is another job's.

Several jobs may share an output. A job's *scope* is all names that its `images=` or `videos=` would list if the files
existed. Only a missing input in that scope is *gone*, and may be pruned. Nothing here changes an output.
"""

from array import array
from collections.abc import Callable
from functools import cached_property
from typing import NamedTuple

from gwm.common.errors import GwmError
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import READERS, ShardEntry, name_hash
from gwm.formats.record import read_record
from gwm.inputs.kinds import is_web
from gwm.inputs.legacy_names import escaped, input_url
from gwm.inputs.patterns import literal_start
from gwm.inputs.search import searched_by
from gwm.inputs.sources import matched_by
from gwm.io import storage
from gwm.io.listing import in_order

MAX_UNREAD_CHUNKS = 16 * READERS
"""How many chunks are collected before their shards are read: enough to keep the reading threads busy."""
MAX_FOREIGN_CHUNKS = MAX_UNREAD_CHUNKS
"""Once so many chunks have proved to be another job's, any chunk of which the listing shows no image counts as such
unread. Or a job of `*/cam1/*` would read all shards of `*/cam2/*` in every run, only for a count. Pruning reads all."""


class Missing(NamedTuple):
    """The inputs of one unit of work that a job's listing has not shown."""

    entry: ShardEntry
    name_hashes: set[int]


class _Search(NamedTuple):
    """Where a job looks for inputs."""

    folder: str
    """The folder, as it begins the names in the output: empty for the root, and else with a final slash."""
    pattern_start: str
    """The text before the first wildcard of the pattern below that folder."""


class JobScope:
    """The names in an output that belong to a job. It asks the storage only when used, as most runs miss no input."""

    def __init__(self, output: Dataset, spec: str, *, prune: bool) -> None:
        """`spec` is the job's `images=` or `videos=`, and `prune` says whether deletions depend on the answers."""
        self._output = output
        self._spec = spec
        self._prune = prune

    def includes(self, name: str) -> bool:
        """Whether the input of this name was one of this job's, and not of another job's."""
        return self.is_whole_output or self._matches_url(input_url(self._output.root, name))

    def gone_names(self, missing: Missing) -> list[str]:
        """Returns the names of a unit's missing inputs that are in the scope. For images, it reads the shard."""
        entry = missing.entry
        names = [entry.input_name] if entry.video_units else self._output.photographs_in(entry)
        return [name for name in names if name_hash(name) in missing.name_hashes and self.includes(name)]

    @cached_property
    def is_whole_output(self) -> bool:
        """Whether the output was made from this job's inputs alone.

        A list does not show what it once named. So its former entries are in the scope only in such an output.
        """
        record = self._output.record
        if record.has_other_inputs or not record.is_made_of(self._spec):
            return False
        if is_web(self._spec) and "?" in self._spec:  # a query is not recorded, and may choose the list
            return False
        if self._prune:  # another job may have joined since this one began
            record = read_record(self._output.url) or record
        return not record.has_other_inputs

    @property
    def has_folder(self) -> bool:
        """Whether the job names a folder or a pattern, so that names can show which inputs are not its own."""
        return self._search is not None

    def begins_outside(self, chunk: ShardEntry) -> bool:
        """Whether the manifest alone shows that the job's folder or pattern excludes a chunk's first image."""
        search = self._search
        if search is None or chunk.source.startswith(f"{search.folder}../"):
            return True
        is_above_root = f"/{search.folder}".endswith("/../")
        if is_above_root:  # the names below such a folder have no common beginning
            return False
        return not chunk.source.startswith(search.folder + search.pattern_start)

    @cached_property
    def _matches_url(self) -> Callable[[str], bool]:
        """A test of whether the job's folder or pattern would list the file at a URL."""
        return matched_by(self._spec)

    @cached_property
    def _search(self) -> _Search | None:
        """Where the job looks for inputs; None for a single file, a list, or another storage than the root's."""
        searched = searched_by(self._spec)
        if searched is None:
            return None
        folder_url, pattern = searched
        try:
            path = storage.path_from(folder_url, self._output.root)
        except GwmError:
            return None
        folder = "" if path == "." else f"{path}/"
        return _Search(escaped(folder), escaped(literal_start(pattern)))


class MissingCounts:
    """Counts the missing inputs that are gone, and those that may be another job's.

    The manifest has only hashes of the images' names. The names are read from a shard only if the output may be shared
    and the chunk begins where this job searches, so that a job does not read the results of all other folders.
    """

    def __init__(self, scope: JobScope) -> None:
        self.gone = array("Q")
        """The name hashes of the inputs that are gone."""
        self.num_of_other_jobs = 0
        self._scope = scope
        self._counted_videos: set[int] = set()
        """The name hashes of the counted videos and archives, each of which may be missing from many units."""
        self._unread_chunks: list[Missing] = []
        self._num_foreign_chunks = 0

    def add(self, missing: Missing) -> None:
        """Counts a unit's missing inputs, or leaves them to `count_unread` if its shard must be read for that."""
        if missing.name_hashes <= self._counted_videos:
            return
        if self._scope.is_whole_output:
            self.add_known(missing, gone=missing.name_hashes)
        elif missing.entry.video_units:
            is_gone = self._scope.includes(missing.entry.input_name)
            self.add_known(missing, gone=missing.name_hashes if is_gone else set())
        elif self._seems_foreign(missing):
            self.add_known(missing, gone=set())
        else:
            self._unread_chunks.append(missing)
            if len(self._unread_chunks) == MAX_UNREAD_CHUNKS:
                self.count_unread()

    def _seems_foreign(self, missing: Missing) -> bool:
        """Whether a chunk's missing images are taken for another job's without reading their names."""
        is_wholly_missing = len(missing.name_hashes) >= missing.entry.num_rows
        if is_wholly_missing and self._num_foreign_chunks >= MAX_FOREIGN_CHUNKS:
            return True
        return self._scope.begins_outside(missing.entry)

    def add_known(self, missing: Missing, *, gone: set[int]) -> None:
        """Counts a unit's missing inputs, given the name hashes of those that are gone."""
        uncounted = missing.name_hashes - self._counted_videos
        self.gone.extend(uncounted & gone)
        self.num_of_other_jobs += len(uncounted - gone)
        if missing.entry.video_units:
            self._counted_videos |= uncounted

    def count_unread(self) -> None:
        """Reads the shards of the chunks that `add` has left, and counts their missing images."""
        gone_by_chunk = in_order(self._read_gone_images, self._unread_chunks, READERS)
        for missing, gone in zip(self._unread_chunks, gone_by_chunk, strict=True):
            self.add_known(missing, gone=gone)
            if not gone:
                self._num_foreign_chunks += 1
        self._unread_chunks = []

    def _read_gone_images(self, missing: Missing) -> set[int]:
        """Returns the name hashes of a chunk's images that are gone; without a readable shard, of all missing ones."""
        if not missing.entry.num_rows:
            return missing.name_hashes
        try:
            return {name_hash(name) for name in self._scope.gone_names(missing)}
        except (GwmError, OSError):  # a count for a message must not end the job
            return missing.name_hashes
