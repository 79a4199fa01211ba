"""Recognises inputs that were renamed or moved within an output's root: their content is there under another name."""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable

from gwm.formats.input_index import Content, Manifest
from gwm.formats.manifest import ANY_SIZE
from gwm.inputs.checksums import checksum
from gwm.inputs.clip_lists import times_in
from gwm.inputs.kinds import Source
from gwm.io.listing import in_order


def renamed_inputs(
    manifest: Manifest, gone: Collection[int], new_inputs: Callable[[], Iterable[Source]]
) -> set[int]:
    """Returns the name hashes of those `gone` inputs whose content another input has.

    That input may have a result already, or be among the `new_inputs`. These are read only if their size fits.
    """
    # By checksum and clip: the size of each gone input, by the hash of its name.
    unmatched = defaultdict[tuple[int, str], dict[int, int]](dict)
    for name, content in manifest.contents_of(gone):
        unmatched[content.checksum, content.clip][name] = content.size
    renamed: set[int] = set()

    def match(content: Content) -> None:
        size_of = unmatched.pop((content.checksum, content.clip), {})
        renamed.update(name for name, size in size_of.items() if _may_be_equal(size, content.size))
        if others := {name: size for name, size in size_of.items() if name not in renamed}:
            unmatched[content.checksum, content.clip] = others

    for content in manifest.contents_with({found for found, _ in unmatched}, apart_from=gone):
        match(content)
    sizes = {size for size_of in unmatched.values() for size in size_of.values()}
    if sizes:
        fitting = (
            each for each in new_inputs() if each.size_bytes is None or {ANY_SIZE, _size_of(each)} & sizes
        )
        for content in in_order(_content_of, fitting):
            match(content)
    return renamed


def _content_of(source: Source) -> Content:
    return Content(_size_of(source), checksum(source), times_in(source.name))


def _size_of(source: Source) -> int:
    """Returns an input's size as the manifest would record it."""
    return ANY_SIZE if source.size_bytes is None else source.size_bytes % ANY_SIZE


def _may_be_equal(size: int, other: int) -> bool:
    return size == other or ANY_SIZE in (size, other)
