"""The predictor of a compact detector, which runs its network on each level of an image pyramid."""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from typing import NamedTuple, Self

import numpy as np
import torch
from jaxtyping import Bool, Float, Shaped
from torch import Tensor
from torch.nn import functional as F

from gwm.extras.distill.detector.boxes import NUM_MAPS, as_maps, levels_of
from gwm.extras.distill.detector.familiarity import judged_within_regions
from gwm.extras.distill.detector.masks import CompactOutput
from gwm.extras.distill.detector.model import CompactDetector
from gwm.extras.distill.detector.network import STRIDE_PX, Cells, CompactNetwork
from gwm.extras.distill.detector.scale import MULTIPLE_PX, BilinearResizer, Pyramid
from gwm_model.config import MIN_CONFIDENCE
from gwm_model.cores import on_device, survive_fork
from gwm_model.detector.interface import DecodingRequest, DetectorOutput
from gwm_model.detector.objects import Category, Instance
from gwm_model.devices.memory import in_halves
from gwm_model.images import Downscaled, Image, InputSize, as_pixels, batches_by_key
from gwm_model.inference.predictor import Predictor
from gwm_model.networks.precision import autocast
from gwm_model.pickling import sent_by_value
from gwm_model.stills import Downscaler

WINDOW_PX = 2048
"""A larger image passes the network in windows of this side, which bounds its memory."""
BATCH_PIXELS = {"cpu": 2**18, "cuda": 2**24}
"""The most pixels in a batch of several images: what suits a core's cache, and a share of a GPU's memory."""

Network = Callable[[Tensor], Cells]


