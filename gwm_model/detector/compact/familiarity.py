"""How a compact detector sees an image that has a region of interest, in training and when it judges the scene."""

import numpy as np
from jaxtyping import Bool

from gwm_model.detector.compact.augmentation import PADDING
from gwm_model.images import Image, resize_map


def grey_outside(image: Image, region: Bool[np.ndarray, "H W"]) -> Image:
    """Returns an image that is grey outside a region, which may have another resolution."""
    is_inside = resize_map(region, image.shape[:2]) > 0.5
    return np.where(is_inside[..., None], image, np.array(PADDING, np.uint8))
