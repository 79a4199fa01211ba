"""Tells whether files are images, videos or archives: by their suffixes or, if need be, by their content."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import islice
from threading import Semaphore
from typing import BinaryIO, TypeVar

from gwm.common.errors import UnitError
from gwm.config import DecodeLimits
from gwm.inputs.animations import AnimationSearch, is_animation
from gwm.inputs.files import present
from gwm.inputs.kinds import (
    A_SUFFIX,
    ANIMATION_SUFFIXES,
    ARCHIVE_SUFFIXES,
    DOUBTFUL_SUFFIXES,
    FIRST_BYTES,
    KINDS,
    RARELY_ANIMATED,
    Kind,
    is_web,
    kind_by_content,
    suffix_of,
)
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.tiff import describes_positions, is_stack, is_stack_at_a_glance, num_positions
from gwm.io import storage
from gwm_model.image_io.decoding import JPEG_MARK, TIFF_MARK

T = TypeVar("T")
READERS, READ_AT_ONCE = 32, 1000
"""The number of threads that detect file types by content, and the number of files per batch."""
DIRECTORY_BYTES = 2**14
"""The read-ahead when inspecting a remote file, which is enough for the tags of a TIFF's page."""
AXES_LIMITS = DecodeLimits(timeout_s=60.0)
"""Limits for reading the axes of a TIFF while inputs are listed."""
AXES_SANDBOXES = Semaphore(4)
"""Keeps the listing's many threads from starting a sandbox each."""


def is_nameless(url: str) -> bool:
    """Whether a file's name has no suffix."""
    return _is_no_suffix(suffix_of(url))


def _is_no_suffix(suffix: str) -> bool:
    return suffix not in KINDS and suffix not in ARCHIVE_SUFFIXES and not A_SUFFIX.fullmatch(suffix)


def with_kinds(
    files: Iterable[tuple[str, T]], tiff_axes: str | None, animations: AnimationSearch
) -> Iterator[tuple[str, T, Kind | None]]:
    """Yields each (URL, value) with its kind or None, by suffix or, if need be, by content.

    The kind is "image" or "video", or "archive" for a TIFF with several stage positions.
    """
    files = iter(files)
    while some := list(islice(files, READ_AT_ONCE)):
        urls = [url for url, _ in some]
        kinds = kinds_of(urls, [*map(suffix_of, urls)], tiff_axes, animations)
        yield from ((url, other, kind) for (url, other), kind in zip(some, kinds, strict=True))


def kinds_of(
    urls: Sequence[str], suffixes: Sequence[str], tiff_axes: str | None, animations: AnimationSearch
) -> list[Kind | None]:
    """Returns the kinds of files with these suffixes. Those whose content decides are read side by side."""
    kinds = [*map(KINDS.get, suffixes)]
    unclear = {suffix for suffix in {*suffixes} if suffix in DOUBTFUL_SUFFIXES or _is_no_suffix(suffix)}

    def look_into(places: Sequence[int]) -> None:
        with ThreadPoolExecutor(READERS) as threads:
            found = threads.map(lambda at: _look_into(urls[at], tiff_axes), places)
            for at, kind in zip(places, found, strict=True):
                kinds[at] = kind

    if unclear:
        places = [at for at, suffix in enumerate(suffixes) if suffix in unclear]
        look_into([at for at in places if kinds[at] is None or is_doubtful(urls[at])])
    if urls and not is_web(urls[0]) and not RARELY_ANIMATED.isdisjoint(suffixes):
        places = [at for at, suffix in enumerate(suffixes) if suffix in RARELY_ANIMATED]
        first = places[: animations.take(len(places), is_local=storage.is_local(urls[places[0]]))]
        look_into(first)
        animations.has_found |= any(kinds[at] == "video" for at in first)
        if animations.has_found:
            look_into(places[len(first) :])
    return kinds


def is_doubtful(url: str) -> bool:
    """Whether a file's suffix is ambiguous, so that its content is checked. Never for web URLs, to avoid a fetch."""
    return suffix_of(url) in DOUBTFUL_SUFFIXES and not is_web(url)


def _look_into(url: str, tiff_axes: str | None) -> Kind | None:
    """Returns a file's kind by its content, or else by its suffix; None for a folder or a missing file."""
    kind = KINDS.get(suffix_of(url))
    with suppress(UnitError), present(url):
        if suffix_of(url) in ANIMATION_SUFFIXES:
            return "video" if _inspected(url, is_animation) else kind
        start = b"" if kind == "image" else storage.read_bytes(url, 0, FIRST_BYTES)
        if kind == "image" or TIFF_MARK.match(start):
            if not _is_stack_at(url, tiff_axes):
                return "image"
            return "archive" if kind == "image" and _has_positions(url, tiff_axes) else "video"
        kind = kind_by_content(start) or kind
        return (
            "video"
            if kind == "image" and not start.startswith(JPEG_MARK) and _inspected(url, is_animation)
            else kind
        )
    return kind if kind == "image" else None


def _is_stack_at(url: str, axes: str | None) -> bool:
    """Whether a file is a TIFF stack. Metadata, which may be hostile, is interpreted only in the sandbox."""
    if (answer := _inspected(url, partial(is_stack_at_a_glance, axes=axes))) is not None:
        return answer
    with AXES_SANDBOXES:
        return bool(sandboxed(AXES_LIMITS, _inspected, url, partial(is_stack, axes=axes)))


def _has_positions(url: str, axes: str | None) -> bool:
    with suppress(UnitError):  # the stage that reads the video says why
        if _inspected(url, describes_positions):
            with AXES_SANDBOXES:
                return bool(sandboxed(AXES_LIMITS, _inspected, url, partial(num_positions, axes=axes)))
    return False


def _inspected(url: str, inspect: Callable[[BinaryIO], T]) -> T:
    with present(url), storage.open_read(url) as file:
        if hasattr(file, "cache"):  # of an object, whose next 50 MB would be read ahead
            file.cache.blocksize = DIRECTORY_BYTES
        return inspect(file)