@sent_by_value
@dataclass(frozen=True, slots=True, kw_only=True)
class CompactPredictor(Predictor):
    """Finds objects with a compact detector."""

    detector: CompactDetector
    network: CompactNetwork
    """The detector's network; after `to`, a copy with fused layers on the device."""
    onnx_network: Network | None = None
    """After `to`, a light network in ONNX Runtime, if the device is the CPU. It computes in float32."""

    @staticmethod
    def of(detector: CompactDetector, device: str = "cpu") -> "CompactPredictor":
        """Prepares a detector for a device."""
        return CompactPredictor(detector=detector, network=detector.network).to(device)

    def to(self, device: str) -> Self:
        """Returns a predictor with its own fused network on a device."""
        network = self.detector.network.fused().to(device)
        suits_onnx = network.recipe.has_onnx_network and torch.device(device).type == "cpu"
        return replace(self, network=network, onnx_network=_in_onnx_runtime(network) if suits_onnx else None)

    @property
    def pyramid(self) -> Pyramid:
        """The levels at which it sees images: those of its training, at the largest input scale."""
        return self.detector.pyramid.zoomed(max(self.input_scales))

    @property
    def inputs(self) -> InputSize:
        """The size of the pyramid's finest level."""
        return InputSize((self.pyramid.side_px, self.pyramid.side_px), MULTIPLE_PX)

    @property
    def classes(self) -> tuple[Category, ...]:
        """The classes that the detector tells apart."""
        return self.detector.classes

    @property
    def device(self) -> torch.device:
        """The device that holds the network."""
        return self.network.head.weight.device

    @property
    def downscaler(self) -> Downscaler:
        """Resizes images to the network's input."""
        return BilinearResizer(self.pyramid.side_px)

    def predict(
        self,
        images: Sequence[Downscaled],
        *,
        within: Sequence[Bool[np.ndarray, "H W"] | None] = (),
    ) -> list[DetectorOutput]:
        """Runs the network on images from `downscaler`, and returns their `raw_objects` for `postprocess`."""
        outputs = self.raw_objects(images)
        outputs = judged_within_regions(outputs, images, within, self.detector.scenes, self.raw_objects)
        return [DetectorOutput(raw, raw.classes, raw.is_unfamiliar) for raw in outputs]

    def objects_in(self, image: Image, min_confidence: float = MIN_CONFIDENCE) -> list[Instance]:
        """Returns the objects of one image of any size, without the rest of a prediction."""
        (output,) = self.raw_objects([self.downscaler(image)])
        return output.decode(DecodingRequest(size_px=image.shape[:2], min_confidence=min_confidence))

    def raw_objects(self, images: Sequence[Downscaled]) -> list[CompactOutput]:
        """Runs the network on images from `downscaler`. Raises FloatingPointError if its output is not finite."""
        survive_fork(self.device.type)
        pixels = [*map(as_pixels, images)]
        shapes = {index: image.shape for index, image in enumerate(pixels)}
        max_pixels = BATCH_PIXELS["cpu" if self.device.type == "cpu" else "cuda"]
        max_images = max_pixels // self.pyramid.side_px**2
        batches = batches_by_key(shapes, max(1, min(self.batch_size, max_images)))
        outputs: dict[int, CompactOutput] = {}
        for batch_outputs in on_device(self.device, partial(self._run_indices, pixels), batches):
            outputs |= batch_outputs
            if self.progress:
                self.progress(len(batch_outputs))
        return [outputs[index] for index in range(len(pixels))]

    def cells(self, images: Shaped[Tensor, "B 3 H W"]) -> Cells:
        """Runs the bare network on a batch that is on its device.

        `auto` means float32 on every device, because bfloat16 moves scores enough to change the counts.
        """
        if self.onnx_network and self.precision != "bfloat16":
            return self.onnx_network(images)
        with autocast(self.device, "float32" if self.precision == "auto" else self.precision):
            cells: Cells = self.network(images)
        return cells

    def _run_indices(self, images: Sequence[np.ndarray], indices: Sequence[int]) -> dict[int, CompactOutput]:
        chosen = [images[index] for index in indices]
        # A single image may be too large to copy. Torch takes only arrays that it could write to.
        batch = torch.from_numpy(
            np.stack(chosen) if len(chosen) > 1 else np.require(chosen[0], requirements=["C", "W"])[None]
        )
        outputs = (output for part in in_halves(batch, self._run_batch) for output in part)
        return dict(zip(indices, outputs, strict=True))

    @torch.inference_mode()
    def _run_batch(self, images: Shaped[Tensor, "B H W 3"]) -> list[CompactOutput]:
        levels = levels_of(images.to(self.device).permute(0, 3, 1, 2), self.pyramid.num_levels)
        maps, embeddings = zip(*map(self._run_level, levels), strict=True)
        if not all(of_level.sum().isfinite() for of_level in maps):
            raise FloatingPointError("the detector returned values that are not finite")
        return [
            CompactOutput(
                levels=[of_level[index].numpy() for of_level in maps],
                input_px=(images.shape[1], images.shape[2]),
                pyramid=self.pyramid,
                threshold=self.detector.threshold,
                classes=self.detector.classes,
                embedding=embedding.numpy(),
                is_unfamiliar=self._is_unfamiliar(embedding),
            )
            for index, embedding in enumerate(embeddings[0])
        ]

    def _run_level(
        self, images: Shaped[Tensor, "B 3 H W"]
    ) -> tuple[Float[Tensor, "B 9 h w"], Float[Tensor, "B E"]]:
        """Returns the maps and the embeddings of one level, on the CPU."""
        context_px = self.network.recipe.margin_px
        num_images, _, height_px, width_px = images.shape
        shape = num_images, NUM_MAPS, math.ceil(height_px / STRIDE_PX), math.ceil(width_px / STRIDE_PX)
        maps = torch.empty(shape, dtype=torch.float32, device="cpu")
        embeddings = []
        for rows, columns in product(_windows(height_px, context_px), _windows(width_px, context_px)):
            cells = self.cells(images[:, :, rows.pixels, columns.pixels])
            maps[:, :, rows.place, columns.place] = as_maps(cells)[:, :, rows.kept, columns.kept].cpu()
            embeddings.append(cells.embedding)
        return maps, F.normalize(torch.stack(embeddings).mean(0)).cpu()

    def _is_unfamiliar(self, embedding: Float[Tensor, " E"]) -> bool:
        scenes = self.detector.scenes
        return scenes is not None and float((scenes @ embedding).max()) < self.detector.min_resemblance


def _in_onnx_runtime(network: CompactNetwork) -> Network | None:
    """Returns a fused light network in ONNX Runtime, or None if that is not installed."""
    try:
        from gwm.extras.distill.detector.onnx_network import OnnxNetwork
    except ImportError:
        return None
    return OnnxNetwork(network)


class _Window(NamedTuple):
    """A window along one side of an image."""

    pixels: slice
    """Its pixels, with their margins."""
    kept: slice
    """Those of its cells that lie between the margins."""
    place: slice
    """Where these cells are among those of the image."""


def _windows(length_px: int, context_px: int) -> Iterator[_Window]:
    """Divides one side of an image into windows."""
    for start in range(0, length_px, WINDOW_PX):
        margin_px = min(start, context_px)
        yield _Window(
            pixels=slice(start - margin_px, start + WINDOW_PX + context_px),
            kept=slice(margin_px // STRIDE_PX, (margin_px + WINDOW_PX) // STRIDE_PX),
            place=slice(start // STRIDE_PX, (start + WINDOW_PX) // STRIDE_PX),
        )
