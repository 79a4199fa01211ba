"""Labelled objects of any format: their categories, and their boxes and masks in the pixels of an upright image."""

import math
import posixpath
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np
from pycocotools import mask as coco

from gwm.common.console import counted, printable
from gwm.common.errors import GwmError, UnitError
from gwm.formats.annotations import Fit, label_name, mask_of_png, mask_of_runs
from gwm.formats.masks import encode_mask
from gwm.formats.truth.pictures import orientation_of, resized_mask, upright
from gwm.media.images import Mask, Size
from gwm_model.images import downscaled_size
from gwm_model.originals import TURNED

CLASSES_NAMED = 20
CROPPED_PIXELS = 2**19
"""The cropped masks of one image have at most this many pixels together."""


class TrueObject(NamedTuple):
    """One labelled object."""

    box: tuple[float, ...]
    """Left, top, width and height."""
    shape: Any = None
    """Its polygons or run lengths as COCO has them, or a PNG that fills its box; None if it has only a box."""
    is_crowd: bool = False
    """Whether it is a region in which found objects are neither right nor wrong."""
    category: str = ""


class ImageObjects(NamedTuple):
    """The labelled objects of one image."""

    path: str
    """The image's URL if it was found, or else its path as far as the labels tell it."""
    objects: Sequence[TrueObject]
    size_px: Size | None = None
    """The height and width that the labels state; (1, 1) if coordinates are fractions, as in YOLO's files."""
    fit: Fit = "same"
    url: str = ""
    """The image's file; empty if it was not found."""
    others: Sequence[TrueObject] = ()
    """The objects of the categories that were not chosen."""


@dataclass(frozen=True, slots=True)
class ObjectTruth:
    """Images with their labelled objects."""

    dataset: str
    images: list[ImageObjects]
    split: str = "all"
    categories: Sequence[str] = ()
    """The categories that the dataset declares, with or without objects."""
    ignored: Mapping[str, int] = field(default_factory=dict)
    """The number of things that were left out, by their description."""
    root: str = ""
    """The folder that the user has named, or that of the named file."""

    @property
    def has_masks(self) -> bool:
        """Whether every object has a mask beside its box."""
        return all(each.shape or each.is_crowd for image in self.images for each in image.objects)

    @property
    def counts(self) -> Counter[str]:
        """The number of objects of each category."""
        return Counter(each.category for image in self.images for each in image.objects if not each.is_crowd)

    def of_classes(self, classes: Sequence[str], data: str) -> "ObjectTruth":
        """Keeps the objects of these categories, and sets the others aside. GwmError for an unknown name."""
        known, chosen = {*self.categories, *self.counts}, {*map(label_name, classes)}
        if unknown := chosen - known:
            names = ", ".join(sorted(known))
            raise GwmError(printable(f"{data} has no class {min(unknown)}: its classes are {names}."))
        others = known - chosen if chosen else set()
        images = [
            image._replace(
                objects=[each for each in image.objects if each.category not in others],
                others=[each for each in image.objects if each.category in others],
            )
            for image in self.images
        ]
        return replace(self, images=images)

    def summary(self) -> dict[str, Any]:
        """Returns the split, the numbers of images and of objects, and what is ignored, for a summary."""
        crowds = [[each.is_crowd for each in image.objects] for image in self.images]
        ignored = Counter({**self.ignored, "crowds or difficult objects": sum(map(sum, crowds))})
        ignored["objects of other classes"] = sum(len(image.others) for image in self.images)
        return {
            "split": self.split,
            "images": len(self.images),
            "empty_images": sum(map(all, crowds)),
            "classes": {name: {"true_objects": count} for name, count in self.counts.most_common()},
            "ignored": dict(+ignored),
        }

    def in_words(self) -> str:
        """Describes the images and their objects, as the end of a sentence, and then what is ignored."""
        summary, counts = self.summary(), self.counts
        split = f" of the split {self.split}" * (self.split != "all")
        named = _listed(counts.most_common(CLASSES_NAMED)) + ", and more" * (len(counts) > CLASSES_NAMED)
        return (
            f"{counted(len(self.images), 'image')}{split} ({summary['empty_images']:,} empty), with "
            f"{counted(counts.total(), 'object')}{named and ': '}{named}."
            + f" These {len(counts):,} classes count as one; classes=[NAME] chooses among them."
            * (len(counts) > 1)
            + f" Ignored: {_listed(summary['ignored'].items())}." * bool(summary["ignored"])
        )

    def short_names(self) -> list[str]:
        """Returns the paths of the images below the folder that they have in common."""
        folder = posixpath.commonprefix([each.path for each in self.images]).rpartition("/")[0]
        return [each.path.removeprefix(f"{folder}/") for each in self.images]


def _listed(counts: Iterable[tuple[str, int]]) -> str:
    return ", ".join(f"{name} ({count:,})" for name, count in counts)


