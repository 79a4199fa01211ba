"""gwm adapt: photographs or videos -> a segmenter that has learned from them, without labels.

Videos teach by their motion, as in gwm train. Photographs teach by what they have in common: they train a linear
probe, which finds the object in still images and leaves videos to the head. Where both are given, videos come first,
and their segmenter makes the photographs' pseudo-labels. Last, the model is fitted to `examples`, if there are any.

<output>/segmenter.json, segmenter.safetensors   the segmenter
<output>/report.html                             some masks, before and after
<output>/work                                    the videos' flow and training, while it learns

A model that is there stays as it is. A part of it that did not become better, by a measure without labels, is taken
from the model that was given.
"""

import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cache
from itertools import chain, islice
from typing import Any, cast

import numpy as np
import torch

from gwm.commands.prepare import prepare
from gwm.commands.train import train
from gwm.common import storage
from gwm.common.console import say
from gwm.common.errors import GwmError
from gwm.common.fingerprint import flatten
from gwm.common.placement import PreparePlacement, TrainPlacement
from gwm.config import (
    AdaptConfig,
    DecodeConfig,
    EstimateFlowConfig,
    PrepareConfig,
    TrackingConfig,
    TrainConfig,
    TrainTrackingConfig,
)
from gwm.datasets.dataset import Dataset
from gwm.datasets.flow_reader import FlowDataset, open_flow_dataset
from gwm.datasets.model import (
    Model,
    check_precision,
    describe_backbone,
    fresh_segmenter,
    read_validation,
    write_cached_logits,
    write_segmenter,
    write_validation,
)
from gwm.inputs.web import public_url
from gwm.job import Job
from gwm.media.sources import READ_AT_ONCE, Source, Spread, find_images, unpacked
from gwm.report.adaptation import write_adaptation_report
from gwm.runtime.engine import is_little
from gwm.runtime.registered_model import model_folder
from gwm.runtime.resources import flow_network, num_cpus_at, say_device, torch_device
from gwm.runtime.run import resolve, start_run
from gwm.runtime.tracking import register_again, store_model
from gwm.scoring.example_files import ExampleMask, examples_digest, read_example_masks
from gwm.stages.estimate_flow import load_estimator
from gwm.training.batches import BatchLoader, Share
from gwm.training.example_images import ExampleSearch, read_example
from gwm.training.photographs import CachedLogits, Measured, learn_from_photographs
from gwm.training.sample_cache import SampleCache, nameless_file
from gwm.training.supervised import fit_to_examples, without_examples
from gwm.training.validation import Validation
from gwm_model.config import CONFIG_FILE, ObjectiveConfig, OptimizerConfig, SegmenterConfig
from gwm_model.learning.examples import Example
from gwm_model.learning.objective import training_loss
from gwm_model.networks.general import general_probe
from gwm_model.networks.heads import LinearProbe
from gwm_model.networks.segmenter import Segmenter

ARCHIVES_OPENED = 32
"""Archives to learn from, spread over all; with fewer, more members of each are looked at."""
CLIP_FRAMES = 16
"""Frames of one clip of a video."""
FINE_TUNING = OptimizerConfig(learning_rate=3e-4, warmup_steps=10)
"""For a model that has learned from motion already."""
SHORT_FRAMES, SHORT_BATCH, SHORT_SHARE = 64, 4, 0.6
"""So few frames of videos are learned in batches of this size and in this share of the steps. That takes two fifths of
the time, and J is about the same: 76.8 and 77.2 on three clips of 48 frames."""
CHECKPOINTS = 10
"""In the course of training: what a kill may cost is a tenth of it."""
SECONDS_ON_CPU = (0.9, 2.0, 0.3)
SECONDS_ON_GPU = (0.05, 0.05, 0.05)
"""For a photograph, for a video's frame with its flow by raft_small, and for a training step: for a forecast only."""
FRAMES_COMPARED = 32
"""Frames, spread over the videos, whose flow tells two models apart."""
CLEAR_GAIN = 0.1
"""A smaller difference in `motion_agreement` may be chance, for few frames are held out: the motion loss decides."""


def adapt(config: AdaptConfig) -> dict[str, Any]:
    """Learns a segmenter from `images`; returns the summary. A rerun leaves a model that is there as it is."""
    return learn(config)[0]


