"""Training data with exact truth: single objects, pasted over each other."""

from collections.abc import Sequence

import cv2
import numpy as np
from jaxtyping import Bool, Float32, UInt8

from gwm_model.postprocessing.components import nearest_label

OBJECT_PX = 24
"""The usual size of an object for the network: the root of its box's area."""
CANVAS_PX = 64

Cutout = UInt8[np.ndarray, "h w 4"]
"""The box of one object: RGB, and its mask as alpha."""


def network_input(
    pixels: UInt8[np.ndarray, "h w 3"], mask: Bool[np.ndarray, "h w"]
) -> Float32[np.ndarray, "h w 4"]:
    """The colours within the mask, and the mask. The root brings out dark clothes."""
    maps = np.zeros((*mask.shape, 4), np.float32)
    maps[mask, :3], maps[..., 3] = np.sqrt(pixels[mask], dtype=np.float32) / 4 - 2, mask
    return maps


def composite(
    cutouts: Sequence[Cutout],
    random: np.random.Generator,
    *,
    zoom: float,
    turns: bool,
    roughness: float,
    web_px: int = 0,
) -> tuple[Float32[np.ndarray, "H W 4"], Float32[np.ndarray, "h w 5"]]:
    """A network's input; and at half its size, the distances to the sides of each pixel's object, and a weight.

    Args:
        cutouts: the objects, from the back to the front.
        random: decides where they lie.
        zoom: by which all are enlarged.
        turns: whether objects may point in any direction, as when seen from above.
        roughness: how inexact the mask is made, from 0 to 1.
        web_px: the mask fills gaps between objects up to twice so wide.
    """
    scenery = cutouts[0][[0, 0, -1, -1], [0, -1, 0, -1], :3].mean(0)
    pixels = (scenery + random.uniform(0, 30) * roughness * _noise(random, 16)[..., None]).astype(np.float32)
    owners, boxes = np.zeros((CANVAS_PX, CANVAS_PX), np.int32), [np.zeros(4)]
    centre = random.uniform(0.3, 0.7, 2) * CANVAS_PX
    for number, cutout in enumerate(cutouts, 1):
        shown = _posed(cutout, zoom * np.exp(random.normal(0, 0.1)), random, turns=turns)
        sides = np.array(shown.shape[1::-1])
        if number > 1:
            step = random.uniform(0.25, 1.1) * random.choice([-1, 1]), random.normal(0, 0.25)
            centre = centre + sides * (random.permutation(step) if turns or random.random() < 0.15 else step)
        if random.random() < 0.25 or not 0 < centre.min() <= centre.max() < CANVAS_PX:
            centre = random.uniform(0.12, 0.88, 2) * CANVAS_PX
        corner = np.floor(centre - sides / 2).astype(int)
        left, top, right, bottom = box = np.r_[corner, corner + sides].clip(0, CANVAS_PX)
        shown = shown[top - corner[1] : bottom - corner[1], left - corner[0] : right - corner[0]]
        place, alpha = np.s_[top:bottom, left:right], shown[..., 3] / np.float32(255)
        # A mask's rim shows scenery, which would give away an object that is in front of another.
        inner = cv2.blur(alpha, (3, 3), borderType=cv2.BORDER_CONSTANT) ** 2
        alpha = np.where(owners[place] > 0, inner, alpha)
        pixels[place] += alpha[..., None] * (shown[..., :3] * random.uniform(0.85, 1.15) - pixels[place])
        owners[place][alpha > 0.4] = number
        boxes.append(box)
    mask = _inexact(_webbed(owners, web_px), random, roughness)
    owners = (nearest_label(owners) * mask)[::2, ::2]
    y, x = np.mgrid[:CANVAS_PX:2, :CANVAS_PX:2] + 0.5
    distances = (np.take(boxes, owners, 0) - np.dstack([x, y, x, y])) * [-1, -1, 1, 1]
    weights = (owners > 0) / np.sqrt(np.bincount(owners.ravel()) + 20)[owners]
    targets = np.dstack([distances.clip(0.25), weights]).astype(np.float32)
    return network_input(pixels.clip(0, 255).astype(np.uint8), mask), targets


def _posed(cutout: Cutout, zoom: float, random: np.random.Generator, *, turns: bool) -> np.ndarray:
    height, width = cutout.shape[:2]
    side = int(zoom * np.hypot(height, width)) + 4
    angle = random.uniform(0, 360) if turns else random.normal(0, 2)
    matrix = cv2.getRotationMatrix2D((width / 2, height / 2), angle, zoom)
    matrix[:, 2] += (side - width) / 2, (side - height) / 2
    edged = cv2.copyMakeBorder(cutout, 1, 1, 1, 1, cv2.BORDER_REPLICATE)
    edged[[0, -1], :, 3] = edged[:, [0, -1], 3] = 0
    posed = cv2.warpAffine(edged, matrix, (side, side), borderMode=cv2.BORDER_REPLICATE)
    left, top, width, height = cv2.boundingRect((posed[..., 3] > 100).view(np.uint8))
    return np.asarray(
        posed[top : top + max(2, height), left : left + max(2, width)][:, :: random.choice([-1, 1])]
    )


def _webbed(owners: np.ndarray, web_px: int) -> np.ndarray:
    def closed(mask: np.ndarray) -> np.ndarray:
        disc = cv2.getStructuringElement(cv2.MORPH_ELLIPSE, (2 * web_px + 1,) * 2)
        return np.asarray(cv2.morphologyEx(mask.view(np.uint8), cv2.MORPH_CLOSE, disc) > 0)

    if not web_px:
        return owners > 0
    own = np.any([closed(owners == number) for number in range(1, owners.max() + 1)], 0)
    return np.asarray((owners > 0) | (closed(owners > 0) & ~own))


def _inexact(mask: np.ndarray, random: np.random.Generator, roughness: float) -> np.ndarray:
    """A mask as a network would find it: smooth, a little wide, and cut by scenery in front."""
    soft = cv2.GaussianBlur(mask.astype(np.float32), (0, 0), 0.55 + roughness * random.random())
    level = 0.5 - roughness * (random.uniform(0, 0.3) + random.uniform(0, 0.25) * _noise(random, 9))
    found: np.ndarray = soft > level.clip(0.08)
    for _ in range(random.integers(3)):
        left, top = random.integers(0, CANVAS_PX - 8, 2)
        width, height = random.permutation([random.integers(1, 9), random.integers(8, 40)])
        found[top : top + height, left : left + width] = False
    return found


def _noise(random: np.random.Generator, cells: int) -> np.ndarray:
    return np.asarray(cv2.resize(random.standard_normal((cells, cells), np.float32), (CANVAS_PX, CANVAS_PX)))
