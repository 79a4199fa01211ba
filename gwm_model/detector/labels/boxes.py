"""Labels from a user's boxes: each gets the mask that came with it, or SAM's outline, or else an ellipse."""

from collections.abc import Sequence
from typing import NamedTuple

import cv2
import numpy as np
from jaxtyping import Bool, Float

from gwm_model.detector.labels.image import IGNORED, LabelledImage
from gwm_model.images import Downscaled, InputSize, as_pixels, resize_image, resize_map, scaled_size
from gwm_model.postprocessing.boxes import Boxes, area, pixels_of, size
from gwm_model.postprocessing.sam import Outline, Sam
from gwm_model.stills import input_size

MIN_OUTLINED_PX = 20
"""SAM is not asked about a smaller box."""
MIN_OUTLINE_FILL = 0.15
"""An outline that fills a smaller share of its box has missed the object."""
MIN_MASK_COVERAGE = 0.4
"""A pixel belongs to a resized mask that covers this share of it. It is below one half, so that thin parts stay."""
ELLIPSE_RADIUS = 1.03
"""An ellipse is slightly larger than its box, so that it reaches all four sides."""


class BoxExample(NamedTuple):
    """An example as the user has annotated it, without drawn masks. Boxes are x1, y1, x2, y2 in the image's pixels."""

    image: Downscaled
    boxes: Float[np.ndarray, "N 4"]
    masks: Sequence[np.ndarray | None]
    """For each box, its object's mask cropped to it and at any resolution, or None."""
    ignored: Float[np.ndarray, "M 4"]
    """Regions, such as crowds, that are neither objects nor background."""
    others: Float[np.ndarray, "K 4"]
    """Objects of other categories, which are background."""
    categories: Sequence[str] = ()
    """The name of each box's class. The instance head ignores it."""


def largest_first(boxes: Boxes) -> list[int]:
    """Returns the indices of some boxes in the order in which they are drawn, so that small objects lie in front."""
    return [int(index) for index in np.argsort(-area(boxes), kind="stable")]


def label_boxes(
    example: BoxExample, inputs: InputSize, max_zoom: float, sam: Sam | None
) -> tuple[LabelledImage, list[int]]:
    """Draws an example's objects; returns the frame, and the indices of the drawn objects from back to front.

    Args:
        example: the image and its boxes.
        inputs: the sizes at which the network sees images. The frame is stretched to the same shape as in inference.
        max_zoom: the largest zoom that training needs; a larger image is shrunk.
        sam: it outlines the boxes that came without a mask.
    """
    image = as_pixels(example.image)
    height, width = image.shape[:2]

    def as_fractions(boxes: Boxes) -> Boxes:
        return (np.reshape(boxes, (-1, 4)) / ([width, height] * 2)).clip(0, 1)

    input_px = input_size(inputs, height, width)
    native_zoom = (height * width / (input_px[0] * input_px[1])) ** 0.5
    shape = scaled_size(input_px, min(native_zoom, max_zoom), 1)
    objects = np.zeros(shape, np.int32)
    for region in as_fractions(example.ignored):
        objects[pixels_of(region, shape)] = IGNORED
    for region in as_fractions(example.others):
        objects[pixels_of(region, shape)] = 0

    boxes = as_fractions(example.boxes)
    drawn = [index for index in largest_first(boxes) if area(boxes[index]) > 0]
    outlines: dict[int, Outline] = {}
    if sam is not None:
        unmasked = [index for index in drawn if example.masks[index] is None]
        prompted = [index for index in unmasked if size(example.boxes[index]) >= MIN_OUTLINED_PX]
        outlines = dict(zip(prompted, sam.outlines(image, boxes[prompted]), strict=True))
    for index in drawn:
        place = pixels_of(boxes[index], shape)
        objects[place][mask_in_box(place, shape, example.masks[index], outlines.get(index))] = index + 1
    frame = LabelledImage.of_boxes(
        resize_image(image, *shape),
        objects,
        boxes * (shape[::-1] * 2),
        scale=inputs.side_px / objects.size**0.5,
    )
    return frame, drawn


def to_outline(example: BoxExample) -> list[int]:
    """Returns the indices of an example's boxes that lack a mask, and are large enough for SAM."""
    is_large = size(example.boxes) >= MIN_OUTLINED_PX
    return [index for index, mask in enumerate(example.masks) if mask is None and is_large[index]]


def with_outlines(example: BoxExample, sam: Sam) -> BoxExample:
    """Returns an example in which SAM has given a mask to each box of `to_outline`."""
    image = as_pixels(example.image)
    shape = image.shape[0], image.shape[1]
    boxes = (example.boxes / (shape[::-1] * 2)).clip(0, 1)
    masks = [*example.masks]
    prompted = [index for index in to_outline(example) if area(boxes[index]) > 0]
    for index, outline in zip(prompted, sam.outlines(image, boxes[prompted]), strict=True):
        masks[index] = mask_in_box(pixels_of(boxes[index], shape), shape, None, outline)
    return example._replace(masks=masks)


def mask_in_box(
    place: tuple[slice, slice], shape: tuple[int, int], given: np.ndarray | None, outline: Outline | None
) -> Bool[np.ndarray, "h w"]:
    """Returns an object's mask within the rows and columns of its box, in an image of this shape."""
    height, width = (span.stop - span.start for span in place)
    if given is not None and given.any():
        return resize_map(given, (height, width)) >= MIN_MASK_COVERAGE
    if outline is not None:
        outlined = np.zeros(shape, np.bool_)
        window = pixels_of(outline.window.tolist(), shape)
        outlined[window] = cv2.resize(outline.logits, outlined[window].shape[::-1]) > 0
        if outlined[place].mean() >= MIN_OUTLINE_FILL:
            return outlined[place]
    y, x = ((2 * np.arange(side) + 1) / side - 1 for side in (height, width))
    return np.asarray(np.hypot(y[:, None], x) < ELLIPSE_RADIUS)