def learn(config: AdaptConfig, sources: Iterable[Source] | None = None) -> tuple[dict[str, Any], Model]:
    """Learns a segmenter from `images`; returns the summary and the model.

    `sources` are those of `images`, where `gwm segment` has listed them and goes on with them: then `work` keeps the
    photographs' logits.
    """
    given = iter(
        find_images(config.images, frames=config.frames, archives=True) if sources is None else sources
    )
    first = [*islice(given, READ_AT_ONCE)]
    masks = [] if config.examples is None else read_example_masks(config.examples, config.decode)
    job, objective = open_job(config, masks, first)
    if storage.exists(storage.join(job.output.url, CONFIG_FILE)):
        units = {"done": 0, "skipped": 1, "quarantined": 0}
        job = job.begin()
        url = job.output.url
        summary = {"command": "adapt", "output": url, "units": units, "seconds": {"total": 0.0}}
        return summary | read_validation(url) | register_again(job, 0), Model.open(url)
    # Whatever cannot work is refused before anything is written.
    search, every = ExampleSearch(masks, job.config.decode), chain(first, given)
    photographs, videos = chosen_inputs(job.config, search.watch(every) if masks else every)
    found = search.pictures(config.images).items()
    examples = {picture: Example(*read_example(picture, mask, job.config.decode)) for picture, mask in found}
    is_taught = bool(examples) and job.model is not None  # it needs only the examples
    if not is_taught:
        check(job, photographs, videos)
        say_device(job.config)
        say(f"gwm: {forecast(job.config, len(photographs), len(videos))}")
    job = job.begin()

    began, measured, learned, logits = time.monotonic(), dict[str, Measured](), job.model, CachedLogits()
    if videos and not is_taught:
        learned, measured["unexplained_flow"] = learn_from_videos(job, objective, videos)
    place = job.config.placement
    soon = is_taught or is_little([*photographs, *videos], place)
    with start_run(job, unit="photographs", total=len(photographs), place=place, is_little=soon) as run:
        run.began = began
        if (agreement := read_validation(job.output.url).get("motion_agreement")) is not None:
            run.tracker.log_metrics({"motion_agreement": agreement}, step=len(photographs))
        if photographs and not is_taught:
            segmenter, measured["agreement"], logits = learn_from_photographs(run, learned, photographs)
        else:
            segmenter = (
                without_examples(cast("Model", learned)) if is_taught else cast("Model", learned).segmenter()
            )
        if examples:
            segmenter, logits = fit_to_examples(job, segmenter, examples, photographs, videos), {}
        write_adaptation_report(job, segmenter, [*photographs, *videos], measured)
        sha256 = write_segmenter(segmenter, job.output.url)
        stored = store_model(run.tracker, job, sha256, len(photographs))  # the step of its metrics
        counts = {"photographs": len(photographs), "videos": len(videos), "measured": measured}
        described = {"backbone": describe_backbone(segmenter), **read_validation(job.output.url)}
        summary = run.write_summary({"done": 1}, **counts, **described, **stored)
    storage.delete_folder(storage.join(job.output.url, "work"))
    if logits and sources is not None:
        write_cached_logits(job.output.url, logits)
    return summary, Model.of(segmenter, job.output.url, sha256)


def open_job(
    config: AdaptConfig, masks: Sequence[ExampleMask], sources: Sequence[Source]
) -> tuple[Job[AdaptConfig], ObjectiveConfig]:
    """The job with the model that it starts from, and the objective that this was trained with."""
    config = replace(config, output=storage.absolute(config.output), images=storage.absolute(config.images))
    config = replace(config, examples=config.examples and storage.absolute(config.examples))
    start, objective = None, ObjectiveConfig()
    if config.model is not None:
        config = replace(config, model=model_folder(config.model, config.tracking, config.output))
        start = Model.open(str(config.model))
        objective = objective_of(start.url)
        if start.segmenter().supervision is not None and not masks:
            raise GwmError(
                f"model={start.url} was fitted to examples, which learning without them would undo: add examples=."
            )
    contents = {f"objective.{name}": value for name, value in flatten(objective).items()}
    contents["model_sha256"] = None if start is None else start.sha256
    contents |= {"examples_sha256": examples_digest(masks)} if masks else {}
    return resolve("adapt", config, contents, model=start, sources=sources), objective


