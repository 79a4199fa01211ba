"""The labelled image on which both the instance head and the compact detector are trained."""

from collections.abc import Iterable
from dataclasses import dataclass, replace

import cv2
import numpy as np
from jaxtyping import Bool, Float, Int, Integer

from gwm_model.images import Image
from gwm_model.postprocessing.boxes import Boxes, area, size

IGNORED = -1
"""The number of pixels that are neither object nor background, and are left out of the loss."""
UNKNOWN_CLASS = -1

ObjectMap = Integer[np.ndarray, "H W"]
"""The number of the object at each pixel, from 1 on, or 0 for background, or IGNORED."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LabelledImage:
    """An image with its objects, all in its own pixels. The object with the number n has the index n - 1."""

    image: Image
    objects: ObjectMap
    boxes: Float[np.ndarray, "N 4"]
    """They may reach beyond an object's visible pixels, and beyond the image. An unused number has an empty box."""
    classes: Int[np.ndarray, " N"]
    """The index of each object's class, or UNKNOWN_CLASS."""
    certainties: Float[np.ndarray, " N"]
    """The factor of each object's target score: 1 for a user's box, and less where a teacher is unsure."""
    ignored: Float[np.ndarray, "M 4"]
    """Regions whose background may hide objects. The compact detector reads these, and the head IGNORED pixels."""
    scale: float = 1.0
    """The factor by which the instance head's backbone sees these pixels enlarged, without tiles."""

    @staticmethod
    def of_boxes(image: Image, objects: ObjectMap, boxes: Boxes, scale: float = 1.0) -> "LabelledImage":
        """Returns an image whose objects are all certain, and of one class."""
        return LabelledImage(
            image=image,
            objects=objects,
            boxes=boxes,
            classes=np.zeros(len(boxes), int),
            certainties=np.ones(len(boxes)),
            ignored=np.zeros((0, 4)),
            scale=scale,
        )

    @staticmethod
    def of_masks(image: Image, objects: ObjectMap, scale: float = 1.0) -> "LabelledImage":
        """Returns such an image with the boxes of its objects' visible pixels."""
        return LabelledImage.of_boxes(image, objects, visible_boxes(objects), scale)

    @staticmethod
    def empty(image: Image) -> "LabelledImage":
        """Returns an image without objects."""
        return LabelledImage.of_boxes(image, np.zeros(image.shape[:2], np.uint16), np.zeros((0, 4)))

    @property
    def size_px(self) -> tuple[int, int]:
        """The image's height and width."""
        return self.image.shape[0], self.image.shape[1]

    def used_boxes(self) -> Float[np.ndarray, "K 4"]:
        """Returns the boxes that are not empty."""
        return np.asarray(self.boxes[area(self.boxes) > 0])

    def only(self, is_kept: Bool[np.ndarray, " N"]) -> "LabelledImage":
        """Returns the image with some of its objects, which are numbered anew. The others become background."""
        # As an index, IGNORED finds the last entry.
        numbers = np.concatenate([[0], is_kept.cumsum() * is_kept, [IGNORED]]).astype(self.objects.dtype)
        return replace(
            self,
            objects=numbers[self.objects],
            boxes=self.boxes[is_kept],
            classes=self.classes[is_kept],
            certainties=self.certainties[is_kept],
        )

    def mirrored(self) -> "LabelledImage":
        """Returns a copy in which left and right are swapped."""

        def mirror(boxes: Boxes) -> Boxes:
            left, top, right, bottom = boxes.T
            return np.column_stack([self.size_px[1] - right, top, self.size_px[1] - left, bottom])

        return replace(
            self,
            image=cv2.flip(self.image, 1),
            objects=cv2.flip(self.objects, 1),
            boxes=mirror(self.boxes),
            ignored=mirror(self.ignored),
        )

    def with_tones(
        self, tones: Float[np.ndarray, "256 1"], gains: Float[np.ndarray, " 3"]
    ) -> "LabelledImage":
        """Returns a copy in which each grey level has a new tone from 0 to 1, times a gain for each colour."""
        table = (255 * tones * gains).clip(0, 255).astype(np.uint8)
        return replace(self, image=cv2.LUT(self.image, table[None]))


def places_of(objects: ObjectMap) -> dict[int, tuple[slice, slice]]:
    """Returns the rows and columns of each object's visible pixels, by its number."""
    from scipy.ndimage import find_objects  # it takes a while to import

    return {number: place for number, place in enumerate(find_objects(objects.clip(0)), 1) if place}


def visible_boxes(objects: ObjectMap) -> Float[np.ndarray, "N 4"]:
    """Returns the box of each object's visible pixels, and an empty box for each lower number that has none."""
    places = places_of(objects)
    boxes = np.zeros((max(places, default=0), 4))
    for number, (rows, columns) in places.items():
        boxes[number - 1] = columns.start, rows.start, columns.stop, rows.stop
    return boxes


def sizes_of(frames: Iterable[LabelledImage]) -> Float[np.ndarray, " N"]:
    """Returns the size in pixels at which the instance head sees each object of some frames, without tiles."""
    return np.array([size(box) * frame.scale for frame in frames for box in frame.used_boxes()])
