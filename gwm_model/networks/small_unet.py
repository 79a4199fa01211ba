"""A U-Net of about 100,000 parameters, for dense prediction tasks that do not justify a backbone."""

from collections.abc import Sequence
from typing import Any, cast

from jaxtyping import Float
from torch import Tensor, nn
from torch.nn import functional as F

WIDTHS = (24, 32, 48, 64)
"""Channels at 1/2, 1/4, 1/8 and 1/16 of the input's size."""


def _convolution(inputs: int, outputs: int, stride: int = 1, dilation: int = 1) -> nn.Sequential:
    return nn.Sequential(
        nn.Conv2d(inputs, outputs, 3, stride, dilation, dilation, bias=False),
        nn.BatchNorm2d(outputs),
        nn.ReLU(inplace=True),
    )


class SmallUNet(nn.Module):
    """Maps of any size -> logits of half that size."""

    def __init__(self, inputs: int, outputs: int, widths: Sequence[int] = WIDTHS):
        super().__init__()
        self.down = nn.ModuleList(
            nn.Sequential(
                _convolution(wide, wider, 2), _convolution(wider, wider, dilation=1 + (wider == widths[-1]))
            )
            for wide, wider in zip((inputs, *widths), widths, strict=False)
        )
        rising = widths[-2::-1]
        self.narrow = nn.ModuleList(nn.Conv2d(a, b, 1) for a, b in zip(widths[::-1], rising, strict=False))
        self.up = nn.ModuleList(_convolution(width, width) for width in rising)
        self.output = nn.Conv2d(widths[0], outputs, 3, padding=1)

    def fuse(self) -> None:
        """Folds each batch norm into its convolution, for inference alone."""
        for block in (*(each for level in self.down for each in level.children()), *self.up):
            convolution, norm, _ = cast("Any", block)
            block.add_module("0", nn.utils.fuse_conv_bn_eval(convolution, norm))
            block.add_module("1", nn.Identity())

    def forward(self, maps: Float[Tensor, "B C H W"]) -> Float[Tensor, "B K h w"]:
        """Returns logits at half of the input's size."""
        skips = []
        for down in self.down:
            maps = down(maps)
            skips.append(maps)
        for narrow, up, skip in zip(self.narrow, self.up, skips[-2::-1], strict=True):
            maps = up(F.interpolate(narrow(maps), skip.shape[2:], mode="bilinear") + skip)
        logits: Tensor = self.output(maps)
        return logits
