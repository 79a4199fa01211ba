"""Training on Ray by several ranks, one of which dies or loses its machine: the run ends as if nothing had happened."""

import json
import os
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from threading import Thread

import psutil
import pytest
from mlflow import MlflowClient

from gwm.commands.train import train
from gwm.common.errors import GwmError
from gwm.config import TrainConfig
from tests.helpers.few_workers import words_of

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _tracked(monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs are kept beside their output, as they are where nobody says otherwise."""
    monkeypatch.delenv("MLFLOW_TRACKING_URI")


def learned(config: TrainConfig) -> list[tuple[float, float, float]]:
    """What training computed at each logged step, without the times that it took."""
    entries = json.loads(Path(config.output, "metrics.json").read_text())
    return [(entry["step"], entry["loss"], entry["gradient_norm"]) for entry in entries]


def tracked_losses(config: TrainConfig, status: str = "FINISHED") -> list[tuple[int, float]]:
    """Steps and values of the loss in the run's MLflow store, as they were logged."""
    client = MlflowClient(f"sqlite:///{config.output}/mlflow.db")
    (run,) = client.search_runs([client.get_experiment_by_name("gwm").experiment_id])
    assert run.info.status == status
    history = client.get_metric_history(run.info.run_id, "loss")
    return sorted((metric.step, metric.value) for metric in history)


def assert_equal_results(left: TrainConfig, right: TrainConfig) -> None:
    """Bit for bit, and MLflow has each step of the first once."""
    for name in ("segmenter.safetensors", "segmenter.json"):
        assert Path(left.output, name).read_bytes() == Path(right.output, name).read_bytes()
    assert learned(left) == learned(right)
    assert tracked_losses(left) == [(step, loss) for step, loss, _ in learned(right)]


def test_a_run_goes_on_when_one_of_two_ranks_is_killed(train_config: TrainConfig, ray_local: None) -> None:
    config = replace(train_config, num_workers=2, num_steps=72, checkpoint_every_steps=12)
    together = replace(config, picture_every_steps=1000, output=train_config.output + "-together")
    struck = replace(together, output=train_config.output + "-struck")
    train(together)

    def strike() -> None:
        while not list(Path(struck.output, "training").glob("step_*")):
            time.sleep(0.05)
        processes = psutil.Process().children(recursive=True)
        [process for process in processes if "RayTrainWorker" in process.name()][-1].kill()
        killed_at.append(len(list(Path(struck.output).glob("segmenter.json"))))

    killed_at: list[int] = []
    striker = Thread(target=strike)
    striker.start()
    train(struck)
    striker.join()
    assert killed_at == [0]  # on the way, not after it
    assert_equal_results(struck, together)


def test_two_ranks_skip_the_same_bad_batches(
    train_config: TrainConfig, one_process, poisoned, ray_local: None
) -> None:
    """The bad frame is in one rank's part of the batch; they train on as one process does, and end where it would."""
    train_config = poisoned(train_config)
    alone = one_process.train(replace(train_config, output=train_config.output + "-alone"))[-1]["state"]
    bad = [int(entry["step"]) for entry in alone.history if "loss" not in entry]
    together = replace(train_config, num_workers=2, max_bad_batches=len(bad) - 1)
    with pytest.raises(
        GwmError, match=f"more than max_bad_batches={len(bad) - 1}; the last was step {bad[-1]}"
    ):
        train(together)
    assert not Path(together.output, "segmenter.json").exists()
    expected = {int(entry["step"]): entry["loss"] for entry in alone.history[: bad[-1]] if "loss" in entry}
    assert dict(tracked_losses(together, "FAILED")) == pytest.approx(expected, rel=1e-3)


MACHINE_IS_TAKEN_AWAY = """
import sys, time
from threading import Thread
import ray
from ray.cluster_utils import Cluster
from ray.core.generated.autoscaler_pb2 import DrainNodeReason
from gwm.config import TrainConfig
from gwm.common.load_config import load_config
from gwm.commands.train import train
from pathlib import Path

config = load_config(TrainConfig, None, sys.argv[1:])
cluster = Cluster(initialize_head=True, head_node_args={"num_cpus": 0})
machines = [cluster.add_node(num_cpus=1) for _ in range(2)]
ray.init(address=cluster.address, log_to_driver=False)

def worker_node():
    for actor in ray._private.state.actors().values():
        if actor["ActorClassName"] == "RayTrainWorker" and actor["State"] == "ALIVE":
            return actor["Address"]["NodeID"]

def take_away():
    while not list(Path(config.output, "pictures").glob("*.jpg")):
        time.sleep(0.05)
    node = worker_node()
    client = ray._raylet.GcsClient(address=cluster.address)
    deadline_ms = int(time.time() * 1000) + 15_000
    accepted, reason = client.drain_node(
        node, DrainNodeReason.Value("DRAIN_NODE_REASON_PREEMPTION"), "taken away", deadline_ms
    )
    assert accepted, reason
    while not list(Path(config.output, "training").glob("step_*")):
        time.sleep(0.05)
    (checkpoint,) = Path(config.output, "training").glob("step_*")
    print(checkpoint.name.partition("-")[0].removeprefix("step_"), flush=True)
    cluster.remove_node(next(machine for machine in machines if machine.node_id == node))
    while worker_node() in (None, node):
        time.sleep(0.05)
    print("moved", flush=True)

thread = Thread(target=take_away)
thread.start()
train(config)
thread.join()
"""


def test_a_run_moves_on_when_its_machine_is_taken_away(train_config: TrainConfig) -> None:
    """A cluster of three Ray nodes; the one with the worker is drained, as before a preemption, and then removed."""
    config = replace(
        train_config,
        num_steps=1000,
        checkpoint_every_steps=100_000,  # so the notice alone brings a checkpoint
        log_every_steps=10,
        picture_every_steps=20,
        output=train_config.output + "-moved",
    )
    done = subprocess.run(
        [sys.executable, "-c", MACHINE_IS_TAKEN_AWAY, *words_of(config)],
        env=os.environ
        | {"RAY_TRAIN_ENABLE_PREEMPTION_WATCHER": "1", "RAY_TRAIN_PREEMPTION_POLL_INTERVAL_S": "0.5"},
        capture_output=True,
        text=True,
        check=False,
        timeout=500,
    )
    assert done.returncode == 0, done.stderr
    step, moved = done.stdout.splitlines()[:2]
    assert 0 < int(step) < 1000
    assert moved == "moved"
    whole = replace(config, output=train_config.output)
    train(whole)
    assert_equal_results(config, whole)
