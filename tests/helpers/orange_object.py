"""A picture whose object differs from its background in colour."""

import numpy as np


def picture_of(mask: np.ndarray) -> np.ndarray:
    """An orange object before a blue background, with some noise."""
    noise = np.random.default_rng(0).normal(0, 12, (*mask.shape, 3))
    colours = np.where(mask[..., None], (230, 140, 60), (60, 90, 160))
    return np.asarray((colours + noise).clip(0, 255), np.uint8)
