"""Copy-paste augmentation: moving objects are pasted into frames, mostly so that they touch another object.

Pseudo-labels cannot tell touching objects apart, but in a composite the truth is known. Zooming and mosaics show the
objects at other sizes than the videos have.
"""

from collections.abc import Sequence
from typing import TypeVar

import cv2
import numpy as np
from numpy.random import Generator

from gwm_model.detector.labels import Cutout, LabelledFrame
from gwm_model.images import resize_image
from gwm_model.postprocessing.boxes import centre
from gwm_model.postprocessing.components import around

T = TypeVar("T")

MOSAIC_SHARE = 0.25
"""The share of composites that are four small frames."""
PASTED = 2, 6
"""The fewest and the most objects that a composite gains."""
BESIDE_SHARE, CLOSE_SHARE, CLOSE_SIZES = 0.6, 0.15, (0.4, 1.5)
"""The shares of objects that are pasted beside another one, and close up; and the latter's sizes in image sides."""
MAX_ZOOM, MAX_SCALE = 2.5, 5.0
"""The most by which a frame, and a cut-out, is enlarged."""
MAX_STRETCH, TILT_DEGREES = 1.5, 8.0
"""Cut-outs are stretched and tilted, or the head would divide objects of other shapes into several."""
MAX_DECOYS = 3
"""Pieces of scenery in the shape of an object are pasted too, or the head would learn to find the seams of pasting."""
SCALE_JITTER, CROP_STRETCH, GAMMA = 1.6, 1.3, 1.4
"""The largest factors by which a scaled composite departs from its scale, from its shape and from a gamma of 1."""
FAR_SHARE = 0.15
"""This share is seen from further away, as the whole image is beside its tiles."""
AIMED_SHARE, PASTED_SHARE = 0.7, 0.6
"""The shares of scaled composites that are cropped around an object, and that gain objects."""


