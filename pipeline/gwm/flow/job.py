"""The flow job turns videos into flow shards. `gwm prepare` runs it, and so does `gwm adapt` for videos."""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Any, Literal

from gwm.common.console import say
from gwm.common.errors import GwmError
from gwm.common.fingerprint import Scalar
from gwm.common.local_ray import is_one_machine
from gwm.config import DecodeConfig, PrepareConfig
from gwm.engine.capacity import machines_used
from gwm.engine.executor import Stages
from gwm.engine.job import Job
from gwm.engine.job_run import JobRun
from gwm.engine.resolve import resolve
from gwm.engine.resources import num_cpus_at, torch_device, with_devices
from gwm.engine.run import Run
from gwm.engine.workload import Workload
from gwm.flow.bundles import VideoGroup, in_groups
from gwm.flow.changed_files import remove_changed_clips
from gwm.flow.decode_clip import DecodeClip
from gwm.flow.estimate_flow import EstimateFlow, open_flow_source, own_network_values, with_shared_weights
from gwm.flow.plan_clips import PlanClips
from gwm.flow.write_flow_shard import WriteFlowShard
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import unit_of
from gwm.formats.provenance import flow_rests_on
from gwm.formats.record import BY_CONTENT_KEY, FLOW_WEIGHTS_KEY, DatasetRecord, read_record
from gwm.resume.to_do import JobInputs
from gwm.resume.units import Input, Outcome
from gwm_model import provenance
from gwm_model.devices.plan import plan_for

SHORT_CLIP_FRAMES = 8
"""Frames per clip under a frame budget, if the budget has to be spent on consecutive frames."""
CHEAP_DECODING_PX = 3 * 10**10
"""A job may decode so many pixels, ten minutes of Full HD, to sample evenly. Each video has an equal share of them."""


def with_sampling(config: PrepareConfig, videos: JobInputs) -> PrepareConfig:
    """Returns the config set to spend `max_frames` on single frames or on short clips, as any earlier run did."""
    decode = config.decode
    existing = Dataset.found(config.output)
    if decode.spread_frames is not None:
        return config
    recorded_spread = existing.record.number("decode.spread_frames") if existing else None
    if existing and recorded_spread:
        return replace(config, decode=replace(decode, spread_frames=recorded_spread))
    is_clip_length_given = decode.clip_frames != DecodeConfig().clip_frames
    if config.max_frames is None or is_clip_length_given:
        return config
    if existing:
        decode = replace(
            decode, clip_frames=existing.record.number("decode.clip_frames") or SHORT_CLIP_FRAMES
        )
    elif decode.max_clips or config.estimate_flow.files:
        decode = replace(decode, clip_frames=SHORT_CLIP_FRAMES)
    else:
        frames_per_video = config.max_frames // max(1, videos.num_videos())
        decode = replace(decode, spread_frames=max(1, frames_per_video))
    return replace(config, decode=decode)


def flow_job(config: PrepareConfig, videos: JobInputs) -> Job[PrepareConfig]:
    """Returns the job that computes optical flow for `videos`, with its options resolved; writes nothing."""
    if not config.estimate_flow.has_network:
        config = replace(config, device="cpu")
    existing = read_record(config.output)
    config = _with_iterations(config, existing)
    even_sampling_px = _even_sampling_px(config, videos, existing)
    contents: dict[str, Scalar] = {"even_sampling_px": even_sampling_px} if even_sampling_px else {}
    contents |= own_network_values(config.estimate_flow)
    if existing is None or existing.number(BY_CONTENT_KEY):
        contents[BY_CONTENT_KEY] = True
    job = resolve("prepare", config, existing, contents, sources=videos)
    return job.without("max_frames")  # a larger budget adds to the same output


def begin_flow(config: PrepareConfig, videos: JobInputs) -> Job[PrepareConfig]:
    """Returns the `flow_job` with its output. Raises GwmError if that was begun with other options or other weights."""
    job = flow_job(config, videos)
    if sha256 := open_flow_source(job.config, "cpu").weights_sha256:
        job = job.with_weights(FLOW_WEIGHTS_KEY, sha256, _weights_in_shards(config.output))
    options = job.config.estimate_flow
    return job.begin(videos.root, rests_on=provenance.of_flow(None if options.files else options.estimator))


