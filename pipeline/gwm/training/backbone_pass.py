"""Resizes training frames to their input size, and passes them through the backbone in batches if that is frozen."""

from collections.abc import Iterator, Sequence
from typing import Literal, NamedTuple

import torch
from jaxtyping import Float
from torch import Tensor

from gwm.config import TrainConfig
from gwm.training.shapes import Size
from gwm_model.devices.plan import Arithmetic
from gwm_model.devices.transfer import upload
from gwm_model.images import Image, batches_by_key
from gwm_model.networks.precision import autocast, inference_precision
from gwm_model.networks.segmenter import Segmenter


class PassedFrames(NamedTuple):
    """Frames of one input size, on the segmenter's device."""

    rows: list[int]
    """Their indices among the given frames."""
    images: Float[Tensor, "B 3 h w"]
    """Rounded to 0..255."""
    maps: list[Tensor]
    """The feature maps of a frozen backbone; empty if it is trained or there is none."""


class BackbonePass:
    """A segmenter's backbone at the precision of a training's features. It never waits for a GPU."""

    def __init__(self, segmenter: Segmenter, config: TrainConfig) -> None:
        self.segmenter = segmenter
        self.device = next(segmenter.parameters()).device
        self.precision: Literal["auto"] | Arithmetic = config.precision
        if config.int8_features:
            self.precision = inference_precision(segmenter, self.device, config.precision)

    @torch.no_grad()
    def __call__(self, pictures: Sequence[Image], sizes: Sequence[Size]) -> Iterator[PassedFrames]:
        """Yields one batch for each of the pictures' input sizes."""
        backbone = self.segmenter.backbone
        for rows in batches_by_key(dict(enumerate(sizes)), len(sizes)):
            images = torch.cat([self._resized(pictures[row], sizes[row]) for row in rows])
            with autocast(self.device, self.precision):
                maps = self.segmenter.features(images / 255.0) if backbone and backbone.config.frozen else []
            yield PassedFrames(rows, images, maps)

    def _resized(self, picture: Image, size: Size) -> Tensor:
        pixels = upload([picture.transpose(2, 0, 1)], self.device)
        return self.segmenter.resize(pixels, size).mul(255.0).round().clamp(0, 255)
