"""Pools on a simulated cluster, to which the scheduler of Ray's own autoscaler adds the machines that they ask for."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import ray
from ray.data import DataContext, ExecutionResources

from gwm.common import local_ray
from gwm.common.console import say_once
from gwm.common.errors import GwmError
from gwm.common.placement import StagePlacement
from gwm.engine import feed, pool_resizing, ray_hooks
from gwm.engine.pools import Pool
from gwm.engine.waiting import Need
from tests.helpers.simulated_cluster import SimulatedCluster, shipped_groups

ON_GPUS, ON_CPUS = StagePlacement(num_gpus=0.25), StagePlacement()
MANY = 10_000
"""A number of tasks that no cluster of these tests has workers for."""


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[SimulatedCluster]:
    monkeypatch.setattr(local_ray, "is_own", False)
    with DataContext.current(DataContext()):
        yield SimulatedCluster(monkeypatch)


@pytest.mark.parametrize(("place", "kind", "first_size"), [(ON_GPUS, "gpu", 8), (ON_CPUS, "cpu", 30)])
def test_an_idle_job_gets_no_machine_and_gives_its_workers_back(
    cluster: SimulatedCluster, place: StagePlacement, kind: str, first_size: int
) -> None:
    cluster.add(kind, 2, limit=8)
    job = cluster.start(place)
    cluster.run(30)
    assert job.num_running == first_size
    cluster.run(600)
    assert (cluster.machines(), job.num_running) == ({kind: 2}, 1)


@pytest.mark.parametrize("limit", [7, 12])
@pytest.mark.parametrize(("place", "kind", "each"), [(ON_GPUS, "gpu", 4), (ON_CPUS, "cpu", 15)])
def test_a_busy_job_reaches_any_limit_and_asks_for_nothing_once_it_is_idle(
    cluster: SimulatedCluster, place: StagePlacement, kind: str, each: int, limit: int
) -> None:
    cluster.add(kind, 1, limit=limit)
    job = cluster.start(place, num_tasks=MANY)
    cluster.run(400)
    assert (cluster.machines(), job.num_running) == ({kind: limit}, each * limit)
    job.num_tasks = 0
    cluster.run(70)
    assert (cluster.groups, job.num_running) == ([], 1)


def test_a_queue_that_waits_for_a_later_stage_keeps_no_worker(cluster: SimulatedCluster) -> None:
    cluster.add("gpu", 2, limit=8)
    job = cluster.start(ON_GPUS, num_tasks=MANY)
    job.is_held_back = True
    cluster.run(200)
    assert (cluster.machines(), job.num_running) == ({"gpu": 2}, 1)


def test_a_job_grows_only_as_far_as_its_tasks_need(cluster: SimulatedCluster) -> None:
    cluster.add("gpu", 1, limit=12)
    job = cluster.start(ON_GPUS, num_tasks=11)
    cluster.run(400)
    assert (cluster.machines(), job.num_running) == ({"gpu": 3}, 11)


def test_a_job_whose_gpus_wait_for_decoding_gets_cpu_machines_and_no_gpu(cluster: SimulatedCluster) -> None:
    cluster.add("gpu", 1, limit=8)
    cluster.add("cpu", 0, limit=24)
    cluster.start(ON_GPUS, num_tasks=1, num_to_decode=MANY)
    while cluster.total()["CPU"] < 100 and cluster.now_s < 400:
        cluster.run(10)
    assert cluster.machines()["cpu"] >= 6
    assert cluster.machines()["gpu"] == 1


@pytest.mark.parametrize(
    ("place", "limits", "machines", "num_workers"),
    [(ON_GPUS, {"gpu": 3}, 3, 12), (ON_GPUS, {"cpu": 4}, 1, 3), (ON_CPUS, {"cpu": 4}, 1, 4)],
)
def test_the_callers_limits_bound_the_pool_and_the_cluster(
    cluster: SimulatedCluster, place: StagePlacement, limits: dict[str, int], machines: int, num_workers: int
) -> None:
    DataContext.get_current().execution_options.resource_limits = ExecutionResources.for_limits(**limits)
    kind = "gpu" if place.num_gpus else "cpu"
    cluster.add(kind, 1, limit=12)
    job = cluster.start(place, num_tasks=MANY)
    cluster.run(400)
    assert (cluster.machines(), job.num_running) == ({kind: machines}, num_workers)


@pytest.mark.parametrize(
    ("held", "tasks", "num_workers"),
    [
        (0, [MANY], [16]),
        (0, [MANY] * 3, [6, 5, 5]),
        (0, [MANY, 0], [15, 1]),
        (0, [3, MANY], [3, 13]),
        (2, [MANY], [8]),
        (2, [MANY, MANY], [4, 4]),
    ],
)
def test_jobs_share_equally_what_they_need_of_the_gpus_that_another_program_leaves(
    cluster: SimulatedCluster, held: int, tasks: list[int], num_workers: list[int]
) -> None:
    cluster.add("gpu", 4, limit=4)
    cluster.held_by_others["gpu"]["GPU"] = held
    jobs = []
    for num_tasks in tasks:
        jobs.append(cluster.start(ON_GPUS, num_tasks=num_tasks))
        cluster.run(100)
    assert [(job.num_running, job.current_size()) for job in jobs] == [(size, size) for size in num_workers]


def test_a_pool_on_cpus_leaves_room_for_its_other_stages_beside_another_program(
    cluster: SimulatedCluster,
) -> None:
    cluster.add("cpu", 2, limit=2)
    cluster.held_by_others["cpu"]["CPU"] = 14
    job = cluster.start(ON_CPUS, num_tasks=MANY)
    cluster.run(100)
    assert (job.current_size(), cluster.free()["CPU"] >= 2) == (16, True)
    cluster.held_by_others["cpu"]["CPU"] = 0
    cluster.run(100)
    assert job.num_running == 30


@pytest.mark.parametrize("file", ["kuberay/cluster.yaml", "ray/aws.yaml"])
@pytest.mark.parametrize(
    ("place", "num_tasks", "num_to_decode", "num_gpu_machines"),
    [
        (ON_CPUS, MANY, 0, 0),
        (ON_CPUS, 1, MANY, 0),
        (StagePlacement(num_actors=500), MANY, 0, 0),
        (ON_GPUS, 1, MANY, 1),
        (ON_GPUS, MANY, 0, 8),
    ],
)
def test_beside_a_full_cpu_group_only_work_for_gpus_starts_gpu_machines(
    cluster: SimulatedCluster,
    file: str,
    place: StagePlacement,
    num_tasks: int,
    num_to_decode: int,
    num_gpu_machines: int,
) -> None:
    cluster.worker_groups = shipped_groups(file)
    cluster.add("cpu", cluster.worker_groups["cpu"].max_worker_nodes)
    cluster.held_by_others["cpu"]["CPU"] = cluster.total()["CPU"] - 16
    cluster.start(place, num_tasks, num_to_decode)
    cluster.run(120)
    assert cluster.groups, "it still asks for more"
    assert cluster.machines().get("gpu", 0) == num_gpu_machines


def test_jobs_without_gpus_share_the_other_machines_and_leave_a_gpu_job_its_own(
    cluster: SimulatedCluster,
) -> None:
    cluster.add("cpu", 2, limit=2)
    cluster.add("gpu", 8, limit=8)
    cluster.held_by_others["gpu"].update(CPU=32, GPU=4)
    jobs = [cluster.start(place, num_tasks=MANY) for place in (ON_CPUS, ON_CPUS, ON_GPUS)]
    cluster.run(100)
    assert [(job.num_running, job.current_size()) for job in jobs] == [(15, 15), (15, 15), (16, 16)]


@pytest.mark.parametrize(
    ("place", "need", "sizes"),
    [
        (ON_GPUS, Need("training", 1, 8, 1), (8, 4)),
        (ON_GPUS, Need("training", 2, 8, 1), (8, 0)),
        (StagePlacement(num_gpus=0.25, num_actors=8), Need("training", 1, 8, 1), (8, 4)),
        (ON_CPUS, Need("training", 1, 8, 0), (30, 22)),
    ],
)
def test_a_pool_makes_room_for_a_training_and_takes_it_back(
    cluster: SimulatedCluster, place: StagePlacement, need: Need, sizes: tuple[int, int]
) -> None:
    cluster.add("cpu", 2, limit=2)
    cluster.add("gpu", 2, limit=2)
    job = cluster.start(place, num_tasks=MANY)
    cluster.run(30)
    training = cluster.train(need)
    cluster.run(10)
    assert (training.is_running, job.current_size()) == (True, sizes[1])
    cluster.end(training)
    cluster.run(30)
    assert job.num_running == sizes[0]


def test_a_pool_frees_more_until_a_training_finds_a_whole_gpu(cluster: SimulatedCluster) -> None:
    cluster.add("gpu", 8, limit=8)
    job = cluster.start(ON_GPUS, num_tasks=MANY)
    cluster.run(30)
    # At worst, each GPU keeps a worker for as long as there are eight.
    training = cluster.train(Need("training", 1, 8, 1), has_place=lambda _: job.current_size() < 8)
    cluster.run(60)
    assert (training.is_running, job.num_running) == (True, 28)


@pytest.mark.parametrize(("num_workers", "has_place"), [(3, True), (1, False)])
def test_a_training_that_cannot_be_placed_keeps_no_gpu_idle(
    cluster: SimulatedCluster, num_workers: int, has_place: bool
) -> None:
    cluster.add("gpu", 2, limit=2)
    job = cluster.start(ON_GPUS, num_tasks=MANY)
    cluster.run(30)
    training = cluster.train(Need("training", num_workers, 8, 1), has_place=lambda _: has_place)
    cluster.run(100)
    assert (training.is_running, job.num_running) == (False, 8)


@pytest.mark.parametrize(
    ("num_machines", "stated", "sizes"),
    [
        (4, StagePlacement(num_gpus=0.25, num_actors=6), (10, 6)),
        (4, StagePlacement(num_gpus=0.25, num_actors=16), (8, 8)),
        (1, StagePlacement(num_gpus=1, num_actors=1), (0, 1)),  # as the pseudo-labels of a training
    ],
)
def test_a_pool_of_a_stated_size_gets_its_share(
    cluster: SimulatedCluster, num_machines: int, stated: StagePlacement, sizes: tuple[int, int]
) -> None:
    cluster.add("gpu", num_machines, limit=num_machines)
    first = cluster.start(ON_GPUS, num_tasks=MANY)
    cluster.run(30)
    second = cluster.start(stated)
    cluster.run(100)
    assert (first.num_running, second.num_running) == sizes


def test_a_pool_of_a_stated_size_asks_for_all_its_machines_at_once(cluster: SimulatedCluster) -> None:
    cluster.add("cpu", 1)
    job = cluster.start(StagePlacement(num_gpus=0.25, num_actors=32))
    cluster.run(60)
    assert (cluster.machines()["gpu"], job.num_running) == (8, 32)


def test_a_job_behind_a_training_names_it_and_does_not_count_as_hanging(
    cluster: SimulatedCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster.add("gpu", 2, limit=2)
    cluster.held_by_others["gpu"].update(CPU=2, GPU=1)
    DataContext.get_current().set_config("gwm_command", "gwm train into /model")
    training = cluster.train(Need("training", 1, 8, 1))
    cluster.run(10)
    job = cluster.start(ON_GPUS, num_tasks=MANY)
    cluster.run(200)
    (said,) = capsys.readouterr().err.splitlines()
    assert "In use are 8 CPU and 1 GPU by gwm train into /model (process " in said
    assert "and 2 CPU and 1 GPU by other programs. " in said
    assert (job.current_size(), cluster.starts_tasks(job), cluster.stalled_s(job)) == (0, False, 2)
    cluster.end(training)
    cluster.run(100)
    assert (job.num_running, cluster.starts_tasks(job)) == (4, True)
    assert cluster.stalled_s(job) > 80, "a job that has its workers and finishes nothing does hang"


def test_a_job_that_gets_no_machine_in_time_says_so(cluster: SimulatedCluster) -> None:
    DataContext.get_current().execution_no_progress_timeout_s = 60
    cluster.add("cpu", 0, limit=0)
    cluster.add("gpu", 1)
    cluster.start(ON_CPUS, num_tasks=MANY)
    with pytest.raises(GwmError, match="did not get room for network and its other stages within 60 s"):
        cluster.run(70)


def test_workers_that_take_minutes_to_start_are_not_taken_for_another_program(
    cluster: SimulatedCluster,
) -> None:
    cluster.add("gpu", 2, limit=2)
    cluster.start_s = 300
    job = cluster.start(ON_GPUS, num_tasks=MANY)
    cluster.run(310)
    assert job.num_running == 8


@pytest.mark.parametrize(("place", "kind", "resource"), [(ON_GPUS, "gpu", "GPU"), (ON_CPUS, "cpu", "CPU")])
def test_a_program_that_takes_the_place_of_a_pending_worker_is_named_and_waited_for(
    cluster: SimulatedCluster,
    place: StagePlacement,
    kind: str,
    resource: str,
    capsys: pytest.CaptureFixture[str],
) -> None:
    cluster.add(kind, 1, limit=1)
    job = cluster.start(place, num_tasks=MANY)
    cluster.held_by_others[kind][resource] = cluster.total()[resource]
    cluster.run(120)
    assert (job.num_running, cluster.stalled_s(job) < 10) == (0, True)
    assert "other programs" in capsys.readouterr().err
    cluster.held_by_others[kind].clear()
    cluster.run(120)
    assert job.num_running > 1


def test_a_pool_is_kept_until_its_first_task_comes(cluster: SimulatedCluster) -> None:
    cluster.add("gpu", 2, limit=8)
    job = cluster.start(ON_GPUS)
    job.num_inputs_received = 0
    cluster.run(300)
    assert (cluster.machines(), job.num_running) == ({"gpu": 2}, 8)


def test_a_job_that_was_shut_down_claims_and_asks_for_nothing_in_a_late_step(
    cluster: SimulatedCluster,
) -> None:
    cluster.add("gpu", 2, limit=2)
    ended = cluster.start(ON_GPUS, num_tasks=MANY)
    cluster.run(60)
    assert cluster.groups
    cluster.shut_down(ended)
    cluster.run(2)
    assert (cluster.groups, ended.current_size()) == ([], 0)
    following = cluster.start(ON_GPUS, num_tasks=MANY)
    cluster.run(60)
    assert following.num_running == 8


def test_tasks_are_shared_as_soon_as_the_first_of_a_large_pools_machines_has_joined(
    cluster: SimulatedCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feed, "SECONDS_BETWEEN_COUNTS", 0.0)
    inputs = feed.Feed(tmp_path, Pool.of(StagePlacement(num_gpus=0.25, num_actors=32)))

    def together(unit_s: float) -> int:
        for _ in range(feed.TASKS_WATCHED):
            inputs.note_cost(87e6, unit_s)
        return min(inputs._rooms)

    assert together(0.5) == 1
    cluster.add("gpu", 1, limit=8)
    assert (together(0.5), together(8.0)) == (feed.MOST_TOGETHER, 2)


def test_ray_has_all_private_names() -> None:
    assert ray_hooks.OF_POOLS.are_there()
    assert ray_hooks.OF_START.are_there()
    assert ray_hooks.OF_MACHINES.are_there()
    assert ray_hooks.OF_MESSAGES.are_there()


@pytest.mark.parametrize("name", ["_actor_autoscaler", "_cluster_autoscaler", "_topology"])
def test_no_hook_is_used_if_ray_lacks_one(
    name: str, cluster: SimulatedCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    say_once.cache_clear()
    executor = cluster.executor_of(ON_GPUS)
    delattr(executor, name)
    before = {**vars(executor)}
    pool_resizing._Installer().before_execution_starts(executor)
    assert (vars(executor), executor._backpressure_policies) == (before, [])
    assert f"Ray {ray.__version__} has no {name}" in capsys.readouterr().err
