"""Defines the default predictor (the job's model), and the router that can assign other predictors to video chunks."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import cast

from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.formats.model import Model
from gwm.masks.chunks import FrameSpec, MaskedChunk, Network, PredictedChunk, Predictor, VideoChunk
from gwm.resume.units import InputVideo
from gwm.roi import RegionsOfInterest


@dataclass(frozen=True, slots=True)
class ModelPredictor:
    """Makes masks with the job's model. It imports torch late, because planning and decoding need none."""

    notes: tuple[str, ...] = ()
    """Messages for the user, shown if any chunk uses this predictor."""

    def frame_spec(self, job: Job[SegmentConfig], size_px: tuple[int, int]) -> FrameSpec:
        """Returns a spec for loading frames at the model's input size."""
        model = cast("Model", job.model)
        return FrameSpec(
            input_px=model.inputs.for_image(*size_px),
            needs_anchors=model.needs_anchors,
            needs_pictures=job.config.loads_pictures,
        )

    def load(self, job: Job[SegmentConfig], device: str, num_threads: int) -> Network:
        """Loads the model."""
        from gwm.masks.inference import ModelNetwork

        return ModelNetwork(job, device, num_threads, self.notes)

    def encode(
        self, job: Job[SegmentConfig], predicted: PredictedChunk, roi: RegionsOfInterest
    ) -> MaskedChunk:
        """Postprocesses the network's outputs into shard rows, as configured."""
        from gwm.masks.inference import postprocess_chunk

        is_refined = job.config.refine.uses_decoder(still=not predicted.chunk.is_video)
        return postprocess_chunk(predicted, job.config, roi, is_refined=is_refined)


class Router:
    """Chooses the predictor of each chunk. This base class gives every chunk to the job's model."""

    @cached_property
    def default(self) -> Predictor:
        """The predictor of still images."""
        return ModelPredictor()

    @property
    def preloads_default(self) -> bool:
        """Whether workers load the default predictor when they start, and not only when a chunk needs it."""
        return True

    def route(self, video: InputVideo, chunks: Sequence[VideoChunk]) -> Sequence[Predictor] | None:  # noqa: ARG002
        """Returns a predictor for each of a video's chunks, or None to defer the video (see `write_masks`)."""
        return [self.default] * len(chunks)
