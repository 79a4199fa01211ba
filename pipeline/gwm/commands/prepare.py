"""gwm prepare: videos -> flow shards, with Ray Data."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from gwm.common import storage
from gwm.common.console import say
from gwm.common.errors import GwmError
from gwm.config import DecodeConfig, PrepareConfig
from gwm.datasets.dataset import SKIPPED, Dataset
from gwm.datasets.to_do import JobInputs
from gwm.runtime.run import is_soon_done, resolve, start_run
from gwm.stages.decode_clip import DecodeClip
from gwm.stages.estimate_flow import EstimateFlow, open_flow_source
from gwm.stages.plan_clips import PlanClips
from gwm.stages.write_flow_shard import WriteFlowShard

SHORT_CLIP_FRAMES = 8
"""Of a frame budget's clips: it then reaches more videos, and more places in each."""


def prepare(config: PrepareConfig, *, urls: Sequence[str] | None = None) -> dict[str, Any]:
    """Writes the flow of all videos as shards; returns the summary. A rerun does only what is missing.

    `urls` are the entries of the list `config.videos`, with the signatures that no file may hold.
    """
    # Whatever cannot work is refused here, before anything is written.
    config = with_short_clips(config)
    videos = JobInputs(config, urls)
    open_flow_source(config, "cpu")  # the network has its weights
    config = config if config.estimate_flow.has_network else replace(config, device="cpu")
    job = resolve("prepare", config, sources=videos).begin(videos.root)
    if not config.skip_motionless:
        storage.delete_folder(storage.join(job.output.url, SKIPPED))

    stages = (
        PlanClips(job),  # a video -> its clips, in runs; reads packets
        DecodeClip(job),  # bound by the codec
        EstimateFlow(job),  # bound by the network, which every worker of its pool holds
        WriteFlowShard(job),  # bound by storage
    )
    place = None if is_soon_done(job, videos) else job.config.placement
    with start_run(job, unit="clips", place=place) as run:
        for clip in run.units(stages, videos):
            if clip.reason:
                say(f"{clip.source}: {clip.reason}")
        num_motionless = sum(entry.is_video for entry in job.output.skipped())
        summary = run.write_summary(
            videos=run.totals.num_inputs,
            rows=run.totals.num_rows,
            motionless_clips=num_motionless,
            **run.sum_up(),
        )
    if not run.entries and not summary["units"]["quarantined"] and config.part is None:
        raise GwmError(
            f"Nothing moves in {config.videos}, so it teaches nothing: skip_motionless=false estimates its flow anyway."
            if num_motionless
            else f"There is no video in {config.videos}."
        )
    return summary


def with_short_clips(config: PrepareConfig) -> PrepareConfig:
    """Under a frame budget, the default length of clips becomes a short one, or that with which the output began."""
    if config.max_frames is None or config.decode.clip_frames != DecodeConfig().clip_frames:
        return config
    begun = Dataset.found(config.output)
    values = begun.description()["config"] if begun else {}
    clip_frames = values.get("decode.clip_frames", SHORT_CLIP_FRAMES)
    return replace(config, decode=replace(config.decode, clip_frames=clip_frames))
