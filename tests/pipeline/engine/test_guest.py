"""Commands inside Ray's own workers, and on machines that are too busy to start processes in time."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import ray
from ray.exceptions import ActorUnschedulableError

import gwm
from gwm.common import local_ray
from gwm.common.errors import GwmError
from gwm.common.placement import ClusterPlacement
from gwm.config import SegmentConfig, TrainConfig
from gwm.engine import resources, waiting
from gwm.engine.executor import Executor
from gwm.engine.failures import MAX_STARTS, unwrap
from gwm.engine.gpu_machines import MARK
from gwm.engine.resources import beside_caller, with_devices
from gwm.engine.run import uses_ray
from gwm.engine.waiting import Need
from gwm.engine.workload import Workload
from gwm.training import on_ray
from gwm.training.claim import WorkerGroup

TOO_SLOW = ActorUnschedulableError("Could not create the actor because worker startup repeatedly failed.")


def test_a_worker_computes_with_what_it_has_reserved_unless_it_names_the_cluster(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("RAY_ADDRESS", "head:6379")  # as in every pod of KubeRay
    for module in ("gwm.common.local_ray", "gwm.engine.run"):
        monkeypatch.setattr(f"{module}.reserved", lambda: {"CPU": 3.0})
    monkeypatch.setattr(resources, "usable_gpus", lambda: 1)  # Ray shows it those of others
    worker = with_devices(TrainConfig(flow="f", output="o")).placement.train_worker
    assert (worker.num_cpus, worker.num_gpus) == (3, 0)
    assert [uses_ray(Workload(), ClusterPlacement(address=each)) for each in (None, "auto")] == [False, True]
    with pytest.raises(GwmError, match="this Ray worker has reserved no GPU"):
        with_devices(SegmentConfig(images="i", output="o", device="cuda"))
    several = beside_caller(TrainConfig(flow="f", output="o", num_workers=2)).placement
    assert (several.address, several.train_worker.num_cpus) == ("auto", 1)


@pytest.mark.slow
def test_actors_that_hold_all_cpus_train_and_segment(
    ray_local: None, rendered_flow: str, tmp_path: Path
) -> None:
    class Caller:
        def run(self, output: Path) -> tuple[str, str]:
            options: Any = {"config": "conf/train_unet.yaml", "num_steps": 2, "batch_size": 2}
            trained = gwm.train(rendered_flow, output / "model", **options)
            videos = Path(rendered_flow).with_name("videos")
            masks = gwm.segment(videos, output / "masks", model=output / "model", write_files=False)
            return trained["engine"], masks["engine"]

        def reserved(self) -> dict[str, float]:
            return local_ray.reserved()

    actor_class: Any = ray.remote(Caller)
    assert ray.get(actor_class.remote().reserved.remote()) == {}, "so it runs its jobs on the cluster"
    callers = [actor_class.options(num_cpus=1).remote() for _ in range(2)]
    engines = ray.get([caller.run.remote(tmp_path / str(n)) for n, caller in enumerate(callers)], timeout=600)
    assert engines == [("one process", "one process")] * 2


SLOW_AGENTS = """
import sys, time
if any("dashboard/agent.py" in word or "runtime_env/agent/" in word for word in sys.orig_argv):
    time.sleep(40)
