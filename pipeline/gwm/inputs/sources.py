"""Finds the videos and images that `videos=` and `images=` name by file, folder, glob, prefix or list."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import Any, Generic, TypeVar

from gwm.common.console import ANYWHERE, say_once, split_mark, with_mark, without_secrets
from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits
from gwm.inputs.contents import frames_in_archive, read_contents
from gwm.inputs.frame_names import frames_among
from gwm.inputs.kinds import (
    Source,
    is_web,
    member_at,
)
from gwm.inputs.legacy_names import escaped
from gwm.inputs.metadata_files import NOT_COPIED, described_members
from gwm.inputs.repeats import renamed
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.search import (
    LISTING_LIMITS,
    Frames,
    Search,
    input_root,
    is_matched,
    searched_by,
)
from gwm.inputs.still_images import Found, StillImages, sources_in
from gwm.io import storage
from gwm_model.images import anchor_positions

T = TypeVar("T")

KEYS_COMPARED = 32


class Spread(Generic[T]):
    """Keeps up to `at_most` items, spread evenly over all that are added, however many these are."""

    def __init__(self, at_most: int) -> None:
        self._at_most, self._step, self._seen = at_most, 1, 0
        self._kept: list[T] = []

    def add(self, item: T) -> None:
        """Adds an item as a candidate. Whenever twice as many as needed are kept, every second one is dropped."""
        if self._seen % self._step == 0:
            self._kept.append(item)
            if len(self._kept) == 2 * self._at_most:
                self._kept, self._step = self._kept[::2], 2 * self._step
        self._seen += 1

    def chosen(self) -> list[T]:
        """Returns up to `at_most` evenly spread items, in the order in which they were added."""
        return [self._kept[place] for place in anchor_positions(len(self._kept), self._at_most)]


def find_videos(
    spec: str, root: str | None = None, *, frames: Frames = None, **options: Any
) -> Iterator[Source]:
    """Yields the videos that `videos=` names. The arguments are as in `find_images`."""
    return find_images(spec, root, frames=frames, stills=False, **options)


def find_images(
    spec: str,
    root: str | None = None,
    *,
    frames: Frames = None,
    archives: bool = False,
    keep_columns: Sequence[str] = (),
    trust_lists: bool | None = None,
    limits: DecodeLimits | None = None,
    stills: bool = True,
) -> Iterator[Source]:
    """Yields the video files, folders of frames and, with `stills`, still images that `images=` names.

    By default, `search._are_frames` decides whether a folder is a video. With `frames=True`, every folder of images is
    one unless both their names and sizes differ; with False, none is.

    With `archives`, each tar, zip and Parquet file with embedded files is a source too, and is not opened. List files
    in a folder count only if it has no other inputs, since they otherwise describe those. `limits` is the config's
    `decode` section, which says how lists are read; without it, `trust_lists` does. A sequence that DAVIS's layout has
    in several resolutions is taken in the lowest.

    Names are relative to `root` if given, else to the input's folder. Raises GwmError if no input is found.
    """
    limits = limits or DecodeLimits(trust_lists=trust_lists)
    search = Search(images=stills, frames=frames, archives=archives, limits=limits)
    return sources_in(find_inputs(spec, root, replace(search, keep_columns=keep_columns)))


def find_inputs(spec: str, root: str | None, search: Search) -> Iterator[Found]:
    """Yields the inputs of `find_images` as `search` finds them, with many still images at once."""
    spec = with_mark(ANYWHERE, spec) if search.limits.trust_lists and is_web(spec) else spec
    other_root = root if root and root != input_root(spec) else None
    source = None
    for source in search.sources(spec):
        if isinstance(source, StillImages):
            yield _all_named_from(other_root, source)
            continue
        yield _escaped(_named_from(other_root, source) if other_root else source)
    if source is None:
        left_out, images = search.left_out_in_words(), search.images
        what = "image or video" if images else "video"
        hint = (
            ""
            if images or search.frames is True
            else " (frames=true treats folders of numbered images as videos)"
        )
        raise GwmError(f"There is no {what} in {without_secrets(spec)}{hint}{left_out and f': {left_out}'}.")
    _say_what_was_left_out_or_guessed(search)


def _say_what_was_left_out_or_guessed(search: Search) -> None:
    if left_out := search.left_out_in_words():
        say_once(f"gwm: {left_out}.")
    if search.guessed:
        others = f" and {len(search.guessed) - 1:,} other folders" if search.guessed[1:] else ""
        say_once(
            f"gwm: the numbered images in {search.guessed[0]}{others} are treated as videos; frames=false reads them "
            "as still images."
        )
    if folders := [*search.annotations.found]:
        others = f" and {len(folders) - 1:,} other folders" if folders[1:] else ""
        say_once(
            f"gwm: left out {folders[0]}{others} as annotations (masks) of the images beside them; "
            "decode.read_annotations=true reads them too."
        )
    for other, lowest in islice(search.other_resolutions.items(), 1):
        say_once(
            f"gwm: left out {other}, as {lowest} has the same sequences in another resolution; name that folder "
            "itself to have it read."
        )
    if search.with_metadata and search.images and search.tables is None and not search.keep_columns:
        say_once(NOT_COPIED)
    if search.unlike:
        say_once(
            f"gwm: the images in {search.unlike} differ in names and sizes, so they are read as still images, not as "
            "a video."
        )


def _named_from(root: str, source: Source) -> Source:
    """Returns an input with its name relative to `root`, unless a list file places it in another storage."""
    url = split_mark(source.url)[1]
    is_apart = is_web(url) or url.rpartition("://")[0] != root.rpartition("://")[0]
    if source.size_bytes is None and is_apart:
        return source
    clip = f"/{source.name.rpartition('/')[2]}" if source.span_s else ""
    return renamed(source, storage.path_from(url, root) + clip)


def _all_named_from(root: str | None, images: StillImages) -> StillImages:
    """Returns the images of one folder with their names escaped, and relative to `root` if that is given."""
    names = images.names
    if root:
        folder, slash, _ = _named_from(root, images[0]).name.rpartition("/")
        names = [folder + slash + name.rpartition("/")[2] for name in names]
    return StillImages(images.files, names if "".join(names).isascii() else [*map(escaped, names)])


def unpacked(
    sources: Iterable[Source],
    limits: DecodeLimits,
    at_most: int,
    keep_columns: Sequence[str] = (),
    *,
    frames: bool | None = False,
) -> Iterator[Source]:
    """Yields the inputs with each archive replaced by its members (at least `at_most`). Skips unreadable archives."""
    for source in sources:
        if source.kind != "archive":
            yield source
            continue
        with suppress(UnitError):
            contents = sandboxed(limits, read_contents, source, keep_columns, at_most, limits, frames)
            contents = described_members(source, contents, keep_columns, limits) if keep_columns else contents
            for note in contents.notes:
                say_once(note)
            yield from contents.members


def say_repeated_keys(one: Source, other: Source, limits: DecodeLimits) -> None:
    """Warns if two archives begin with some of the same keys, as shards do that each count from 0."""
    keys, others = ({each.key for each in unpacked([own], limits, KEYS_COMPARED)} for own in (one, other))
    if repeated := [key for key in keys & others if key is not None]:
        say_once(
            f"gwm: keys repeat across archives, as {min(repeated)} does in {one.name} and {other.name}. Each sample "
            "gets its own mask, so join the masks with your tables by archive and key, or by source."
        )


def matched_by(spec: str) -> Callable[[str], bool]:
    """Returns a function that tells whether a new file would be one of the inputs that `spec` names."""
    searched = searched_by(spec)
    if searched is None:
        return lambda url: False  # noqa: ARG005
    folder, pattern = searched
    return lambda url: (
        storage.absolute(url).startswith(f"{folder.rstrip('/')}/") and is_matched(url, folder, pattern)
    )


def frame_urls(source: Source) -> list[str]:
    """Returns the ordered image URLs of a video that is stored as frames in a folder or archive."""
    if member_at(source.url):
        return sandboxed(LISTING_LIMITS, frames_in_archive, source.url)
    return frames_among(storage.list_folder(source.url))


def _escaped(source: Source) -> Source:
    """Escapes a name that is not UTF-8, which a row cannot hold."""
    name = escaped(source.name)
    return source if name == source.name else replace(source, name=name)
