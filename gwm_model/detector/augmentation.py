"""The instance head's copy-paste augmentation: objects are pasted into frames, mostly so that they touch another.

Pseudo-labels cannot tell touching objects apart, but in a composite the truth is known. There are two kinds.
`composite` shows objects at all sizes, for labels from components, whose sizes mean little. `scaled_composite` shows
them at about one size, and on request also close up, for labels from SAM or from a user.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product
from typing import NamedTuple, TypeVar

import cv2
import numpy as np
from jaxtyping import Bool, Float32
from numpy.random import Generator

from gwm_model.detector.labels.cutouts import PastedObject
from gwm_model.detector.labels.image import LabelledImage
from gwm_model.images import resize_image
from gwm_model.postprocessing.boxes import Boxes, centre
from gwm_model.postprocessing.components import around

T = TypeVar("T")
Range = tuple[float, float]
"""The limits of a uniform random value."""
CutoutsByVideo = Sequence[Sequence[PastedObject]]
"""Cut-outs in groups, such as those of one video."""

NUMBERS_PER_QUARTER = 1000
"""The objects in each quarter of a mosaic are numbered from another multiple of this."""
PADDING_PX = 2
"""The transparent border around a cut-out, into which its edge is blurred."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ViewSettings:
    """The tuned values of the crops into which objects are pasted."""

    mosaic_share: float = 0.25
    """The share of composites that are four small frames."""
    mosaic_zoom: Range = (1, 1.3)
    max_zoom: float = 2.5
    """The most by which a frame is enlarged."""
    aim_x: Range = (0.2, 0.8)
    """Where the object at which a crop is aimed lies in it, as a share of its width."""
    aim_y: Range = (0.3, 0.7)
    """The same for its height. Scaled composites use `aim_x` for both."""
    scale_jitter: float = 1.6
    """The largest factor by which a scaled composite departs from its scale."""
    max_stretch: float = 1.3
    """The largest factor by which it departs from its shape."""
    far_share: float = 0.15
    """This share of them is seen from further away, as the whole image is beside its tiles."""
    near_share: float = 0.3
    """With close-ups, this share of them is enlarged. With 0.5, the head loses small objects."""
    max_near_zoom: float = 3.5
    """The most by which they are then enlarged."""
    aimed_share: float = 0.7
    """This share is cropped around an object."""
    pasted_share: float = 0.6
    """This share gains pasted objects."""
    max_gamma: float = 1.4
    brightness: Range = (0.8, 1.2)
    channel_gain: Range = (0.93, 1.07)


@dataclass(frozen=True, slots=True, kw_only=True)
class PasteSettings:
    """The tuned values of pasting."""

    min_objects: int = 2
    max_objects: int = 6
    max_decoys: int = 3
    """Scenery in the shape of an object is pasted too, or the head would learn to find the seams of pasting."""
    decoy_tries: int = 4
    """A decoy is the most textured of this many random places."""
    x: Range = (0.05, 0.95)
    """Where a cut-out's centre lies, as a share of the image's width, unless it is pasted beside an object."""
    y: Range = (0.15, 0.85)
    max_height_share: float = 0.95
    """The most of the image's height that it then covers."""
    max_enlargement: float = 5.0
    """The most by which a cut-out is enlarged. In a scaled composite without close-ups, it is that of frames."""
    close_up_share: float = 0.15
    """The share of objects that are pasted close up."""
    close_up_size: Range = (0.4, 1.5)
    """Their size relative to the image."""
    beside_share: float = 0.6
    """The share of objects that are pasted beside another one."""
    beside_size: Range = (0.7, 1.25)
    """Their size relative to that neighbour."""
    beside_offset: Range = (0.4, 1.1)
    """Their horizontal distance from its centre, in its widths."""
    tall_aspect: float = 0.7
    """A neighbour is tall if its width is at most this share of its height."""
    tall_spread: float = 0.3
    """Tall objects stand side by side, so their vertical distance is reduced to this share."""
    min_side_px: int = 6
    brightness: Range = (0.8, 1.2)
    edge_blur_px: float = 0.8


class Poses(NamedTuple):
    """How far cut-outs are stretched and tilted, without which the head would divide objects of other shapes."""

    max_stretch: float
    tilt_degrees: float
    """The standard deviation of the tilt."""


VIEWS = ViewSettings()
PASTING = PasteSettings()
VARIED_POSES = Poses(max_stretch=2.0, tilt_degrees=18.0)
"""For objects from videos, whose boxes are taken from their pixels afterwards."""
UPRIGHT_POSES = Poses(max_stretch=1.5, tilt_degrees=8.0)
"""For objects that keep a user's boxes, which do not follow the tilt."""


