"""The light network's backbone: MobileNetV3-Large (Howard et al., 2019) down to stride 16, with fixed gates.

Squeeze-and-excitation gates each channel by the mean of the whole input, so a crop or a window would change the result.
Each gate is therefore replaced by its mean on random textures, which is folded into the next convolution.
"""

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np
import torch
from jaxtyping import Float
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn import functional as F

from gwm.extras.distill.detector.augmentation import clutter
from gwm.extras.distill.detector.recipes import LIGHT
from gwm_model.networks.dinov2 import MEAN, STD
from gwm_model.networks.hub import published_mobilenet

STEM_CHANNELS = 16
NUM_TEXTURES = 16
TEXTURE_PX = 128
"""The gates are averaged over so many random textures with this side."""


class BlockShape(NamedTuple):
    """One inverted residual block."""

    source: str
    """Its name in the pretrained weights."""
    hidden_channels: int
    out_channels: int
    kernel_size: int
    stride: int
    activation: type[nn.Module]


STAGES = (
    (
        BlockShape("blocks.0.0", 16, 16, 3, 1, nn.ReLU),
        BlockShape("blocks.1.0", 64, 24, 3, 2, nn.ReLU),
        BlockShape("blocks.1.1", 72, 24, 3, 1, nn.ReLU),
    ),
    (
        BlockShape("blocks.2.0", 72, 40, 5, 2, nn.ReLU),
        BlockShape("blocks.2.1", 120, 40, 5, 1, nn.ReLU),
        BlockShape("blocks.2.2", 120, 40, 5, 1, nn.ReLU),
    ),
    (
        BlockShape("blocks.3.0", 240, 80, 3, 2, nn.Hardswish),
        BlockShape("blocks.3.1", 200, 80, 3, 1, nn.Hardswish),
        BlockShape("blocks.3.2", 184, 80, 3, 1, nn.Hardswish),
        BlockShape("blocks.3.3", 184, 80, 3, 1, nn.Hardswish),
        BlockShape("blocks.4.0", 480, 112, 3, 1, nn.Hardswish),
        BlockShape("blocks.4.1", 672, 112, 3, 1, nn.Hardswish),
    ),
)
"""The blocks at the strides 4, 8 and 16."""


def _convolution(
    in_channels: int, out_channels: int, kernel_size: int = 1, stride: int = 1, groups: int = 1
) -> nn.Sequential:
    padding = kernel_size // 2
    convolution = nn.Conv2d(
        in_channels, out_channels, kernel_size, stride, padding, groups=groups, bias=False
    )
    return nn.Sequential(convolution, nn.BatchNorm2d(out_channels))


class InvertedResidual(nn.Module):
    """Expands the channels, filters each of them, and projects them back."""

    def __init__(self, in_channels: int, shape: BlockShape) -> None:
        super().__init__()
        hidden = shape.hidden_channels
        self.shape = shape
        self.has_shortcut = shape.stride == 1 and in_channels == shape.out_channels
        self.layers = nn.Sequential()
        if hidden != in_channels:
            self.layers.extend([_convolution(in_channels, hidden), shape.activation(inplace=True)])
        self.layers.append(_convolution(hidden, hidden, shape.kernel_size, shape.stride, groups=hidden))
        self.layers.append(shape.activation(inplace=True))
        self.layers.append(_convolution(hidden, shape.out_channels))

    def forward(self, features: Float[Tensor, "B C h w"]) -> Tensor:
        """Returns the block's output."""
        output: Tensor = self.layers(features)
        return output + features if self.has_shortcut else output


class MobileNet(nn.Module):
    """Normalised RGB images -> feature maps at the strides 4, 8 and 16."""

    def __init__(self) -> None:
        super().__init__()
        self.stem = nn.Sequential(_convolution(3, STEM_CHANNELS, 3, 2), nn.Hardswish(inplace=True))
        self.stages = nn.ModuleList()
        self.channels = [shapes[-1].out_channels for shapes in STAGES]
        in_channels = STEM_CHANNELS
        for shapes in STAGES:
            stage = nn.Sequential()
            for shape in shapes:
                stage.append(InvertedResidual(in_channels, shape))
                in_channels = shape.out_channels
            self.stages.append(stage)

    def forward(self, images: Float[Tensor, "B 3 H W"]) -> list[Tensor]:
        """Returns the output of each stage."""
        features = self.stem(images)
        outputs = []
        for stage in self.stages:
            features = stage(features)
            outputs.append(features)
        return outputs


@torch.no_grad()
def pretrained_mobilenet() -> MobileNet:
    """Returns the backbone with its pretrained weights and fixed gates. Raises ValueError if they cannot be had."""
    try:
        path = published_mobilenet()
    except OSError as error:
        raise ValueError(f"The weights of {LIGHT.backbone} cannot be downloaded.") from error
    try:
        weights = load_file(path)
    except SafetensorError as error:
        raise ValueError(f"{path} is damaged: delete it, and it is downloaded again.") from error
    network = MobileNet().eval()
    _load(network.stem[0], weights, "conv_stem", "bn1")
    features = network.stem(_textures())
    for block in network.modules():
        if isinstance(block, InvertedResidual):
            _load_block(block, weights, features)
            features = block(features)
    return network.train()


def _textures() -> Float[Tensor, "B 3 H W"]:
    random = np.random.default_rng(0)
    pixels = torch.from_numpy(np.stack([clutter(TEXTURE_PX, random) for _ in range(NUM_TEXTURES)]))
    return ((pixels / 255 - torch.tensor(MEAN)) / torch.tensor(STD)).permute(0, 3, 1, 2)


def _load(layer: nn.Module, weights: Mapping[str, Tensor], convolution: str, normalisation: str) -> None:
    """Loads the pretrained weights with these names into a convolution and its batch normalisation."""
    for part, source in zip(layer.children(), (convolution, normalisation), strict=True):
        part.load_state_dict({name: weights[f"{source}.{name}"] for name in part.state_dict()})


def _load_block(block: InvertedResidual, weights: Mapping[str, Tensor], features: Tensor) -> None:
    """Loads a block, and folds the mean that its gate has on these input features into its projection."""
    source = block.shape.source
    layers = [layer for layer in block.layers if isinstance(layer, nn.Sequential)]
    is_expanded = f"{source}.conv_pwl.weight" in weights
    names = ("conv_pw", "conv_dw", "conv_pwl") if is_expanded else ("conv_dw", "conv_pw")
    for number, (layer, name) in enumerate(zip(layers, names, strict=True), 1):
        _load(layer, weights, f"{source}.{name}", f"{source}.bn{number}")
    if f"{source}.se.conv_reduce.weight" not in weights:
        return

    def gate_layer(name: str, values: Tensor) -> Tensor:
        return F.conv2d(values, weights[f"{source}.se.{name}.weight"], weights[f"{source}.se.{name}.bias"])

    means = block.layers[:-1](features).mean((2, 3), keepdim=True)
    gates = F.hardsigmoid(gate_layer("conv_expand", gate_layer("conv_reduce", means).relu()))
    layers[-1].get_parameter("0.weight").mul_(gates.mean(0, keepdim=True))
