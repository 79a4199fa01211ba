"""Segmenters that were never trained, made to give masks that are worth comparing."""

import torch
from torch import Tensor

from gwm_model.networks.appearance import unit_patches
from gwm_model.networks.residual_maskformer import moving_logits
from gwm_model.networks.segmenter import Segmenter


@torch.no_grad()
def with_edges(segmenter: Segmenter, frames: Tensor) -> Segmenter:
    """The segmenter, changed in place: its logits vary more, and a residual head corrects images like these frames."""
    for name, weights in segmenter.state_dict().items():
        if name.endswith(
            ("pixel_decoder.output.weight", "head.pixel_decoder.0.weight", "head.output.weight")
        ):
            weights.mul_(100)
    if (head := segmenter.residual_head) is not None:
        head.gate.learn(unit_patches(segmenter.features(segmenter.resize(frames))[-1]))
        head.maskformer.pixel_decoder[0].weight.mul_(3)
        for _ in range(3):  # the scenery's region follows the built-in model too, so one shift is not enough
            head.prior.linear.bias -= moving_logits(segmenter(frames)).median()
    return segmenter
