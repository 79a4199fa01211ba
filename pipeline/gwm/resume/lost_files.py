"""Finds the images that have a mask in a shard, but lack their PNG or their cut-out."""

import re
from array import array
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain

import numpy as np

from gwm.formats.dataset import Dataset
from gwm.formats.manifest import HAS_ERROR, KEY, ShardEntry, entries_of, name_hash
from gwm.formats.names import file_url
from gwm.formats.plain_names import plain_names
from gwm.inputs.kinds import ARCHIVE_SUFFIXES
from gwm.io import storage
from gwm.resume.to_do import JobInputs

ARCHIVE_FOLDER = re.compile(f"(?:{'|'.join(map(re.escape, ARCHIVE_SUFFIXES))})/", re.IGNORECASE)
"""Matches the end of a folder's name if it is named like an archive, as for the files of that archive's images."""


@dataclass(frozen=True, slots=True)
class LostFiles:
    """The images of one shard that have a mask, but lack some of their output files."""

    unit: str
    names: frozenset[int]
    """Hashes of the images' names."""


class _PngFiles:
    """The set of an output's PNG files, stored as 8-byte hashes of their URLs."""

    def __init__(self, output: Dataset) -> None:
        self.names = plain_names(output)
        self.count_by_archive = Counter[str]()
        """The number of PNG files below each folder that is named like an archive, by its URL."""
        hashes = array("q")
        for url in storage.list_files(output.url):
            if url.endswith(".png"):
                hashes.append(hash(url))
                self.count_by_archive.update(_archive_folders(url))
        self._hashes = np.sort(np.frombuffer(hashes, np.int64))

    def __contains__(self, url: str) -> bool:
        index = self._hashes.searchsorted(hash(url))
        return bool(index < len(self._hashes) and self._hashes[index] == hash(url))

    def has_all(self, urls: Iterable[str]) -> bool:
        """Whether the output has a PNG at each of these URLs."""
        return all(url in self for url in urls)


def _archive_folders(url: str) -> list[str]:
    """Returns the URLs of the folders above a file that are named like archives, without a final slash."""
    return [url[: match.end() - 1] for match in ARCHIVE_FOLDER.finditer(url)]


def _png_urls(path: str, output: Dataset, folders: Sequence[str]) -> list[str]:
    """Returns the URL that the PNG file with this path has in each of these folders of the output."""
    return [file_url(path, folder, ".png", output.naming) for folder in folders]


def lost_files(inputs: JobInputs, output: Dataset, folders: Sequence[str]) -> Iterator[LostFiles]:
    """Yields, by shard, the images that lack a file in one of `folders`, because it was deleted or not requested.

    It uses one listing of the output, and the manifest. Images that share a stem may be reported needlessly.
    """
    existing = _PngFiles(output)
    if inputs.kinds.isdisjoint({"image", "archive"}):
        return
    lacking_files, archive_names = _scan_inputs(inputs, output, folders, existing)
    if not lacking_files and not archive_names:
        return
    archive_chunks = []
    for entry in chain.from_iterable(map(entries_of, output.rows())):
        if entry.source in archive_names:
            archive_chunks.append(entry)
        elif not entry.video_units:  # a chunk of loose images
            lost = lacking_files.intersection(_images_with_masks(entry))
            if lost:
                yield LostFiles(entry.unit, frozenset(lost))
    yield from _lost_in_archives(archive_chunks, output, folders, existing)


def _scan_inputs(
    inputs: JobInputs, output: Dataset, folders: Sequence[str], existing: _PngFiles
) -> tuple[set[int], set[str]]:
    """Returns the name hashes of the loose images that may lack a file, and the names of all archives."""
    lacking_files: set[int] = set()
    archive_names: set[str] = set()
    image_by_png: dict[str, str] = {}
    for source in inputs:
        if source.kind == "archive":
            archive_names.add(source.name)
        if source.kind != "image":
            continue
        urls = _png_urls(existing.names.path_of(source.name), output, folders)
        if not existing.has_all(urls):
            lacking_files.add(name_hash(source.name))
        elif output.naming == "stem":
            # Both a.jpg and a.bmp lead to a.png, and the listing does not show whose it is.
            namesake = image_by_png.get(urls[0])
            if namesake is not None:
                lacking_files.add(name_hash(source.name))
                lacking_files.add(name_hash(namesake))
            image_by_png[urls[0]] = source.name
    return lacking_files, archive_names


def _images_with_masks(chunk: ShardEntry) -> list[int]:
    """Returns the name hashes of the images of a chunk that were segmented without an error."""
    keys = np.frombuffer(chunk.keys, KEY)
    has_mask = keys["size"] < HAS_ERROR  # the flag is the highest bit of the size
    name_hashes: list[int] = keys["name"][has_mask].tolist()
    return name_hashes


def _lost_in_archives(
    chunks: Sequence[ShardEntry], output: Dataset, folders: Sequence[str], existing: _PngFiles
) -> Iterator[LostFiles]:
    """Yields, by shard, the archived images whose PNG files are missing. Reads a shard only if files are too few."""
    masks_by_archive = Counter[str]()
    for chunk in chunks:
        masks_by_archive[chunk.source] += chunk.num_rows - chunk.num_errors
    for chunk in chunks:
        path_of = existing.names.path_of
        file_counts = [
            existing.count_by_archive[storage.join(folder, path_of(chunk.source))] for folder in folders
        ]
        if min(file_counts) >= masks_by_archive[chunk.source]:
            continue
        names = output.photographs_in(chunk)
        lost = [name for name in names if not existing.has_all(_png_urls(path_of(name), output, folders))]
        if lost:
            yield LostFiles(chunk.unit, frozenset(map(name_hash, lost)))
