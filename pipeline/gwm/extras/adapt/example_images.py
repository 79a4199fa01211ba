"""Finds the photograph or the frame of each example's mask, by their names."""

import posixpath
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import cv2
import numpy as np
import PIL.Image
from PIL.ExifTags import Base
from PIL.ImageOps import exif_transpose

from gwm.common.console import printable, say_once
from gwm.common.errors import GwmError, UnitError, as_gwm_error
from gwm.config import DecodeLimits, FrameSelection
from gwm.extras.adapt.example_files import MASK_MARK, is_empty
from gwm.formats.annotations import UPLOADED, ExampleMask
from gwm.formats.masks import decode_mask
from gwm.formats.names import file_url, safe_key
from gwm.inputs.files import read_input
from gwm.inputs.kinds import KINDS, Source, suffix_of
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.sources import frame_urls, unpacked
from gwm.io import storage
from gwm.media.frames import all_frames
from gwm.media.images import Mask, read_downscaled
from gwm.media.video import probe
from gwm_model.images import Image, anchor_positions, decode_image, downscaled_size
from gwm_model.originals import TURNED, open_header

ARCHIVES_SEARCHED = 32
"""Beyond so many archives, an example's path must name its own."""
EXACT = 1000
"""The score of the name that gwm itself gives to a mask."""
ROBOFLOW = re.compile(r"(?:_([A-Za-z][A-Za-z0-9]{1,3}))?\.rf\.[0-9A-Za-z]+(?:\.\w+)?$")
"""What Roboflow makes of a file's suffix: `a.png` becomes `a_png.rf.HASH.jpg`."""
THUMBNAIL_PX = (48, 48)
SAME_VIEW, SAME_PICTURE = 0.95, 0.99
"""Correlations of a picture's thumbnail: with that of a copy that shows the same view, and of a plain copy."""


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
            kept = sandboxed(limits, probe, video).selected(FrameSelection.of(limits)).tolist()
        except UnitError:
            continue
        frames += [
            Picture(video, kept[place]) for place in anchor_positions(len(kept), -(-count // len(videos)))
        ]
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
    image, fitted = read_with_full_mask(picture, mask, limits)
    return image, resized_mask(fitted, image.shape[:2])


def read_with_full_mask(picture: Picture, mask: ExampleMask, limits: DecodeLimits) -> tuple[Image, Mask]:
    """An example's downscaled image, and its mask at the size of the upright original; GwmError if they do not fit."""
    with as_gwm_error(UnitError, f"The image of the example {printable(mask.path)} cannot be read"):
        image, size_px = picture.read(limits)
        may_be_turned = picture.frame_index is None and size_px != mask.size_px == size_px[::-1]
        orientation = sandboxed(limits, _orientation, picture.source.url, limits) if may_be_turned else 1
    pixels = decode_mask(mask.rle, *mask.size_px)
    if size_px == mask.size_px:
        return image, pixels
    if mask.fit == "corner":
        return image, np.pad(pixels, ((0, size_px[0]), (0, size_px[1])))[: size_px[0], : size_px[1]]
    if mask.fit == "stretch" or (mask.fit == "label_studio" and orientation in TURNED):
        return image, resized_mask(pixels, size_px)
    if orientation in TURNED:
        stored = PIL.Image.fromarray(pixels)
        stored.getexif()[Base.Orientation] = orientation
        return image, np.array(exif_transpose(stored))
    sizes = [f"{width} x {height}" for height, width in (mask.size_px, size_px)]
    raise GwmError(
        f"The example {printable(mask.path)} has {sizes[0]} pixels, and {printable(picture.title)} has {sizes[1]}"
        f"{': one of them was turned' * may_be_turned}."
    )


def _orientation(url: str, limits: DecodeLimits) -> int:
    """The EXIF orientation of a photograph."""
    header = open_header(read_input(url, max_bytes=limits.max_pixels, timeout_s=limits.url_timeout_s))
    return 1 if header is None else int(header.getexif().get(Base.Orientation, 1))


def _likeness(url: str, picture: Picture, limits: DecodeLimits) -> float:
    """The correlation of an image file with a picture, whatever their sizes; 0 if one cannot be read."""
    try:
        images = [
            each.read(limits)[0] for each in (Picture(Source(url=url, name=url, kind="image")), picture)
        ]
    except UnitError:
        return 0.0
    first, second = (
        cv2.resize(image, THUMBNAIL_PX, interpolation=cv2.INTER_AREA).mean(-1) for image in images
    )
    return (
        float(np.corrcoef(first.ravel(), second.ravel())[0, 1]) if np.ptp(first) and np.ptp(second) else 0.0
    )


class ExampleSearch:
    """Watches inputs pass. A mask belongs to the input whose path, without suffixes, ends most like its own."""

    def __init__(self, masks: Sequence[ExampleMask], limits: DecodeLimits) -> None:
        self._masks = masks = [mask for mask in masks if mask.is_used]
        self._limits = limits
        self._found = defaultdict[ExampleMask, list[tuple[int, Picture]]](list)
        self._exact = {mask.path: mask for mask in masks if not mask.is_annotation}
        self._own_files = {mask.url for mask in masks if not mask.may_be_photograph}
        """Masks may lie among the inputs."""
        self._by_stem = defaultdict[str, list[tuple[ExampleMask, str]]](list)
        self._by_plain_stem = defaultdict[str, list[tuple[ExampleMask, str]]](list)
        """Of the masks whose images Roboflow has renamed, with the suffixes that these had."""
        for mask in masks:
            bare = (UPLOADED if mask.is_annotation else MASK_MARK).sub("", mask.path)
            for path in {mask.path, bare}:
                self._by_stem[_stems(path)[-1]].append((mask, path))
            if renamed := ROBOFLOW.search(name := posixpath.basename(bare)):
                self._by_plain_stem[_plain(name[: renamed.start()])].append((mask, f".{renamed[1]}".lower()))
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
            if source.url not in self._own_files:
                self._look_at_photograph(Picture(source), own)
        else:
            self._first_videos = [*self._first_videos, source][:2]
            if _stem(posixpath.basename(safe_key(source.name, is_folder=True))) in self._folder_stems:
                self._look_into(source, self._masks, is_only=False)

    def _look_at_photograph(self, picture: Picture, own: str) -> None:
        if exact := self._exact.get(picture.mask_path):
            self._found[exact].append((EXACT, picture))
        for mask, path in self._by_stem.get(_stem(own), ()):
            is_same_file = mask.is_annotation and suffix_of(path) == suffix_of(own)
            is_guess = not mask.is_annotation and path != mask.path
            self._found[mask].append(
                (2 * _alike(path, picture.source.name) + is_same_file - is_guess, picture)
            )
        for mask, suffix in self._by_plain_stem.get(_plain(_stem(own)), ()) if self._by_plain_stem else ():
            self._found[mask].append((int(suffix == suffix_of(own)), picture))

    def _look_into(self, video: Source, masks: Iterable[ExampleMask], *, is_only: bool) -> None:
        """A frame's mask is called like its file, or by its number, in a folder called like its video."""
        files = (
            [_stem(posixpath.basename(url)) for url in frame_urls(video)] if video.kind == "frames" else []
        )
        for mask in masks:
            stem = _stems(UPLOADED.sub("", mask.path))[-1]
            bare = _stem(ROBOFLOW.sub("", MASK_MARK.sub("", f"{stem}.png")))
            number = re.fullmatch(r"(?:frame[_-]?)?(\d{1,9})", bare)
            named = [name for name in (stem, _stem(MASK_MARK.sub("", f"{stem}.png")), bare) if name in files]
            index = files.index(named[0]) if named else int(number[1]) if number else None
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
        claims = defaultdict[Picture, list[tuple[int, ExampleMask]]](list)
        for mask in self._masks:
            is_only_listed = mask.is_annotation and not self._found[mask] and is_empty(mask)
            if not is_only_listed and not self._is_photograph(mask):
                score, picture = self._best(mask, images)
                claims[picture].append((score, mask))
        chosen = {picture: one for picture in claims if (one := self._one_of(claims[picture], picture))}
        if self._masks and all(map(is_empty, chosen.values())):
            raise GwmError(
                "No example fits its image: Roboflow has cropped, padded or flipped them. Export them without that."
                if any(mask.drawn_on for mask in self._masks)
                else f"The examples are ordinary images, like those in {images}, not masks."
            )
        return chosen

    def _is_photograph(self, mask: ExampleMask) -> bool:
        """Whether a file that was taken for a mask is an input, or a copy of one."""
        pictures = [picture for _, picture in self._found[mask]] if mask.may_be_photograph else []
        is_copy = any(_likeness(mask.url, picture, self._limits) > SAME_PICTURE for picture in pictures)
        if is_copy:
            say_once("gwm: some files among the examples are input images, not masks, and are left out.")
        return is_copy

    def _one_of(self, claims: list[tuple[int, ExampleMask]], picture: Picture) -> ExampleMask | None:
        """The mask of a picture. Of Roboflow's copies that which shows the same view, if one does."""
        (score, mask), *others = sorted(claims, reverse=True)
        if all(each.drawn_on and storage.exists(each.drawn_on) for _, each in claims):
            likeness, mask = max(
                (_likeness(each.drawn_on, picture, self._limits), each) for _, each in claims
            )
            if likeness < SAME_VIEW:
                say_once("gwm: examples whose images Roboflow has cropped, padded or flipped are left out.")
            return mask if likeness >= SAME_VIEW else None
        unlike = [other for _, other in others if other.rle != mask.rle]
        if unlike and score != EXACT:
            first, second = sorted((mask.path, unlike[0].path))
            raise GwmError(printable(f"The examples {first} and {second} both belong to {picture.title}."))
        return mask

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


def _plain(stem: str) -> str:
    """A name as far as Roboflow keeps it."""
    return re.sub(r"[\W_]+", "-", stem, flags=re.ASCII).strip("-")


def _stems(path: str) -> list[str]:
    return [*map(_stem, path.split("/"))]


def _alike(path: str, other: str) -> int:
    """How many of their last parts two paths share."""
    return len(posixpath.commonprefix([_stems(path)[::-1], _stems(other)[::-1]]))
