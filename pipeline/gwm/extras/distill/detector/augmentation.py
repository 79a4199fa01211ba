"""Random training crops for the compact detector: scale, flip and colour jitter, copy-paste, and drawn clutter."""

from dataclasses import dataclass, replace

import cv2
import numpy as np

from gwm.extras.distill.detector.pieces import Piece
from gwm_model.detector.augmentation import random_factor
from gwm_model.detector.labels.image import UNKNOWN_CLASS, LabelledImage
from gwm_model.images import Image
from gwm_model.postprocessing.boxes import area, centre, intersections


@dataclass(frozen=True, slots=True, kw_only=True)
class AugmentationSettings:
    """The tuned values of the crops. A jitter is the largest factor, upwards and downwards."""

    scale_jitter: float = 1.5
    aspect_jitter: float = 1.15
    max_shift: float = 0.35
    """The object at which a crop is aimed lies up to this share of the crop from its centre."""
    min_visible_share: float = 0.4
    """An object of which a crop shows less is an ignored region."""
    gamma_jitter: float = 1.5
    brightness_jitter: float = 1.3
    colour_jitter: float = 1.1
    blurred_share: float = 0.2
    max_blur_px: float = 1.2
    max_pasted: int = 4
    max_pasted_overlap: float = 0.3
    """An object is not pasted where it would cover more than this share of another's box."""


AUGMENTATION = AugmentationSettings()
PADDING = (115, 115, 115)


def random_crop(piece: Piece, side_px: int, target: int | None, random: np.random.Generator) -> LabelledImage:
    """Crops a square at a random scale, around the object with the index `target` or else anywhere."""
    source = piece.labelled
    aspect = random_factor(AUGMENTATION.aspect_jitter, random)
    zoom = piece.zoom * random_factor(AUGMENTATION.scale_jitter, random) * np.array([aspect, 1 / aspect])
    extent = zoom * source.size_px[::-1]
    middle = random.random(2) * extent
    if target is not None:
        middle = zoom * centre(source.boxes[target]) + side_px * AUGMENTATION.max_shift * random.uniform(
            -1, 1, 2
        )
    origin = np.clip(middle - side_px / 2, 0, np.maximum(extent - side_px, 0))
    origin += random.integers(2, size=2) * np.minimum(extent - side_px, 0)  # a small image lies in any corner
    matrix = np.column_stack([np.diag(zoom), (zoom - 1) / 2 - origin])
    boxes = source.boxes * np.tile(zoom, 2) - np.tile(origin, 2)
    visible = boxes.clip(np.tile(-origin, 2), np.tile(extent - origin, 2)).clip(0, side_px)
    is_kept = area(visible) > AUGMENTATION.min_visible_share * area(boxes)
    ignored = (source.ignored * np.tile(zoom, 2) - np.tile(origin, 2)).clip(0, side_px)
    ignored = np.concatenate([ignored, visible[~is_kept]])
    return replace(
        source,
        image=cv2.warpAffine(source.image, matrix, (side_px, side_px), borderValue=PADDING),
        objects=cv2.warpAffine(source.objects, matrix, (side_px, side_px), flags=cv2.INTER_NEAREST),
        boxes=visible,
        ignored=ignored[area(ignored) > 0],
    ).only(is_kept)


def randomly_mirrored(crop: LabelledImage, random: np.random.Generator) -> LabelledImage:
    """Mirrors half of all crops. A mirror image may be of another class, as a left hand is of a right one.

    So a mirrored crop teaches boxes and masks, but no class.
    """
    if random.random() >= 0.5:
        return crop
    crop = replace(crop, classes=np.full_like(crop.classes, UNKNOWN_CLASS))
    return crop.mirrored()


def pasted(crop: LabelledImage, donor: LabelledImage, random: np.random.Generator) -> LabelledImage:
    """Copies some objects of another crop into this one, at the places that they have there."""
    covered = (intersections(donor.boxes, crop.boxes) / area(crop.boxes)).max(1, initial=0)
    is_visible = np.bincount(donor.objects.ravel(), minlength=len(covered) + 1)[1:] > 0
    fitting = np.flatnonzero(is_visible & (covered <= AUGMENTATION.max_pasted_overlap))
    chosen = random.permutation(fitting)[: AUGMENTATION.max_pasted]
    donor = donor.only(np.isin(np.arange(len(covered)), chosen))
    is_pasted = donor.objects > 0
    # Masks are rough, so a rim comes along. It fades out, or its edge would give the object away.
    opacity = cv2.blur(cv2.dilate(is_pasted.astype(np.float32), np.ones((3, 3))), (3, 3))
    return LabelledImage(
        image=cv2.blendLinear(donor.image, crop.image, opacity, 1 - opacity),
        objects=np.where(is_pasted, donor.objects + len(crop.boxes), crop.objects),
        boxes=np.concatenate([crop.boxes, donor.boxes]),
        classes=np.concatenate([crop.classes, donor.classes]),
        certainties=np.concatenate([crop.certainties, donor.certainties]),
        ignored=crop.ignored,
    )


def recoloured(crop: LabelledImage, random: np.random.Generator) -> LabelledImage:
    """Changes a crop's tones and colours, and sometimes blurs it."""
    tones = np.linspace(0, 1, 256)[:, None] ** random_factor(AUGMENTATION.gamma_jitter, random)
    brightness = random_factor(AUGMENTATION.brightness_jitter, random)
    crop = crop.with_tones(tones, gains=brightness * AUGMENTATION.colour_jitter ** random.uniform(-1, 1, 3))
    if random.random() >= AUGMENTATION.blurred_share:
        return crop
    blur_px = AUGMENTATION.max_blur_px * random.uniform(0.3, 1)
    return replace(crop, image=cv2.GaussianBlur(crop.image, (5, 5), blur_px))


def clutter(side_px: int, random: np.random.Generator) -> Image:
    """Draws overlapping polygons of all sizes under noise, so that not every unknown shape is taken for an object."""
    image = np.full((side_px, side_px, 3), random.integers(256), np.uint8)
    radii_px = np.minimum(2 + 3 * random.pareto(1.2, random.integers(10, 200)), side_px)
    for radius_px in np.sort(radii_px)[::-1]:
        corners = random.uniform(0, side_px, 2) + random.normal(0, radius_px, (random.integers(3, 7), 2))
        colour = random.normal(random.integers(256), 25, 3)
        cv2.fillPoly(image, [corners.astype(np.int32)], colour.tolist(), cv2.LINE_AA)
    grains = side_px // random.integers(1, 9)
    noise = cv2.resize(random.normal(0, random.uniform(0, 20), (grains, grains)), (side_px, side_px))
    noisy = (image + noise[..., None]).clip(0, 255).astype(np.uint8)
    return np.asarray(cv2.GaussianBlur(noisy, (0, 0), random.uniform(0.3, 1.5)))