class Placement(NamedTuple):
    """Where a cut-out's centre is pasted, and by how much it is enlarged."""

    x: float
    y: float
    scale: float


def composite(frames: Sequence[LabelledImage], cutouts: CutoutsByVideo, random: Generator) -> LabelledImage:
    """Makes a training image of the frames' size, by pasting objects into a zoomed frame or into a mosaic.

    Its boxes are those of the visible pixels.
    """
    if random.random() < VIEWS.mosaic_share:
        canvas = _mosaic(frames, random)
    else:
        frame = _one_of(frames, random)
        canvas = _zoomed(frame, frames[0].objects.shape, VIEWS.max_zoom ** random.random(), random)
    canvas = _paste_several(canvas, frames, cutouts, PASTING.max_enlargement, VARIED_POSES, random)
    return LabelledImage.of_masks(canvas.image, canvas.objects)


def scaled_composite(
    frame: LabelledImage,
    aims: Boxes,
    cutouts: CutoutsByVideo,
    zoom: float,
    size_px: tuple[int, int],
    random: Generator,
    *,
    with_close_ups: bool = False,
    poses: Poses = UPRIGHT_POSES,
) -> LabelledImage:
    """Makes an image that shows a part of a frame; most gain objects. Boxes stay whole where objects get covered.

    Args:
        frame: the frame.
        aims: most parts lie around one of these boxes.
        cutouts: the objects that can be pasted.
        zoom: the frame is seen at about this zoom.
        size_px: the height and width of the new image.
        random: decides all else.
        with_close_ups: whether objects are also shown several times as large, or a head would divide those into parts.
        poses: how far pasted objects are stretched and tilted.
    """
    if with_close_ups and random.random() < VIEWS.near_share:
        zoom *= VIEWS.max_near_zoom ** random.random()
    canvas = _aimed_crop(frame, aims, _crop_size(frame, zoom, size_px, random), size_px, random)
    if random.random() < VIEWS.pasted_share:
        max_scale = PASTING.max_enlargement if with_close_ups else VIEWS.max_zoom
        canvas = _paste_several(canvas, [canvas], cutouts, max_scale, poses, random)
    return _recoloured(canvas, random)


def random_factor(largest: float, random: Generator) -> float:
    """Draws a factor between `largest` and its inverse, whose logarithm is uniform."""
    return float(largest ** random.uniform(-1, 1))


def _one_of(items: Sequence[T], random: Generator) -> T:
    return items[int(random.integers(len(items)))]


def _one_cutout(cutouts: CutoutsByVideo, random: Generator) -> PastedObject:
    """Draws a cut-out. A group counts by the root of its size, so neither a crowd nor a single object prevails."""
    weights = np.sqrt([len(group) for group in cutouts])
    group = cutouts[random.choice(len(cutouts), p=weights / weights.sum())]
    return _one_of(group, random)


