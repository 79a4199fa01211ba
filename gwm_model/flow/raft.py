"""RAFT optical flow (Teed and Deng, ECCV 2020) on torchvision's modules; frames are encoded once.

Images enter in [-1, 1]. raft_large upsamples by convex combination, raft_small bilinearly, both once, after
the last update; until then everything stays at 1/8 of the size.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from copy import deepcopy
from typing import Any, Literal, TypeVar

import numpy as np
import torch
from jaxtyping import Float, UInt8
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.utils import fuse_conv_bn_eval

from gwm_model.config import Precision, unless_auto
from gwm_model.devices.plan import plan_for
from gwm_model.devices.transfer import upload_numbers
from gwm_model.errors import lacks_gpu_memory
from gwm_model.flow.raft_updates import Cells, SettlingCells, UpdateBlock, as_rows
from gwm_model.flow.raft_weights import weights_sha256
from gwm_model.networks.precision import autocast, precision_on

T = TypeVar("T")

MAX_SAMPLED_MAPS = 2**16 - 1
"""The largest batch of cuDNN's grid sampler. The lookup has a map for each cell of each pair."""
STRIDE_PX = 8
MIN_SIDE_PX = 128
"""Smallest side of RAFT's input: its coarsest correlation level must keep two cells."""
PYRAMID_BYTES = 4 * 2**30
"""Largest size of a batch's correlation pyramids. At 1080p a single pair takes 5.6 GB, and is then a batch."""

# With `iterations="auto"`:
MIN_UPDATES = 3
"""Every cell gets this many updates."""
MAX_UPDATES = 12
"""No cell gets more."""
SETTLED_STEP_PX = 0.25
"""A cell's flow has settled if an update moves it by no more than this."""
REACH_CELLS = 1
"""A cell is updated until all cells within this distance have settled."""
GATHERED_BYTES = 2**28
"""The correlation maps of such cells are copied in pieces of this size."""


