"""Chooses which model segments each chunk of frames: the job's own by default; subclasses may choose others."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import cast

from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.formats.model import Model
from gwm.masks.chunks import FrameSpec, MaskedChunk, Network, PredictedChunk, Route, VideoChunk
from gwm.resume.units import InputVideo
from gwm.roi import RegionsOfInterest


@dataclass(frozen=True, slots=True)
class ModelRoute:
    """Segments images with the job's main model. It imports torch late, because planning and decoding need none."""

    notes: tuple[str, ...] = ()
    """Messages for the user, shown if any chunk takes this route."""

    def frame_spec(self, job: Job[SegmentConfig], size_px: tuple[int, int]) -> FrameSpec:
        """Returns a spec for loading frames at the model's input size."""
        model = cast("Model", job.model)
        return FrameSpec(
            input_px=model.inputs.for_image(*size_px),
            needs_anchors=model.needs_anchors,
            needs_pictures=job.config.loads_pictures,
        )

    def load(self, job: Job[SegmentConfig], device: str, num_threads: int) -> Network:
        """Loads the job's segmentation model onto a worker's device."""
        from gwm.masks.inference import ModelNetwork

        return ModelNetwork(job, device, num_threads, self.notes)

    def encode(
        self, job: Job[SegmentConfig], predicted: PredictedChunk, roi: RegionsOfInterest
    ) -> MaskedChunk:
        """Turns the neural network's outputs for a chunk of images into mask records, as configured."""
        from gwm.masks.inference import postprocess_chunk

        return postprocess_chunk(predicted, job.config, roi, is_refined=predicted.regions.is_refined)


class Router:
    """Chooses the model that segments each chunk of images or frames. This base class always chooses the job's own."""

    @cached_property
    def default(self) -> Route:
        """The route through the job's main model, which segments all still images."""
        return ModelRoute()

    @property
    def preloads_default(self) -> bool:
        """Whether workers load the job's main model when they start, and not only when their work first needs it."""
        return True

    def route(self, video: InputVideo, chunks: Sequence[VideoChunk]) -> Sequence[Route] | None:  # noqa: ARG002
        """Returns the route of each chunk of a video's frames, or None to put the video off until later."""
        return [self.default] * len(chunks)
