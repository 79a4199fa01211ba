"""Compares a model and the built-in one with the pseudo-labels of a video."""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from gwm.common.errors import as_gwm_error
from gwm.config import EvaluateConfig, TrainConfig
from gwm.engine.job import Job
from gwm.extras.evaluate.scoring_stage import PredictAndScore
from gwm.formats.flow_reader import FlowDataset
from gwm.formats.model import Model, builtin_segmenter, fresh_segmenter, open_predictor
from gwm.media.pictures import covered_shares
from gwm.training.batches import BatchLoader
from gwm.training.held_out import ComparedFrame, moving_labels
from gwm.training.sample_cache import SampleCache, nameless_file
from gwm.training.shapes import content_to_keep
from gwm.training.validation import BATCH_FRAMES
from gwm_model.config import SegmenterConfig
from gwm_model.cores import in_lists
from gwm_model.images import Image, anchor_positions
from gwm_model.inference.predictor import Predictor
from gwm_model.networks.segmenter import Segmenter


@dataclass(frozen=True, slots=True, kw_only=True)
class VideoToScore:
    """A unit of work: one recording, with the shards of all its videos."""

    source: str
    flow: FlowDataset
    num_frames: int
    """So many evenly spaced frames are compared."""


class FrameOverlap(NamedTuple):
    """The IoUs of both models' masks with a frame's pseudo-label."""

    video: str
    frame_index: int
    overlap: float
    overlap_builtin: float


class ScoredVideo(NamedTuple):
    """The result of a `VideoToScore`."""

    source: str
    frames: list[FrameOverlap]
    """The frames in which something moves, the lowest overlap first."""
    pictures: list[bytes]
    """The first of them under its pseudo-label and both masks, for the report."""


def model_stage(job: Job[EvaluateConfig], model: Model) -> PredictAndScore[VideoToScore, ScoredVideo]:
    """Returns the stage that scores a model on recordings. It loads the built-in model here, so that no worker does."""
    untrained = fresh_segmenter(SegmenterConfig(architecture="residual")).eval()
    load = partial(VideoScorer, job.config, model, builtin_segmenter(), untrained)
    return PredictAndScore(load, VideoScorer.score)


class VideoScorer:
    """Scores a model on a recording, whose pseudo-labels are those of a default training, whatever the model is."""

    def __init__(
        self, config: EvaluateConfig, model: Model, builtin: Segmenter, untrained: Segmenter, device: str
    ) -> None:
        self._config = config
        self._untrained = untrained.to(device)
        self._training = TrainConfig(flow="", output="", num_steps=1)
        self._predictors = [
            open_predictor(config, each, device).with_options(with_instances=False)
            for each in (Model.of(builtin, "", ""), model)
        ]

    def score(self, unit: VideoToScore) -> ScoredVideo:
        """Labels and segments a recording's frames, and returns their overlaps."""
        with nameless_file(None) as file, as_gwm_error(FloatingPointError, f"{unit.source} cannot be scored"):
            loader = BatchLoader(unit.flow, self._untrained, SampleCache(file, max_bytes=0), self._training)
            ids = anchor_positions(unit.flow.num_frames, unit.num_frames)
            frames = [frame for some in in_lists(ids, BATCH_FRAMES) for frame in self._compare(loader, some)]
        frames.sort(key=lambda frame: frame.label_iou(frame.trained))
        overlaps = [
            FrameOverlap(
                video=frame.video,
                frame_index=loader.reader.read_image(frame.frame_id)[1],
                overlap=frame.label_iou(frame.trained),
                overlap_builtin=frame.label_iou(frame.builtin),
            )
            for frame in frames
        ]
        is_shown = frames and self._config.report.num_samples
        return ScoredVideo(unit.source, overlaps, frames[0].pictures() if is_shown else [])

    def _compare(self, loader: BatchLoader, ids: list[int]) -> Iterator[ComparedFrame]:
        """Yields the masks of those of some frames in which something moves."""
        for batch_ids, batch in loader.batch_by_shape(ids):
            labels = moving_labels(batch)
            images = [loader.reader.read_image(batch_ids[row])[0] for row in labels]
            pictures = [content_to_keep(image, self._training.objective).crop(image) for image in images]
            masks = (_masks(predictor, pictures) for predictor in self._predictors)
            for (row, label), builtin, trained in zip(labels.items(), *masks, strict=True):
                yield ComparedFrame(
                    frame_id=batch_ids[row],
                    video=loader.flow.sources([batch_ids[row]])[0],
                    image=batch.images[row],
                    label=label,
                    builtin=_on_grid_of(label, builtin),
                    trained=_on_grid_of(label, trained),
                )


def _masks(predictor: Predictor, pictures: list[Image]) -> list[np.ndarray]:
    """Segments frames as still images."""
    sizes_px = [(picture.shape[0], picture.shape[1]) for picture in pictures]
    downscaled = [predictor.downscaler(np.ascontiguousarray(picture)) for picture in pictures]
    return [prediction.mask for prediction in predictor.segment(downscaled, sizes_px)] if pictures else []


def _on_grid_of(label: Tensor, mask: np.ndarray) -> Tensor:
    return torch.from_numpy(covered_shares(mask, *label.shape) > 0.5)
