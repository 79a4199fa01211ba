"""The mask refiner: postprocessing as a part of the network, in batched tensor operations that export to ONNX.

It sees an image at the network's input size and the object's coarse probability, but no features, so it serves every
head and probe.

1. The guided filter enlarges the probability, and colour histograms give each pixel's log-odds.
2. A small U-Net corrects both, by what it sees around each pixel.
3. A few steps towards the graph cut's minimum settle the edges (Chambolle and Pock, JMIV 2011).
4. Specks, pinholes and faint pieces are removed (`pieces.py`).

`infra/scripts/decoder` trains the U-Net and the weights of the cut together, without labels.
"""

from collections.abc import Sequence
from contextlib import nullcontext
from functools import cache
from itertools import groupby
from pathlib import Path

import numpy as np
import torch
from jaxtyping import Float, UInt8
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn import functional as F

from gwm_model.config import RefineConfig
from gwm_model.cores import on_device
from gwm_model.images import batches_by_key
from gwm_model.memory import in_halves
from gwm_model.networks.small_unet import SmallUNet
from gwm_model.postprocessing.colour_cut import ALL_STEPS, BINS, RAREST, SPREAD
from gwm_model.postprocessing.pieces import whole_lead, without_minor_pieces
from gwm_model.postprocessing.upsampling import guided_upsample

Images = Float[Tensor, "B 3 H W"]
"""A batch of RGB images in [0, 1]."""
Plane = Float[Tensor, "B 1 H W"]

WEIGHTS_FILE = Path(__file__).with_name("decoder.safetensors")
WIDTHS = (16, 24, 32, 48)
LEAST_SIDE_PX = 2 ** len(WIDTHS) + 1
"""Smallest side of the U-Net's input: one exported graph cannot serve both a 1-cell deepest map and larger ones."""
CUT_STEPS = 6
DOUBTFUL_LOGIT = 1.7
"""Logits beyond this magnitude weigh far more in the cut, so that colours and neighbours cannot flip the pixel."""


class MaskRefiner(nn.Module):
    """The mask refiner: images and coarse probabilities on any grid -> probabilities at the images' size."""

    def __init__(self) -> None:
        super().__init__()
        self.network = SmallUNet(7, 8, WIDTHS).to(memory_format=torch.channels_last)
        self.log_weights = nn.Parameter(torch.tensor([2.0, 20.0, 1.0, 14.0, 1.0]).log())
        """Logs of the cut's weights: logit, its excess over DOUBTFUL_LOGIT, colour odds, edge cost, contrast decay."""
        self.log_step_sizes = nn.Parameter(torch.tensor([[6.0, 0.036]] * CUT_STEPS).log())

    def forward(
        self,
        pixels: UInt8[Tensor, "B 3 H W"],
        coarse: Float[Tensor, "B h w"],
        config: RefineConfig = ALL_STEPS,
    ) -> Float[Tensor, "B H W"]:
        """Returns the refined probability at the images' size; it is above one half exactly in the refined mask."""
        images = pixels.float().contiguous() / 255
        return self.refined(images, coarse, enlarged(images, coarse, config), config)

    def refined(
        self, images: Images, coarse: Float[Tensor, "B h w"], guided: Plane, config: RefineConfig
    ) -> Float[Tensor, "B H W"]:
        """Runs the steps after the guided filter, whose result is `guided`."""
        lead = _smoothed(self.logits(images, coarse, guided)) if config.runs("colour_cut") else 8 * guided - 4
        mask = without_minor_pieces(lead > 0, guided, config)
        # Nearer to one half along the edges, so that these are no stairs when they are enlarged.
        return (0.5 + (guided - (~mask).float()) * lead.abs().clamp(0.1, 2.0) / 4)[:, 0]

    def logits(self, images: Images, coarse: Float[Tensor, "B h w"], guided: Plane) -> Plane:
        """Returns the mask's logits after the graph cut; `guided` is the probability upsampled by `enlarged`."""
        logits, odds = (guided / (1 - guided)).log(), _colour_odds(images, guided)
        change = self._change(torch.cat([images, logits.clamp(-4.5, 4.5), odds], 1), coarse)
        logits = logits + change[:, :1]
        own, excess, colours, cost, contrast = self.log_weights.exp()
        unary = own * logits + excess * (logits - logits.clamp(-DOUBTFUL_LOGIT, DOUBTFUL_LOGIT))
        unary = unary + colours * (1 + change[:, 1:]) * odds
        return self._cut(
            logits.sigmoid(), unary, [cost * (-contrast * each).exp() for each in _contrasts(images)]
        )

    def _change(
        self, maps: Float[Tensor, "B 5 H W"], coarse: Float[Tensor, "B h w"]
    ) -> Float[Tensor, "B 2 H W"]:
        """Runs the U-Net at half size; returns its corrections to the mask logits and to the colour term's weight."""
        images, logits, odds = torch.split(_halved(maps, maps), [3, 1, 1], 1)
        prior = _halved(coarse[:, None], maps)
        cues = torch.cat(
            [4 * images - 2, logits / 2, odds / 3, 4 * prior - 2, (1.5 * logits + odds / 1.5).tanh()], 1
        )
        if not torch.compiler.is_exporting():  # a graph would keep the example's shape as a condition
            cues = cues.contiguous(memory_format=torch.channels_last)
        with torch.autocast(maps.device.type, torch.bfloat16) if self.training else nullcontext():
            change = self.network(cues)
        return F.interpolate(F.pixel_shuffle(change.float().contiguous(), 2), maps.shape[2:], mode="bilinear")

    def _cut(self, mask: Plane, unary: Plane, costs: list[Tensor]) -> Plane:
        """Runs a few primal-dual steps of the relaxed graph cut, starting from `mask`; returns logits."""
        bounds = [(-each, each) for each in costs]
        flows = [torch.zeros_like(each) for each in costs]
        ahead = mask
        for dual, primal in self.log_step_sizes.exp():
            pushed = zip(flows, _differences(dual * ahead), bounds, strict=True)
            flows = down, right = [(flow + push).clamp(*bound) for flow, push, bound in pushed]
            pull = unary + down[:, :, 1:] - down[:, :, :-1] + right[..., 1:] - right[..., :-1]
            moved = mask + primal * pull
            before, mask = mask, moved.clamp(0, 1)
            ahead = torch.lerp(before, mask, 2.0)
        logits: Tensor = 6 * moved - 3
        return logits