"""
STARTS_RAY = """
import ray
from gwm.common.placement import ClusterPlacement
from gwm.engine.ray_start import connect
connect(ClusterPlacement())
print(ray.get(ray.remote(runtime_env={"env_vars": {"A": "b"}})(lambda: "done").remote()))
"""


@pytest.mark.slow
def test_a_local_ray_waits_for_agents_that_start_slowly(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(SLOW_AGENTS)
    path = os.pathsep.join([str(tmp_path), *sys.path])
    done = subprocess.run(
        [sys.executable, "-c", STARTS_RAY],
        env=os.environ | {"PYTHONPATH": path},
        capture_output=True,
        text=True,
        check=False,
        timeout=600,
    )
    assert (done.returncode, done.stdout.split()) == (0, ["done"]), done.stderr
    assert "gwm: warning" not in done.stderr


def test_a_job_whose_workers_start_too_slowly_begins_again_with_the_units_that_are_left(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    left, failures = [1, 2, 3], [TOO_SLOW] * (MAX_STARTS - 1)

    def run_once(_: object, __: object, units: list[int], ___: object) -> Iterator[int]:
        for unit in units:
            left.remove(unit)
            yield unit
            if failures:
                raise failures.pop()

    monkeypatch.setattr(Executor, "run_once", run_once)
    assert [*Executor().run([], left.copy)] == [1, 2, 3]

    left, failures = [1, 2, 3], [TOO_SLOW]
    with pytest.raises(ActorUnschedulableError) as raised:  # of a plain list, the first would be done twice
        list(Executor().run([], left.copy()))
    assert "did not start in time" in str(unwrap(raised.value))


def test_a_training_is_started_again_a_few_times_and_only_for_slow_workers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for error, num_starts in ((TOO_SLOW, MAX_STARTS), (ZeroDivisionError(), 1)):
        monkeypatch.setattr(on_ray, "_train", start := Mock(side_effect=error))
        with pytest.raises(type(error)):
            on_ray.train_on_ray(Mock())
        assert start.call_count == num_starts


@pytest.mark.parametrize(
    ("num_cpus", "states", "said"),
    [
        (1, ["PENDING"], "gwm: waiting for machines"),
        (2, ["PENDING"], ""),  # its share names those who hold the CPUs
        (2, ["CREATED"], "gwm: waiting for the workers of training to start"),
        (2, ["REMOVED", "CREATED"], "gwm: waiting for the workers of training to start"),
    ],
)
def test_a_waiting_training_does_not_blame_others_for_the_cpus_that_it_holds(
    num_cpus: int, states: list[str], said: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def group(number: int, job_id: str, state: str) -> dict[str, Any]:
        return {f"{number:028x}{job_id}": {"bundles": {0: {"CPU": 1.0}, 1: {"CPU": 1.0}}, "state": state}}

    own_job, other_job = "01000000", "02000000"
    groups, need = group(9, own_job, "CREATED"), Need("training", 2, 1, 0)
    monkeypatch.setattr(ray.util, "placement_group_table", lambda: groups)
    monkeypatch.setattr(ray, "get_runtime_context", lambda: Mock(get_job_id=lambda: own_job))
    monkeypatch.setattr(waiting, "machines", lambda: [{"CPU": num_cpus}])
    watched = WorkerGroup(need)
    groups |= group(8, other_job, "CREATED")
    for number, state in enumerate(states):
        groups |= group(number, own_job, state)
    message = waiting._missing([need], watched.is_placed, is_late=True)
    assert message.startswith(said) if said else not message


@pytest.mark.parametrize(
    ("nodes", "said"),
    [
        ([{"CPU": 2}], "which leaves the other stages too few CPUs"),
        ([{"CPU": 8, "GPU": 1, MARK: 1}], "room for 0 outside its machines with the label gwm/machine=gpu"),
    ],
)
def test_a_pool_says_why_the_machines_that_are_there_do_not_suffice(
    nodes: list[dict[str, float]], said: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waiting, "machines", lambda: nodes)
    needs = [Need("load_chunk", 1, 0.5, 0, is_lasting=False), Need("segment_images", 1, 2, 0)]
    assert said in waiting._missing(needs, lambda: True, is_late=False)


def test_a_training_starts_no_actor_that_outlives_its_driver() -> None:
    def callbacks(kind: Any) -> set[str]:
        return {type(each).__name__ for each in kind(lambda: None)._create_default_callbacks()}

    assert callbacks(on_ray.TorchTrainer) - callbacks(on_ray._Trainer) == {"PlacementGroupCleanerCallback"}
