"""Trainings on pretended GPUs, with the waits and the replayed graphs of each step."""

import json
import pickle
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import torch

from gwm.commands.train import train
from gwm.common import torch_setup
from gwm.common.placement import TrainPlacement, WorkerPlacement
from gwm.config import TrainConfig
from gwm.training import loop
from gwm.training.batches import Share
from gwm.training.log import Listener
from gwm.training.ranks import Ranks, gathered
from gwm.training.steps import StepLoop
from gwm_model.learning import cuda_graphs
from tests.helpers.pretended_gpu import pretended_gpu
from tests.helpers.taped_graphs import taped_graphs

ON_GPU = TrainPlacement(train_worker=WorkerPlacement(num_cpus=0.5, num_gpus=1))


class GlooRanks(Ranks):
    def __init__(self, rank: int, world_size: int) -> None:
        self.share = Share(rank=rank, world_size=world_size)

    def broadcast(self, name: str | None) -> str | None:
        return gathered({self.share.rank: name}, self.share)[0]


@contextmanager
def counted_steps() -> Iterator[list[dict[str, Any]]]:
    """Inside, a pretended GPU notes for each step its network, its waits and its replays."""
    steps: list[dict[str, Any]] = []
    step = StepLoop.step

    def counted(self: StepLoop, batch: Any, trained: Any) -> None:
        before = sum(waits.values()), sum(tape.num_replays for tape in tapes), len(tapes)
        step(self, batch, trained)
        steps.append(
            {
                "is_head": trained is not self,
                "is_logged": trained.state.step % self.config.log_every_steps == 0
                or trained.state.step == trained.num_steps,
                "waits": sum(waits.values()) - before[0],
                "replays": sum(tape.num_replays for tape in tapes) - before[1],
                "records": len(tapes) > before[2],
            }
        )

    with (
        mock.patch.object(torch_setup, "usable_gpus", return_value=1),
        mock.patch.object(cuda_graphs, "WARMUP_STEPS", 1),
        mock.patch.object(StepLoop, "step", counted),
        mock.patch("gwm.training.batches.made_ahead", lambda batches: batches),  # its waits are no step's
        pretended_gpu() as waits,
        taped_graphs() as tapes,
    ):
        yield steps


def job_of(config: TrainConfig) -> loop.TrainJob:
    """Returns what `gwm train` without Ray would give to its worker, with a GPU for that."""
    with mock.patch.object(loop, "Rank", side_effect=SystemExit) as worker, suppress(SystemExit):
        train(config)
    job, _ = worker.call_args.args
    return replace(job, config=replace(job.config, placement=ON_GPU), events=None)


def train_on_gpu(job: loop.TrainJob, ranks: Ranks) -> tuple[list[dict[str, Any]], list[Any]]:
    """Returns the steps and the events."""
    events: list[Any] = []
    with counted_steps() as steps:
        loop.train_worker(replace(job, events=Listener(events.append)), ranks)
    return steps, events


def as_worker(rank: int, pickled_job: bytes, folder: Path) -> None:
    """Trains as one of two workers, and leaves its steps in the folder."""
    torch.distributed.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=2)
    steps, _ = train_on_gpu(pickle.loads(pickled_job), GlooRanks(rank, 2))
    (folder / f"{rank}.json").write_text(json.dumps(steps))
    torch.distributed.destroy_process_group()


def assert_replayed_without_waits(steps: list[dict[str, Any]]) -> None:
    assert {step["replays"] for step in steps} == {1}
    assert {step["waits"] for step in steps if not (step["is_logged"] or step["records"])} == {0}
