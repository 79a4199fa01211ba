"""Crops letterbox bars off the network's inputs, and afterwards pads the predicted maps to cover the whole image."""

from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np
import torch
from jaxtyping import Float
from torch import Tensor
from torch.nn import functional as F

from gwm_model.bars import WHOLE, Content
from gwm_model.images import Downscaled, Image, as_pixels
from gwm_model.inference.postprocess import NetworkOutput
from gwm_model.inference.video_decision import FrameFlow


def without_bars(
    images: Sequence[Downscaled],
    resized: Sequence[np.ndarray],
    flow: FrameFlow | None,
    contents: Sequence[Content],
    resize: Callable[[Image], np.ndarray],
) -> tuple[Sequence[Downscaled], Sequence[np.ndarray], FrameFlow | None]:
    """Crops the arguments of `ObjectFinder.predict` to their contents; without `images`, it crops `resized`."""
    images = [*images] or [each.transpose(1, 2, 0) for each in resized]
    resized, flow = [*resized], flow and (flow[0].copy(), flow[1])
    for index, content in enumerate(contents):
        if content != WHOLE:
            images[index] = cropped = content.crop(as_pixels(images[index]))
            resized[index] = resize(cropped)
            if flow is not None:
                own = torch.from_numpy(content.crop_maps(flow[0][index]))
                flow[0][index] = F.interpolate(own.float(), flow[0].shape[3:]).numpy()
    return images, resized, flow


def uncropped(output: NetworkOutput, content: Content) -> NetworkOutput:
    """Undoes the crop to `content`: pads the predicted maps to the whole image, with the bars as background."""
    if content == WHOLE:
        return output
    others = _placed(output.regions[1:], content)
    return replace(
        output,
        regions=torch.cat([1 - others.sum(0, keepdim=True), others]),
        probability=_placed(output.probability[None], content)[0],
        features=None if output.features is None else _placed(output.features, content),
    )


def _placed(maps: Float[Tensor, "C h w"], content: Content) -> Float[Tensor, "C H W"]:
    """Resamples maps of a cropped image into the uncropped one, with zeros on letterbox bars and vignette."""

    def centres(cells: int, start: float, stop: float) -> Tensor:
        count = round(cells / (stop - start))
        return 2 * ((torch.arange(count, device=maps.device) + 0.5) / count - start) / (stop - start) - 1

    x = centres(maps.shape[2], content.left, content.right)
    y = centres(maps.shape[1], content.top, content.bottom)
    grid = torch.stack(torch.meshgrid(x, y, indexing="xy"), 2)
    is_picture = torch.from_numpy(content.is_picture(*maps.shape[1:])).to(maps.device)
    return F.grid_sample((maps * is_picture)[None], grid[None], align_corners=False)[0]
