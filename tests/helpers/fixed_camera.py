"""Rendered footage of a fixed camera: a ball crosses some scenery."""

import cv2
import numpy as np

SIZE = 64, 96


def scenery(seed: int = 0) -> np.ndarray:
    return cv2.resize(np.random.default_rng(seed).integers(50, 170, (8, 12, 3), np.uint8), SIZE[::-1])


def footage(num_frames: int, seed: int = 0, visit: range = range(10, 50)) -> tuple[np.ndarray, np.ndarray]:
    """Frames, and the masks of the ball, which is there during the `visit`."""
    frames, masks = np.stack([scenery(seed)] * num_frames), np.zeros((num_frames, *SIZE), np.uint8)
    for step, number in enumerate(visit):
        cv2.circle(masks[number], (10 + 76 * step // len(visit), 24 + step // 3), 9, 1, -1)
    frames[masks > 0] = 250, 40, 20
    return frames, masks > 0
