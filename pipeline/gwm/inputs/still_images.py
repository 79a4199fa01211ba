"""Many still images as columns, so that a job lists, compares and sends them without an object for each."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, compress
from typing import overload

from gwm.inputs.kinds import Source
from gwm.io.listing import Files


@dataclass(frozen=True, slots=True)
class StillImages(Sequence[Source]):
    """Image files that a listing has shown, with their names as inputs. A `Source` is made only when one is read."""

    files: Files
    names: list[str]

    def __len__(self) -> int:
        return len(self.names)

    def __iter__(self) -> Iterator[Source]:
        return map(_source, self.names, self.files.urls, self.files.sizes, self.files.versions)

    @overload
    def __getitem__(self, place: int) -> Source: ...
    @overload
    def __getitem__(self, place: slice) -> "StillImages": ...
    def __getitem__(self, place: int | slice) -> "Source | StillImages":
        files = self.files
        if isinstance(place, slice):
            return StillImages(files[place], self.names[place])
        return _source(self.names[place], files.urls[place], files.sizes[place], files.versions[place])

    def where(self, is_kept: Sequence[bool]) -> "StillImages":
        """Returns the images that a mask selects."""
        return StillImages(self.files.where(is_kept), [*compress(self.names, is_kept)])


Found = Source | StillImages
"""What a search yields: one input, or the still images that follow each other in a folder."""


def sources_in(found: Iterable[Found]) -> Iterator[Source]:
    """Yields each input by itself."""
    return chain.from_iterable(map(as_sequence, found))


def as_sequence(found: Found) -> Sequence[Source]:
    """Returns the inputs that a search has yielded at once."""
    return [found] if isinstance(found, Source) else found


def names_in(batch: Sequence[Source]) -> Sequence[str]:
    """Returns the names of some inputs."""
    return batch.names if isinstance(batch, StillImages) else [source.name for source in batch]


def joined(parts: Sequence[Sequence[Source]]) -> Sequence[Source]:
    """Concatenates sequences of inputs, as columns if they all are."""
    columns = [part for part in parts if isinstance(part, StillImages)]
    if len(columns) < len(parts):
        return [*chain.from_iterable(parts)]
    names = [*chain.from_iterable(part.names for part in columns)]
    return StillImages(Files.joined([part.files for part in columns]), names)


def _source(name: str, url: str, size_bytes: int, version: str) -> Source:
    return Source(url=url, name=name, kind="image", size_bytes=size_bytes, version=version)