@cache
def load_decoder(device: torch.device | str = "cpu") -> MaskRefiner:
    """Loads the mask refiner that ships with gwm, once per device."""
    with torch.random.fork_rng([]), torch.inference_mode(False):
        decoder = MaskRefiner()
        decoder.load_state_dict(load_file(WEIGHTS_FILE))
        return decoder.requires_grad_(False).eval().to(device)


def decoded(
    images: Sequence[UInt8[np.ndarray, "3 H W"]],
    coarse: Sequence[Float[Tensor, "h w"]],
    config: RefineConfig,
    batch_size: int,
) -> list[Float[Tensor, "H W"]]:
    """Runs the mask refiner on images of any shapes; returns probabilities on the device of the coarse ones."""
    if not coarse:
        return []
    device, decoder = coarse[0].device, load_decoder(coarse[0].device)

    @torch.inference_mode()
    def forward(indices: Tensor) -> dict[int, Tensor]:
        some = indices.tolist()
        pixels = torch.from_numpy(np.stack([images[index] for index in some])).to(device)
        scaled, priors, guided = pixels.float().contiguous() / 255, [], []
        # Only these first steps depend on the coarse grid, which is finer where a crop has refined it.
        for _, places in groupby(range(len(some)), lambda place: coarse[some[place]].shape):
            alike = [*places]
            own = torch.stack([coarse[some[place]] for place in alike])
            priors.append(_halved(own[:, None], scaled)[:, 0])
            guided.append(enlarged(scaled[alike[0] : alike[-1] + 1], own, config))
        probabilities = decoder.refined(scaled, torch.cat(priors), torch.cat(guided), config)
        return dict(zip(some, probabilities, strict=True))

    by_grid = sorted(range(len(images)), key=lambda index: coarse[index].shape)
    shapes = {index: images[index].shape for index in by_grid}
    batches = [torch.tensor(some, device="cpu") for some in batches_by_key(shapes, batch_size)]
    made = dict[int, Tensor]()
    for halves in on_device(device, lambda batch: [*in_halves(batch, forward)], batches):
        for half in halves:
            made |= half
    return [made[index] for index in range(len(coarse))]


def enlarged(images: Images, coarse: Float[Tensor, "B h w"], config: RefineConfig = ALL_STEPS) -> Plane:
    """Upsamples the probability to the images' size with the guided filter, clamped away from 0 and 1."""
    return guided_upsample(coarse[:, None], images, config).clamp(1e-3, 1 - 1e-3)


def _halved(maps: Float[Tensor, "B C h w"], images: Tensor) -> Float[Tensor, "B C i j"]:
    """Resizes maps to the size at which the U-Net sees these images."""
    half = [torch.sym_max(side // 2, LEAST_SIDE_PX) for side in images.shape[2:]]
    return F.interpolate(maps, half, mode="bilinear")


def _smoothed(logits: Plane) -> Plane:
    """Blurs logits with a 3x3 kernel, because the few steps of the cut leave frayed edges."""
    padded = F.pad(logits.clamp(-3.0, 3.0), (1, 1, 1, 1), mode="replicate")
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
    squares = [each.square().sum(1, keepdim=True) for each in _differences(images)]
    usual = (squares[0].mean((2, 3), keepdim=True) + squares[1].mean((2, 3), keepdim=True)) / 2
    return [(each / usual.clamp_min(255**-2)).clamp_max(10) for each in squares]


def _colour_odds(images: Images, probability: Plane) -> Plane:
    """Returns each pixel's log-odds from colour histograms of object and background, weighted by confidence."""
    steps = (images * (255.5 / 256 * BINS)).floor()
    bins = ((steps[:, 0] * BINS + steps[:, 1]) * BINS + steps[:, 2]).long().flatten(1)
    lead = whole_lead(probability).flatten(1)
    empty = lead.new_zeros(images.shape[0], BINS**3)
    counts = torch.stack([empty.scatter_add(1, bins, side.relu()) for side in (lead, -lead)], 1)
    levels = torch.arange(BINS, device=images.device)
    apart = (levels[:, None] - levels).abs()
    spill = (apart == 0) * (1 - 2 * SPREAD) + (apart == 1) * SPREAD
    for _ in range(3):
        counts = (counts.reshape(-1, BINS**2, BINS) @ spill).mT
    counts = counts.reshape(-1, 2, BINS**3)
    logs = (counts / (counts.sum(2, keepdim=True) + 1) + RAREST).log()
    return (logs[:, 0] - logs[:, 1]).gather(1, bins).view_as(probability)
