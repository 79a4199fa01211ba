"""Finds the photograph or the frame of each example's mask, by their names."""

import posixpath
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import cv2
import numpy as np

from gwm.common.console import printable
from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits
from gwm.datasets.masks import decode_mask
from gwm.datasets.names import file_url, safe_key
from gwm.inputs.kinds import KINDS, Source, suffix_of
from gwm.media.frames import all_frames
from gwm.media.images import Image, Mask, read_downscaled
from gwm.media.sandbox import sandboxed
from gwm.media.sources import frame_urls, unpacked
from gwm.media.video import probe
from gwm.scoring.example_files import UPLOADED, ExampleMask
from gwm_model.images import anchor_positions, decode_image, downscaled_size

ARCHIVES_SEARCHED = 32
"""Beyond so many archives, an example's path must name its own."""
EXACT = 1000
"""The score of the name that gwm itself gives to a mask."""


class Picture(NamedTuple):
    """A photograph, or one frame of a video."""

    source: Source
    frame_index: int | None = None

    @property
    def title(self) -> str:
        """The picture in words."""
        return (
            self.source.name if self.frame_index is None else f"{self.source.name}, frame {self.frame_index}"
        )

    @property
    def mask_path(self) -> str:
        """The path of its mask in a folder of examples."""
        if self.frame_index is None:
            return file_url(self.source.name, "", ".png").lstrip("/")
        stem = f"{self.frame_index:05d}"
        if self.source.kind == "frames":
            stem = _stem(posixpath.basename(frame_urls(self.source)[self.frame_index]))
        return f"{safe_key(self.source.name, is_folder=True)}/{stem}.png"

    def read(self, limits: DecodeLimits) -> tuple[Image, tuple[int, int]]:
        """The downscaled image, and the original's height and width; UnitError if it cannot be read."""
        if self.frame_index is None:
            picture, size_px = sandboxed(limits, read_downscaled, self.source.url)
            return decode_image(picture), size_px
        index = sandboxed(limits, probe, self.source)
        if self.frame_index >= len(index.pts):
            raise UnitError(f"{self.source.name} has only {len(index.pts)} frames, counted from 0")
        size_px = index.height_px, index.width_px
        (frame,) = (
            all_frames(self.source, index).pick([self.frame_index]).read(*downscaled_size(*size_px), limits)
        )
        return np.ascontiguousarray(frame.transpose(1, 2, 0)), size_px


