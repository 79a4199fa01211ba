"""Finds the photograph or video frame that each example mask belongs to, by their names."""

import posixpath
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from gwm.adaptation.examples.files import MASK_MARK, is_empty
from gwm.common.console import printable, say_once
from gwm.common.errors import GwmError, UnitError, as_gwm_error
from gwm.config import DecodeLimits, FrameSelection
from gwm.formats.rle import decode_mask
from gwm.inputs.kinds import Source
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.sources import unpacked
from gwm.io import storage
from gwm.labels.annotations import ExampleMask
from gwm.labels.truth.pairing import Pairing, name_filter
from gwm.labels.truth.pictures import (
    SAME_PICTURE,
    SAME_VIEW,
    Picture,
    likeness,
    orientation_of,
    resized_mask,
    upright,
)
from gwm.media.images import Mask
from gwm.media.video import probe
from gwm_model.image_io.originals import TURNED
from gwm_model.images import Image, anchor_positions

ARCHIVES_SEARCHED = 32
"""If the inputs have more archives than this, only those that an example's path names are searched."""
VIDEOS_SEARCHED = 32
"""After this many videos, only those that an example's path names are searched."""
LISTED_AT_ONCE = 20_000
"""The search for the images of example boxes checks whether it is complete each time it has listed this many inputs.

Listing 100 million inputs would take hours.
"""


