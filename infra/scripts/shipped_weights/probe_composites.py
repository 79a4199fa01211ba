"""Composites that teach the built-in model: a few cut-out objects on a scene without any, and their exact mask."""

from collections.abc import Sequence
from dataclasses import dataclass

import cv2
import numpy as np

from gwm_model.images import Image
from gwm_model.postprocessing.components import around

SIZES = (252, 448), (294, 392), (280, 420)
"""The network's inputs for the usual shapes of photographs."""
MAX_SQUEEZE = 1.25
"""A scene is made flatter by at most this factor, and then cropped to the composite's shape."""
LEAST_HEIGHT = 0.25
"""An object has at least this share of the composite's height, unless it would then be too wide."""
MOST_WIDTH = 0.9


@dataclass(frozen=True)
class CutOut:
    """An object in its box."""

    rgba: np.ndarray
    """Colours from 0 to 255, and opacity from 0 to 1."""
    is_cropped_below: bool
    """Whether the photograph's lower edge cuts it, as it does a person's upper half. It then stays at that edge."""

    @staticmethod
    def of(image: Image, mask: np.ndarray) -> "CutOut":
        """Cuts the mask's box out of an image."""
        box = around(mask)
        return CutOut(np.dstack([image[box], mask[box]]).astype(np.float32), bool(mask[-1].mean() > 0.03))


def is_whole_and_clear(logits: np.ndarray) -> bool:
    """Returns whether patch logits show a distinct object that touches no edge of the image but the lower one."""
    mask = logits > 0
    is_distinct = (logits > 1.5).sum() > 0.6 * (logits > -0.5).sum()
    on_edges = max(mask[0].mean(), mask[:, 0].mean(), mask[:, -1].mean())
    return bool(0.04 < mask.mean() < 0.7 and is_distinct and on_edges < 0.1)


def composite(
    things: Sequence[CutOut], scenes: Sequence[Image], random: np.random.Generator
) -> tuple[Image, np.ndarray]:
    """Returns a random composite, and how much of each pixel its objects cover."""
    height, width = SIZES[random.integers(len(SIZES))]
    scene = scenes[int(random.integers(len(scenes)))]
    rows = min(len(scene), int(MAX_SQUEEZE * scene.shape[1] * height / width))
    top = random.integers(len(scene) - rows + 1)
    image = cv2.resize(scene[top : top + rows], (width, height)).astype(np.float32)
    mask = np.zeros((height, width), np.float32)
    for _ in range(random.choice([1, 1, 2, 3])):
        _paste(things[int(random.integers(len(things)))], image, mask, random)
    return image.clip(0, 255).astype(np.uint8), mask


def _paste(thing: CutOut, image: np.ndarray, mask: np.ndarray, random: np.random.Generator) -> None:
    """Draws an object at a random size and place, in a light that is nearer to the scene's than its own."""
    height, width = mask.shape
    wanted_height = height * LEAST_HEIGHT ** random.random()
    scale = min(wanted_height / len(thing.rgba), MOST_WIDTH * width / thing.rgba.shape[1])
    rgba = cv2.resize(thing.rgba, None, fx=scale, fy=scale, interpolation=cv2.INTER_AREA)
    free_rows = height - len(rgba)
    top = free_rows if thing.is_cropped_below else random.integers(free_rows + 1)
    left = random.integers(width - rgba.shape[1] + 1)
    place = np.s_[top : top + len(rgba), left : left + rgba.shape[1]]

    alpha = cv2.GaussianBlur(rgba[..., 3], (0, 0), 0.7)
    colours = rgba[..., :3] * random.uniform(0.6, 1)
    own_colour = np.average(colours.reshape(-1, 3), axis=0, weights=alpha.ravel())
    colours += random.uniform(0, 0.6) * (image[place].mean((0, 1)) - own_colour)
    image[place] += (colours - image[place]) * alpha[..., None]
    mask[place] = np.maximum(mask[place], alpha)
