"""The compact detector's network: a backbone down to stride 16, a feature pyramid, and one dense head at stride 4."""

from collections.abc import Sequence
from copy import deepcopy
from itertools import pairwise
from typing import NamedTuple

import torch
from jaxtyping import Float, Shaped
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.utils import fuse_conv_bn_eval

from gwm.extras.distill.detector.mobilenet import MobileNet, pretrained_mobilenet
from gwm.extras.distill.detector.recipes import LIGHT, RESNET, Recipe
from gwm_model.config import BackboneConfig
from gwm_model.networks.backbone import create_network
from gwm_model.networks.dinov2 import MEAN, STD

STRIDE_PX = 4
UNIT_PX = 16
"""The unit in which the head predicts distances."""
LOG_DISTANCE_RANGE = (-4.0, 3.5)
INITIAL_SCORE_LOGIT = -3.5
HEAD_CHANNELS = (4, 1, 1, 2)
"""The head's outputs for distances, score, mask and offsets. One for each class follows."""


class Cells(NamedTuple):
    """What the network predicts for each cell of 4 x 4 pixels. Lengths are in pixels of its input."""

    distances: Float[Tensor, "B 4 h w"]
    """From the cell's centre to the left, top, right and bottom of its object's box."""
    score_logits: Float[Tensor, "B 1 h w"]
    """The score estimates that box's IoU near an object's centre, and is 0 elsewhere."""
    mask_logits: Float[Tensor, "B 1 h w"]
    """Whether a cell within a box shows an object."""
    offsets: Float[Tensor, "B 2 h w"]
    """From the cell to the centre of the object that it shows."""
    class_logits: Float[Tensor, "B C h w"]
    embedding: Float[Tensor, "B E"]
    """The mean of one stage's features, which describes the whole scene."""


def as_cells(output: Float[Tensor, "B K h w"], embedding: Float[Tensor, "B E"]) -> Cells:
    """Divides the output of the head into its parts, and gives them their units."""
    num_classes = output.shape[1] - sum(HEAD_CHANNELS)
    log_distances, scores, masks, offsets, classes = torch.split(output, [*HEAD_CHANNELS, num_classes], 1)
    return Cells(
        distances=UNIT_PX * log_distances.clamp(*LOG_DISTANCE_RANGE).exp(),
        score_logits=scores + INITIAL_SCORE_LOGIT,
        mask_logits=masks,
        offsets=UNIT_PX * offsets,
        class_logits=classes,
        embedding=embedding,
    )


def _block(in_channels: int, out_channels: int, kernel_size: int) -> nn.Sequential:
    convolution = nn.Conv2d(in_channels, out_channels, kernel_size, padding=kernel_size // 2, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(out_channels))


class _Backbone(NamedTuple):
    network: nn.Module
    channels: Sequence[int]
    """The widths of its feature maps at the strides 4, 8 and 16."""
    frozen_layers: Sequence[str]
    """The layers down to stride 4. They keep their pretrained weights, which saves a third of a training step."""


def _mobilenet(weights: str) -> _Backbone:
    mobilenet = pretrained_mobilenet() if weights == "pretrained" else MobileNet()
    return _Backbone(mobilenet, mobilenet.channels, frozen_layers=("stem", "stages.0"))


def _resnet(weights: str) -> _Backbone:
    config = BackboneConfig(name=RESNET.backbone, blocks=(1, 2, 3), weights=weights)
    resnet = create_network(config, is_transformer=False)
    return _Backbone(resnet, resnet.feature_info.channels(), frozen_layers=())  # it is never trained


_BACKBONES = {LIGHT.backbone: _mobilenet, RESNET.backbone: _resnet}


class CompactNetwork(nn.Module):
    """RGB images of any size, from 0 to 255 -> `Cells`. Raises ValueError if pretrained weights cannot be had."""

    def __init__(self, num_classes: int = 1, weights: str = "none", recipe: Recipe = LIGHT) -> None:
        super().__init__()
        self.recipe = recipe
        self.backbone, stage_channels, self._frozen_layers = _BACKBONES[recipe.backbone](weights)
        for name in self._frozen_layers:
            self.backbone.get_submodule(name).requires_grad_(False)
        width = recipe.channels
        self.laterals = nn.ModuleList(_block(channels, width, 1) for channels in stage_channels)
        self.merges = nn.ModuleList(_block(width, width, 3) for _ in self.laterals[1:])
        self.head = nn.Conv2d(width, sum(HEAD_CHANNELS) + num_classes, 1)
        self.mean = nn.Buffer(255 * torch.tensor(MEAN).view(3, 1, 1), persistent=False)
        self.std = nn.Buffer(255 * torch.tensor(STD).view(3, 1, 1), persistent=False)
        self.to(memory_format=torch.channels_last)

    def train(self, mode: bool = True) -> "CompactNetwork":
        """Sets the mode of all but the frozen layers, which keep their statistics."""
        super().train(mode)
        for name in self._frozen_layers:
            self.backbone.get_submodule(name).eval()
        return self

    def forward(self, images: Shaped[Tensor, "B 3 H W"]) -> Cells:
        """Predicts the cells of a batch, in float32."""
        stages = self.backbone((images - self.mean) / self.std)
        *finer, features = (lateral(stage) for lateral, stage in zip(self.laterals, stages, strict=True))
        for merge, lateral in zip(self.merges, reversed(finer), strict=True):
            features = merge(lateral + F.interpolate(features, lateral.shape[2:])).relu_()
        with torch.autocast(images.device.type, enabled=False):  # in bfloat16, neighbouring scores would tie
            output = self.head(features.float())
        return as_cells(output, stages[self.recipe.embedded_stage].float().mean((2, 3)))

    def fused(self) -> "CompactNetwork":
        """Returns a copy for inference, in which each batch normalisation is folded into its convolution."""
        network = deepcopy(self).eval().requires_grad_(False)
        for parent in [*network.modules()]:
            for (first_name, first), (second_name, second) in pairwise([*parent.named_children()]):
                if isinstance(first, nn.Conv2d) and isinstance(second, nn.BatchNorm2d):
                    setattr(parent, first_name, fuse_conv_bn_eval(first, second))
                    setattr(parent, second_name, nn.Identity())
        return network
