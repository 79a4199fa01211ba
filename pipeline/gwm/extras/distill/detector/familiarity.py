"""How a compact detector sees an image that has a region of interest, in training and when it judges the scene."""

from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np
from jaxtyping import Bool, Float
from torch import Tensor

from gwm.extras.distill.detector.augmentation import PADDING
from gwm.extras.distill.detector.masks import CompactOutput
from gwm_model.images import Downscaled, Image, as_pixels, resize_map


def grey_outside(image: Image, region: Bool[np.ndarray, "H W"]) -> Image:
    """Returns an image that is grey outside a region, which may have another resolution."""
    is_inside = resize_map(region, image.shape[:2]) > 0.5
    return np.where(is_inside[..., None], image, np.array(PADDING, np.uint8))


def judged_within_regions(
    outputs: Sequence[CompactOutput],
    images: Sequence[Downscaled],
    regions: Sequence[Bool[np.ndarray, "H W"] | None],
    scenes: Float[Tensor, "S E"] | None,
    run: Callable[[Sequence[Downscaled]], Sequence[CompactOutput]],
) -> list[CompactOutput]:
    """Clears `is_unfamiliar` of the images that are familiar if they are grey outside their regions, as in training.

    To spare most of these second passes of `run`, the least familiar images go first. Once one of them is cleared, so
    are the remaining ones that share its region, which is then the same array.
    """
    judged = [*outputs]
    if scenes is None:
        return judged
    doubted = [
        (float((scenes.numpy() @ outputs[index].embedding).max()), index, region)
        for index, region in enumerate(regions)
        if region is not None and outputs[index].is_unfamiliar
    ]
    cleared_regions: set[int] = set()
    for _, index, region in sorted(doubted):
        if id(region) not in cleared_regions:
            (as_in_training,) = run([grey_outside(as_pixels(images[index]), region)])
            if as_in_training.is_unfamiliar:
                continue
            cleared_regions.add(id(region))
        judged[index] = replace(outputs[index], is_unfamiliar=False)
    return judged
