"""The CPU time of a job that is left when the network is free, which `gpu.py` reports where there is no GPU.

A unit passes the stages as it does beside a GPU, packed into rows between them. The network runs on the tests'
pretended GPU, and the time inside its calls of torch is left out. So are Ray's and the timer's own time.
"""

import sys
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest import mock

import cv2
import psutil
import torch
from torch.overrides import TorchFunctionMode

from gwm.commands.segment_plan import plan_segment
from gwm.common import torch_setup
from gwm.config import EstimateFlowConfig, PrepareConfig, SegmentConfig
from gwm.engine import resources
from gwm.engine.rows import as_row, rows_in, units_of
from gwm.engine.stage import Stage
from gwm.flow.decode_clip import DecodeClip
from gwm.flow.estimate_flow import EstimateFlow
from gwm.flow.job import begin_flow
from gwm.flow.plan_clips import PlanClips
from gwm.flow.write_flow_shard import WriteFlowShard
from gwm.formats.input_index import Manifest
from gwm.masks.job import stages_of
from gwm.resume.to_do import JobInputs

ROUNDS = 3
"""The quickest round counts, because the first ones start the decoding process, and map its memory."""


class TimeInTorch(TorchFunctionMode):
    """Adds up the CPU time inside torch."""

    spent_s = 0.0
    num_calls = 0

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        began = time.thread_time()
        result = func(*args, **(kwargs or {}))
        self.spent_s += time.thread_time() - began
        self.num_calls += 1
        return result


def timer_seconds() -> float:
    """Returns the CPU time that the timer itself adds to each call of torch."""
    with pretended_gpu():
        tensor, in_torch = torch.zeros(1, device="cuda"), TimeInTorch()
        began = time.process_time()
        with in_torch:
            for _ in range(2_000):
                tensor.neg()
        return (time.process_time() - began - in_torch.spent_s) / in_torch.num_calls


def cpu_seconds() -> float:
    """The CPU time of this process, and of those that decode for it."""
    return time.process_time() + sum(sum(each.cpu_times()[:2]) for each in psutil.Process().children())


@contextmanager
def pretended_gpu() -> Iterator[None]:
    sys.path.append(str(Path(__file__).parents[2]))
    with import_module("tests.helpers.pretended_gpu").pretended_gpu():
        yield


@contextmanager
def _planning_for_a_gpu() -> Iterator[None]:
    cv2.setNumThreads(1)
    torch.set_num_threads(1)
    with (
        mock.patch.object(resources, "usable_gpus", return_value=1),
        mock.patch.object(torch_setup, "usable_gpus", return_value=1),
    ):
        yield


def _load(stages: Sequence[Stage[Any, Any]]) -> None:
    for stage in stages:
        with pretended_gpu():
            stage.load("cuda" if stage.has_network else "cpu", 1)


def host_ms(inputs: Path, output: Path, **options: Any) -> dict[str, float]:
    """Returns each stage's CPU milliseconds for an image of the first chunk of `gwm segment`."""
    config = SegmentConfig(
        images=str(inputs), output=str(output), precision="float32", write_files=False, **options
    )
    with _planning_for_a_gpu():
        job_inputs = JobInputs(config)
        job = plan_segment(config, job_inputs).job.begin(job_inputs.root)
        plan, *stages = stages_of(job)
        _load(stages)
    chunk, *_ = next(run for some in job_inputs.to_do(job.output, Manifest([])) for run in plan(some))
    return _ms_by_stage(stages, chunk, len(chunk.frame_index if chunk.is_video else chunk.names))


def flow_host_ms(video: Path, output: Path) -> dict[str, float]:
    """Returns the same for a frame of the first clip of `gwm prepare`. To save time, RAFT makes only one update."""
    options = EstimateFlowConfig(iterations=1, precision="float32")
    config = PrepareConfig(videos=str(video), output=str(output), estimate_flow=options)
    with _planning_for_a_gpu():
        job_inputs = JobInputs(config)
        job = begin_flow(config, job_inputs)
        stages: list[Stage[Any, Any]] = [DecodeClip(job), EstimateFlow(job), WriteFlowShard(job)]
        _load(stages)
    clip, *_ = next(
        run for some in job_inputs.to_do(job.output, Manifest([])) for run in PlanClips(job)(some)
    )
    return _ms_by_stage(stages, clip, len(clip.own_places))


def _ms_by_stage(stages: Sequence[Stage[Any, Any]], first_unit: Any, count: int) -> dict[str, float]:
    timer_s = min(timer_seconds() for _ in range(ROUNDS))
    spent_ms: dict[str, list[float]] = defaultdict(list)
    for _ in range(ROUNDS):
        table = as_row([first_unit])
        for stage in stages:
            in_torch = TimeInTorch()
            with pretended_gpu() if stage.has_network else nullcontext():
                began = cpu_seconds()
                with in_torch if stage.has_network else nullcontext():
                    (row,) = rows_in(table)
                    (unit,) = units_of(row, read_only=stage.only_reads)
                    table = as_row([*stage(unit)])
                spent_s = cpu_seconds() - began - in_torch.spent_s
            spent_s -= in_torch.num_calls * timer_s
            spent_ms[stage.name()].append(1000 * spent_s / count)
    return {name: min(by_round) for name, by_round in spent_ms.items()}