class Raft:
    """Estimates the optical flow of a clip's frame pairs with RAFT.

    A batch holds at most `pairs_per_batch` pairs: fewer where their correlation would exceed PYRAMID_BYTES, and half as
    many after the device ran out of memory. With bfloat16 all products run under autocast; the lookup, its
    coordinates and flow stay float32.
    """

    def __init__(
        self,
        network: nn.Module,
        *,
        iterations: int | Literal["auto"],
        device: str = "cpu",
        precision: Precision = "auto",
        pairs_per_batch: int = 8,
    ):
        if unless_auto(iterations, 1) < 1 or pairs_per_batch < 1:
            raise ValueError(
                f"iterations and pairs_per_batch must be positive, got {iterations} and {pairs_per_batch}"
            )
        # Any: torchvision's submodules are not typed.
        self.network: Any = network.eval().requires_grad_(False).to(device)
        # The feature encoder's instance norm is slow with channels last.
        for part in (self.network.context_encoder, self.network.update_block, self.network.mask_predictor):
            if part is not None:
                part.to(memory_format=torch.channels_last)
        self.feature_encoder: Any = self.network.feature_encoder
        self.context_encoder: Any = self.network.context_encoder
        if torch.device(device).type == "cpu":
            self.feature_encoder = CpuEncoder(self.feature_encoder)
            self.context_encoder = CpuEncoder(self.context_encoder)
        self.update_block = UpdateBlock(self.network, plan_for(device).channel_multiple)
        self.iterations = iterations
        self.device = torch.device(device)
        self.precision: Precision = precision_on(device, precision)
        self.pairs_per_batch = pairs_per_batch
        self.weights_sha256: str | None = weights_sha256(network)

    def __call__(
        self, frames: UInt8[Tensor, "T 3 H W"], pairs: Sequence[tuple[int, int]]
    ) -> Iterator[Float[Tensor, "2 H W"]]:
        """Yields the optical flow [2, H, W], in pixels and on `device`, of each pair of frame indices, in order."""
        features = self._encode(
            self.feature_encoder, frames, sorted({frame for pair in pairs for frame in pair})
        )
        context = self._encode(self.context_encoder, frames, sorted({first for first, _ in pairs}))
        height, width = frames.shape[-2:]

        def refined(batch: list[tuple[int, int]]) -> Float[Tensor, "P 2 H W"]:
            return self._refine(
                torch.stack([features[first] for first, _ in batch]),
                torch.stack([features[second] for _, second in batch]),
                torch.stack([context[first] for first, _ in batch]),
            )

        for flow in self._in_batches(pairs, frames, refined):
            yield flow[:, :height, :width]

    def _in_batches(
        self, elements: Sequence[T], frames: UInt8[Tensor, "T 3 H W"], compute: Callable[[list[T]], Tensor]
    ) -> Iterator[Tensor]:
        """Yields the result of each element; after running out of memory, halves the batch size from then on."""
        done = 0
        while done < len(elements):
            batch = list(elements[done : done + self._batch_size(frames)])
            try:
                result = compute(batch)
            except RuntimeError as error:
                if len(batch) == 1 or not lacks_gpu_memory(error):
                    raise
                result = None
            if result is None:  # outside of the handler, whose traceback holds tensors
                self.pairs_per_batch = len(batch) // 2
                torch.cuda.empty_cache()
                continue
            done += len(batch)
            yield from result

    def _batch_size(self, frames: UInt8[Tensor, "T 3 H W"]) -> int:
        if self.iterations == "auto" and self.device.type == "cpu":
            return 1  # a batch gains nothing here, and its rounding could decide whether a cell has settled
        height, width = (_padded(side) // STRIDE_PX for side in frames.shape[-2:])
        pyramid_bytes = 4 * (height * width) ** 2 * 4 // 3  # float32; the levels add up to 4/3 of the finest
        return max(1, min(self.pairs_per_batch, PYRAMID_BYTES // pyramid_bytes))

    @torch.no_grad()
    def _encode(
        self, encoder: Any, frames: UInt8[Tensor, "T 3 H W"], indices: Sequence[int]
    ) -> dict[int, Float[Tensor, "C h w"]]:
        """Runs an encoder on the frames at `indices`; returns their feature maps, at 1/8 of the size, by index."""
        height, width = frames.shape[-2:]
        margin = (0, _padded(width) - width, 0, _padded(height) - height)

        def encoded(batch: list[int]) -> Tensor:
            images = torch.stack([frames[index] for index in batch]).to(self.device).float() / 127.5 - 1
            with autocast(self.device, self.precision):
                maps: Tensor = encoder(F.pad(images, margin, mode="replicate"))
            return maps

        return dict(zip(indices, self._in_batches(indices, frames, encoded), strict=True))

    @torch.no_grad()
    def _refine(
        self,
        first: Float[Tensor, "P C h w"],
        second: Float[Tensor, "P C h w"],
        context: Float[Tensor, "P D h w"],
    ) -> Float[Tensor, "P 2 H W"]:
        """Returns the flow of a batch of pairs: updates at 1/8 of the size, then one upsampling."""
        network = self.network
        num_pairs, _, height, width = first.shape
        num_hidden = network.update_block.hidden_state_size
        hidden = as_rows(torch.tanh(context[:, :num_hidden]))
        with autocast(self.device, self.precision):
            shares = self.update_block.context_shares(F.relu(context[:, num_hidden:]))
            pyramid = _correlation_pyramid(first.float(), second.float(), network.corr_block.num_levels)
        windows = _windows(pyramid, network.corr_block.radius)
        columns, rows = (torch.arange(side, device=self.device) for side in (width, height))
        places = (
            torch.stack(torch.meshgrid(columns, rows, indexing="xy"), -1)
            .view(-1, 2)
            .repeat(num_pairs, 1)
            .float()
        )
        flow = torch.zeros_like(places)
        cells = (SettlingCells if self.iterations == "auto" else Cells)(num_pairs, height, width)
        for number in range(1, unless_auto(self.iterations, MAX_UPDATES) + 1):
            active = cells.active
            correlation = _looked_up(pyramid, windows, active, places[active] + flow[active])
            with autocast(self.device, self.precision):
                hidden[active], step = self.update_block(
                    cells, hidden[active], flow[active], correlation, shares
                )
            flow[active] += step
            if isinstance(cells, SettlingCells) and number >= MIN_UPDATES:
                is_changing = STRIDE_PX * step.norm(dim=1) > SETTLED_STEP_PX
                if not cells.activate_around(is_changing, REACH_CELLS):
                    break
        del pyramid
        with autocast(self.device, self.precision):
            mask = None if network.mask_predictor is None else network.mask_predictor(cells.as_maps(hidden))
        flow = cells.as_maps(flow).contiguous()
        return _upsampled(flow, None if mask is None else mask.float().contiguous())


class CpuEncoder:
    """One of RAFT's encoders as a CPU runs it fastest: with channels last, and one frame at a time.

    Batch normalisation is folded into the convolutions. Instance normalisation becomes the normalisation of a batch
    of one frame, which is the same, but has a kernel for channels last. That of group normalisation loses its
    precision on dark frames.
    """

    def __init__(self, encoder: Any):
        self._encoder: Any = deepcopy(encoder)
        block: Any
        for block in [*self._encoder.modules()]:
            match [*block.children()]:
                case [nn.Conv2d() as convolution, nn.BatchNorm2d() as norm, *_]:
                    block[0] = fuse_conv_bn_eval(convolution, norm)
                    block[1] = nn.Identity()
                case [nn.Conv2d(), nn.InstanceNorm2d() as norm, *_]:
                    block[1] = nn.BatchNorm2d(
                        norm.num_features, norm.eps, affine=False, track_running_stats=False
                    )
        self._encoder.to(memory_format=torch.channels_last)

    def __call__(self, images: Float[Tensor, "B 3 H W"]) -> Float[Tensor, "B C h w"]:
        """Returns the images' feature maps at 1/8 of their size."""
        return torch.cat([self._encoder(_channels_last(image[None])) for image in images])


def _correlation_pyramid(
    first: Float[Tensor, "P C h w"], second: Float[Tensor, "P C h w"], num_levels: int
) -> list[Tensor]:
    """Returns each cell's correlation with the second frame, as [P * h * w, 1, i, j] at ever half the size.

    Correlation is linear, so the features are scaled and pooled instead of the far larger volume.
    """
    cells = first.flatten(2).mT / math.sqrt(first.shape[1])
    pyramid = []
    for level in range(num_levels):
        if level:
            second = F.avg_pool2d(second, 2)
        pyramid.append((cells @ second.flatten(2)).float().view(-1, 1, *second.shape[2:]))
    return pyramid


def _windows(pyramid: Sequence[Tensor], radius: int) -> list[tuple[Tensor, Tensor]]:
    """Returns each correlation level's scale to `grid_sample` coordinates, and the offsets of its lookup window.

    torchvision's `index_pyramid` scales every cell of every window anew, which takes up to half of its time.
    """
    near = np.arange(-radius, radius + 1, dtype=np.float32)
    around = upload_numbers(np.meshgrid(near, near, indexing="ij"), pyramid[0].device)
    windows = []
    for level, volume in enumerate(pyramid):
        scale = 2 / (upload_numbers(volume.shape[:1:-1], volume.device).view(2, 1, 1) - 1)
        windows.append((scale / 2**level, around * scale - 1))
    return windows


def _looked_up(
    pyramid: Sequence[Tensor],
    windows: Sequence[tuple[Tensor, Tensor]],
    active: Tensor | slice,
    matches: Float[Tensor, "N 2"],
) -> Float[Tensor, "N K"]:
    """Looks up each active cell's correlation with the window around its current match, at all levels."""
    centres = matches[:, :, None, None]
    found = []
    for volume, (scale, around) in zip(pyramid, windows, strict=True):
        grid = (centres * scale + around).permute(0, 2, 3, 1)  # with x and y last, the sum is not vectorised
        found.append(_sampled_at(active, volume, grid).flatten(1))
    return torch.cat(found, 1)


def _sampled_at(active: Tensor | slice, volume: Tensor, grid: Tensor) -> Tensor:
    """Samples the correlation maps of the active cells, each on its grid."""
    if isinstance(active, slice):
        return _sampled(volume, grid)
    num_maps = GATHERED_BYTES // volume[0].nbytes
    pieces = zip(torch.split(active, num_maps), torch.split(grid, num_maps), strict=True)
    return torch.cat([_sampled(volume[cells], places) for cells, places in pieces])


def _sampled(volume: Tensor, grid: Tensor) -> Tensor:
    """Samples each pixel's correlation map on its grid, in pieces that cuDNN accepts."""
    if len(volume) <= MAX_SAMPLED_MAPS:
        return F.grid_sample(volume, grid, align_corners=True)
    pieces = zip(torch.split(volume, MAX_SAMPLED_MAPS), torch.split(grid, MAX_SAMPLED_MAPS), strict=True)
    return torch.cat([F.grid_sample(maps, places, align_corners=True) for maps, places in pieces])


def _channels_last(maps: Tensor) -> Tensor:
    return maps.contiguous(memory_format=torch.channels_last)


def _upsampled(
    flow: Float[Tensor, "P 2 h w"], mask: Float[Tensor, "P M h w"] | None
) -> Float[Tensor, "P 2 H W"]:
    """Upsamples flow to full size: by convex combination of 3 x 3 cells with weights from `mask`, or bilinearly."""
    flow = STRIDE_PX * flow
    if mask is None:
        return F.interpolate(flow, scale_factor=STRIDE_PX, mode="bilinear", align_corners=True)
    num_pairs, _, height, width = flow.shape
    weights = mask.reshape(num_pairs, 1, 9, STRIDE_PX**2, height, width).softmax(dim=2)
    cells = F.unfold(flow, kernel_size=3, padding=1).reshape(num_pairs, 2, 9, 1, height, width)
    return F.pixel_shuffle((weights * cells).sum(dim=2).flatten(1, 2), STRIDE_PX)


def _padded(side_px: int) -> int:
    return max(MIN_SIDE_PX, -(-side_px // STRIDE_PX) * STRIDE_PX)
