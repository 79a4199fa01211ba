"""The interface through which commands and servers run every kind of model.

Inference has two steps, because they run on different workers where there is a GPU. `Predictor.predict` runs the
network on a batch, and `postprocess` turns each output into a mask and objects on a CPU. Where only the masks are
wanted, `predict_masks` leaves as little to that second step as the model allows.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any, Literal, Self

import numpy as np
import torch
from jaxtyping import Bool, Float, Int64, UInt8
from torch import Tensor

from gwm_model.config import MIN_CONFIDENCE, InferencePrecision, RefineConfig
from gwm_model.cores import on_all_cores
from gwm_model.detector.interface import ModelOutput, NetworkOutput
from gwm_model.detector.objects import Category
from gwm_model.detector.settings import Calibration
from gwm_model.devices.plan import ON_CPU
from gwm_model.images import Downscaled, Image, InputSize
from gwm_model.inference.merge import merge_regions
from gwm_model.inference.postprocess import Prediction, postprocess
from gwm_model.inference.video_decision import FrameFlow, VideoDecision
from gwm_model.stills import Downscaler

Resized = UInt8[np.ndarray, "3 h w"]
"""An image at the network's input size."""
Watched = Sequence[Bool[np.ndarray, "H W"] | None]
"""Each image's region of interest, or None for the whole image; empty if no image has one."""
Features = Literal["none", "compared", "deepest", "all"]
"""The feature maps that an output keeps: none, the one by which patches are compared, the deepest, or all."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Predictor(ABC):
    """A loaded model with the user's options. A subclass needs only `inputs` and `predict`."""

    refine: RefineConfig = field(default_factory=RefineConfig)
    """The postprocessing of a predicted foreground."""
    input_scales: Sequence[float] = (1.0,)
    """The network sees an image at its input size times each of these, or times the largest."""
    tiles: int = 1
    """Still images are also seen in so many tiles along each side. `downscaler` then keeps them larger."""
    batch_size: int = ON_CPU.batch_images
    """Images per forward pass (per core on a CPU); reduced if they do not fit into the device's memory. Another batch
    size changes the rounding, and rarely a pixel on an edge."""
    precision: InferencePrecision = "auto"
    """The precision of the networks; merging and postprocessing always compute in float32."""
    min_confidence: float = MIN_CONFIDENCE
    """Objects with a lower confidence are left out."""
    progress: Callable[[int], None] | None = None
    """A callback that receives the number of images or tiles in each finished batch."""

    @property
    @abstractmethod
    def inputs(self) -> InputSize:
        """The rule that gives the network's input size for an image of any shape, at the largest input scale."""

    @abstractmethod
    def predict(self, images: Sequence[Downscaled], *, within: Watched = ()) -> Sequence[ModelOutput]:
        """Runs the network on still images from `downscaler`; `within` has each one's region of interest.

        The outputs are on the CPU. Raises FloatingPointError if one is not finite.
        """

    def predict_masks(
        self,
        images: Sequence[Downscaled],
        sizes_px: Sequence[tuple[int, int]],  # noqa: ARG002
        **options: Any,
    ) -> Sequence[ModelOutput]:
        """Does what `predict` does with these options, for a caller that needs neither probabilities nor regions.

        A model may then finish the masks on its device, at the images' original sizes.
        """
        return self.predict(images, **options)

    def segment(self, images: Sequence[Downscaled], sizes_px: Sequence[tuple[int, int]]) -> list[Prediction]:
        """Calls `predict` and `postprocess` on still images, given downscaled and with their original sizes."""

        def finish(item: tuple[ModelOutput, tuple[int, int], Downscaled]) -> Prediction:
            output, size_px, image = item
            return postprocess(
                output,
                size_px,
                image,
                self.refine,
                device=str(self.device),
                min_confidence=self.min_confidence,
            )

        outputs = self.predict(images)
        return list(on_all_cores(finish, zip(outputs, sizes_px, images, strict=True)))

    def with_options(self, **options: Any) -> Self:
        """Returns a copy with these options. It ignores those for which its class has no field."""
        known = {option.name for option in fields(self)}
        return replace(self, **{name: value for name, value in options.items() if name in known})

    def to(self, device: str) -> Self:  # noqa: ARG002
        """Returns the predictor, ready to run on a device. By default, it stays on the CPU."""
        return self

    @property
    def device(self) -> torch.device:
        """The device that holds the network."""
        return torch.device("cpu")

    @property
    def downscaler(self) -> Downscaler:
        """Shrinks still images to the size that `predict` needs. It runs where images are decoded, without torch."""
        return Downscaler.of(self.inputs, self.refine, self.tiles)

    @property
    def finds_instances(self) -> bool:
        """Whether the model tells objects apart, and gives each a confidence. If not, they are a mask's components."""
        return True

    @property
    def classes(self) -> tuple[Category, ...]:
        """The classes that the model tells apart: none, or at least two."""
        return ()

    @property
    def calibration(self) -> Calibration:
        """The model's default tiles, and the size of the objects that it was trained on."""
        return Calibration()

    @property
    def has_object_score(self) -> bool:
        """Whether its outputs have an `object_score`."""
        return False

    @property
    def has_backbone(self) -> bool:
        """Whether it is a `VideoPredictor` whose deepest features are those of an image network such as DINOv2."""
        return False

    def merges_regions(self, *, still: bool) -> bool:  # noqa: ARG002
        """Returns whether the object must be chosen among the network's regions, for `still` images or video frames."""
        return False

    @property
    def needs_anchors(self) -> bool:
        """Whether each shot's foreground regions must be chosen from sample frames; if not, region 1 is the object."""
        return self.merges_regions(still=False)

    def int8_obstacle(self, device: str) -> str | None:  # noqa: ARG002
        """Returns an error message that says why the model cannot run in int8 on a device, or None if it can."""
        return "This model does not run with precision=int8: leave precision out."


@dataclass(frozen=True, slots=True, kw_only=True)
class VideoPredictor(Predictor):
    """A predictor that can also take frames as parts of a video: with one foreground for each shot, and with flow."""

    @abstractmethod
    def predict(
        self,
        images: Sequence[Downscaled],
        *,
        decision: VideoDecision | None = None,
        flow: FrameFlow | None = None,
        features: Features = "none",
        within: Watched = (),
    ) -> list[NetworkOutput]:
        """Runs the network on images of any shapes; the outputs are on the CPU.

        Args:
            images: downscaled frames, or stills from `downscaler`.
            decision: for frames of one shot, the result of `decide_by_anchors`; None for still images.
            flow: the optical flow of these frames, by which their probabilities are refined.
            features: the feature maps to keep, which stay on the device.
            within: where each image's object may be, as in `postprocess`.

        Raises:
            FloatingPointError: the network's output is not finite.
        """

    def decide_by_anchors(self, anchors: Sequence[Image]) -> VideoDecision:  # noqa: ARG002
        """Chooses a shot's foreground regions from its sample frames, which have one size; by default region 1."""
        return VideoDecision.second_region(self.device)

    def cut(
        self, masks: Float[Tensor, "B K h w"], features: Tensor, video_ids: Tensor | None = None
    ) -> Int64[Tensor, "B K"]:
        """Returns each region's side, 0 or 1, in a cut of the features' affinities."""
        return merge_regions(masks, features, video_ids)


def pixels_of_tensor(image: UInt8[Tensor, "3 H W"]) -> Image:
    """Converts an image from torch's layout to that of NumPy and OpenCV."""
    return np.ascontiguousarray(image.permute(1, 2, 0).cpu().numpy())
