"""Segmenters that were never trained, made to give masks that are worth comparing."""

import torch
from torch import Tensor

from gwm_model.networks.appearance import unit_patches
from gwm_model.networks.residual_head import CORRECTION_GAIN
from gwm_model.networks.segmenter import Segmenter


@torch.no_grad()
def with_edges(segmenter: Segmenter, frames: Tensor) -> Segmenter:
    """The segmenter, changed in place: its logits vary more, and a residual head corrects images like these frames."""
    for name, weights in segmenter.state_dict().items():
        if name.endswith(("pixel_decoder.output.weight", "pixel_decoder.0.weight", "head.output.weight")):
            weights.mul_(100)
    if (head := segmenter.residual_head) is not None:
        head.gate.learn(unit_patches(segmenter.features(segmenter.resize(frames))[-1]))
        head.output[-1].weight.normal_(std=0.25)
        head.output[-1].bias -= segmenter(frames)[:, 1].median() / CORRECTION_GAIN
    return segmenter
