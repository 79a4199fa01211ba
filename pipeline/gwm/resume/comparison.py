"""Compares inputs with an output's manifest. A rerun acts on the result, and exports and evaluations report it."""

import posixpath
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Literal

import numpy as np

from gwm.common.errors import GwmError, UnitError
from gwm.formats.input_index import Held, Manifest, Places
from gwm.formats.manifest import ShardEntry
from gwm.inputs.files import present
from gwm.inputs.kinds import Source
from gwm.inputs.legacy_names import escaped
from gwm.inputs.sources import frame_urls
from gwm.io import storage

Outdated = Literal["replaced", "repeated"]
"""Why a result is not to be used: its input has changed, or has another result."""


def name_below(url: str, root: str) -> str:
    """Returns an input's name: its path relative to the input folder, or the folder's name if that is the input."""
    return escaped(posixpath.basename(root) if url == root else storage.path_from(url, root))


def was_video(manifest: Manifest, root: str, folder: str, pictures: Sequence[str]) -> bool | None:
    """Whether an earlier run read this folder of images as a video; None if the folder is new."""
    if manifest.knows(name_below(folder, root)):
        return True
    return False if len(manifest) and any(manifest.knows(name_below(url, root)) for url in pictures) else None


class ResultMatcher:
    """Finds the results of inputs that are named relative to `root`, and remembers which results it has found."""

    def __init__(self, manifest: Manifest, root: str) -> None:
        self._manifest, self._root, self._was_found = manifest, root, np.zeros(len(manifest), np.bool_)

    def sift(self, sources: Sequence[Source]) -> tuple[Places, list[Source]]:
        """Verifies inputs; returns the index positions of the images with just one, current mask, and all others."""
        self._manifest.verify(sources)
        places = self._manifest.plain_places([s.name for s in sources], [s.size_bytes for s in sources])
        places[[source.kind != "image" for source in sources]] = -1
        self._was_found[places[places >= 0]] = True
        return places[places >= 0], [sources[number] for number in np.flatnonzero(places < 0).tolist()]

    def results_of(self, source: Source) -> list[tuple[Held, Outdated | None]]:
        """Returns the work units of a verified input, the best first, each with the reason if it is outdated."""
        held = self._manifest.find(source.name, source.size_bytes)
        held.sort(key=lambda unit: (not unit.is_current, not unit.entry.is_done, unit.has_error))
        results: list[tuple[Held, Outdated | None]] = []
        for unit in held:
            self._was_found[unit.place] = True
            is_second = not unit.entry.video_units and unit.entry.unit != held[0].entry.unit
            results.append((unit, "replaced" if not unit.is_current else "repeated" if is_second else None))
        return results

    def frame_names(self, folder: Source) -> list[str]:
        """Returns the names that a folder's frames have as still images; none if it cannot be listed."""
        with suppress(UnitError, GwmError), present(folder.url):
            return [storage.path_from(url, self._root) for url in frame_urls(folder)]
        return []

    def stills_in(self, video: Source) -> Iterator[tuple[str, ShardEntry]]:
        """Yields the name and the work unit of each frame of a folder that was also read as a still image."""
        for name in self.frame_names(video) if video.kind == "frames" and self._has_stills else ():
            for unit, _ in self.results_of(Source(url="", name=name, kind="image")):
                yield name, unit.entry

    def not_found(self) -> Iterator[tuple[ShardEntry, set[int]]]:
        """Yields each work unit with inputs that were not looked up, and the hashes of their names."""
        return self._manifest.not_found(self._was_found)

    @cached_property
    def _has_stills(self) -> bool:
        return any(not entry.video_units for entry in self._manifest.entries)
