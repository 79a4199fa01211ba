"""Finds and decodes the original images and videos from which the rows of a mask shard were made."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import nullcontext, suppress
from itertools import islice
from pathlib import PurePosixPath

from gwm.common.console import REFUSED, with_mark
from gwm.common.errors import GwmError, UnitError, as_gwm_error
from gwm.config import DecodeLimits
from gwm.formats.masks import MaskRow, frame_path
from gwm.inputs.file_kinds import is_nameless
from gwm.inputs.files import shown
from gwm.inputs.kinds import (
    ANIMATION_SUFFIXES,
    TIFF_SUFFIXES,
    VIDEO_SUFFIXES,
    Member,
    Source,
    is_web,
    member_at,
    suffix_of,
)
from gwm.inputs.legacy_names import escaped, input_url
from gwm.inputs.lists import name_today
from gwm.inputs.repeats import file_behind, without_row
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.search import input_root
from gwm.inputs.sources import find_images, frame_urls
from gwm.inputs.tables import LIST_SUFFIXES
from gwm.io import storage
from gwm.media.frames import FrameList, channels_last
from gwm.media.images import read_jpeg
from gwm_model.images import encode_image

FRAMES_AT_ONCE = 16
"""The number of decoded video frames that are held in memory at a time."""


class Inputs:
    """Locates and reads the original images and videos of mask rows."""

    def __init__(
        self,
        spec: str,
        limits: DecodeLimits,
        root: str | None = None,
        sources: Iterable[Source] | None = None,
    ) -> None:
        """`spec` is the `images=` path. `sources` are its input files, or the needed ones, if already listed."""
        self._spec, self._limits = spec, limits
        self._root = input_root(spec) if root is None else root
        self._prefix, self._listed = _listed(spec, root, sources, limits)

    def file_names(self, rows: Sequence[MaskRow]) -> list[str]:
        """Returns relative image paths for one image's or video's mask rows. Video file frames are named by index."""
        source = rows[0].source
        if rows[0].frame_index is None:
            return [source]
        if self._is_video_file(rows[0]):
            return [frame_path(row) for row in rows]
        names = [escaped(url.rsplit("/", 1)[-1]) for url in self._frame_urls(rows)]
        return [f"{source}/{name}" for name in names]

    def jpegs(self, rows: Sequence[MaskRow]) -> Iterator[bytes]:
        """Yields upright JPEGs for mask rows of one input. Raises GwmError if an image is missing or resized."""
        read = self._video_frames if self._is_video_file(rows[0]) else self._images
        with as_gwm_error(UnitError, f"images={self._spec}"):
            yield from read(rows)

    def video(self, row: MaskRow) -> Source:
        """Returns the input video that a frame's mask row comes from: a file, or a folder of frames."""
        is_file = self._is_video_file(row)
        return Source(url=self._url(row), name=row.source, kind="video" if is_file else "frames")

    def frame_list(self, rows: Sequence[MaskRow]) -> FrameList:
        """Returns a `FrameList` that reads the original images for mask rows of one image or video."""
        if self._is_video_file(rows[0]):
            numbers = tuple(row.frame_index or 0 for row in rows)
            return FrameList(kind="video", urls=(self._url(rows[0]),), numbers=numbers)
        is_image = rows[0].frame_index is None
        urls = [self._url(rows[0])] if is_image else self._frame_urls(rows)
        return FrameList(kind="files", urls=tuple(urls))

    def _images(self, rows: Sequence[MaskRow]) -> Iterator[bytes]:
        for url, row in zip(self.frame_list(rows).urls, rows, strict=True):
            jpeg, size = sandboxed(self._limits, read_jpeg, url)
            if size != (row.height_px, row.width_px):
                raise UnitError(f"{shown(url)} is not the size of its mask")
            yield jpeg

    def _video_frames(self, rows: Sequence[MaskRow]) -> Iterator[bytes]:
        remaining = iter(rows)
        while some := list(islice(remaining, FRAMES_AT_ONCE)):
            size = some[0].height_px or 0, some[0].width_px or 0
            for frame in self.frame_list(some).read(*size, self._limits):
                yield encode_image(channels_last(frame))

    def _frame_urls(self, rows: Sequence[MaskRow]) -> list[str]:
        source = rows[0].source
        urls = frame_urls(Source(url=self._url(rows[0]), name=source, kind="frames"))
        positions = [row.frame_index or 0 for row in rows]
        if max(positions) >= len(urls):
            raise GwmError(f"images={self._spec}: {source} has {len(urls)} frames and more masks.")
        return [urls[position] for position in positions]

    def _is_video_file(self, row: MaskRow) -> bool:
        """Whether a mask row comes from a video file, rather than from a folder of frames or an image."""
        if row.frame_index is None:
            return False
        suffix = PurePosixPath(row.source).suffix.lower()
        if suffix in VIDEO_SUFFIXES or is_web(self._url(row)):
            return True
        url = self._url(row)
        may_be_file = suffix in TIFF_SUFFIXES | ANIMATION_SUFFIXES or is_nameless(row.source)
        return may_be_file and (member_at(url) is not None or not storage.is_folder(url))

    def _url(self, row: MaskRow) -> str:
        if row.archive is None:
            return self._place(row.source)
        return Member(self._place(row.archive), row.position or 0, row.source[len(row.archive) + 1 :]).url

    def _place(self, name: str) -> str:
        """Returns the URL of a named input. A folder of frames that is itself the input root has the root's name."""
        if self._prefix is not None:
            listed = (
                self._listed.get(name)
                or self._listed.get(name_today(name))
                or self._listed.get(without_row(name))
            )
            # A name that has left its list is no path of this machine.
            return listed or (file_behind(self._prefix + name) if self._prefix else with_mark(REFUSED, name))
        url = input_url(self._root, name)
        if escaped(self._root.rsplit("/", 1)[-1]) == name and not storage.exists(url):
            return self._root
        return url


def _listed(
    spec: str, root: str | None, sources: Iterable[Source] | None, limits: DecodeLimits
) -> tuple[str | None, dict[str, str]]:
    """Returns the URL prefix of the inputs in list files (None without lists), and by name the URLs that lack it."""
    is_named = suffix_of(spec) in LIST_SUFFIXES
    if sources is None:
        may_be = is_named or storage.is_folder(spec)
        sources = find_images(spec, root, frames=False, archives=True, limits=limits) if may_be else ()
    prefix, others = None, {}
    with nullcontext() if is_named else suppress(GwmError):  # a folder may be empty by now
        for source in sources:
            if prefix is None and source.size_bytes is not None:
                break
            if prefix is None:
                prefix = source.url.removesuffix(source.name) if source.url.endswith(source.name) else ""
            if source.url != f"{prefix}{source.name}":
                others[source.name] = source.url
            if source.span_s is not None:  # an earlier version has read the whole video
                others[source.name.rpartition("/")[0]] = source.url
    return prefix, others
