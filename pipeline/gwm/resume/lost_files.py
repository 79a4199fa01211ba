"""Finds the images that have a mask in a shard, but lack their PNG or their cut-out."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain

import numpy as np

from gwm.formats.dataset import Dataset
from gwm.formats.manifest import HAS_ERROR, KEY, ShardEntry, entries_of, name_hash
from gwm.formats.names import file_url
from gwm.inputs.kinds import ARCHIVE_SUFFIXES
from gwm.io import storage
from gwm.resume.to_do import JobInputs

ARCHIVE_FOLDER = re.compile(f"(?:{'|'.join(map(re.escape, ARCHIVE_SUFFIXES))})/", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class LostFiles:
    """The images of one shard that have a mask, but lack some of their output files."""

    unit: str
    names: frozenset[int]
    """Hashes of the images' names."""


class _Files:
    """The set of an output's PNG files, stored as 8-byte hashes of their URLs."""

    def __init__(self, output: Dataset) -> None:
        self.in_archives = Counter[str]()
        """The number of PNG files below each folder that is named like an archive."""
        self._hashes = np.sort(np.fromiter(map(hash, self._listed(output)), np.int64))

    def _listed(self, output: Dataset) -> Iterator[str]:
        for url in (url for url in storage.list_files(output.url) if url.endswith(".png")):
            self.in_archives.update(url[: found.end() - 1] for found in ARCHIVE_FOLDER.finditer(url))
            yield url

    def has_all(self, urls: Iterable[str]) -> bool:
        """Whether the output has a PNG at each of these URLs."""
        hashes = self._hashes
        return all(each in hashes[(at := hashes.searchsorted(each)) : at + 1] for each in map(hash, urls))


def lost_files(inputs: JobInputs, output: Dataset, folders: Sequence[str]) -> Iterator[LostFiles]:
    """Yields, by shard, the images that lack a file in one of `folders`, because it was deleted or not requested.

    It uses one listing of the output, and the manifest. Images that share a stem may be reported needlessly.
    """
    there, lost, archives = _Files(output), set[int](), set[str]()
    by_stem: dict[str, str] = {}
    for source in inputs if inputs.kinds & {"image", "archive"} else ():
        if source.kind == "archive":
            archives.add(source.name)
        if source.kind != "image":
            continue
        urls = [file_url(source.name, folder, ".png", output.naming) for folder in folders]
        if not there.has_all(urls):
            lost.add(name_hash(source.name))
        elif output.naming == "stem":
            stem = urls[0]
            lost |= {name_hash(name) for name in (source.name, by_stem.get(stem)) if name and stem in by_stem}
            by_stem[stem] = source.name
    of_archives = []
    for entry in chain.from_iterable(map(entries_of, output.rows() if lost or archives else ())):
        keys = np.frombuffer(entry.keys, KEY)
        if entry.source in archives:
            of_archives.append(entry)
        elif not entry.video_units and (
            names := lost.intersection(keys["name"][keys["size"] < HAS_ERROR].tolist())
        ):
            yield LostFiles(entry.unit, frozenset(names))
    yield from _lost_of_archives(of_archives, output, folders, there)


def _lost_of_archives(
    entries: Sequence[ShardEntry], output: Dataset, folders: Sequence[str], there: _Files
) -> Iterator[LostFiles]:
    """Yields, by shard, the archived images whose PNG files are missing. Reads a shard only if files are too few."""
    num_masks = Counter[str]()
    for entry in entries:
        num_masks[entry.source] += entry.num_rows - entry.num_errors
    for entry in entries:
        counts = (there.in_archives[storage.join(folder, entry.source)] for folder in folders)
        if min(counts) < num_masks[entry.source]:
            names = frozenset(
                name_hash(name)
                for name in output.photographs_in(entry)
                if not there.has_all(file_url(name, folder, ".png", output.naming) for folder in folders)
            )
            if names:
                yield LostFiles(entry.unit, names)
