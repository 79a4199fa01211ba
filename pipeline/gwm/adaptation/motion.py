"""Trains a model on videos: computes their flow, trains a head on it, and keeps the better of the old and new models.

The model will segment these same videos, so it is trained on clips and without a linear probe. With the single frames
of `gwm prepare` and the probe of `gwm train`, J was 1.6 points lower on the video canoe and 3.5 lower on sbi-candela,
in single runs.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import cast

import numpy as np
import torch

from gwm.adaptation.layout import MOTION_WORK, VIDEO_LIST
from gwm.adaptation.photographs import Measured
from gwm.adaptation.plan import CLIP_FRAMES, LearningPlan, flow_estimator
from gwm.adaptation.sampled_motion import LARGER_SCALE, has_small_objects, lengths
from gwm.common.console import inform
from gwm.common.errors import GwmError
from gwm.config import AdaptConfig, DecodeConfig, PrepareConfig, TrainConfig
from gwm.engine.job import Job
from gwm.engine.run import Run
from gwm.engine.workload import Workload
from gwm.flow.job import begin_flow, compute_flow
from gwm.formats import layouts, ownership
from gwm.formats.dataset import Dataset
from gwm.formats.flow_reader import FlowDataset, open_flow_dataset
from gwm.formats.model import Model, fresh_segmenter, write_segmenter
from gwm.formats.model_folder import has_model
from gwm.formats.validation import read_validation, write_validation
from gwm.inputs.kinds import Source
from gwm.inputs.web import public_url
from gwm.io import storage
from gwm.resume.rewritten import RewrittenInputs
from gwm.resume.to_do import JobInputs
from gwm.roi import RegionsOfInterest
from gwm.training.batches import BatchLoader
from gwm.training.job import begin_training, train_segmenter
from gwm.training.sample_cache import SampleCache, nameless_file
from gwm.training.validation import Validation, regions_of
from gwm_model.config import ObjectiveConfig, OptimizerConfig, SegmenterConfig
from gwm_model.inference.region_merger import as_two_regions
from gwm_model.learning.objective import training_loss
from gwm_model.networks.general import general_probe
from gwm_model.networks.heads import LinearProbe
from gwm_model.networks.segmenter import Segmenter
from gwm_model.networks.two_region_head import TwoRegionHead
from gwm_model.recipe import SMALLEST

FINE_TUNING_SHARE = 0.3
"""A model that was already trained on motion gets this share of the usual learning rate."""
SHORT_FRAMES, SHORT_BATCH, SHORT_SHARE = 64, 4, 0.6
"""With at most SHORT_FRAMES frames, training uses batches of SHORT_BATCH and SHORT_SHARE of the steps.

