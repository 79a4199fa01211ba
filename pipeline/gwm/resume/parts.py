"""Records what a job with `part=` has listed of every part's inputs, and finds the parts whose inputs lack results."""

from collections.abc import Collection, Iterable, Sequence
from itertools import compress

import numpy as np
import numpy.typing as npt

from gwm.formats.input_index import Manifest
from gwm.formats.manifest import name_hashes
from gwm.inputs.checksums import stamp
from gwm.inputs.kinds import Source
from gwm.inputs.still_images import StillImages, names_in
from gwm.resume.rewritten import RewrittenInputs

Hashes = npt.NDArray[np.uint64]


class PartListing:
    """One listing of a job's inputs, as the part with this `number` keeps it. Parts are numbered from 1."""

    def __init__(self, number: int, num_parts: int) -> None:
        self._number = number
        self._num_parts = num_parts
        self.of_other_parts: list[Hashes] = []
        """The name hashes of the inputs that are left to other parts."""
        self._names = np.zeros(num_parts + 1, np.uint64)
        self._versions = np.zeros(num_parts + 1, np.uint64)

    def add(self, batch: Sequence[Source]) -> list[bool]:
        """Takes the listing's next inputs, and returns which of them are this part's."""
        hashes = name_hashes(names_in(batch))
        parts = self._parts_of(hashes)
        if isinstance(batch, StillImages):
            sizes, versions = batch.files.sizes, batch.files.versions
        else:
            sizes, versions = [each.size_bytes or 0 for each in batch], [each.version for each in batch]
        names = _combined(hashes, sizes)
        np.add.at(self._names, parts, names)
        np.add.at(self._versions, parts, _combined(names, map(stamp, versions)))
        is_own = parts == self._number
        self.of_other_parts.append(hashes[~is_own])
        return [*is_own.tolist()]

    def names_hash(self, number: int) -> int:
        """Returns a hash of the names and sizes of a part's inputs, which is the same for a copy of them."""
        return int(self._names[number])

    def versions_hash(self, number: int) -> int:
        """Returns a hash that also changes when one of a part's files is written."""
        return int(self._versions[number])

    def other_parts(self) -> set[int]:
        """Returns the numbers of the other parts that have any input."""
        return {*np.flatnonzero(self._names).tolist()} - {self._number}

    def lacking(
        self,
        parts: set[int],
        rewritten: RewrittenInputs,
        batches: Iterable[Sequence[Source]],
        *,
        judges_videos: bool,
    ) -> set[int]:
        """Returns those of these parts that have a listed input without a current result or failure.

        `batches` lists the inputs again. It is used only while a part's inputs are all known by their names. Unless
        the manifest `judges_videos`, each video and archive counts as unfinished.
        """
        manifest = rewritten.manifest
        complete = set(parts)
        for hashes in self.of_other_parts:
            complete.difference_update(self._parts_of(hashes[~manifest.knows_each(hashes)]).tolist())
        for batch in batches if complete else ():
            known = self._known_in(batch, complete, manifest)
            rewritten.check(known)
            places = manifest.plain_places(names_in(known), [each.size_bytes for each in known])
            unfinished = [
                source.name
                for source, place in zip(known, places, strict=True)
                if (place < 0 or source.kind != "image") and not _is_finished(source, manifest, judges_videos)
            ]
            complete.difference_update(self._parts_of(name_hashes(unfinished)).tolist())
        return parts - complete

    def _known_in(self, batch: Sequence[Source], parts: Collection[int], manifest: Manifest) -> list[Source]:
        """Returns the inputs of these parts, without those that have appeared since this listing."""
        hashes = name_hashes(names_in(batch))
        return [*compress(batch, np.isin(self._parts_of(hashes), [*parts]) & manifest.knows_each(hashes))]

    def _parts_of(self, hashes: Hashes) -> npt.NDArray[np.int64]:
        return (hashes % np.uint64(self._num_parts)).astype(np.int64) + 1


def _combined(hashes: Hashes, values: Iterable[int]) -> Hashes:
    """Mixes a value into each hash. An odd factor loses none of its bits."""
    return hashes * (2 * np.fromiter(values, np.uint64) + 1)


def _is_finished(source: Source, manifest: Manifest, judges_videos: bool) -> bool:
    units = manifest.current(source)
    total = max((entry.video_units for entry in units), default=0)
    return len(units) >= max(1, total) and (judges_videos or not total)