def some_pictures(
    photographs: Sequence[Source], videos: Sequence[Source], count: int, limits: DecodeLimits
) -> list[Picture]:
    """About so many pictures, spread over all photographs and over the frames of all videos."""
    frames = []
    for video in videos:
        try:
            num_frames = len(sandboxed(limits, probe, video).pts)
        except UnitError:
            continue
        frames += [Picture(video, index) for index in anchor_positions(num_frames, -(-count // len(videos)))]
    every = [*map(Picture, photographs), *frames]
    return [every[place] for place in anchor_positions(len(every), count)]


def resized_mask(mask: Mask, size_px: Sequence[int]) -> Mask:
    """A mask at another height and width."""
    method = cv2.INTER_AREA if size_px[0] < len(mask) else cv2.INTER_LINEAR
    return np.asarray(
        cv2.resize(mask.astype(np.uint8) * 255, (size_px[1], size_px[0]), interpolation=method) > 127
    )


def read_example(picture: Picture, mask: ExampleMask, limits: DecodeLimits) -> tuple[Image, Mask]:
    """An example's image and mask, both downscaled; GwmError if the two do not fit."""
    try:
        image, size_px = picture.read(limits)
    except UnitError as error:
        raise GwmError(f"The image of the example {printable(mask.path)} cannot be read: {error}.") from error
    if size_px != mask.size_px:
        sizes = [f"{width} x {height}" for height, width in (mask.size_px, size_px)]
        raise GwmError(
            f"The example {printable(mask.path)} has {sizes[0]} pixels, and {printable(picture.title)} has {sizes[1]}."
        )
    return image, resized_mask(decode_mask(mask.rle, *size_px), image.shape[:2])


class ExampleSearch:
    """Watches inputs pass. A mask belongs to the input whose path, without suffixes, ends most like its own."""

    def __init__(self, masks: Sequence[ExampleMask], limits: DecodeLimits) -> None:
        self._masks, self._limits = masks, limits
        self._found = defaultdict[ExampleMask, list[tuple[int, Picture]]](list)
        self._exact = {mask.path: mask for mask in masks if not mask.is_coco}
        self._by_stem = defaultdict[str, list[tuple[ExampleMask, str]]](list)
        for mask in masks:
            for path in {mask.path, UPLOADED.sub("", mask.path) if mask.is_coco else mask.path}:
                self._by_stem[_stems(path)[-1]].append((mask, path))
        self._folders = {part for mask in masks for part in mask.path.split("/")[:-1]}
        self._folder_stems = {*map(_stem, self._folders)}
        self._archives: list[Source] = []
        self._first_videos: list[Source] = []

    def watch(self, sources: Iterable[Source]) -> Iterator[Source]:
        """The same sources."""
        for source in sources:
            self._look_at(source)
            yield source

    def _look_at(self, source: Source) -> None:
        own = posixpath.basename(source.name)
        if source.kind == "archive":
            if len(self._archives) <= ARCHIVES_SEARCHED or own in self._folders:
                self._archives.append(source)
        elif source.kind == "image":
            if exact := self._exact.get(Picture(source).mask_path):
                self._found[exact].append((EXACT, Picture(source)))
            for mask, path in self._by_stem.get(_stem(own), ()):
                is_same_file = mask.is_coco and suffix_of(path) == suffix_of(own)
                self._found[mask].append((2 * _alike(path, source.name) + is_same_file, Picture(source)))
        else:
            self._first_videos = [*self._first_videos, source][:2]
            if _stem(posixpath.basename(safe_key(source.name, is_folder=True))) in self._folder_stems:
                self._look_into(source, self._masks, is_only=False)

    def _look_into(self, video: Source, masks: Iterable[ExampleMask], *, is_only: bool) -> None:
        """A frame's mask is called like its file, or by its number, in a folder called like its video."""
        files = (
            [_stem(posixpath.basename(url)) for url in frame_urls(video)] if video.kind == "frames" else []
        )
        for mask in masks:
            stem = _stems(UPLOADED.sub("", mask.path))[-1]
            number = re.fullmatch(r"(?:frame[_-]?)?(\d{1,9})", stem)
            index = files.index(stem) if stem in files else int(number[1]) if number else None
            score = _alike(posixpath.dirname(mask.path), safe_key(video.name, is_folder=True))
            if index is not None and (score or is_only):
                self._found[mask].append((2 * score + 2, Picture(video, index)))

    def pictures(self, images: str) -> dict[Picture, ExampleMask]:
        """The picture of each mask, once all inputs have passed; GwmError names a mask that has none, or two."""
        archives, self._archives = self._archives, []
        if len(archives) > ARCHIVES_SEARCHED:
            archives = [each for each in archives if posixpath.basename(each.name) in self._folders]
        for member in unpacked(archives, self._limits, 10**9):
            self._look_at(member)
        if len(self._first_videos) == 1:
            self._look_into(
                self._first_videos[0], [mask for mask in self._masks if not self._found[mask]], is_only=True
            )
        chosen: dict[Picture, tuple[int, ExampleMask]] = {}
        for mask in self._masks:
            score, picture = self._best(mask, images)
            other_score, other = chosen.get(picture, (-1, mask))
            if other != mask and EXACT not in (score, other_score):
                raise GwmError(
                    printable(f"The examples {other.path} and {mask.path} both belong to {picture.title}.")
                )
            chosen[picture] = max((score, mask), (other_score, other))
        return {picture: mask for picture, (_, mask) in chosen.items()}

    def _best(self, mask: ExampleMask, images: str) -> tuple[int, Picture]:
        best = max((score for score, _ in self._found[mask]), default=0)
        pictures = [*dict.fromkeys(picture for score, picture in self._found[mask] if score == best)]
        if not pictures:
            raise GwmError(
                f"The example {printable(mask.path)} has no image in {images}: the mask of photo.jpg is photo.png, and "
                "that of a video's frame 12 is video/00012.png."
            )
        if len(pictures) > 1:
            first, second = (printable(each.title) for each in pictures[:2])
            raise GwmError(
                f"The example {printable(mask.path)} fits both {first} and {second}: name it "
                f"{printable(pictures[0].mask_path)} for the first."
            )
        return best, pictures[0]


def _stem(name: str) -> str:
    """A file's name without all its suffixes of images and videos."""
    while suffix_of(name) in KINDS:
        name = posixpath.splitext(name)[0]
    return name


def _stems(path: str) -> list[str]:
    return [*map(_stem, path.split("/"))]


def _alike(path: str, other: str) -> int:
    """How many of their last parts two paths share."""
    return len(posixpath.commonprefix([_stems(path)[::-1], _stems(other)[::-1]]))