That takes two fifths of the time, and J is about the same: 76.8 and 77.2 on three clips of 48 frames.
"""
LONG_FRAMES = 512
FLOW_SIDE_PX = 240
MOVING_SHARE = 0.75
CANDIDATES = 16
"""Up to this many times the needed number of clips may be decoded, to find clips in which something moves."""
CHECKPOINTS = 10
"""The number of checkpoints in a training run, so that a killed run loses at most a tenth of its steps."""
FRAMES_COMPARED = 32
"""The number of frames, spread over the videos, on whose flow two models are compared."""
CLEAR_GAIN = 0.1
"""A smaller difference in `motion_agreement` may be chance, as few frames are held out, so the motion loss decides."""


def learn_from_motion(
    run: Run, job: Job[AdaptConfig], objective: ObjectiveConfig, videos: Sequence[Source], scale: float = 1.0
) -> tuple[Model, Measured]:
    """Trains a model on the videos' motion, and returns it, or the job's own model if that is better.

    The second result is the motion loss before and after training, if the job has a model. `scale` multiplies the
    network's input size.
    """
    work, usual = storage.join(job.output.url, "work"), job.config.segmenter
    flow = flow_of_videos(run, job.config, videos, work, scale)
    larger = replace(usual, height_px=round(scale * usual.height_px), width_px=round(scale * usual.width_px))
    job = replace(job, config=replace(job.config, segmenter=larger))
    config = run.options.applied_to(train_config(job, objective, flow, work))
    config = in_small_steps(config) if flow.num_frames <= SHORT_FRAMES else config
    ownership.mark_nested(config.output)
    training = begin_training(config, adds_probe=False)
    if not training.is_finished:
        train_segmenter(run, training)
    return better_model(job, Model.open(config.output), flow, objective)


def input_scale(plan: LearningPlan) -> float:
    """Returns the factor by which the network's input is enlarged, which is above 1 if all moving objects are small.

    It is 1 if the user has chosen a model or a segmenter config, or if there are photographs. A resumed run keeps its
    factor.
    """
    config = plan.job.config
    if begun := Dataset.found(storage.join(plan.job.output.url, "work", "flow")):
        return float(begun.record.number("decode.short_side_px") / FLOW_SIDE_PX)
    if config.model or plan.photographs or config.segmenter != SegmenterConfig():
        return 1.0
    if not has_small_objects(plan.videos, fresh_segmenter(config.segmenter), config.decode):
        return 1.0
    inform(
        f"gwm: the moving objects are small, so the network's input is enlarged {LARGER_SCALE:g} times. Training and "
        "inference then take about three times as long; gwm adapt with segmenter.architecture=residual keeps the "
        "usual size."
    )
    return LARGER_SCALE


def flow_of_videos(
    run: Run, config: AdaptConfig, videos: Sequence[Source], work: str, scale: float = 1.0
) -> FlowDataset:
    """Computes the flow of some clips of each video in the folder `work`, and returns it as a dataset.

    Most of the chosen clips have motion, however rare such clips are. The others show the scene at rest, if it ever is.
    If the videos are only sampled, the clips have half the length, because neighbouring frames add little to what other
    clips teach. Raises GwmError if no video gives any flow.
    """
    clips_each = CANDIDATES * max(1, config.max_frames // (CLIP_FRAMES * len(videos)))
    decode = DecodeConfig(
        clip_frames=CLIP_FRAMES, max_clips=clips_each, short_side_px=round(scale * FLOW_SIDE_PX)
    )
    prepare = run.options.applied_to(
        PrepareConfig(
            videos=storage.join(config.output, VIDEO_LIST),
            output=storage.join(work, "flow"),
            decode=decode,
            estimate_flow=flow_estimator(config),
            max_frames=config.max_frames,
            prune=True,  # the inputs of an interrupted run may have changed
        )
    )
    if is_useless(prepare):
        ownership.delete_declared(config.output, MOTION_WORK)
    if Dataset.found(storage.join(work, "model")):  # resumed training keeps the flow that it began with
        return open_flow_dataset(prepare.output)
    if begun := Dataset.found(prepare.output):  # the inputs may have changed since
        clips = {key: begun.record.section("decode")[key] for key in ("max_clips", "clip_frames")}
    else:
        clips = {"clip_frames": CLIP_FRAMES // 2} if are_sampled(videos, config) else {}
    prepare = replace(prepare, decode=replace(prepare.decode, **clips))
    max_frames = max(1, config.max_frames * prepare.decode.clip_frames // CLIP_FRAMES)
    ownership.mark_nested(prepare.output)
    ownership.write_file(
        config.output, VIDEO_LIST, "\n".join(public_url(video.url) for video in videos).encode()
    )

    # Unlike the list in that file, `videos` have their clips' times, and URL signatures, which must not be stored.
    add_flow(run, replace(prepare, max_frames=max(1, round(MOVING_SHARE * max_frames))), videos)
    ownership.delete_declared(prepare.output, layouts.SKIPPED_UNITS)  # the skipped clips now come first
    output = add_flow(run, replace(prepare, skip_motionless=False, max_frames=max_frames), videos)
    if next(output.shards(), None) is None:
        first = "".join(f" ({record['reason']})" for record in output.quarantined()[:1])
        raise GwmError(
            f"None of the videos gave optical flow{first}: {prepare.output}/quarantine has the reasons."
        )
    return open_flow_dataset(prepare.output)


def are_sampled(videos: Sequence[Source], config: AdaptConfig) -> bool:
    """Returns whether the videos are only sampled, so that clips of half the length are enough.

    That is so if the videos are long, or if each gets at least two short clips and these cannot cover all frames.
    """
    if not (found := lengths(videos, config.decode)):
        return False
    num_frames = config.max_frames // 2
    gets_two = CLIP_FRAMES * len(videos) <= num_frames
    return min(found) >= LONG_FRAMES or (gets_two and float(np.mean(found)) * len(videos) > num_frames)


def add_flow(run: Run, config: PrepareConfig, videos: Sequence[Source]) -> Dataset:
    """Computes the flow of more clips of these videos, if `max_frames` allows any."""
    inputs = JobInputs(config, videos)
    job = begin_flow(config, inputs)
    RegionsOfInterest.given(config.decode).keep_in(job.output)
    if inputs.clips_allowed(RewrittenInputs(job.output.take_up())):
        compute_flow(run, job, inputs, Workload.left_of(job, inputs))
    return job.output


def is_useless(prepare: PrepareConfig) -> bool:
    """Returns whether the flow from an earlier run must be recomputed, so that the current `decode` options apply.

    That is so if all of it failed, perhaps because a limit was too low, or if it has another `value_range`.
    """
    begun = Dataset.found(prepare.output)
    if begun is None:
        return False
    differs = bool(prepare.decode.value_range) and begun.record.value_range != tuple(
        prepare.decode.value_range
    )
    return differs or (next(begun.shards(), None) is None and bool(begun.quarantined()))


def train_config(
    job: Job[AdaptConfig], objective: ObjectiveConfig, flow: FlowDataset, work: str
) -> TrainConfig:
    """Returns the config for training on the flow, which starts from the job's model if it has one.

    If that model is only a linear probe, a copy with a fresh head is written into `work` and used as the start.
    """
    config = job.config
    start, segmenter, optimizer = None, config.segmenter, OptimizerConfig()
    if job.model is not None:
        start, segmenter = job.model.url, job.model.segmenter().config
        optimizer = fine_tuning(job.model.segmenter())
        if segmenter.architecture == "linear":
            start, optimizer = storage.join(work, "start"), OptimizerConfig()
            fresh = with_fresh_head(job.model.segmenter(), config.segmenter)
            segmenter = fresh.config
            if not has_model(start):  # a rerun resumes from the same head
                write_segmenter(fresh, ownership.mark_nested(start))
    output = storage.join(work, "model")
    return TrainConfig(
        flow=flow.dataset.url,
        output=output,
        int8_features=config.precision in ("auto", "int8"),
        initial_model=start,
        segmenter=segmenter,
        objective=objective,
        optimizer=optimizer,
        num_steps=config.num_steps,
        checkpoint_every_steps=max(1, config.num_steps // CHECKPOINTS),
        picture_every_steps=config.num_steps,
    )


def fine_tuning(start: Segmenter) -> OptimizerConfig:
    """Returns the optimiser for a model that was trained on motion. A `TwoRegionHead` gives way to a new head."""
    if isinstance(start.head, TwoRegionHead):
        return OptimizerConfig()
    usual_rate, _ = OptimizerConfig().rate_and_decay(SMALLEST if start.config.reduced_channels else None)
    return OptimizerConfig(learning_rate=FINE_TUNING_SHARE * usual_rate, warmup_steps=10)


def better_model(
    job: Job[AdaptConfig], trained: Model, flow: FlowDataset, objective: ObjectiveConfig
) -> tuple[Model, Measured]:
    """Returns the trained or the given model, whichever agrees better with the motion, and the motion losses of both.

    The chosen model's validation results are written into the output. Without a given model, no losses are measured.
    """
    model, validation, found = trained, read_validation(trained.url), Measured()
    if job.model is not None:
        models = {"before": job.model, "after": trained}
        found = {name: unexplained_flow(each.segmenter(), flow, objective) for name, each in models.items()}
        with uncached_loader(job.model.segmenter(), flow, objective) as loader:
            earlier = Validation(loader).run()
        gain = validation.get("motion_agreement", 0.0) - earlier.get("motion_agreement", 0.0)
        is_better = gain > 0 if abs(gain) > CLEAR_GAIN else found["after"] < found["before"]
        if not is_better:
            model, validation = job.model, earlier
    write_validation(job.output.url, validation)
    return model, found


def in_small_steps(config: TrainConfig) -> TrainConfig:
    """Returns the training config for short videos, with fewer steps, smaller batches and a shorter warm-up."""
    return replace(
        config,
        num_steps=max(1, round(SHORT_SHARE * config.num_steps)),
        batch_size=SHORT_BATCH,
        optimizer=replace(config.optimizer, warmup_steps=config.optimizer.warmup_steps // 2),
    )


def with_fresh_head(taught: Segmenter, config: SegmenterConfig) -> Segmenter:
    """Returns a segmenter with the backbone of `taught` and a fresh head that can be trained on videos.

    `taught` was trained only on photographs. Its linear probe is kept for still images. On a backbone that the built-in
    model does not fit, the default head also starts from that probe.
    """
    own = taught.config
    config = replace(config, backbone=own.backbone, height_px=own.height_px, width_px=own.width_px)
    prior = None
    if config.uses_general_model and own.backbone.weights != "none":
        prior = general_probe(taught.backbone) or cast("LinearProbe", taught.head)
    config = replace(config, architecture="maskformer" if prior is None else "residual")
    config = config.with_sizes(config.head_sizes())
    segmenter = Segmenter(replace(config, backbone=replace(own.backbone, weights="none")))
    if prior is not None and segmenter.residual_head is not None:
        segmenter.residual_head.prior.linear.load_state_dict(prior.linear.state_dict())
    segmenter.backbone, segmenter.config = taught.backbone, config
    segmenter.rests_on = taught.rests_on
    segmenter.trained_on = taught.trained_on
    return segmenter.with_linear_probe(cast("LinearProbe", taught.head))


@torch.no_grad()
def unexplained_flow(segmenter: Segmenter, flow: FlowDataset, objective: ObjectiveConfig) -> float:
    """Returns a segmenter's mean motion loss, the objective's flow term, on a fixed sample of the dataset's frames."""
    ids = np.linspace(0, flow.num_frames - 1, min(flow.num_frames, FRAMES_COMPARED)).astype(int).tolist()
    losses = []
    with uncached_loader(segmenter.eval(), flow, objective) as loader:
        for frame in ids:
            batch = loader.batch([frame]).to("cpu")
            masks, features = regions_of(segmenter, batch)
            if segmenter.finds_objects(still=False):  # more regions would always explain more
                masks = as_two_regions(masks, features)
            losses += [float(training_loss(masks, each, objective)) for each in batch.flow.unbind(1)]
    return float(np.mean(losses))


@contextmanager
def uncached_loader(
    segmenter: Segmenter, flow: FlowDataset, objective: ObjectiveConfig
) -> Iterator[BatchLoader]:
    """Yields a batch loader without a cache, for frames that are read only once."""
    config = TrainConfig(
        flow=flow.dataset.url, output="", segmenter=segmenter.config, objective=objective, num_steps=1
    )
    with nameless_file(None) as file:
        yield BatchLoader(flow, segmenter, SampleCache(file, max_bytes=0), config)