def some_pictures(inputs: Sequence[Source], count: int, limits: DecodeLimits) -> list[Picture]:
    """Returns up to `count` pictures, spread over all photographs and over the frames of all readable videos."""
    every = [Picture(each) for each in inputs if each.kind == "image"]
    videos = [each for each in inputs if each.kind != "image"]
    for video in videos:
        try:
            kept = sandboxed(limits, probe, video).selected(FrameSelection.of(limits)).tolist()
        except UnitError:
            continue
        every += [
            Picture(video, kept[place]) for place in anchor_positions(len(kept), -(-count // len(videos)))
        ]
    return [every[place] for place in anchor_positions(len(every), count)]


def read_example(picture: Picture, mask: ExampleMask, limits: DecodeLimits) -> tuple[Image, Mask]:
    """Reads an example's image and mask, both downscaled. Raises GwmError if the mask does not fit the image."""
    image, fitted = read_with_full_mask(picture, mask, limits)
    return image, resized_mask(fitted, image.shape[:2])


def read_with_full_mask(picture: Picture, mask: ExampleMask, limits: DecodeLimits) -> tuple[Image, Mask]:
    """Reads an example's downscaled image, and its mask at the size of the upright original.

    Raises GwmError if the image cannot be read, or if the mask does not fit it.
    """
    with as_gwm_error(UnitError, f"The image of the example {printable(mask.path)} cannot be read"):
        image, size_px = picture.read(limits)
        may_be_turned = picture.frame_index is None and size_px != mask.size_px == size_px[::-1]
        orientation = sandboxed(limits, orientation_of, picture.source.url) if may_be_turned else 1
    pixels = decode_mask(mask.rle, *mask.size_px)
    if size_px == mask.size_px:
        return image, pixels
    if mask.fit == "corner":
        return image, np.pad(pixels, ((0, size_px[0]), (0, size_px[1])))[: size_px[0], : size_px[1]]
    if mask.fit == "stretch" or (mask.fit == "label_studio" and orientation in TURNED):
        return image, resized_mask(pixels, size_px)
    if orientation in TURNED:
        return image, upright(pixels, orientation)
    sizes = [f"{width} x {height}" for height, width in (mask.size_px, size_px)]
    raise GwmError(
        f"The example {printable(mask.path)} has {sizes[0]} pixels, and {printable(picture.title)} has {sizes[1]}"
        f"{': one of them was turned' * may_be_turned}."
    )


class InputSearch:
    """Collects, while the inputs are listed, those that the paths of some labels may refer to."""

    def __init__(self, paths: Sequence[str], limits: DecodeLimits) -> None:
        self._limits, self._is_named = limits, name_filter(paths)
        self._folders = {part for path in paths for part in path.split("/")[:-1]}
        self._archives, self._photographs, self._videos = list[Source](), list[Source](), list[Source]()

    def watch(self, sources: Iterable[Source]) -> Iterator[Source]:
        """Yields the sources unchanged, and remembers those that the labels may refer to."""
        for source in sources:
            self._look_at(source)
            yield source

    def watch_until_found(self, sources: Iterable[Source], paths: Sequence[str]) -> Iterator[Source]:
        """Yields sources, and stops at a multiple of LISTED_AT_ONCE once each label in `paths` has an image."""
        for count, source in enumerate(self.watch(sources), 1):
            yield source
            if count % LISTED_AT_ONCE == 0 and (not paths or all(map(self.pairing().fitting, paths))):
                return

    def _look_at(self, source: Source) -> None:
        if source.kind == "archive":
            if len(self._archives) <= ARCHIVES_SEARCHED or posixpath.basename(source.name) in self._folders:
                self._archives.append(source)
        elif source.kind == "image":
            self._photographs += [source] * self._is_named(source)
        elif len(self._videos) < VIDEOS_SEARCHED or self._is_named(source):
            self._videos.append(source)

    def pairing(self) -> Pairing:
        """Returns a `Pairing` of labels with the inputs that were listed so far, including the members of archives."""
        archives, self._archives = self._archives, []
        if len(archives) > ARCHIVES_SEARCHED:
            archives = [each for each in archives if posixpath.basename(each.name) in self._folders]
        for member in unpacked(archives, self._limits, 10**9):
            self._look_at(member)
        return Pairing([*self._photographs, *self._videos], self._limits)


class ExampleSearch(InputSearch):
    """Finds the input of each example mask. A match with the name that gwm itself gives to a mask has priority."""

    def __init__(self, masks: Sequence[ExampleMask], limits: DecodeLimits) -> None:
        self._masks = masks = [mask for mask in masks if mask.is_used]
        super().__init__([path for mask in masks for path in _image_paths(mask)], limits)
        self._exact: dict[str, Picture | None] = {mask.path: None for mask in masks if not mask.is_annotation}
        self._own_files = {mask.url for mask in masks if not mask.may_be_photograph}
        """The URLs of the mask files, which are skipped if they are among the inputs."""

    def _look_at(self, source: Source) -> None:
        if source.url not in self._own_files:
            super()._look_at(source)
            if source.kind == "image" and (path := Picture(source).mask_path) in self._exact:
                self._exact[path] = Picture(source)

    def pictures(self, images: str) -> dict[Picture, ExampleMask]:
        """Returns the example masks by the picture that each belongs to. Call it after all inputs were listed.

        Raises GwmError, which names the mask, if one matches no picture or two.
        """
        pairing, claims = self.pairing(), defaultdict[Picture, list[ExampleMask]](list)
        for mask in self._masks:
            path = next(filter(pairing.fitting, _image_paths(mask)), mask.path)
            exact, fitting = self._exact.get(mask.path), pairing.fitting(path)
            is_only_listed = mask.is_annotation and len(fitting) != 1 and is_empty(mask)
            if is_only_listed or self._is_photograph(mask, [exact, *fitting] if exact else fitting):
                continue
            if not (picture := exact or pairing.find(path, subject=f"The example {mask.path}")):
                raise GwmError(
                    f"The example {printable(mask.path)} has no image in {images}: the mask of photo.jpg is photo.png, "
                    "and that of a video's frame 12 is video/00012.png."
                )
            pairing.check_frame(mask.image_url, picture)
            claims[picture].append(mask)
        chosen = {picture: one for picture in claims if (one := self._one_of(claims[picture], picture))}
        if self._masks and all(map(is_empty, chosen.values())):
            raise GwmError(
                "No example fits its image: Roboflow has cropped, padded or flipped them. Export them without that."
                if any(mask.drawn_on for mask in self._masks)
                else f"The examples are ordinary images, like those in {images}, not masks."
            )
        return chosen

    def _is_photograph(self, mask: ExampleMask, pictures: Sequence[Picture]) -> bool:
        """Returns whether a supposed mask is really one of these inputs, or a copy of one, and tells the user if so."""
        alike = (likeness(mask.url, picture, self._limits) or 0 for picture in pictures)
        if is_copy := mask.may_be_photograph and max(alike, default=0) > SAME_PICTURE:
            say_once("gwm: some files among the examples are input images, not masks, and are left out.")
        return is_copy

    def _one_of(self, masks: list[ExampleMask], picture: Picture) -> ExampleMask | None:
        """Chooses a picture's mask among those that match its name. Raises GwmError if they conflict.

        Among Roboflow's copies, it chooses the one that shows the same view, and returns None if none does.
        """
        if all(each.drawn_on and storage.exists(each.drawn_on) for each in masks):
            alike, mask = max((likeness(each.drawn_on, picture, self._limits) or 0, each) for each in masks)
            if alike < SAME_VIEW:
                say_once("gwm: examples whose images Roboflow has cropped, padded or flipped are left out.")
            return mask if alike >= SAME_VIEW else None
        mask, *others = [each for each in masks if self._exact.get(each.path)] or masks
        if unlike := [other for other in others if other.rle != mask.rle]:
            first, second = sorted((mask.path, unlike[0].path))
            raise GwmError(printable(f"The examples {first} and {second} both belong to {picture.title}."))
        return mask


def _image_paths(mask: ExampleMask) -> list[str]:
    """Returns the paths that a mask's image may have. A mask file's suffix is dropped, as the image's may differ."""
    if mask.is_annotation:
        return [mask.path]
    return [posixpath.splitext(path)[0] for path in (mask.path, MASK_MARK.sub("", mask.path))]
