"""Crops letterbox bars off the network's inputs, and afterwards pads the predicted maps to cover the whole image."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import torch
from jaxtyping import Float
from torch import Tensor
from torch.nn import functional as F

from gwm_model.bars import WHOLE, Content
from gwm_model.detector.interface import NetworkOutput
from gwm_model.devices.transfer import upload_numbers
from gwm_model.inference.parts import Part, order_of, rows_of
from gwm_model.inference.video_decision import FrameFlow


def flow_without_bars(flow: FrameFlow, contents: Sequence[Content]) -> FrameFlow:
    """Crops each frame's flow to the frame's content, and stretches it back to the grid that all frames share."""
    if all(content == WHOLE for content in contents):
        return flow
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


def uncropped_parts(parts: Sequence[Part], contents: Sequence[Content]) -> list[Part]:
    """Does what `uncropped` does, for a batch's probabilities. Images with the same letterboxing share a part."""
    padded = []
    for part in parts:
        rows = order_of([part])
        by_content = defaultdict[Content, list[int]](list)
        for place, row in enumerate(rows):
            by_content[contents[row]].append(place)
        for content, places in by_content.items():
            maps = rows_of(part.maps, np.array(places))
            padded.append(Part(rows[places], maps if content == WHOLE else _uncropped_maps(maps, content)))
    return padded


def _background_region(output: NetworkOutput) -> int:
    """Returns the region that holds most of what is not the object. With MaskFormer, any region may."""
    background = 1 - F.interpolate(output.probability[None, None], output.regions.shape[1:])[0]
    return int((output.regions * background).sum((1, 2)).argmax())


def _uncropped_maps(maps: Float[Tensor, "C h w"], content: Content) -> Float[Tensor, "C H W"]:
    """Resamples maps of a cropped image into the uncropped one, with zeros on letterbox bars and vignette."""
    x = _crop_coordinates(maps.shape[2], content.left, content.right, maps.device)
    y = _crop_coordinates(maps.shape[1], content.top, content.bottom, maps.device)
    grid = torch.stack(torch.meshgrid(x, y, indexing="xy"), 2)
    is_picture = upload_numbers(content.is_picture(*maps.shape[1:]), maps.device)
    return F.grid_sample((maps * is_picture)[None], grid[None], align_corners=False)[0]


def _crop_coordinates(crop_cells: int, start: float, stop: float, device: torch.device) -> Tensor:
    """Returns the centres of the whole image's cells along one axis, where the crop reaches from -1 to 1.

    `start` and `stop` are the crop's edges, as fractions of the image.
    """
    image_cells = round(crop_cells / (stop - start))
    centres = (torch.arange(image_cells, device=device) + 0.5) / image_cells
    return 2 * (centres - start) / (stop - start) - 1
