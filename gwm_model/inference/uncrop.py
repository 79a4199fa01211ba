"""Crops letterbox bars off the network's inputs, and afterwards pads the predicted maps to cover the whole image."""

from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np
import torch
from jaxtyping import Float
from torch import Tensor
from torch.nn import functional as F

from gwm_model.bars import WHOLE, Content
from gwm_model.detector.interface import NetworkOutput
from gwm_model.images import Downscaled, Image, as_pixels
from gwm_model.inference.video_decision import FrameFlow


def images_without_bars(
    images: Sequence[Downscaled],
    resized: Sequence[np.ndarray],
    contents: Sequence[Content],
    resize: Callable[[Image], np.ndarray],
) -> tuple[Sequence[Downscaled], Sequence[np.ndarray]]:
    """Crops images to their contents; returns the crops, and their copies at the network's input size.

    Without `images`, the crops are taken from `resized`.
    """
    images = list(images) or [image.transpose(1, 2, 0) for image in resized]
    resized = list(resized)
    for index, content in enumerate(contents):
        if content != WHOLE:
            cropped = content.crop(as_pixels(images[index]))
            images[index] = cropped
            resized[index] = resize(cropped)
    return images, resized


def flow_without_bars(flow: FrameFlow, contents: Sequence[Content]) -> FrameFlow:
    """Crops each frame's flow to the frame's content, and stretches it back to the grid that all frames share."""
    vectors, exists = flow
    vectors = vectors.copy()
    for index, content in enumerate(contents):
        if content != WHOLE:
            cropped = torch.from_numpy(content.crop_maps(vectors[index]))
            vectors[index] = F.interpolate(cropped.float(), vectors.shape[3:]).numpy()
    return vectors, exists


def uncropped(output: NetworkOutput, content: Content) -> NetworkOutput:
    """Undoes the crop to `content`: pads the predicted maps to the whole image, with the bars as background."""
    if content == WHOLE:
        return output
    regions = _uncropped_maps(output.regions, content)
    regions[_background_region(output)] += 1 - regions.sum(0)
    return replace(
        output,
        regions=regions,
        probability=_uncropped_maps(output.probability[None], content)[0],
        features=None if output.features is None else _uncropped_maps(output.features, content),
    )


def _background_region(output: NetworkOutput) -> int:
    """Returns the region that holds most of what is not the object. With MaskFormer, any region may."""
    background = 1 - F.interpolate(output.probability[None, None], output.regions.shape[1:])[0]
    return int((output.regions * background).sum((1, 2)).argmax())


def _uncropped_maps(maps: Float[Tensor, "C h w"], content: Content) -> Float[Tensor, "C H W"]:
    """Resamples maps of a cropped image into the uncropped one, with zeros on letterbox bars and vignette."""
    x = _crop_coordinates(maps.shape[2], content.left, content.right, maps.device)
    y = _crop_coordinates(maps.shape[1], content.top, content.bottom, maps.device)
    grid = torch.stack(torch.meshgrid(x, y, indexing="xy"), 2)
    is_picture = torch.from_numpy(content.is_picture(*maps.shape[1:])).to(maps.device)
    return F.grid_sample((maps * is_picture)[None], grid[None], align_corners=False)[0]


def _crop_coordinates(crop_cells: int, start: float, stop: float, device: torch.device) -> Tensor:
    """Returns the centres of the whole image's cells along one axis, where the crop reaches from -1 to 1.

    `start` and `stop` are the crop's edges, as fractions of the image.
    """
    image_cells = round(crop_cells / (stop - start))
    centres = (torch.arange(image_cells, device=device) + 0.5) / image_cells
    return 2 * (centres - start) / (stop - start) - 1
