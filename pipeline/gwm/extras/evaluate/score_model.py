"""Runs a model on the frames of a sequence, or on single images, and scores its masks against the ground truth."""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple, cast

import numpy as np
import torch
from jaxtyping import Float, Int64
from torch import Tensor

from gwm.common.errors import UnitError, as_gwm_error
from gwm.config import EvaluateConfig, SegmentConfig
from gwm.engine.job import Job
from gwm.extras.evaluate.metrics import Scores, image_scores, jaccard, mask_scores, truth_checks
from gwm.extras.evaluate.plan import FramesToScore, ScoredFrames
from gwm.extras.evaluate.score_sequence import extremes, sample_of
from gwm.extras.evaluate.scoring_stage import PredictAndScore
from gwm.formats.model import Model, open_predictor
from gwm.formats.video_flow import VideoFlow, read_video_flow
from gwm.labels.mask_files import read_truth
from gwm.masks.chunks import LoadedImages
from gwm.masks.load_chunk import load_frames, load_frames_as_stills, load_stills
from gwm.masks.plan_chunks import window_spans
from gwm.media.images import Mask
from gwm.report.page import Sample
from gwm_model.detector.interface import ModelOutput, NetworkOutput
from gwm_model.images import downscaled_size
from gwm_model.inference.merge import bipartitions
from gwm_model.inference.postprocess import Prediction, postprocess
from gwm_model.inference.predictor import Features, Predictor, VideoPredictor
from gwm_model.inference.video import decide_shots, predict_video
from gwm_model.inference.video_decision import VideoDecision

FRAMES_AT_ONCE = 8
"""The smallest batch size in which frames are read."""
SIDES_AT_ONCE = 16


def model_stage(job: Job[EvaluateConfig]) -> PredictAndScore[FramesToScore, ScoredFrames]:
    """Returns the stage of `gwm evaluate` that scores the job's model against true masks."""
    return PredictAndScore(partial(_open_scorer, job), ModelScorer.under_all_protocols)


def _open_scorer(job: Job[EvaluateConfig], device: str) -> "ModelScorer":
    model = cast("Model", job.model)
    predictor = open_predictor(job.config, model, device).with_options(with_instances=False)
    return ModelScorer(job.config, predictor, has_video_mode=model.capabilities.has_video_mode)


class ScoredFrame(NamedTuple):
    """A model's mask of one frame or image, with its ground truth and its `label_free` scores."""

    scores: Scores
    prediction: Prediction
    output: ModelOutput
    truth: Mask
    void: Mask


