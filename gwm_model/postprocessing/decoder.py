"""The mask refiner, which fits the masks of still images to their edges, in operations that export to ONNX.

It sees an image at the network's input size and the object's coarse probability, but no features, so it serves every
head and probe.

1. The guided filter enlarges the probability, and colour histograms give each pixel's log-odds.
2. A small U-Net corrects both, by what it sees around each pixel.
3. A few steps towards the graph cut's minimum settle the edges (Chambolle and Pock, JMIV 2011).
4. Specks, pinholes and faint pieces are removed (`pieces.py`).

`infra/scripts/weights` trains the U-Net and the weights of the cut together, without labels.
"""

from functools import cache
from pathlib import Path

import torch
from jaxtyping import Float
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn import functional as F

from gwm_model.config import RefineConfig
from gwm_model.networks.small_unet import SmallUNet
from gwm_model.postprocessing.colour_cut import (
    ALL_STEPS,
    MAX_CONTRAST,
    MIN_MEAN_SQUARE,
    PROBABILITY_MARGIN,
    Images,
    Plane,
    colour_odds,
)
from gwm_model.postprocessing.pieces import without_minor_pieces
from gwm_model.postprocessing.upsampling import guided_upsample

WEIGHTS_FILE = Path(__file__).with_name("decoder.safetensors")
WIDTHS = (16, 24, 32, 48)
"""The U-Net's channels at each of its scales."""
MIN_SIDE_PX = 2 ** len(WIDTHS) + 1
"""Smallest side of the U-Net's input: one exported graph cannot serve both a 1-cell deepest map and larger ones."""
CUT_STEPS = 6
"""The number of primal-dual steps, each of which has its own learned step sizes."""
DOUBTFUL_LOGIT = 1.7
"""Logits beyond this magnitude weigh far more in the cut, so that colours and neighbours cannot flip the pixel."""
MAX_INPUT_LOGIT = 4.5
"""The U-Net sees logits up to this magnitude, as it did in its training."""
CUT_LOGIT = 3.0
"""The logit of a pixel that the cut gives wholly to the object; its negative stands for the background."""
MIN_CERTAINTY = 0.1
"""A logit's magnitude counts as at least this, so that no refined probability is exactly one half."""
MAX_CERTAINTY = 2.0
"""From this magnitude of the logit on, the refined probability is the mean of the guided one and the mask."""


class MaskRefiner(nn.Module):
    """The mask refiner: images and coarse probabilities on any grid -> probabilities at the images' size."""

    def __init__(self) -> None:
        super().__init__()
        self.network = SmallUNet(7, 8, WIDTHS).to(memory_format=torch.channels_last)
        self.log_weights = nn.Parameter(torch.tensor([2.0, 20.0, 1.0, 14.0, 1.0]).log())
        """Logs of the cut's weights: logit, its excess over DOUBTFUL_LOGIT, colour odds, edge cost, contrast decay."""
        self.log_step_sizes = nn.Parameter(torch.tensor([[6.0, 0.036]] * CUT_STEPS).log())
        """Logs of the sizes of each dual and primal step."""

    def forward(
        self, images: Images, coarse: Float[Tensor, "B h w"], guided: Plane, config: RefineConfig = ALL_STEPS
    ) -> Float[Tensor, "B H W"]:
        """Cuts and cleans the mask of `guided`, which is the coarse probability as `enlarged` returns it.

        Returns the refined probability, which is above one half exactly in the refined mask.
        """
        runs_cut = config.runs("colour_cut")
        # Without the cut, a linear function stands in for the logits: it is 0 at one half too.
        logits = _smoothed(self.logits(images, coarse, guided)) if runs_cut else 8 * guided - 4
        mask = without_minor_pieces(logits > 0, guided, config)
        margin = guided - (~mask).float()  # positive exactly in the mask
        # Nearer to one half along the edges, so that these are no stairs when they are enlarged.
        margin = margin * logits.abs().clamp(MIN_CERTAINTY, MAX_CERTAINTY) / (2 * MAX_CERTAINTY)
        return (0.5 + margin)[:, 0]

    def logits(self, images: Images, coarse: Float[Tensor, "B h w"], guided: Plane) -> Plane:
        """Returns the mask's logits after the graph cut; `guided` is the probability upsampled by `enlarged`."""
        logits = (guided / (1 - guided)).log()
        odds = colour_odds(images, guided)
        corrections = self._corrections(
            torch.cat([images, logits.clamp(-MAX_INPUT_LOGIT, MAX_INPUT_LOGIT), odds], 1), coarse
        )
        logits = logits + corrections[:, :1]
        logit_weight, excess_weight, colour_weight, edge_cost, contrast_decay = self.log_weights.exp()
        unary = logit_weight * logits
        unary = unary + excess_weight * (logits - logits.clamp(-DOUBTFUL_LOGIT, DOUBTFUL_LOGIT))
        unary = unary + colour_weight * (1 + corrections[:, 1:]) * odds
        return self._cut(
            mask=logits.sigmoid(),
            unary=unary,
            costs=[edge_cost * (-contrast_decay * contrast).exp() for contrast in _contrasts(images)],
        )

    def _corrections(
        self, maps: Float[Tensor, "B 5 H W"], coarse: Float[Tensor, "B h w"]
    ) -> Float[Tensor, "B 2 H W"]:
        """Runs the U-Net at half size; returns its corrections to the mask logits and to the colour term's weight.

        The channels of `maps` are the image's three, the mask's logits and the colours' log-odds.
        """
        images, logits, odds = torch.split(at_unet_size(maps, maps), [3, 1, 1], 1)
        prior = at_unet_size(coarse[:, None], maps)
        # All cues are centred, and of similar ranges. The shipped weights were trained with these factors.
        cues = torch.cat(
            [
                4 * images - 2,
                logits / 2,
                odds / 3,
                4 * prior - 2,
                (1.5 * logits + odds / 1.5).tanh(),  # a first guess from network and colours together
            ],
            1,
        )
        if not torch.compiler.is_exporting():  # a graph would keep the example's shape as a condition
            cues = cues.contiguous(memory_format=torch.channels_last)
        corrections = self.network(cues.to(next(self.network.parameters()).dtype))
        # A cell's eight channels are the two corrections of its 2 x 2 pixels.
        corrections = F.pixel_shuffle(corrections.float().contiguous(), 2)
        return F.interpolate(corrections, maps.shape[2:], mode="bilinear")

    def _cut(self, mask: Plane, unary: Plane, costs: list[Tensor]) -> Plane:
        """Runs a few primal-dual steps of the relaxed graph cut, starting from `mask`; returns logits.

        `costs` are those of separating vertical neighbours, and horizontal ones.
        """
        down_bounds, right_bounds = [(-cost, cost) for cost in costs]
        down, right = [torch.zeros_like(cost) for cost in costs]  # the flows along these edges
        extrapolated = mask
        for dual_step, primal_step in self.log_step_sizes.exp():
            # More flows along an edge whose pixels disagree, up to the edge's cost.
            down_change, right_change = _differences(dual_step * extrapolated)
            down = (down + down_change).clamp(*down_bounds)
            right = (right + right_change).clamp(*right_bounds)
            # A pixel follows its unary term and the divergence of the flows.
            gradient = unary + down[:, :, 1:] - down[:, :, :-1] + right[..., 1:] - right[..., :-1]
            unclamped = mask + primal_step * gradient
            previous = mask
            mask = unclamped.clamp(0, 1)
            extrapolated = torch.lerp(previous, mask, 2.0)
        logits: Tensor = 2 * CUT_LOGIT * unclamped - CUT_LOGIT
        return logits


