"""The job that turns videos into flow shards, with Ray Data: all of `gwm prepare`, and the start of learning motion."""

from dataclasses import replace
from typing import Any

from gwm.common.console import say
from gwm.config import PrepareConfig
from gwm.datasets.to_do import JobInputs
from gwm.job import Job
from gwm.run import Run
from gwm.runtime.engine import Workload
from gwm.runtime.job_run import resolve
from gwm.stages.decode_clip import DecodeClip
from gwm.stages.estimate_flow import EstimateFlow
from gwm.stages.plan_clips import PlanClips
from gwm.stages.write_flow_shard import WriteFlowShard


def flow_job(config: PrepareConfig, videos: JobInputs) -> Job[PrepareConfig]:
    """The job; nothing is written."""
    config = config if config.estimate_flow.has_network else replace(config, device="cpu")
    return resolve("prepare", config, sources=videos)


def compute_flow(run: Run, job: Job[PrepareConfig], videos: JobInputs, workload: Workload) -> dict[str, Any]:
    """Writes the shards that a begun job lacks; returns its summary."""
    stages = (
        PlanClips(job),  # a video -> its clips; reads packets
        DecodeClip(job),  # bound by the codec
        EstimateFlow(job),  # bound by the network, which every worker of its pool holds
        WriteFlowShard(job),  # bound by storage
    )
    with run.start(job, workload, unit="clips") as running:
        for clip in running.units(stages, videos):
            if clip.reason:
                say(f"{clip.source}: {clip.reason}")
        return running.write_summary(
            videos=running.totals.num_inputs,
            rows=running.totals.num_rows,
            motionless_clips=sum(entry.is_video for entry in job.output.skipped()),
            **running.sum_up(),
        )
