"""Makes the separator's training images by copy-paste: single objects overlap on a canvas, so the labels are exact."""

from collections.abc import Sequence

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int32, UInt8

from gwm_model.postprocessing.components import nearest_label

OBJECT_PX = 24
"""The typical size of an object in the network's input: the square root of its box's area."""
CANVAS_PX = 64
"""The side of a training image."""

Cutout = UInt8[np.ndarray, "h w 4"]
"""The box of one object: RGB, and its mask as alpha."""
LabelMap = Int32[np.ndarray, "H W"]
"""The object that each pixel of the canvas shows, counted from 1. The background is 0."""


def network_input(
    pixels: UInt8[np.ndarray, "h w 3"], mask: Bool[np.ndarray, "h w"]
) -> Float32[np.ndarray, "h w 4"]:
    """Stacks the normalised colours inside the mask, and the mask itself. A square root brings out dark clothes."""
    maps = np.zeros((*mask.shape, 4), np.float32)
    maps[mask, :3] = np.sqrt(pixels[mask], dtype=np.float32) / 4 - 2
    maps[..., 3] = mask
    return maps


def composite(
    cutouts: Sequence[Cutout],
    random: np.random.Generator,
    *,
    zoom: float,
    any_orientation: bool,
    roughness: float,
    closing_px: int = 0,
) -> tuple[Float32[np.ndarray, "H W 4"], Float32[np.ndarray, "h w 5"]]:
    """Pastes objects over each other, and returns the network's input with its targets (see `_targets`).

    Args:
        cutouts: the objects, from the back to the front.
        random: draws their poses and positions, and the noise.
        zoom: the factor by which all are enlarged.
        any_orientation: whether objects may point in any direction, as when they are seen from above.
        roughness: how inexact the foreground mask is made, from 0 to 1.
        closing_px: the foreground mask fills gaps between objects that are up to twice this wide.
    """
    background = cutouts[0][[0, 0, -1, -1], [0, -1, 0, -1], :3].mean(0)  # the colour of its four corners
    noise = random.uniform(0, 30) * roughness * _smooth_noise(random, 16)[..., None]
    pixels = (background + noise).astype(np.float32)
    labels = np.zeros((CANVAS_PX, CANVAS_PX), np.int32)
    boxes = [np.zeros(4)]  # by label, so the first is the background's
    centre = random.uniform(0.3, 0.7, 2) * CANVAS_PX
    for label, cutout in enumerate(cutouts, 1):
        posed = _random_pose(cutout, zoom * np.exp(random.normal(0, 0.1)), random, any_orientation)
        sides = np.array(posed.shape[1::-1])
        if label > 1:
            centre = centre + sides * _random_offset(random, any_orientation)
        if random.random() < 0.25 or not 0 < centre.min() <= centre.max() < CANVAS_PX:
            centre = random.uniform(0.12, 0.88, 2) * CANVAS_PX
        corner = np.floor(centre - sides / 2).astype(int)
        box = np.r_[corner, corner + sides].clip(0, CANVAS_PX)
        left, top, right, bottom = box
        visible = posed[top - corner[1] : bottom - corner[1], left - corner[0] : right - corner[0]]
        window = np.s_[top:bottom, left:right]
        alpha = visible[..., 3] / np.float32(255)
        # A cutout's rim shows its old background, which would give away an object that is in front of another.
        eroded_alpha = cv2.blur(alpha, (3, 3), borderType=cv2.BORDER_CONSTANT) ** 2
        alpha = np.where(labels[window] > 0, eroded_alpha, alpha)
        brightness = random.uniform(0.85, 1.15)
        pixels[window] += alpha[..., None] * (visible[..., :3] * brightness - pixels[window])
        labels[window][alpha > 0.4] = label
        boxes.append(box)
    mask = _degrade_mask(_close_gaps_between_objects(labels, closing_px), random, roughness)
    return network_input(pixels.clip(0, 255).astype(np.uint8), mask), _targets(labels, mask, boxes)