@cache
def load_decoder(device: torch.device | str = "cpu", dtype: torch.dtype = torch.float32) -> MaskRefiner:
    """Loads the mask refiner that ships with gwm, once per device and `dtype`, which is that of its U-Net."""
    with torch.random.fork_rng([]), torch.inference_mode(False):
        decoder = MaskRefiner()
        decoder.load_state_dict(load_file(WEIGHTS_FILE))
        decoder.network.to(dtype)
        return decoder.requires_grad_(False).eval().to(device)


def enlarged(images: Images, coarse: Float[Tensor, "B h w"], config: RefineConfig = ALL_STEPS) -> Plane:
    """Upsamples the probability to the images' size with the guided filter, clamped away from 0 and 1."""
    return guided_upsample(coarse[:, None], images, config).clamp(PROBABILITY_MARGIN, 1 - PROBABILITY_MARGIN)


def at_unet_size(maps: Float[Tensor, "B C h w"], images: Tensor) -> Float[Tensor, "B C i j"]:
    """Resizes maps to the size at which the U-Net sees these images."""
    half = [torch.sym_max(side // 2, MIN_SIDE_PX) for side in images.shape[2:]]
    return F.interpolate(maps, half, mode="bilinear")


def _smoothed(logits: Plane) -> Plane:
    """Blurs logits with a 3x3 kernel, because the few steps of the cut leave frayed edges."""
    padded = F.pad(logits.clamp(-CUT_LOGIT, CUT_LOGIT), (1, 1, 1, 1), mode="replicate")
    rows = padded[:, :, :-2] + 2 * padded[:, :, 1:-1] + padded[:, :, 2:]
    return (rows[..., :-2] + 2 * rows[..., 1:-1] + rows[..., 2:]) / 16


def _differences(maps: Float[Tensor, "B C H W"]) -> list[Tensor]:
    """Returns the vertical and horizontal differences of neighbouring pixels, with a zero at both ends."""
    padded = F.pad(maps, (1, 1, 1, 1), mode="replicate")
    return [
        padded[:, :, 1:, 1:-1] - padded[:, :, :-1, 1:-1],
        padded[:, :, 1:-1, 1:] - padded[:, :, 1:-1, :-1],
    ]


def _contrasts(images: Images) -> list[Tensor]:
    """Returns the squared colour differences of neighbouring pixels, divided by their mean over the image."""
    vertical, horizontal = [difference.square().sum(1, keepdim=True) for difference in _differences(images)]
    mean = (vertical.mean((2, 3), keepdim=True) + horizontal.mean((2, 3), keepdim=True)) / 2
    return [
        (squares / mean.clamp_min(MIN_MEAN_SQUARE)).clamp_max(MAX_CONTRAST)
        for squares in (vertical, horizontal)
    ]