def _mosaic(frames: Sequence[LabelledImage], random: Generator) -> LabelledImage:
    """Puts four frames at half their size into one."""
    image = np.empty_like(frames[0].image)
    objects = np.empty_like(frames[0].objects)
    halves = [(slice(0, side // 2), slice(side // 2, side)) for side in objects.shape]
    for quarter, place in enumerate(product(*halves)):
        frame = _one_of(frames, random)
        part = _zoomed(frame, objects[place].shape, random.uniform(*VIEWS.mosaic_zoom), random)
        image[place] = part.image
        objects[place] = np.where(part.objects > 0, part.objects + NUMBERS_PER_QUARTER * quarter, 0)
    return LabelledImage.of_masks(image, objects)


def _zoomed(frame: LabelledImage, size_px: Sequence[int], zoom: float, random: Generator) -> LabelledImage:
    """Returns a crop around a random object, resized to this height and width, and mirrored half of the time."""
    height, width = frame.objects.shape
    crop_height = int(height / zoom)
    crop_width = int(width / zoom)
    object_pixels = np.flatnonzero(frame.objects)
    y, x = divmod(random.choice(object_pixels), width) if len(object_pixels) else (height // 2, width // 2)
    top = int(np.clip(y - crop_height * random.uniform(*VIEWS.aim_y), 0, height - crop_height))
    left = int(np.clip(x - crop_width * random.uniform(*VIEWS.aim_x), 0, width - crop_width))
    place = np.s_[top : top + crop_height, left : left + crop_width]
    return _resized_crop(frame, place, size_px, random)


def _resized_crop(
    frame: LabelledImage, place: tuple[slice, slice], size_px: Sequence[int], random: Generator
) -> LabelledImage:
    """Returns a copy of a part of a frame at this height and width, mirrored half of the time."""
    rows, columns = place
    height, width = size_px
    corner = [columns.start, rows.start]
    crop_size = [columns.stop - columns.start, rows.stop - rows.start]
    boxes = (frame.boxes - corner * 2) * ([width, height] * 2) / (crop_size * 2)
    image = resize_image(frame.image[place], height, width).copy()
    objects = cv2.resize(frame.objects[place], (width, height), interpolation=cv2.INTER_NEAREST_EXACT)
    crop = LabelledImage.of_boxes(image, objects.astype(np.int32), boxes)
    return crop.mirrored() if random.choice([True, False]) else crop


def _crop_size(frame: LabelledImage, zoom: float, size_px: tuple[int, int], random: Generator) -> np.ndarray:
    """Draws the width and height of the part of a frame that a scaled composite shows."""
    jitter = random.uniform(-1, 1)
    if zoom > 1 and jitter < 2 * VIEWS.far_share - 1:
        jitter -= 1
    sides = np.divide(size_px[::-1], zoom * frame.scale * VIEWS.scale_jitter**jitter)
    sides *= VIEWS.max_stretch ** (random.uniform(-0.5, 0.5) * np.array([1, -1]))
    height, width = frame.objects.shape
    sides *= min(1, width / sides[0], height / sides[1])
    return np.asarray(sides.astype(int).clip(1))


def _aimed_crop(
    frame: LabelledImage, aims: Boxes, crop_size: np.ndarray, size_px: tuple[int, int], random: Generator
) -> LabelledImage:
    """Crops a frame, mostly around one of the `aims`, and resizes the crop to a height and width."""
    frame_size = frame.objects.shape[::-1]
    if len(aims) and random.random() < VIEWS.aimed_share:
        aim = centre(_one_of([*aims], random))
    else:
        aim = random.random(2) * frame_size
    corner = aim - crop_size * random.uniform(*VIEWS.aim_x, 2)
    left, top = corner.clip(0, frame_size - crop_size).astype(int)
    place = np.s_[top : top + crop_size[1], left : left + crop_size[0]]
    return _resized_crop(frame, place, size_px, random)


def _recoloured(canvas: LabelledImage, random: Generator) -> LabelledImage:
    """Changes an image's gamma, brightness and colour balance at random."""
    gamma = random_factor(VIEWS.max_gamma, random)
    tones = np.linspace(0, 1, 256)[:, None] ** gamma * random.uniform(*VIEWS.brightness)
    return canvas.with_tones(tones, gains=random.uniform(*VIEWS.channel_gain, 3))


def _paste_several(
    canvas: LabelledImage,
    scenery: Sequence[LabelledImage],
    cutouts: CutoutsByVideo,
    max_scale: float,
    poses: Poses,
    random: Generator,
) -> LabelledImage:
    """Pastes some decoys, which are cut from the background of `scenery`, and then some objects into a frame.

    It changes the frame's pixels, and returns the frame with the boxes of the new objects too.
    """
    if not cutouts:
        return canvas
    for _ in range(random.integers(PASTING.max_decoys + 1)):
        shape = _one_cutout(cutouts, random).mask
        decoy = _decoy(shape, _one_of(scenery, random), random)
        if decoy is not None:
            placement = _placement(canvas, decoy, max_scale, random, is_object=False)
            _paste(canvas, decoy, placement, poses, 0, random)
    boxes = [*canvas.boxes]
    for _ in range(random.integers(PASTING.min_objects, PASTING.max_objects + 1)):
        cutout = _one_cutout(cutouts, random)
        placement = _placement(canvas, cutout, max_scale, random, is_object=True)
        number = len(boxes) + 1
        boxes.append(_paste(canvas, cutout, placement, poses, number, random))
    return LabelledImage.of_boxes(canvas.image, canvas.objects, np.array(boxes))


def _decoy(shape: Bool[np.ndarray, "h w"], frame: LabelledImage, random: Generator) -> PastedObject | None:
    """Cuts a piece of textured background in an object's shape out of a frame; None if no place is free."""
    room = np.subtract(frame.objects.shape, shape.shape)
    if (room < 0).any():
        return None
    height, width = shape.shape
    corners = random.integers(room + 1, size=(PASTING.decoy_tries, 2))
    places = [np.s_[top : top + height, left : left + width] for top, left in corners]
    backgrounds = [frame.image[place] for place in places if not frame.objects[place].any()]
    if not backgrounds:
        return None
    most_textured = max(backgrounds, key=lambda pixels: pixels.std((0, 1)).sum())
    return PastedObject(np.ascontiguousarray(most_textured), shape)


def _placement(
    canvas: LabelledImage, cutout: PastedObject, max_scale: float, random: Generator, *, is_object: bool
) -> Placement:
    """Draws where a cut-out goes: close up, or beside an object and about as large, or anywhere, as decoys do."""
    height, width = canvas.objects.shape
    cutout_height, cutout_width = cutout.mask.shape
    draw = random.random() if is_object else 1.0
    x = random.uniform(*PASTING.x) * width
    y = random.uniform(*PASTING.y) * height
    if draw < PASTING.close_up_share:
        filling_scale = min(height / cutout_height, width / cutout_width)
        scale = min(max_scale, random.uniform(*PASTING.close_up_size) * filling_scale)
        # As in photographs, it is the image's lower edge that cuts the object.
        return Placement(x, max(y, 0.5 * scale * cutout_height), scale)
    numbers = np.unique(canvas.objects[canvas.objects > 0])
    if draw < PASTING.close_up_share + PASTING.beside_share and len(numbers):
        return _beside(around(canvas.objects == random.choice(numbers)), cutout, max_scale, random)
    scale = random_factor(min(VIEWS.max_zoom, max_scale), random)
    return Placement(x, y, min(scale, PASTING.max_height_share * height / cutout_height))


def _beside(
    neighbour: tuple[slice, slice], cutout: PastedObject, max_scale: float, random: Generator
) -> Placement:
    """Draws a place at which a cut-out touches or overlaps the object with these rows and columns."""
    rows, columns = neighbour
    height = rows.stop - rows.start
    width = columns.stop - columns.start
    scale = max(height, width) / max(cutout.mask.shape) * random.uniform(*PASTING.beside_size)
    spread = 1 if width > PASTING.tall_aspect * height else PASTING.tall_spread
    y = rows.start + height * (0.5 + random.uniform(-0.5, 0.5) * spread)
    x = columns.start + width * (0.5 + random.choice([-1, 1]) * random.uniform(*PASTING.beside_offset))
    return Placement(x, y, min(max_scale, scale))


def _paste(
    canvas: LabelledImage,
    cutout: PastedObject,
    placement: Placement,
    poses: Poses,
    number: int,
    random: Generator,
) -> Boxes:
    """Draws a stretched and tilted cut-out over a frame, and returns its box. With the number 0, it is background."""
    x, y, scale = placement
    stretch = poses.max_stretch ** random.uniform(-0.5, 0.5)
    height = max(PASTING.min_side_px, round(cutout.mask.shape[0] * scale / stretch))
    width = max(PASTING.min_side_px, round(cutout.mask.shape[1] * scale * stretch))
    sprite = _sprite(cutout, height, width, random)
    transform = cv2.getRotationMatrix2D((width / 2, height / 2), random.normal(0, poses.tilt_degrees), 1.0)
    transform[:, 2] += x - width / 2, y - height / 2
    layer = cv2.warpAffine(sprite, transform, canvas.objects.shape[::-1])
    place = around(layer[..., 3] > 0)
    colours, alpha = np.split(layer[place], [3], axis=2)
    behind = canvas.image[place]
    canvas.image[place] = (behind + alpha * (colours - behind)).clip(0, 255)
    canvas.objects[place][alpha[..., 0] > 0.5] = number
    return np.array([x, y, x, y]) + PADDING_PX + np.array([-width, -height, width, height]) / 2


def _sprite(cutout: PastedObject, height: int, width: int, random: Generator) -> Float32[np.ndarray, "h w 4"]:
    """Returns a cut-out as RGBA with a soft edge: resized, padded, brightened, and mirrored half of the time."""
    colours = resize_image(cutout.pixels, height, width) * np.float32(random.uniform(*PASTING.brightness))
    alpha = cv2.resize(cutout.mask.astype(np.float32), (width, height))
    direction = random.choice([-1, 1])
    colours = np.pad(colours[:, ::direction], [(PADDING_PX,) * 2, (PADDING_PX,) * 2, (0, 0)], mode="edge")
    alpha = cv2.GaussianBlur(np.pad(alpha[:, ::direction], PADDING_PX), (0, 0), PASTING.edge_blur_px)
    return np.dstack([colours, alpha])
