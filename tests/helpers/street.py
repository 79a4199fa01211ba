"""Renders a static camera's view of a street, with two walkers and a marking that never moves."""

import cv2
import numpy as np

from gwm_model.detector.objects import Box

SIZE_PX = (128, 160)
WALKER_PX = 14
PAINT = Box(20, 104, 44, 120)


def walkers(time: int) -> list[Box]:
    """Returns the boxes of the walkers in one frame."""
    lefts = 4 + 7 * time % 136, 140 - 11 * time % 136
    return [
        Box(left, top, left + WALKER_PX, top + WALKER_PX) for left, top in zip(lefts, (46, 78), strict=True)
    ]


def street(time: int, seed: int = 0) -> np.ndarray:
    """Returns one RGB frame. Another seed gives other ground."""
    ground = np.random.default_rng(seed).integers(70, 150, (16, 20, 1), np.uint8)
    frame = np.repeat(cv2.resize(ground, SIZE_PX[::-1], interpolation=cv2.INTER_CUBIC)[..., None], 3, 2)
    cv2.arrowedLine(frame, (PAINT.left + 2, 112), (PAINT.right - 2, 112), (255, 255, 255), 2, tipLength=0.4)
    for left, top, *_ in walkers(time):
        centre = left + WALKER_PX // 2, top + WALKER_PX // 2
        cv2.circle(frame, centre, WALKER_PX // 2 - 1, (240, 60, 30), -1)
    noise = np.random.default_rng([seed, time]).integers(-2, 3, frame.shape)
    return (frame + noise).clip(0, 255).astype(np.uint8)