def _targets(labels: LabelMap, mask: np.ndarray, boxes: Sequence[np.ndarray]) -> Float32[np.ndarray, "h w 5"]:
    """Returns, for every second pixel, the distances to the four sides of its object's box, and its loss weight.

    A pixel of the mask belongs to the nearest object. The weight is 0 outside the mask, and lower in large objects.
    """
    owners = (nearest_label(labels) * mask)[::2, ::2]
    y, x = np.mgrid[:CANVAS_PX:2, :CANVAS_PX:2] + 0.5
    distances = (np.take(boxes, owners, 0) - np.dstack([x, y, x, y])) * [-1, -1, 1, 1]
    areas = np.bincount(owners.ravel())
    weights = (owners > 0) / np.sqrt(areas + 20)[owners]
    return np.dstack([distances.clip(0.25), weights]).astype(np.float32)


def _random_offset(random: np.random.Generator, any_orientation: bool) -> np.ndarray:
    """Draws the offset from the previous object, in widths and heights. Upright objects mostly stand abreast."""
    along = random.uniform(0.25, 1.1) * random.choice([-1, 1])
    across = random.normal(0, 0.25)
    if any_orientation or random.random() < 0.15:
        return random.permutation((along, across))
    return np.array((along, across))


def _random_pose(cutout: Cutout, zoom: float, random: np.random.Generator, any_orientation: bool) -> Cutout:
    """Scales a cutout, rotates and mirrors it at random, and crops it to its mask again."""
    height, width = cutout.shape[:2]
    side = int(zoom * np.hypot(height, width)) + 4
    degrees = random.uniform(0, 360) if any_orientation else random.normal(0, 2)
    matrix = cv2.getRotationMatrix2D((width / 2, height / 2), degrees, zoom)
    matrix[:, 2] += (side - width) / 2, (side - height) / 2
    # A transparent border lets the warp repeat the colours outwards, but not the mask.
    bordered = cv2.copyMakeBorder(cutout, 1, 1, 1, 1, cv2.BORDER_REPLICATE)
    bordered[[0, -1], :, 3] = 0
    bordered[:, [0, -1], 3] = 0
    warped = cv2.warpAffine(bordered, matrix, (side, side), borderMode=cv2.BORDER_REPLICATE)
    left, top, width, height = cv2.boundingRect((warped[..., 3] > 100).view(np.uint8))
    cropped = warped[top : top + max(2, height), left : left + max(2, width)]
    return np.asarray(cropped[:, :: random.choice([-1, 1])])


def _close_gaps_between_objects(labels: LabelMap, radius_px: int) -> np.ndarray:
    """Returns the foreground with narrow gaps between different objects filled. Gaps within one object stay open."""

    def closed(mask: np.ndarray) -> np.ndarray:
        disc = cv2.getStructuringElement(cv2.MORPH_ELLIPSE, (2 * radius_px + 1,) * 2)
        return np.asarray(cv2.morphologyEx(mask.view(np.uint8), cv2.MORPH_CLOSE, disc) > 0)

    foreground = labels > 0
    if not radius_px:
        return foreground
    within_objects = np.any([closed(labels == label) for label in range(1, labels.max() + 1)], 0)
    return np.asarray(foreground | (closed(foreground) & ~within_objects))


def _degrade_mask(mask: np.ndarray, random: np.random.Generator, roughness: float) -> np.ndarray:
    """Makes an exact mask look like a predicted one: smooth, a little too wide, and cut by up to two occluding bars."""
    blurred = cv2.GaussianBlur(mask.astype(np.float32), (0, 0), 0.55 + roughness * random.random())
    widening = random.uniform(0, 0.3) + random.uniform(0, 0.25) * _smooth_noise(random, 9)
    threshold = 0.5 - roughness * widening
    degraded: np.ndarray = blurred > threshold.clip(0.08)
    for _ in range(random.integers(3)):
        left, top = random.integers(0, CANVAS_PX - 8, 2)
        width, height = random.permutation([random.integers(1, 9), random.integers(8, 40)])
        degraded[top : top + height, left : left + width] = False
    return degraded


def _smooth_noise(random: np.random.Generator, grid_side: int) -> np.ndarray:
    """Draws Gaussian noise on a coarse square grid, and enlarges it to the canvas."""
    coarse = random.standard_normal((grid_side, grid_side), np.float32)
    return np.asarray(cv2.resize(coarse, (CANVAS_PX, CANVAS_PX)))
