"""A U-Net of about 100,000 parameters, for dense prediction tasks that do not justify a backbone."""

from collections.abc import Sequence
from itertools import pairwise
from typing import Any, cast

from jaxtyping import Float
from torch import Tensor, nn
from torch.nn import functional as F

WIDTHS = (24, 32, 48, 64)
"""Channels at 1/2, 1/4, 1/8 and 1/16 of the input's size."""
DEEPEST_DILATION = 2
"""The dilation at the deepest width, which widens the receptive field without more weights."""


def _convolution(inputs: int, outputs: int, stride: int = 1, dilation: int = 1) -> nn.Sequential:
    """Returns a 3x3 convolution with batch norm and ReLU."""
    return nn.Sequential(
        nn.Conv2d(inputs, outputs, 3, stride=stride, padding=dilation, dilation=dilation, bias=False),
        nn.BatchNorm2d(outputs),
        nn.ReLU(inplace=True),
    )


class SmallUNet(nn.Module):
    """A U-Net that turns maps of any size into logits of half that size. Its skip connections are added."""

    def __init__(self, inputs: int, outputs: int, widths: Sequence[int] = WIDTHS):
        super().__init__()
        self.down = nn.ModuleList()
        for previous_width, width in pairwise((inputs, *widths)):
            dilation = DEEPEST_DILATION if width == widths[-1] else 1
            level = nn.Sequential(
                _convolution(previous_width, width, stride=2), _convolution(width, width, dilation=dilation)
            )
            self.down.append(level)
        upward_widths = widths[::-1]
        self.narrow = nn.ModuleList(
            nn.Conv2d(deeper_width, width, 1) for deeper_width, width in pairwise(upward_widths)
        )
        self.up = nn.ModuleList(_convolution(width, width) for width in upward_widths[1:])
        self.output = nn.Conv2d(widths[0], outputs, 3, padding=1)

    def fuse(self) -> None:
        """Folds each batch norm into its convolution, for inference alone."""
        down_blocks = [block for level in self.down for block in level.children()]
        for block in (*down_blocks, *self.up):
            convolution, norm, _ = cast("Any", block)
            block.add_module("0", nn.utils.fuse_conv_bn_eval(convolution, norm))
            block.add_module("1", nn.Identity())

    def forward(self, maps: Float[Tensor, "B C H W"]) -> Float[Tensor, "B K h w"]:
        """Returns logits at half of the input's size."""
        skips = []
        for down in self.down:
            maps = down(maps)
            skips.append(maps)
        skips.pop()  # the deepest level starts the way up
        for narrow, up, skip in zip(self.narrow, self.up, skips[::-1], strict=True):
            maps = F.interpolate(narrow(maps), skip.shape[2:], mode="bilinear") + skip
            maps = up(maps)
        logits: Tensor = self.output(maps)
        return logits