def chosen_inputs(config: AdaptConfig, sources: Iterable[Source]) -> tuple[list[Source], list[Source]]:
    """Photographs and videos to learn from, each spread evenly over all that there are."""
    photographs = Spread[Source](config.max_photographs)
    videos = Spread[Source](max(1, config.max_frames // CLIP_FRAMES))
    archives = Spread[Source](ARCHIVES_OPENED)
    for source in sources:
        {"image": photographs, "archive": archives}.get(source.kind, videos).add(source)
    members_each = ARCHIVES_OPENED * config.max_photographs // max(1, len(archives.chosen()))
    for source in unpacked(archives.chosen(), config.decode, members_each):
        (photographs if source.kind == "image" else videos).add(source)
    if not photographs.chosen() and not videos.chosen():
        raise GwmError(f"There is no image or video that can be read in {config.images}.")
    return photographs.chosen(), videos.chosen()


def check(job: Job[AdaptConfig], photographs: Sequence[Source], videos: Sequence[Source]) -> None:
    """GwmError where weights cannot be had, or the model cannot learn from photographs."""
    if job.model is None:
        fresh = Model.of(fresh_segmenter(job.config.segmenter), "", "")
        check_precision(job.config.precision, fresh, torch_device(job.config.placement.see_photographs))
    elif photographs and job.model.segmenter().backbone is None:
        raise GwmError(
            f"model={job.model.url} is a U-Net, which cannot learn from photographs: leave model= out, and gwm learns "
            "one that can."
        )
    if videos:
        load_estimator(flow_estimator(job.config), "cpu")


@cache  # it may read weights to see whose they are
def flow_estimator(config: AdaptConfig) -> EstimateFlowConfig:
    """The estimator of the videos' flow; each frame's flow to the next one is enough to learn from."""
    estimator = config.estimator
    if estimator == "auto":
        estimator = flow_network(on_gpu=torch_device(config.placement.see_photographs) == "cuda")
    return EstimateFlowConfig(estimator=estimator, gaps=(1,))


def forecast(config: AdaptConfig, num_photographs: int, num_videos: int) -> str:
    """What it learns from, and about how long that takes, by the seconds of each part; short videos take less."""
    place = config.placement.see_photographs
    on_gpu = torch_device(place) == "cuda"
    photograph_s, frame_s, step_s = SECONDS_ON_GPU if on_gpu else SECONDS_ON_CPU
    if num_videos and flow_estimator(config).estimator == "raft_large" and not on_gpu:
        frame_s *= 3
    num_frames, parts = min(num_videos, 1) * config.max_frames, []
    seconds = (
        num_photographs * photograph_s + num_frames * frame_s + min(num_videos, 1) * config.num_steps * step_s
    )
    if num_photographs:
        parts.append(f"{num_photographs:,} photograph{'s' * (num_photographs > 1)}")
    if num_videos:
        parts.append(f"{num_videos:,} video{'s' * (num_videos > 1)}")
    minutes = 1 + round(seconds / (60 * (1 if on_gpu else num_cpus_at(config.placement))))
    takes = f"{minutes} minutes" if minutes > 1 else "a minute"
    at_most = "up to" if num_videos else "about"
    return f"learning from {' and '.join(parts)}, without labels; this takes {at_most} {takes}."


def learn_from_videos(
    job: Job[AdaptConfig], objective: ObjectiveConfig, videos: Sequence[Source]
) -> tuple[Model, Measured]:
    """A model that was trained by the videos' motion, or the given one where that is better."""
    config, work = job.config, storage.join(job.output.url, "work")
    listed, flow, trained = (storage.join(work, name) for name in ("videos.txt", "flow", "model"))
    storage.write_bytes(listed, "\n".join(public_url(video.url) for video in videos).encode())
    at = config.placement
    clips_each = max(1, config.max_frames // (CLIP_FRAMES * len(videos)))
    prepared = prepare(
        PrepareConfig(
            videos=listed,
            output=flow,
            device=config.device,
            decode=DecodeConfig(clip_frames=CLIP_FRAMES, max_clips=clips_each),
            estimate_flow=flow_estimator(config),
            skip_motionless=False,  # they are few, and a model must come of them in any case
            tracking=TrackingConfig(uri="none"),
            placement=PreparePlacement(
                address=at.address,
                no_progress_timeout_s=at.no_progress_timeout_s,
                watched_units=at.watched_units,
            ),
        ),
        urls=[video.url for video in videos],
    )
    if not prepared["dataset"]["num_shards"]:
        raise GwmError(f"None of the videos gave optical flow: {flow}/quarantine has the reasons.")
    start, segmenter, optimizer = None, config.segmenter, OptimizerConfig()
    if job.model is not None:
        start, segmenter, optimizer = job.model.url, job.model.segmenter().config, FINE_TUNING
        if segmenter.architecture == "linear":
            start, optimizer = storage.join(work, "start"), OptimizerConfig()
            fresh = with_fresh_head(job.model.segmenter(), config.segmenter)
            segmenter = fresh.config
            if not storage.exists(storage.join(start, CONFIG_FILE)):  # a rerun goes on from the same head
                write_segmenter(fresh, start)
    training = TrainConfig(
        flow=flow,
        output=trained,
        device=config.device,
        initial_model=start,
        segmenter=segmenter,
        objective=objective,
        optimizer=optimizer,
        num_steps=config.num_steps,
        checkpoint_every_steps=max(1, config.num_steps // CHECKPOINTS),
        picture_every_steps=config.num_steps,
        tracking=TrainTrackingConfig(uri="none"),
        placement=TrainPlacement(address=at.address),
    )
    few = is_short(prepared["dataset"]["num_rows"], trained)
    train(in_small_steps(training) if few else training)
    return better_model(job, Model.open(trained), open_flow_dataset(flow), objective)


def better_model(
    job: Job[AdaptConfig], trained: Model, flow: FlowDataset, objective: ObjectiveConfig
) -> tuple[Model, Measured]:
    """The trained or the given model, whichever agrees better with the motion; its validation goes into the output."""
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


def is_short(num_frames: int, trained: str) -> bool:
    """Whether small steps are enough; a training that an earlier version has begun in large ones goes on in these."""
    begun = Dataset.found(trained)
    return num_frames <= SHORT_FRAMES and (
        begun is None or begun.description()["config"]["batch_size"] == SHORT_BATCH
    )


def in_small_steps(config: TrainConfig) -> TrainConfig:
    """The training for a short video."""
    return replace(
        config,
        num_steps=max(1, round(SHORT_SHARE * config.num_steps)),
        batch_size=SHORT_BATCH,
        optimizer=replace(config.optimizer, warmup_steps=config.optimizer.warmup_steps // 2),
    )


def with_fresh_head(taught: Segmenter, config: SegmenterConfig) -> Segmenter:
    """What only photographs have taught, with a head that videos can teach; the photographs keep their layer."""
    own = taught.config
    config = replace(config, backbone=own.backbone, height_px=own.height_px, width_px=own.width_px)
    prior = (
        general_probe(taught.backbone) if config.uses_general_model and config.suits_residual_head else None
    )
    config = replace(config, architecture="maskformer" if prior is None else "residual")
    segmenter = Segmenter(replace(config, backbone=replace(own.backbone, weights="none")))
    if prior is not None and segmenter.residual_head is not None:
        segmenter.residual_head.prior.load_state_dict(prior.state_dict())
    segmenter.backbone, segmenter.config = taught.backbone, config
    return segmenter.with_linear_probe(cast("LinearProbe", taught.head))


def objective_of(model: str) -> ObjectiveConfig:
    """The objective that a model was trained with; the default where its folder does not say."""
    if not storage.exists(storage.join(model, "dataset.json")):
        return ObjectiveConfig()
    values = Dataset.read(model, kind="model").description()["config"]
    section = "objective."
    own = {key.removeprefix(section): value for key, value in values.items() if key.startswith(section)}
    try:
        return ObjectiveConfig(**own)
    except (TypeError, ValueError) as error:
        raise GwmError(
            f"{model}/dataset.json names an objective that this gwm does not know: {error}."
        ) from error


@torch.no_grad()
def unexplained_flow(segmenter: Segmenter, flow: FlowDataset, objective: ObjectiveConfig) -> float:
    """The flow term of the objective, the mean over a few frames of the dataset, always the same ones."""
    ids = np.linspace(0, flow.num_frames - 1, min(flow.num_frames, FRAMES_COMPARED)).astype(int).tolist()
    losses = []
    with uncached_loader(segmenter.eval(), flow, objective) as loader:
        for frame in ids:
            batch = loader.batch([frame], 0, Share()).to("cpu")
            masks = segmenter.logits(
                batch.features or segmenter.features(batch.images), batch.images
            ).softmax(1)
            losses += [float(training_loss(masks, each, objective)) for each in batch.flow.unbind(1)]
    return float(np.mean(losses))


@contextmanager
def uncached_loader(
    segmenter: Segmenter, flow: FlowDataset, objective: ObjectiveConfig
) -> Iterator[BatchLoader]:
    """A loader for frames that are read once."""
    config = TrainConfig(
        flow=flow.dataset.url, output="", segmenter=segmenter.config, objective=objective, num_steps=1
    )
    with nameless_file(None) as file:
        yield BatchLoader(flow, segmenter, SampleCache(file, max_bytes=0), config)
