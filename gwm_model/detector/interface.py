"""What a network returns for one image, and how that is decoded into objects.

`Predictor.predict` makes these outputs on the network's device, and `RawObjects.decode` makes objects of them on a CPU.
`HeadViews` are the raw objects of the instance head, and `CompactOutput` those of the compact detector.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

import numpy as np
from jaxtyping import Bool, Float
from torch import Tensor

from gwm_model.config import MIN_CONFIDENCE
from gwm_model.detector.objects import Category, Instance
from gwm_model.images import Image
from gwm_model.pickling import with_tensors_as_arrays
from gwm_model.postprocessing.mask_runs import MaskRuns
from gwm_model.postprocessing.sam import Sam


@dataclass(frozen=True, slots=True, kw_only=True)
class DecodingRequest:
    """The image whose objects are wanted, and the user's options for them."""

    size_px: tuple[int, int]
    """The image's height and width, which are those of the objects' coordinates."""
    image: Image | None = None
    """The downscaled image, if masks are to follow its edges."""
    within: Bool[np.ndarray, "H W"] | None = None
    """Where objects may be; None for anywhere."""
    min_confidence: float = MIN_CONFIDENCE
    """Objects with a lower confidence are left out. This changes the mask of no other object."""
    sam: Sam | None = None
    """If given, it redraws each object from its box."""


class RawObjects(Protocol):
    """A detector's output for one image. It holds no tensors, so that it can be sent to another machine."""

    def decode(self, request: DecodingRequest) -> list[Instance]:
        """Returns the image's objects, the most confident first. No pixel belongs to two of them."""
        ...


class NoObjects:
    """The `RawObjects` of an image that is known to be empty."""

    def decode(self, request: DecodingRequest) -> list[Instance]:  # noqa: ARG002
        """Returns no object."""
        return []


@with_tensors_as_arrays
@dataclass(frozen=True, slots=True)
class NetworkOutput:
    """The output of a model that predicts a foreground, on its way from `Predictor.predict` to `postprocess`."""

    regions: Float[Tensor, "K h w"]
    """Region probabilities on the network's grid."""
    features: Float[Tensor, "C i j"] | None
    """The feature map by which patches are compared, or on request the deepest; None unless features were asked for."""
    probability: Float[Tensor, "g l"]
    """The foreground probability: on a finer grid after crop refinement, and as large as its refinement made it."""
    maps: tuple[Tensor, ...] = ()
    """All feature maps of the segmenter, from shallow to deep, if they were asked for."""
    is_refined: bool = False
    """Whether `probability` follows the image's edges already, and has only to be enlarged."""
    object_score: Float[Tensor, ""] | None = None
    """How strongly the image resembles the trained objects, 0 to 1; None for models without an object probe."""
    raw_objects: RawObjects | None = None
    """The separate objects; None if the model has no detector, or if it did not run."""
    tiles: int = 1
    """The number of tiles along each side of the image."""
    adds_small_objects: bool = False
    """Whether the small ones of `raw_objects` join the foreground mask."""


@with_tensors_as_arrays
@dataclass(frozen=True, slots=True)
class FinishedOutput:
    """A foreground whose mask was finished on the network's device. Its other fields are those of `NetworkOutput`."""

    runs: MaskRuns
    features: Float[Tensor, "C i j"] | None = None
    object_score: float | None = None
    raw_objects: RawObjects | None = None


@dataclass(frozen=True, slots=True)
class DetectorOutput:
    """The output of a model that predicts only objects, whose union is its mask. It holds no tensors."""

    raw_objects: RawObjects
    classes: Sequence[Category] = ()
    """The classes that the model tells apart."""
    is_unfamiliar: bool = False
    """Whether the image is unlike all that the model was trained on."""


ModelOutput = NetworkOutput | FinishedOutput | DetectorOutput