def box_around(points: Any) -> tuple[float, ...]:
    """Returns the left, top, width and height of the smallest box around some points."""
    points = np.reshape(np.asarray(points, np.float64), (-1, 2))
    return (*points.min(0).tolist(), *np.ptp(points, axis=0).tolist())


def corners_of(box: Sequence[float]) -> list[float]:
    """Returns a box of left, top, width and height as a polygon."""
    left, top, width, height = box
    return [left, top, left + width, top, left + width, top + height, left, top + height]


def in_pixels(image: ImageObjects, size: Size) -> list[TrueObject]:
    """Returns an image's objects in the pixels of the upright image. UnitError if they are of another size."""
    stated, orientation = image.size_px or size, 1
    if stated == size:
        return [*image.objects]
    is_turned = stated == size[::-1]
    if is_turned and image.fit == "label_studio":  # it scales only its polygons by the stored size
        return [_moved(each, stated, size, 1) if each.shape else each for each in image.objects]
    if image.fit != "stretch":
        orientation = orientation_of(image.url) if is_turned and image.url else 1
        if orientation not in TURNED:
            raise UnitError(
                f"the image has {size[1]} x {size[0]} pixels, but {stated[1]} x {stated[0]} in the ground truth"
            )
        centres = np.reshape([corners_of(each.box) for each in image.objects], (-1, 4, 2)).mean(1)
        if (centres > stated[::-1]).any():  # they were drawn on the upright image
            return [*image.objects]
    return [_moved(each, stated, size, orientation) for each in image.objects]


def _moved(found: TrueObject, stated: Size, size: Size, orientation: int) -> TrueObject:
    """Turns an object by an EXIF orientation, and stretches it from the stated size to that of the image."""

    def moved(polygon: Sequence[float]) -> list[float]:
        shares = np.reshape(polygon, (-1, 2)) / stated[::-1]
        if orientation in TURNED:
            shares = np.where(
                (orientation in (6, 7), orientation in (7, 8)), 1 - shares[:, ::-1], shares[:, ::-1]
            )
        return [*(shares * size[::-1]).ravel().tolist()]

    shape: Any = None
    if isinstance(found.shape, list):
        shape = [*map(moved, found.shape)]
    elif found.shape:
        mask = object_mask(found, stated)
        shape = {"size": [*size], "counts": encode_mask(resized_mask(upright(mask, orientation), size))}
    return found._replace(box=box_around(moved(corners_of(found.box))), shape=shape)


def object_runs(found: TrueObject, size: Size) -> dict[str, Any]:
    """Returns an object's mask, or else its box, as COCO's run lengths. UnitError or ValueError if it is damaged."""
    if isinstance(found.shape, Mapping | bytes):
        return {"size": [*size], "counts": encode_mask(object_mask(found, size))}
    return dict(coco.merge(coco.frPyObjects(found.shape or [corners_of(found.box)], *size)))


def object_mask(found: TrueObject, size: Size) -> Mask:
    """Returns an object's mask, or else its filled box."""
    if isinstance(found.shape, bytes):
        return mask_of_png(found.shape, found.box[:2], size)
    runs = found.shape if isinstance(found.shape, Mapping) else object_runs(found, size)
    return mask_of_runs(runs, size, "an object")


def cropped_objects(image: ImageObjects, size: Size) -> tuple[np.ndarray, list[Mask | None]]:
    """Returns the objects' corners [N, 4] as fractions of an image of this size, and small masks of their boxes."""
    boxes, masks = [], list[Mask | None]()
    side_px = math.isqrt(CROPPED_PIXELS // max(1, len(image.objects)))
    for each in in_pixels(image, size):
        first, last = np.clip([each.box[:2], np.add(each.box[:2], each.box[2:])], 0, size[::-1])
        if (first >= last).any():
            raise UnitError(f"an object at {each.box[0]:.0f}, {each.box[1]:.0f} lies outside the image")
        left, top = np.floor(first).astype(int).tolist()
        right, bottom = np.ceil(last).astype(int).tolist()
        small, mask = downscaled_size(bottom - top, right - left, side_px), None
        if isinstance(each.shape, list):
            parts = (
                (np.reshape(part, (-1, 2)) - first) / (right - left, bottom - top) * small[::-1]
                for part in each.shape
            )
            mask = object_mask(each._replace(shape=[part.ravel().tolist() for part in parts]), small)
        elif each.shape:
            mask = resized_mask(object_mask(each, size)[top:bottom, left:right], small)
        boxes.append(np.divide([first, last], size[::-1]))
        # Some tools export a box as its own outline.
        masks.append(mask if mask is not None and mask.any() and not mask[:-1, :-1].all() else None)
    return np.reshape(boxes, (-1, 4)), masks