def _weights_in_shards(output: str) -> str | None:
    """Returns the digest of weights that one shard states, if the output's dataset.json has none."""
    dataset = Dataset.found(output)
    if dataset is None or FLOW_WEIGHTS_KEY in dataset.record.values:
        return None
    for url in islice(dataset.shards(), 1):
        with suppress(GwmError), dataset.open_shard(unit_of(url)) as shard:
            return (shard.schema_arrow.metadata or {}).get(b"weights_sha256", b"").decode() or None
    return None


def _with_iterations(config: PrepareConfig, existing: DatasetRecord | None) -> PrepareConfig:
    """Resolves RAFT's `iterations=auto`: as an existing output has it, or else by the plan for the job's device."""
    if config.estimate_flow.iterations != "auto":
        return config
    iterations: int | Literal["auto"] = "auto"
    if existing:
        iterations = existing.number("estimate_flow.iterations") or "auto"
    elif (
        config.estimate_flow.estimator in ("raft_large", "raft_small") and config.estimate_flow.files is None
    ):
        config = with_devices(config)
        iterations = plan_for(torch_device(config.placement.estimate_flow)).flow_updates
    return replace(config, estimate_flow=replace(config.estimate_flow, iterations=iterations))


def _even_sampling_px(config: PrepareConfig, videos: JobInputs, existing: DatasetRecord | None) -> int:
    """Returns how many pixels of a video may be decoded to sample it evenly; 0 if no single frames are sampled."""
    if config.decode.spread_frames is None:
        return 0
    if existing:
        return existing.number("even_sampling_px")
    return CHEAP_DECODING_PX // max(1, videos.num_videos())


def compute_flow(run: Run, job: Job[PrepareConfig], videos: JobInputs, workload: Workload) -> dict[str, Any]:
    """Computes the optical flow that the output still lacks, as Parquet files; returns the run's summary."""
    remove_changed_clips(job.output, job.config, videos)
    job_with_weights = job if is_one_machine(job.config.placement) else with_shared_weights(job)
    stages = (
        PlanClips(job),  # a video -> its clips; reads packets
        DecodeClip(job),  # bound by the codec
        EstimateFlow(job_with_weights),  # bound by the network, which every worker of its pool holds
        WriteFlowShard(job),  # bound by storage
    )
    with run.start(job, workload, unit="clips") as running:
        # Short and motionless videos leave some of a frame budget, which the next pass gives to the others.
        has_added = _add_clips(running, stages, videos)
        while has_added and _has_budget_left(job, videos):
            has_added = _add_clips(running, stages, videos)
        weights: dict[str, Any] = {key: job.values[key] for key in {FLOW_WEIGHTS_KEY} & job.values.keys()}
        return running.write_summary(
            videos=running.totals.num_inputs,
            rows=running.totals.num_rows,
            motionless_clips=sum(entry.is_video for entry in job.output.skipped()),
            rests_on=provenance.with_terms(flow_rests_on([job.output])),
            machines=machines_used(job.config, on_ray=running.executor.on_ray),
            **weights,
            **running.sum_up(),
        )


def _add_clips(running: JobRun, stages: Stages, videos: JobInputs) -> bool:
    """Decodes unfinished clips and computes and writes their flow; returns whether any was written or skipped."""
    has_added = False
    for outcome in running.units(stages, videos, partial(_group_sampled_videos, running)):
        if outcome.entry is not None:
            has_added = True
        if outcome.reason:
            say(f"{outcome.source}: {outcome.reason}")
    return has_added


def _group_sampled_videos(
    running: JobRun, videos: Iterable[Input | Outcome]
) -> Iterable[Input | VideoGroup | Outcome]:
    """Gathers the videos into groups if they give single frames, of which one video may have too few for a task."""
    config: PrepareConfig = running.job.config
    if config.decode.spread_frames is None:
        return videos
    placement = config.placement.estimate_flow
    if placement.num_gpus or not running.executor.on_ray:
        return in_groups(videos, config.decode)
    num_cpu_workers = placement.num_actors or max(1, int(num_cpus_at(config.placement)))
    return in_groups(videos, config.decode, num_cpu_workers)


def _has_budget_left(job: Job[PrepareConfig], videos: JobInputs) -> bool:
    """Returns whether the job has a frame budget that allows some video more clips."""
    return job.config.max_frames is not None and bool(videos.clips_allowed(videos.rewritten()))
