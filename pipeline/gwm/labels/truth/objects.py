"""Labelled objects of any format: their categories, and their boxes and masks in the pixels of an upright image."""

import math
import posixpath
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np

from gwm.common.console import counted, printable
from gwm.common.errors import GwmError, UnitError
from gwm.common.limits import MAX_CLASSES
from gwm.formats.rle import encode_mask
from gwm.labels.annotations import Fit
from gwm.labels.drawing import mask_of_png, mask_of_runs, points_of, runs_of_polygons
from gwm.labels.label_files.entries import label_name
from gwm.labels.truth.classes import class_key, common_spellings, with_missing_ids
from gwm.labels.truth.pictures import orientation_of, resized_mask, upright
from gwm.media.images import Mask, Size
from gwm_model.detector.objects import Category
from gwm_model.image_io.originals import TURNED
from gwm_model.images import downscaled_size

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

    def as_plain_values(self) -> tuple[Any, ...]:
        """Returns the fields with polygons as lists, as the digests in outputs have them."""
        is_polygons = isinstance(self.shape, list)
        return tuple(self._replace(shape=[[*part] for part in self.shape]) if is_polygons else self)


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
    as_spelled: "ImageObjects | None" = None
    """The image with each spelling of a name as a category of its own, if any were merged. Digests are made of it."""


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
    category_ids: Mapping[str, int] = field(default_factory=dict)
    """The number of each category: COCO's ID, YOLO's index, or else its place in the alphabet, from 1."""

    @property
    def has_masks(self) -> bool:
        """Whether every object has a mask beside its box."""
        return all(each.shape or each.is_crowd for image in self.images for each in image.objects)

    @property
    def counts(self) -> Counter[str]:
        """The number of objects of each category."""
        return Counter(each.category for image in self.images for each in image.objects if not each.is_crowd)

    @property
    def classes(self) -> tuple[Category, ...]:
        """The chosen categories that have objects, in the order of their numbers."""
        names = self.counts.keys()
        ids = with_missing_ids(self.category_ids, names)
        return tuple(sorted(Category(ids[name], name) for name in names))

    def of_classes(self, classes: Sequence[str], data: str) -> "ObjectTruth":
        """Gives each class one spelling, and sets aside those that are not chosen. GwmError for an unknown name."""
        known = {*self.categories, *self.counts}
        chosen = _chosen_spellings(classes, known, data)
        chosen_keys = {class_key(name) for name in chosen}
        other_spellings = known - chosen
        other_keys = {class_key(name) for name in known} - chosen_keys
        used = {found.category for image in self.images for found in image.objects}
        spellings = common_spellings(used, self.category_ids)
        other_classes = {name for name in spellings.values() if class_key(name) in other_keys}
        images = []
        for image in self.images:
            renamed = [found._replace(category=spellings[found.category]) for found in image.objects]
            merged = _set_aside(image._replace(objects=renamed), other_classes)
            as_spelled = _set_aside(image, other_spellings)
            images.append(merged if merged == as_spelled else merged._replace(as_spelled=as_spelled))
        ids = with_missing_ids(self.category_ids, {spellings[name] for name in self.counts})
        return replace(self, images=images, category_ids=ids)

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

    def in_words(self, *, with_classes: bool = False) -> str:
        """Describes the images and their objects, as the end of a sentence, and then what is ignored.

        Unless they are used `with_classes`, it says that several classes count as one.
        """
        summary = self.summary()
        counts = self.counts
        images = counted(len(self.images), "image")
        if self.split != "all":
            images += f" of the split {self.split}"
        objects = counted(counts.total(), "object")
        if counts:
            objects += f": {_listed(counts.most_common(CLASSES_NAMED))}"
        if len(counts) > CLASSES_NAMED:
            objects += ", and more"
        sentences = [f"{images} ({summary['empty_images']:,} empty), with {objects}."]
        if len(counts) > 1 and not with_classes:
            sentences.append(
                f"These {len(counts):,} classes count as one; classes=[NAME] chooses among them, and gwm distill "
                "with examples= trains a model that tells them apart."
            )
        if summary["ignored"]:
            sentences.append(f"Ignored: {_listed(summary['ignored'].items())}.")
        return printable(" ".join(sentences))

    def short_names(self) -> list[str]:
        """Returns the paths of the images below the folder that they have in common."""
        folder = posixpath.commonprefix([each.path for each in self.images]).rpartition("/")[0]
        return [each.path.removeprefix(f"{folder}/") for each in self.images]


def check_num_classes(truth: ObjectTruth, spec: str) -> None:
    """Raises GwmError if the examples at `spec` have more classes than a model can tell apart."""
    num_classes = len(truth.counts)
    if num_classes > MAX_CLASSES:
        raise GwmError(
            f"examples={spec} has {num_classes:,} classes, and gwm distill tells up to {MAX_CLASSES} apart: choose "
            "some with classes=[NAME,NAME]."
        )


def _chosen_spellings(classes: Sequence[str], known: set[str], data: str) -> set[str]:
    """Returns the known names that `classes=` means, with an exact match before others; all if it is empty."""
    chosen = set[str]()
    for name in sorted(map(label_name, classes)):
        spellings = {spelling for spelling in known if class_key(spelling) == class_key(name)}
        if not spellings:
            raise GwmError(
                printable(f"{data} has no class {name}: its classes are {', '.join(sorted(known))}.")
            )
        chosen |= {name} if name in spellings else spellings
    return chosen or known


def _set_aside(image: ImageObjects, categories: Collection[str]) -> ImageObjects:
    return image._replace(
        objects=[found for found in image.objects if found.category not in categories],
        others=[found for found in image.objects if found.category in categories],
    )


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
        shares = points_of(polygon) / stated[::-1]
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
    """Returns an object's mask, or else its box, as COCO's run lengths. LabelError if it is damaged."""
    if isinstance(found.shape, Mapping | bytes):
        return {"size": [*size], "counts": encode_mask(object_mask(found, size))}
    return runs_of_polygons(found.shape or [corners_of(found.box)], size)


def object_mask(found: TrueObject, size: Size) -> Mask:
    """Returns an object's mask, or else its filled box."""
    if isinstance(found.shape, bytes):
        return mask_of_png(found.shape, found.box[:2], size)
    runs = found.shape if isinstance(found.shape, Mapping) else object_runs(found, size)
    return mask_of_runs(runs, size, f"the object at {found.box[0]:.0f}, {found.box[1]:.0f}")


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
                (points_of(part) - first) / (right - left, bottom - top) * small[::-1] for part in each.shape
            )
            mask = object_mask(each._replace(shape=[part.ravel().tolist() for part in parts]), small)
        elif each.shape:
            mask = resized_mask(object_mask(each, size)[top:bottom, left:right], small)
        boxes.append(np.divide([first, last], size[::-1]))
        # Some tools export a box as its own outline.
        masks.append(mask if mask is not None and mask.any() and not mask[:-1, :-1].all() else None)
    return np.reshape(boxes, (-1, 4)), masks