class ModelScorer:
    """Predicts a model's masks as `gwm segment` does and scores them, for `gwm evaluate` and for `validation=`."""

    def __init__(self, config: EvaluateConfig, finder: Predictor, *, has_video_mode: bool = True) -> None:
        self._config = config
        self._finder = finder
        self._video_finder = cast("VideoPredictor", finder) if has_video_mode else None
        sees_tiles = finder.tiles > 1 and finder.finds_instances and not config.refine.use_flow
        self._frames_as_stills = sees_tiles or not has_video_mode
        """Whether the frames of a video are taken as still images, as by an instance head that sees their tiles."""

    def under_all_protocols(self, unit: FramesToScore) -> ScoredFrames:
        """Scores a unit's frames under every protocol, from one forward pass.

        The scores are `j_label_free`, `j_paper`, `j_oracle` and `f_label_free`, and for single images also the other
        scores of `image_scores`. A score is NaN for a frame that its protocol leaves out.
        """
        num_samples = self._config.report.num_samples
        scores = list[Scores]()
        samples = list[Sample]()
        with as_gwm_error((UnitError, FloatingPointError), f"{unit.sequence} cannot be scored"):
            for number, frame in enumerate(self.frames(unit, with_regions=True)):
                mask = frame.prediction.mask
                regions = torch.as_tensor(frame.prediction.regions)
                counted_regions = regions * torch.from_numpy(~frame.void)
                by_protocol = protocol_scores(
                    frame.scores, counted_regions, self._sides(frame.output), frame.truth
                )
                scores.append(
                    _inside(by_protocol, unit, number) | truth_checks(mask, frame.truth, frame.void)
                )
                if num_samples:
                    samples.append(sample_of(unit, number, mask, regions_of(regions)))
        j = [each[f"j_{self._config.protocol}"] for each in scores]
        return ScoredFrames(frames=unit, scores=scores, samples=extremes(samples, j, num_samples))

    def frames(self, unit: FramesToScore, *, with_regions: bool = False) -> Iterator[ScoredFrame]:
        """Yields each frame's prediction, ground truth and scores. Raises UnitError if a frame cannot be read."""
        score = mask_scores if unit.is_video else image_scores
        positions, finder = list(unit.frame_index), self._finder
        is_video = unit.is_video and not self._frames_as_stills
        decisions = self._decisions(unit) if is_video and finder.needs_anchors else []
        features: Features = "compared" if with_regions else "none"
        for part in _slices(len(positions), max(FRAMES_AT_ONCE, finder.batch_size)):
            truths = [read_truth(url, self._config.decode) for url in unit.truth_urls[part]]
            loaded = self._load(unit, positions[part], truths[0][0])
            outputs: Sequence[ModelOutput]
            if self._video_finder is None:
                outputs = finder.predict(loaded.pictures)
            elif is_video:
                flow = self._flow(unit, positions[part])
                outputs = predict_video(
                    self._video_finder, loaded.frames, decisions=decisions[part], flow=flow, features=features
                )
            else:
                outputs = self._video_finder.predict(loaded.pictures, features=features)
            for output, image, (truth, void) in zip(outputs, loaded.pictures, truths, strict=True):
                prediction = postprocess(
                    output,
                    truth.shape,
                    image,
                    finder.refine,
                    with_regions=with_regions,
                    device=str(finder.device),
                )
                yield ScoredFrame(score(prediction.probability, truth, void), prediction, output, truth, void)

    def _sides(self, output: ModelOutput) -> Int64[Tensor, " K"]:
        """Returns each region's side (0 or 1) when the frame's regions are split in two by this frame's features alone.

        An output without features has only two regions.
        """
        if self._video_finder is None or not isinstance(output, NetworkOutput) or output.features is None:
            return torch.arange(2)
        return self._video_finder.cut(output.regions[None], output.features[None].cpu())[0]

    def _flow(self, unit: FramesToScore, positions: Sequence[int]) -> VideoFlow | None:
        uses_flow = self._config.refine.use_flow
        return read_video_flow(str(self._config.flow), unit.sequence, positions) if uses_flow else None

    def _decisions(self, unit: FramesToScore) -> list[VideoDecision]:
        """Returns for each frame to score which regions are the object in its shot, as `gwm segment` decides it."""
        finder = cast("VideoPredictor", self._finder)
        truth, _ = read_truth(unit.truth_urls[0], self._config.decode)
        decisions = []
        for first, last in window_spans(len(unit.images), SegmentConfig(images="", output="")):
            if scored := [position - first for position in unit.frame_index if first <= position < last]:
                window = self._load(unit, range(first, last), truth)
                by_frame = decide_shots(finder, window.frames, self._config.anchor_frames)
                decisions += [by_frame[index] for index in scored]
        return decisions

    def _load(self, unit: FramesToScore, positions: Sequence[int], truth: Mask) -> LoadedImages:
        """Reads images as `gwm segment` does, and raises UnitError if one fails.

        A video's frames are taken to have the size of their ground truth.
        """
        files, limits = unit.images.pick(positions), self._config.decode
        if self._frames_as_stills:
            loaded = load_frames_as_stills(files, truth.shape, limits, self._finder.downscaler)
        elif unit.is_video or files.kind != "files":
            loaded = load_frames(files, truth.shape, downscaled_size(*truth.shape), limits)
        else:
            loaded = load_stills(files, limits, self._finder.downscaler)
        if error := next(filter(None, loaded.errors), None):
            raise UnitError(error)
        return loaded


def _slices(stop: int, size: int) -> Iterator[slice]:
    return (slice(first, min(first + size, stop)) for first in range(0, stop, size))


def protocol_scores(
    label_free: Scores,
    regions: Float[Tensor, "K H W"],
    labels: Int64[Tensor, " K"],
    truth: Mask,
) -> Scores:
    """Returns one frame's scores under each protocol, from region probabilities at the ground truth's size.

    `label_free` holds the scores of the object as `gwm segment` finds it, which are passed through. The protocol
    `paper` takes the better J of the two sides of `labels`, the frame's own split of its regions. The protocol `oracle`
    takes the best J of any side of any bipartition. As in the paper's code, these two do not postprocess the object's
    mask and score two empty masks as 0, so they may be below `label_free`.
    """
    sides = torch.stack([labels, 1 - labels])
    splits = bipartitions(len(regions), regions.device)
    every = torch.cat([splits, 1 - splits])
    return {
        **{f"{name}_label_free": value for name, value in label_free.items()},
        "j_paper": _best(regions, truth, sides),
        "j_oracle": _best(regions, truth, every),
    }


def _best(regions: Float[Tensor, "K H W"], truth: Mask, sides: Int64[Tensor, "S K"]) -> float:
    """Returns the highest J among the region sets in `sides`, where 1 marks a member. Two empty masks score 0."""
    pixels = regions.flatten(1)
    best = 0.0
    for some in torch.split(sides, SIDES_AT_ONCE):
        probabilities = (some.to(pixels.dtype) @ pixels).cpu().numpy()  # NumPy counts far faster than torch
        for probability in probabilities:
            best = max(best, jaccard(probability.reshape(truth.shape) > 0.5, truth, both_empty=0.0))
    return best


def _inside(scores: Scores, unit: FramesToScore, number: int) -> Scores:
    """Returns a frame's scores with NaN for each protocol that leaves the frame out."""
    counts = {name: unit.in_official if name.endswith("_label_free") else unit.in_paper for name in scores}
    return {name: score if counts[name][number] else float("nan") for name, score in scores.items()}


def regions_of(found: Float[Tensor, "K H W"]) -> list[Mask]:
    """Returns a mask for each region, of the pixels where that region is the most probable."""
    nearest = found.max(0).indices.cpu().numpy()  # `argmax` is many times slower along this axis
    return [np.equal(nearest, region) for region in range(len(found))]
