"""gwm prepare as a pipeline, against a bare loop of decoding, flow and shards in one process on the same cores.

The pipeline's start-up does not count. Prints the share of time in which the flow workers compute, and the most memory
that Ray's object store held.
"""

import argparse
import copy
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from threading import Event, Thread
from typing import Any

import ray
import torch
from common import DATA, num_rows, report, report_pipeline, steady_rates
from decode import write_video

from gwm.config import DecodeConfig, EstimateFlowConfig, PrepareConfig
from gwm.engine.executor import Executor
from gwm.engine.job import Job
from gwm.engine.ray_start import start_ray
from gwm.engine.resolve import resolve
from gwm.engine.stage import Stage
from gwm.flow.decode_clip import DecodeClip
from gwm.flow.estimate_flow import EstimateFlow
from gwm.flow.plan_clips import PlanClips
from gwm.flow.write_flow_shard import WriteFlowShard
from gwm.formats.input_index import Ledger
from gwm.resume.to_do import JobInputs

VIDEOS, REPEATS = 4, 2
WEIGHTS = {"dis": "pretrained", "raft_small": str(DATA / "weights/raft-small.pth")}


def open_stages(config: PrepareConfig) -> tuple[Job[PrepareConfig], JobInputs, list[Stage[Any, Any]]]:
    """What `gwm prepare` makes of a configuration."""
    videos = JobInputs(config)
    job = resolve("prepare", config, None).begin(videos.root)
    return job, videos, [PlanClips(job), DecodeClip(job), EstimateFlow(job), WriteFlowShard(job)]


def bare(config: PrepareConfig) -> float:
    """Frames a second of the stages called one after the other, with all cores for the network."""
    job, videos, (plan, *stages) = open_stages(config)
    for stage in stages:
        stage.load("cpu", torch.get_num_threads())
    clips = [clip for video in videos.to_do(job.output, Ledger([])) for run in plan(video) for clip in run]
    list(stages[0](copy.copy(clips[0])))  # the decoding child is there
    began, outcomes = time.perf_counter(), list[Any]()
    for clip in clips:
        done = [clip]
        for stage in stages:
            done = [made for one in done for made in stage(one)]
        outcomes += done
    return num_rows(outcomes) / (time.perf_counter() - began)


def peak_store_bytes(run: Callable[[], Any]) -> tuple[Any, int]:
    """What a run returns, and the most bytes in Ray's object store meanwhile."""
    from ray._private.internal_api import get_memory_info_reply, get_state_from_address

    state, done, peak = get_state_from_address(ray.get_runtime_context().gcs_address), Event(), [0]

    def look() -> None:
        while not done.wait(0.2):
            used = get_memory_info_reply(state).store_stats.object_store_bytes_used
            peak[0] = max(peak[0], used)

    watcher = Thread(target=look, daemon=True)
    watcher.start()
    try:
        return run(), peak[0]
    finally:
        done.set()
        watcher.join()


def measure(estimator: str, folder: Path) -> None:
    """Prints three rows for one network on the videos of `folder`."""
    flow = EstimateFlowConfig(estimator=estimator, weights=WEIGHTS[estimator])
    alone_config, config = (
        PrepareConfig(
            videos=str(folder / "*.mp4"),
            output=str(folder / f"{estimator}-{name}"),
            decode=DecodeConfig(height_px=240, clip_frames=16),
            estimate_flow=flow,
        )
        for name in ("bare", "ray")
    )
    alone = bare(alone_config)
    start_ray(config.placement)
    job, videos, stages = open_stages(config)
    to_do = videos.to_do(job.output, Ledger([]))
    (rate, busy), peak = peak_store_bytes(
        lambda: steady_rates(Executor(job.config.placement, on_ray=True).run(stages, to_do), "estimate_flow")
    )
    cores = int(ray.cluster_resources()["CPU"])
    shards = [len(list(Path(each.output).glob("shards/*"))) for each in (alone_config, config)]
    assert shards[0] == shards[1] > 0
    case = f"{estimator}, {VIDEOS * REPEATS * 50} frames, both gaps"
    report_pipeline("prepare", case, "frames", rate=rate, bare=alone, busy_share=busy / cores, cores=cores)
    report("prepare", case, "GiB of Ray's object store, at most", peak / 2**30, at_most=1.0)


def main() -> None:
    """Prints a row for each target."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--estimators", nargs="+", default=list(WEIGHTS), choices=list(WEIGHTS))
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        for number in range(VIDEOS):
            write_video(Path(temporary) / f"{number}.mp4", REPEATS)
        for estimator in arguments.estimators:
            measure(estimator, Path(temporary))


if __name__ == "__main__":
    main()
