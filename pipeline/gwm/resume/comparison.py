"""Compares inputs with an output's manifest. A rerun acts on the result, and exports and evaluations report it."""

import posixpath
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Literal

import numpy as np
import numpy.typing as npt

from gwm.common.errors import GwmError, UnitError
from gwm.formats.input_index import Held, Manifest, Places
from gwm.formats.manifest import ShardEntry
from gwm.inputs.files import present
from gwm.inputs.kinds import Source
from gwm.inputs.legacy_names import escaped
from gwm.inputs.sources import frame_urls
from gwm.inputs.still_images import StillImages
from gwm.io import storage
from gwm.resume.rewritten import RewrittenInputs

Mask = npt.NDArray[np.bool_]
Outdated = Literal["replaced", "repeated"]
"""Why a result is not to be used: its input has changed, or has another result."""


def name_below(url: str, root: str) -> str:
    """Returns an input's name: its path relative to the input folder, or the folder's name if that is the input."""
    return escaped(posixpath.basename(root) if url == root else storage.path_from(url, root))


def was_video(manifest: Manifest, root: str, folder: str, pictures: Sequence[str]) -> bool | None:
    """Whether an earlier run read this folder of images as a video; None if the folder is new."""
    if manifest.knows(name_below(folder, root)):
        return True
    if len(manifest) and any(manifest.knows(name_below(url, root)) for url in pictures):
        return False
    return None


class ResultMatcher:
    """Finds the results of inputs that are named relative to `root`, and remembers which results it has found."""

    def __init__(self, rewritten: RewrittenInputs, root: str) -> None:
        self._rewritten = rewritten
        self._manifest = rewritten.manifest
        self._root = root
        self._was_found = np.zeros(len(self._manifest), np.bool_)
        """For each position in the manifest, whether a lookup has returned its result."""

    def sift(self, sources: Sequence[Source]) -> tuple[Places, list[Source]]:
        """Checks inputs for changes, and separates the unchanged images that have exactly one mask from the others.

        Returns the positions of these images in the manifest, and all other inputs.
        """
        self._rewritten.check(sources)
        names = [source.name for source in sources]
        sizes = [source.size_bytes for source in sources]
        positions = self._manifest.plain_places(names, sizes)  # -1 without exactly one current result
        is_image = np.array([source.kind == "image" for source in sources], np.bool_)
        is_finished_image = is_image & (positions >= 0)
        finished_positions = positions[is_finished_image]
        self._was_found[finished_positions] = True
        others = [sources[index] for index in np.flatnonzero(~is_finished_image).tolist()]
        return finished_positions, others

    def sift_untouched(self, images: StillImages) -> tuple[Places, Mask, Mask]:
        """Looks up many images at once, without reading any.

        Returns the positions in the manifest of those that have one mask and are untouched since. Then come two masks:
        of the images that the manifest does not know, and of those that `sift` must check.
        """
        places = self._manifest.untouched_places(images)
        is_new = self._manifest.first_places(images.names) < 0
        self._was_found[places[places >= 0]] = True
        return places[places >= 0], is_new, (places < 0) & ~is_new

    def results_of(self, source: Source) -> list[tuple[Held, Outdated | None]]:
        """Returns the results of an input that `sift` has checked, the best first, each with why it is outdated."""
        results = self._manifest.find(source.name, source.size_bytes)
        results.sort(key=_best_first)
        for result in results:
            self._was_found[result.place] = True
        return [(result, _why_outdated(result, best=results[0])) for result in results]

    def frame_names(self, folder: Source) -> list[str]:
        """Returns the names that a folder's frames have as still images; none if it cannot be listed."""
        with suppress(UnitError, GwmError), present(folder.url):
            return [storage.path_from(url, self._root) for url in frame_urls(folder)]
        return []

    def stills_in(self, video: Source) -> Iterator[tuple[str, ShardEntry]]:
        """Yields the name and the work unit of each frame of a folder that was also read as a still image."""
        if video.kind != "frames" or not self._has_stills:
            return
        for name in self.frame_names(video):
            for result, _ in self.results_of(Source(url="", name=name, kind="image")):
                yield name, result.entry

    def not_found(self) -> Iterator[tuple[ShardEntry, set[int]]]:
        """Yields each work unit with inputs that were not looked up, and the hashes of their names."""
        return self._manifest.not_found(self._was_found)

    @cached_property
    def _has_stills(self) -> bool:
        """Whether the output has a chunk of loose images, which is a unit without `video_units`."""
        return any(not entry.video_units for entry in self._manifest.entries)


def _best_first(result: Held) -> tuple[bool, bool, bool]:
    """Returns a sort key that prefers current results, then those with a shard, then those with a mask."""
    return not result.is_current, not result.entry.is_done, result.has_error


def _why_outdated(result: Held, *, best: Held) -> Outdated | None:
    """Returns why one of an input's results is outdated, or None. Only videos and archives may have several units."""
    if not result.is_current:
        return "replaced"
    is_image_chunk = not result.entry.video_units
    if is_image_chunk and result.entry.unit != best.entry.unit:
        return "repeated"
    return None
