"""Decides which of the inputs that were written again since their results have changed, and which were only touched."""

import posixpath
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from itertools import compress, filterfalse
from typing import Literal

import numpy as np

from gwm.common.console import counted, printable, say_once
from gwm.formats.input_index import Manifest, Recorded
from gwm.formats.manifest import ANY_SIZE, ShardEntry
from gwm.inputs.checksums import UNKNOWN, UNLISTED, checksum, is_sampled, stamp, stamp_of
from gwm.inputs.kinds import MISSING, Source, is_web
from gwm.inputs.web import size_in
from gwm.io import storage
from gwm.io.listing import in_order

MANY_TO_READ, MOST_NAMED = 1000, 10

Copied = Literal["nothing", "keys", "columns"]
"""What an output's rows have from a list, a metadata file or an archive's other files, and a user may correct there.
`columns` means `keep_columns` and keys."""


class RewrittenInputs:
    """Checks inputs against a manifest, in which it marks the changed ones and gives the others their new stamps."""

    def __init__(
        self,
        manifest: Manifest,
        *,
        copied: Copied = "nothing",
        explains_new_stamp: Callable[[Source], bool] | None = None,
    ) -> None:
        """Prepares the checks.

        Args:
            manifest: the output's index of finished inputs.
            copied: which corrections of the rows are noted for `take_described`.
            explains_new_stamp: given by a job, which can process inputs again, so that those in doubt count as changed.
                It tells whether there is another reason for a large input's new stamp. A reader keeps their results.
        """
        self.manifest = manifest
        self.archives_to_reread: set[str] = set()
        """The archives whose members may be others, or have other `keep_columns` by now."""
        self._copied = copied
        self._explains_new_stamp = explains_new_stamp
        self._is_of_job = explains_new_stamp is not None
        self._is_restamped = np.zeros(len(manifest.entries), np.bool_)
        self._described = defaultdict[int, list[Source]](list)

    def check(self, sources: Sequence[Source]) -> None:
        """Checksums the inputs that were rewritten at the same size, and marks the changed ones as not current."""
        if not len(self.manifest) or not (sources := [*filter(self._has_stamp, sources)]):
            return
        doubtful: dict[Source, Recorded] = {}
        for source, recorded in self.manifest.with_other_stamps(sources):
            if not recorded.fits(source.size_bytes) or source.name in self.archives_to_reread:
                continue
            if self._has_changed_unread(source, recorded):
                self.manifest.mark_changed(source.name)
            elif recorded.checksum != UNKNOWN and source.version and recorded.stamp != stamp(source.version):
                doubtful[source] = recorded
            elif self._is_described(source):
                self._settle(source, UNKNOWN)
        self._compare_checksums(doubtful)
        if self._is_of_job:
            self._redo_if_readable(self.manifest.without_checksums(sources))

    def _has_stamp(self, source: Source) -> bool:
        """Whether an input's stamp would show a change: of its file, or of the values that its rows copy."""
        return bool(source.version) or self._is_described(source)

    def _has_changed_unread(self, source: Source, recorded: Recorded) -> bool:
        """Whether an input with a new stamp counts as changed, although no checksum can show it."""
        if recorded.checksum != UNKNOWN:
            was_read_in_part = source.kind == "archive" and not source.members and recorded.size == ANY_SIZE
            return was_read_in_part and self._is_of_job
        if is_web(source.url):  # only its size can tell
            return not recorded.fits(size_in(source.version))
        was_missing = recorded.stamp == stamp(MISSING) ^ source.row_hash  # it could not be read then
        return was_missing or (self._is_of_job and source.version not in ("", MISSING))

    def _redo_if_readable(self, unread: Sequence[Source]) -> None:
        """Marks the failed inputs that can be read by now as changed. A restored file keeps its size and its stamp."""
        failed = [
            source
            for source in unread
            if source.version != MISSING and not is_web(source.url) and self._has_failed(source)
        ]
        for source, found in zip(failed, in_order(checksum, failed), strict=True):
            if found != UNKNOWN:
                self.manifest.mark_changed(source.name)

    def _has_failed(self, source: Source) -> bool:
        results = self.manifest.find(source.name, None)
        return any(result.entry.num_errors or not result.entry.is_done for result in results)

    def _compare_checksums(self, doubtful: Mapping[Source, Recorded]) -> None:
        """Settles inputs by their checksums. These leave large ones in doubt."""
        if len(doubtful) >= MANY_TO_READ:
            say_once(
                "gwm: many inputs were copied or touched since the last run, so their checksums are compared."
            )
        compared = zip(doubtful, in_order(checksum, doubtful), strict=True)
        checksums = {source: found for source, found in compared if found != UNKNOWN}
        # If no version was recorded, as in a rebuilt manifest, nothing says that a file was written again.
        rewritten = [
            source
            for source, found in checksums.items()
            if found == doubtful[source].checksum
            and doubtful[source].stamp not in (UNKNOWN, source.row_hash)
            and source.version != UNLISTED
        ]
        in_doubt = [*compress(rewritten, in_order(is_sampled, rewritten))]
        if self._explains_new_stamp is None:
            _say_unproven(in_doubt)
        else:
            for source in filterfalse(self._explains_new_stamp, in_doubt):
                self.manifest.mark_changed(source.name)
                del checksums[source]
        for source, found in checksums.items():
            self._settle(source, found)

    def _is_described(self, source: Source) -> bool:
        """Whether an input's rows hold values from a list, a metadata file or an archive's other files."""
        has_key = source.key is not None and source.kind != "archive"
        return self._copied == "columns" or (self._copied == "keys" and has_key)

    def _settle(self, source: Source, found: int) -> None:
        """Marks an input as changed, or gives it its new stamp, by its checksum; UNKNOWN if its file is unchanged."""
        for recorded in self.manifest.records_of(source.name):
            if found not in (UNKNOWN, recorded.checksum):
                self.manifest.mark_changed_at(recorded.place)
            elif source.members or (source.kind == "archive" and self._is_described(source)):
                self.archives_to_reread.add(source.name)  # the worker that does so records the stamp
            else:
                self._restamp(source, recorded)
                if self._is_described(source):
                    self._described[recorded.holder].append(source)

    def _restamp(self, source: Source, recorded: Recorded) -> None:
        self.manifest.set_stamp_at(recorded.place, stamp_of(source))
        self._is_restamped[recorded.holder] = True

    def accept(self, archive: Source) -> None:
        """Gives one of the `archives_to_reread` its new stamp, because it has proved to need no work."""
        self.archives_to_reread.discard(archive.name)
        for recorded in self.manifest.records_of(archive.name):
            self._restamp(archive, recorded)

    def is_deleted(self, source: Source) -> bool:
        """Whether a listed file is missing from its folder, though this machine saw it when it was processed.

        If its whole folder is missing, that may be a disk which is not mounted.
        """
        if source.version != MISSING or not (records := self.manifest.records_of(source.name)):
            return False
        was_seen = records[0].stamp not in (UNKNOWN, stamp_of(source))
        is_known = records[0].checksum != UNKNOWN
        return was_seen and is_known and storage.is_folder(posixpath.dirname(source.url))

    def take_described(self) -> list[tuple[ShardEntry, list[Source]]]:
        """Returns the shards whose inputs' rows may have been corrected, as found since the last call, with these.

        The caller writes their manifest rows, so `take_restamped` leaves them out.
        """
        described, self._described = self._described, defaultdict(list)
        pairs = zip(described, self.manifest.entries.take(described), strict=True)
        shards = {holder: entry for holder, entry in pairs if entry.num_rows}
        self._is_restamped[[*shards]] = False
        return [(entry, described[holder]) for holder, entry in shards.items()]

    def take_restamped(self) -> dict[str, int]:
        """Returns shard sizes by unit ID, for work units with files found merely touched since the last call."""
        entries = self.manifest.entries.take(np.flatnonzero(self._is_restamped).tolist())
        self._is_restamped[:] = False
        return {entry.unit: entry.num_bytes for entry in entries}


def _say_unproven(unchanged: Sequence[Source]) -> None:
    """Names the rewritten inputs that count as unchanged, although only samples of them were compared."""
    if names := [each.name for each in unchanged]:
        say_once(
            f"gwm: {counted(len(names), 'large input')} may have changed, or may only have been copied or touched: "
            f"{printable(', '.join(names[:MOST_NAMED]))}{', …' * (len(names) > MOST_NAMED)}. Samples of the bytes are "
            "the same, so the earlier results are used. A rerun of their job brings these up to date."
        )