def composite(
    frames: Sequence[LabelledFrame], cutouts: Sequence[Sequence[Cutout]], random: Generator
) -> LabelledFrame:
    """Makes a training image by pasting objects into a zoomed frame or a mosaic; `cutouts` lists them by video."""
    height, width = frames[0].objects.shape
    if random.random() < MOSAIC_SHARE:
        image, objects = np.empty_like(frames[0].image), np.empty_like(frames[0].objects)
        for rows in (slice(0, height // 2), slice(height // 2, height)):
            for columns in (slice(0, width // 2), slice(width // 2, width)):
                frame, size = _one_of(frames, random), objects[rows, columns].shape
                image[rows, columns], own, *_ = _zoomed(frame, size, random.uniform(1, 1.3), random)
                objects[rows, columns] = (own + 1000 * (2 * bool(rows.start) + bool(columns.start))) * (
                    own > 0
                )
    else:
        frame = _one_of(frames, random)
        image, objects, *_ = _zoomed(frame, (height, width), MAX_ZOOM ** random.random(), random)
    return _with_pasted(LabelledFrame(image, objects), frames, cutouts, random)


def scaled_composite(
    frame: LabelledFrame, cutouts: Sequence[Sequence[Cutout]], zoom: float, side_px: int, random: Generator
) -> LabelledFrame:
    """Makes a square training image of about what tiles of this zoom show of a frame; most gain pasted objects."""
    (height, width), boxes = frame.objects.shape, frame.all_boxes()
    drawn = random.uniform(-1, 1)
    is_far = zoom > 1 and drawn < 2 * FAR_SHARE - 1
    side = side_px / (zoom * frame.scale * SCALE_JITTER ** (drawn - is_far))
    sides = side * CROP_STRETCH ** (random.uniform(-0.5, 0.5) * np.array([1, -1]))
    sides = (sides * min(1, width / sides[0], height / sides[1])).astype(int).clip(1)
    is_aimed = bool(boxes) and random.random() < AIMED_SHARE
    aim = centre(_one_of([*boxes.values()], random)) if is_aimed else random.random(2) * (width, height)
    left, top = (aim - sides * random.uniform(0.2, 0.8, 2)).clip(0, (width, height) - sides).astype(int)
    crop, step = np.s_[top : top + sides[1], left : left + sides[0]], random.choice([-1, 1])
    objects = cv2.resize(frame.objects[crop], (side_px, side_px), interpolation=cv2.INTER_NEAREST_EXACT)
    moved = (np.reshape([*boxes.values()], (-1, 4)) - [left, top] * 2) * side_px / np.tile(sides, 2)
    if step < 0:
        moved[:, [0, 2]] = side_px - moved[:, [2, 0]]
    made = LabelledFrame(
        resize_image(frame.image[crop], side_px, side_px)[:, ::step].copy(),
        objects[:, ::step].astype(np.int32),
        None if frame.boxes is None else dict(zip(boxes, moved, strict=True)),
    )
    if random.random() < PASTED_SHARE:
        _with_pasted(made, [made], cutouts, random, max_scale=MAX_ZOOM)
    levels = np.linspace(0, 1, 256)[:, None] ** GAMMA ** random.uniform(-1, 1) * random.uniform(0.8, 1.2)
    table = (255 * levels * random.uniform(0.93, 1.07, 3)).clip(0, 255).astype(np.uint8)
    return made._replace(image=cv2.LUT(made.image, table[None]))


def _with_pasted(
    made: LabelledFrame,
    frames: Sequence[LabelledFrame],
    cutouts: Sequence[Sequence[Cutout]],
    random: Generator,
    max_scale: float = MAX_SCALE,
) -> LabelledFrame:
    """Pastes objects, and scenery of `frames` in the shapes of objects, into an image, which it returns."""
    for _ in range(random.integers(MAX_DECOYS + 1) if cutouts else 0):
        shape, frame = _one_of(_one_of(cutouts, random), random).mask, _one_of(frames, random)
        if decoy := _scenery_like(shape, frame, random):
            _paste(made, decoy, random, max_scale, is_object=False)
    for _ in range(random.integers(PASTED[0], PASTED[1] + 1) if cutouts else 0):
        _paste(made, _one_of(_one_of(cutouts, random), random), random, max_scale)
    return made


def _one_of(items: Sequence[T], random: Generator) -> T:
    return items[int(random.integers(len(items)))]


def _zoomed(frame: LabelledFrame, size: Sequence[int], zoom: float, random: Generator) -> LabelledFrame:
    """Returns a copy of a crop around a random object, at this size, and mirrored half of the time."""
    height, width = frame.objects.shape
    rows, columns = int(height / zoom), int(width / zoom)
    pixels = np.flatnonzero(frame.objects)
    y, x = divmod(random.choice(pixels), width) if len(pixels) else (height // 2, width // 2)
    top = int(np.clip(y - rows * random.uniform(0.3, 0.7), 0, height - rows))
    left = int(np.clip(x - columns * random.uniform(0.2, 0.8), 0, width - columns))
    crop, step = np.s_[top : top + rows, left : left + columns], random.choice([-1, 1])
    objects = cv2.resize(frame.objects[crop], (size[1], size[0]), interpolation=cv2.INTER_NEAREST_EXACT)
    return LabelledFrame(resize_image(frame.image[crop], *size)[:, ::step].copy(), objects[:, ::step].copy())


def _scenery_like(shape: np.ndarray, frame: LabelledFrame, random: Generator) -> Cutout | None:
    """Cuts a piece of textured background in an object's `shape`, to paste as a negative; None if none is free."""
    if np.greater(shape.shape, frame.objects.shape).any():
        return None
    corners = random.integers(np.subtract(frame.objects.shape, shape.shape) + 1, size=(4, 2))
    places = [np.s_[top : top + shape.shape[0], left : left + shape.shape[1]] for top, left in corners]
    empty = [frame.image[place] for place in places if not frame.objects[place].any()]
    return (
        Cutout(np.ascontiguousarray(max(empty, key=lambda each: each.std((0, 1)).sum())), shape)
        if empty
        else None
    )


def _paste(
    into: LabelledFrame, cutout: Cutout, random: Generator, max_scale: float, *, is_object: bool = True
) -> None:
    """Draws a cut-out over a frame: beside an object and about as large, or close up, or anywhere."""
    (height, width), (tall, wide) = into.objects.shape, cutout.mask.shape
    present, kind = np.unique(into.objects[into.objects > 0]), random.random() if is_object else 1.0
    x, y = random.uniform(0.05, 0.95) * width, random.uniform(0.15, 0.85) * height
    if kind < CLOSE_SHARE:
        scale = min(max_scale, random.uniform(*CLOSE_SIZES) * min(height / tall, width / wide))
        y = max(y, 0.5 * scale * tall)  # as in photographs, it is the lower edge that cuts it
    elif kind < CLOSE_SHARE + BESIDE_SHARE and len(present):
        rows, columns = around(into.objects == random.choice(present))
        its_height, its_width = rows.stop - rows.start, columns.stop - columns.start
        scale = min(max_scale, max(its_height, its_width) / max(tall, wide) * random.uniform(0.7, 1.25))
        spread = 1 if its_width > 0.7 * its_height else 0.3  # tall objects stand side by side
        y = rows.start + its_height * (0.5 + random.uniform(-0.5, 0.5) * spread)
        x = columns.start + its_width * (0.5 + random.choice([-1, 1]) * random.uniform(0.4, 1.1))
    else:
        scale = min(min(MAX_ZOOM, max_scale) ** random.uniform(-1, 1), 0.95 * height / tall)

    stretch = MAX_STRETCH ** random.uniform(-0.5, 0.5)
    tall, wide = max(6, round(tall * scale / stretch)), max(6, round(wide * scale * stretch))
    mask = cv2.resize(cutout.mask.astype(np.float32), (wide, tall))
    pixels = np.dstack([resize_image(cutout.pixels, tall, wide) * np.float32(random.uniform(0.8, 1.2)), mask])
    pixels = cv2.copyMakeBorder(pixels[:, :: random.choice([-1, 1])], 2, 2, 2, 2, cv2.BORDER_REPLICATE)
    pixels[[0, 1, -2, -1], :, 3] = pixels[:, [0, 1, -2, -1], 3] = 0
    pixels[..., 3] = cv2.GaussianBlur(pixels[..., 3], (0, 0), 0.8)
    matrix = cv2.getRotationMatrix2D((wide / 2, tall / 2), random.normal(0, TILT_DEGREES), 1.0)
    matrix[:, 2] += x - wide / 2, y - tall / 2
    drawn = cv2.warpAffine(pixels, matrix, (width, height))
    box = around(drawn[..., 3] > 0)
    behind, alpha = into.image[box], drawn[box][..., 3:]
    behind[:] = (behind + alpha * (drawn[box][..., :3] - behind)).clip(0, 255)
    number = max([0, int(into.objects.max()), *(into.boxes or ())]) + 1 if is_object else 0
    into.objects[box][alpha[..., 0] > 0.5] = number
    if is_object and into.boxes is not None:
        into.boxes[number] = np.array([x, y, x, y]) + 2 + np.array([-wide, -tall, wide, tall]) / 2
