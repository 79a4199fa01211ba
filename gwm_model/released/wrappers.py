"""Released functions and methods whose work others do today. See `aliases.py`."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from gwm_model.config import RefineConfig
from gwm_model.flow.motion import Basis
from gwm_model.images import Image, batches_by_key, decode_image
from gwm_model.inference.postprocess import NetworkOutput, postprocess
from gwm_model.learning.objective import expected_loss
from gwm_model.postprocessing.upsampling import upsample


def see(self: Any, guides: Sequence[Image]) -> list[NetworkOutput]:
    """`ObjectFinder.predict` for still images, with features, on the network's device.

    Its callers postprocess by `object_at_image_size`, so the decoder does not.
    """
    if self.refine.uses_decoder(still=True):
        self = replace(self, refine=replace(self.refine, method="guided_filter"))
    return _on(self.device, self.predict(guides, features="compared"))


def see_frames(
    self: Any, images: Tensor, guides: Sequence[Image], decision: object, flow: object = None
) -> list[NetworkOutput]:
    """`ObjectFinder.predict` for frames of a shot, with features, on the network's device."""
    resized = [*images.cpu().numpy()]
    return _on(self.device, self.predict(guides, resized, decision=decision, flow=flow, features="compared"))


def alike(self: Any, images: Sequence[Image]) -> Iterator[tuple[list[int], Tensor]]:
    """Yields input indices and resized batches."""
    resized = {index: self.resize(each, still=True) for index, each in enumerate(images)}
    for indices in batches_by_key({index: each.shape for index, each in resized.items()}, self.batch_size):
        yield indices, torch.from_numpy(np.stack([resized[index] for index in indices]))


def at_image_size(
    masks: Tensor, size_px: tuple[int, int], guides: Sequence[Image], config: RefineConfig
) -> Tensor:
    """The `regions` of `postprocess`, for a batch."""
    images: Sequence[Image | None] = guides if len(guides) else [None] * len(masks)
    upsampled = [upsample(each.cpu(), image, config) for each, image in zip(masks, images, strict=True)]
    return F.interpolate(torch.stack(upsampled), size_px, mode="bilinear").to(masks.device)


def object_at_image_size(
    probability: Tensor, size_px: tuple[int, int], guide: Any, config: RefineConfig
) -> Tensor:
    """The `probability` of `postprocess`, for one image or a batch."""
    if probability.ndim == 3:
        pairs = zip(probability, guide if len(guide) else [None] * len(probability), strict=True)
        return torch.stack([object_at_image_size(each, size_px, image, config) for each, image in pairs])
    output = NetworkOutput(torch.empty(0), torch.empty(0), probability)
    return torch.from_numpy(postprocess(output, size_px, guide, config).probability)


def decoded(pictures: Sequence[bytes]) -> list[Image]:
    """Decodes downscaled images."""
    return [*map(decode_image, pictures)]


def expected_residual(masks: Tensor, flow: Tensor, basis: Basis, root: bool) -> Tensor:
    """`expected_loss` with the `root` residual, or else the squared one."""
    return expected_loss(masks, flow, basis, "root" if root else "squared")


def _on(device: torch.device, outputs: Sequence[NetworkOutput]) -> list[NetworkOutput]:
    return [
        NetworkOutput(each.regions.to(device), each.features, each.probability.to(device)) for each in outputs
    ]
