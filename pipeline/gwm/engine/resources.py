"""Decides, when a command starts, which CPUs and GPUs the workers of each stage get."""

import logging
import math
import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from typing import TYPE_CHECKING, Any, Literal, TypeVar

import joblib

from gwm.common import local_ray
from gwm.common.console import say_once
from gwm.common.errors import GwmError, as_gwm_error
from gwm.common.local_ray import is_one_machine
from gwm.common.placement import (
    ClusterPlacement,
    StagePlacement,
    TaskPlacement,
    TrainPlacement,
    WorkerPlacement,
)
from gwm.common.torch_setup import advice_without_gpu, has_driver, usable_gpus
from gwm.config import Device, SegmentConfig, TrainConfig
from gwm.engine import gpu_machines
from gwm_model.config import RAFT_VARIABLE

if TYPE_CHECKING:
    from gwm_model.flow.raft_weights import RaftName

T = TypeVar("T")
Machines = Sequence[Mapping[str, float]]
"""The `CPU` and `GPU` counts of each machine, as Ray reports them."""
Config = TypeVar("Config")
"""A command's config, whose `placement` has one stage with a network."""

MAX_TRAINING_CPUS = 8
"""The most CPUs that each training worker gets by default."""
TRAINING_SHARE = 1 / 2
"""The share of a cluster's CPUs that a training takes at most by default. It cannot shrink for jobs that come later."""
MAX_CPUS_BESIDE_A_GPU = 4
"""The most CPUs for a GPU worker's decoding and encoding threads; it never gets more than half of the machine's.
A `segment_images` worker gets one, because other stages decode and encode for it."""
WORKERS_OF_A_GPU = {"estimate_flow": 2, "see_photographs": 4, "segment_images": 4, "score_sequence": 4}
"""The most workers that share a GPU, by stage: while one uses its CPUs, another uses the GPU. Flow takes a third as
long to encode as to compute. Measured on a CPU, a worker's tensors take 1 GB for masks and 2 GB for flow."""
CPUS_OF_A_WORKER = 2
"""The fewest CPUs that must be available for each worker if several share a GPU; for masks, one is enough."""


def with_devices(config: Config) -> Config:
    """Returns the config with CPUs and GPUs chosen for the neural network's workers, unless the user set them.

    On a cluster that has no suitable machine yet, it waits for the first one. Raises GwmError if this machine is the
    only one, and can never hold the workers.
    """
    command: Any = config
    name, place = network_stage(command)
    if isinstance(config, TrainConfig):
        _refuse_shared_gpus(config.num_workers, place)
    at = ClusterPlacement(address=command.placement.address)
    machines, is_alone = machines_at(at), is_one_machine(at)
    if not is_alone and place.num_gpus is None:
        machines = _with_first_machine(machines, command.device, command.placement)
    num_gpus = _gpus_for_each(place.num_gpus, command.device, machines, is_alone=is_alone)
    only_predicts = isinstance(config, SegmentConfig)
    if num_gpus and isinstance(place, StagePlacement) and place.num_gpus is place.num_actors is None:
        each_needs = place.num_cpus or (1 if only_predicts else CPUS_OF_A_WORKER)
        num_gpus /= _workers_of_a_gpu(WORKERS_OF_A_GPU[name], each_needs, machines)
    num_cpus = place.num_cpus
    if num_cpus is None and isinstance(config, TrainConfig):
        num_cpus = _cpus_for_training(config.num_workers, num_gpus, machines, is_alone=is_alone)
    elif num_cpus is None:
        num_cpus = _cpus_beside_gpus(num_gpus, machines) if num_gpus and not only_predicts else 1.0
    place = replace(place, num_cpus=num_cpus, num_gpus=num_gpus)
    if is_alone and isinstance(place, StagePlacement):
        _refuse_to_fill(place, machines)
    if is_alone and isinstance(config, TrainConfig):
        _refuse_too_many(config.num_workers, place, machines)
    result: Config = replace(command, placement=replace(command.placement, **{name: place}))
    return result


def beside_caller(config: TrainConfig) -> TrainConfig:
    """Places several training workers on the cluster, if the caller is a Ray worker that has reserved a part of it.

    They get one CPU each unless more are stated, because the caller and its like hold a part of each machine.
    """
    if config.num_workers == 1 or not local_ray.reserved():
        return config
    worker = config.placement.train_worker
    worker = replace(worker, num_cpus=worker.num_cpus or 1.0)
    address = config.placement.address or "auto"
    return replace(config, placement=replace(config.placement, address=address, train_worker=worker))


def say_device(config: Any) -> None:
    """Logs which devices a resolved config computes on; only once, because the demo runs several commands."""
    _, place = network_stage(config)
    if place.num_gpus is None:
        return  # it was not placed, for it needs no network
    at = ClusterPlacement(address=config.placement.address)
    machines = machines_at(at)
    resource = "GPU" if place.num_gpus else "CPU"
    number = _sum(gpu_machines.selected(machines, with_gpu_machines=bool(place.num_gpus)), resource)
    has_gpus = _sum(machines, "GPU") > 0
    hint = " (device=cpu uses the CPUs)" if place.num_gpus else ""
    if not has_gpus:
        hint = "; no GPU was found (device=cuda requires one)"
        if is_one_machine(at) and has_driver():
            hint = f"; this machine has a GPU driver, but no GPU was found: {advice_without_gpu()}"
    if local_ray.reserved() and is_one_machine(at):
        hint = ", as this Ray worker has reserved (placement.address=auto uses the cluster)"
    if not number:
        say_once(f"gwm: computing on {resource}s, once the Ray cluster has any.", logging.INFO)
        return
    say_once(f"gwm: computing on {number:g} {resource}{'' if number == 1 else 's'}{hint}.", logging.INFO)


def num_cpus_at(at: ClusterPlacement) -> float:
    """Returns the total number of CPUs on the machines that a command computes on."""
    return _sum(machines_at(at), "CPU")


def flow_network(on_gpu: bool) -> "RaftName":
    """Chooses the RAFT variant for flow that a user waits for: large on a GPU, small (3 times as fast) on CPUs.

    If GWM_RAFT_WEIGHTS is set, returns the variant of those weights, or raises GwmError if they fit neither.
    """
    weights = os.environ.get(RAFT_VARIABLE)
    if not weights:
        return "raft_large" if on_gpu else "raft_small"
    from gwm_model.flow.raft_weights import network_of
    from gwm_model.networks.weights import WeightsError  # torchvision takes seconds to import

    with as_gwm_error(WeightsError, RAFT_VARIABLE):
        return network_of(weights)


def network_stage(config: Any) -> tuple[str, WorkerPlacement]:
    """Returns the name of the stage that runs a command's neural network, and the CPUs and GPUs of its workers."""
    stages = {field.name: getattr(config.placement, field.name) for field in fields(config.placement)}
    return next((name, place) for name, place in stages.items() if isinstance(place, WorkerPlacement))


def machines_at(at: ClusterPlacement) -> Machines:
    """Returns the resources of this machine if it is the only one; otherwise joins the cluster and lists its nodes."""
    if is_one_machine(at) and (held := local_ray.reserved()):
        return [{"CPU": max(1, int(held.get("CPU", 0))), "GPU": usable_gpus() if "GPU" in held else 0}]
    if is_one_machine(at):
        return [{"CPU": joblib.cpu_count(), "GPU": usable_gpus()}]
    from gwm.engine import ray_start

    ray_start.connect(at)
    return ray_start.machines()


def _with_first_machine(machines: Machines, device: Device, placement: object) -> Machines:
    """Returns a cluster's machines, after waiting for one of the kind that `device` asks for."""
    has_cpus = _sum(gpu_machines.selected(machines, with_gpu_machines=False), "CPU") > 0
    if (device != "cpu" and _sum(machines, "GPU")) or (device != "cuda" and has_cpus):
        return machines
    if device == "cpu" and not isinstance(placement, TrainPlacement):
        return (
            machines  # a pool grows as they join, but a training's workers keep the size that they begin with
        )
    from gwm.engine import ray_start, waiting

    default_s = ClusterPlacement().no_progress_timeout_s
    waiting.wait_for_first_machine(device, getattr(placement, "no_progress_timeout_s", default_s))
    return ray_start.machines()


def _gpus_for_each(stated: float | None, device: Device, machines: Machines, *, is_alone: bool) -> float:
    """Returns the GPUs of each worker before any sharing: as stated, or else one if `device` and the machines allow.

    Raises GwmError if a GPU is requested, but this machine is the only one and has none.
    """
    are_there = _sum(machines, "GPU") > 0
    wanted = float(device == "cuda" or (device == "auto" and are_there)) if stated is None else stated
    if wanted and not are_there and is_alone:
        asked = "device=cuda" if stated is None else f"num_gpus={stated:g}"
        if {*local_ray.reserved()} == {"CPU"}:
            raise GwmError(
                f"{asked}, but this Ray worker has reserved no GPU: give it one, or use the cluster with "
                "placement.address=auto."
            )
        import torch  # takes seconds, and a command with nothing to do needs none

        advice = f": {advice_without_gpu()}" if has_driver() else ""
        raise GwmError(f"{asked}, but torch {torch.__version__} finds no GPU on this machine{advice}.")
    return wanted


def _sum(machines: Machines, resource: str) -> float:
    return sum(machine.get(resource, 0) for machine in machines)


def _workers_of_a_gpu(at_most: int, cpus_of_each: float, machines: Machines) -> int:
    """Returns how many workers share a GPU, within half of its CPUs: 1, 2 or 4, whose shares Ray counts exactly."""
    room = _cpus_of_each_gpu(machines) / 2 / cpus_of_each
    return next(count for count in (4, 2, 1) if count <= min(at_most, max(1, room)))


def _cpus_beside_gpus(num_gpus: float, machines: Machines) -> float:
    """Returns the number of CPUs for a worker that has `num_gpus` GPUs, which may be a fraction."""
    half = int(num_gpus * _cpus_of_each_gpu(machines) / 2)
    return float(max(1, min(MAX_CPUS_BESIDE_A_GPU, half)))


def _cpus_of_each_gpu(machines: Machines) -> float:
    """Returns the number of CPUs per GPU on the machine where that ratio is lowest."""
    return min(
        (machine.get("CPU", 0) / machine["GPU"] for machine in machines if machine.get("GPU")), default=0
    )


def _cpus_for_training(num_workers: int, num_gpus: float, machines: Machines, *, is_alone: bool) -> float:
    """Returns the most CPUs per training worker, up to MAX_TRAINING_CPUS, with which all workers fit the machines."""
    machines = gpu_machines.selected(machines, with_gpu_machines=bool(num_gpus))
    most = MAX_TRAINING_CPUS
    if not is_alone:
        # The CPUs of a GPU machine serve only the jobs that have its GPUs.
        of_its_gpus = num_gpus * _cpus_of_each_gpu([each for each in machines if gpu_machines.MARK in each])
        most = min(most, int(max(of_its_gpus, TRAINING_SHARE * _sum(machines, "CPU") / num_workers)))

    def room(num_cpus: int) -> float:
        by_cpus = [machine.get("CPU", 0) // num_cpus for machine in machines]
        by_gpus = [machine.get("GPU", 0) // num_gpus if num_gpus else num_workers for machine in machines]
        return sum(map(min, by_cpus, by_gpus))

    return float(next((count for count in range(most, 1, -1) if room(count) >= num_workers), 1))


def _refuse_to_fill(place: StagePlacement, machines: Machines) -> None:
    """Raises GwmError if a stage's workers reserve all CPUs, so that they would wait for other stages for ever."""
    total, taken = _sum(machines, "CPU"), (place.num_actors or 0) * (place.num_cpus or 0)
    if taken and total - taken < 1:
        raise GwmError(
            f"The actors of one stage reserve {taken:g} of this machine's {total:g} CPUs, and 1 must stay free for the "
            "stages around it: lower that stage's num_actors or num_cpus in placement."
        )


def _refuse_shared_gpus(num_workers: int, place: WorkerPlacement) -> None:
    """Raises GwmError if Ray could put two training workers on one GPU."""
    if num_workers > 1 and 0 < (place.num_gpus or 0) <= 1 / 2:
        raise GwmError(
            f"Training workers cannot share a GPU, because NCCL refuses that: with num_workers={num_workers}, give "
            "placement.train_worker.num_gpus=1."
        )


def _refuse_too_many(num_workers: int, place: WorkerPlacement, machines: Machines) -> None:
    """Raises GwmError if Ray could never start all training workers together. A single worker needs no Ray."""
    for name, each in (
        (("GPU", math.ceil(place.num_gpus or 0)), ("CPU", cpus_of(place))) if num_workers > 1 else ()
    ):
        if num_workers * each > (total := _sum(machines, name)):
            raise GwmError(
                f"num_workers={num_workers} needs {num_workers * each:g} {name}s, and this machine has {total:g}: give "
                f"num_workers={max(1, int(total / each))}, or train on a cluster."
            )


def fitted_to_machine(stages: Sequence[tuple[T, Any]]) -> Sequence[tuple[T, Any]]:
    """Returns the stages with their worker counts and resources cut to fit this machine, if gwm started Ray."""
    if not local_ray.is_own:
        return stages
    (machine,), fitted = machines_at(ClusterPlacement()), [place for _, place in stages]
    free = machine["CPU"]
    for number, place in enumerate(fitted):
        if isinstance(place, StagePlacement) and place.num_gpus and machine["GPU"]:
            num_gpus = min(place.num_gpus, machine["GPU"])
            count = min(place.num_actors or sys.maxsize, int(machine["GPU"] / num_gpus))
            num_cpus = min(cpus_of(place), max(0.0, free - 1) / count)
            fitted[number] = replace(
                place, num_gpus=num_gpus, num_cpus=num_cpus, num_actors=place.num_actors and count
            )
            free -= count * num_cpus
        elif isinstance(place, StagePlacement):
            free = free - place.num_actors * cpus_of(place) if place.num_actors else max(1.0, free // 8)
    for number, place in enumerate(fitted):
        if isinstance(place, TaskPlacement):
            fitted[number] = replace(place, num_cpus=min(place.num_cpus, max(1.0, free)))
    if fitted != [place for _, place in stages]:
        say_once("gwm: placement asks for more CPUs or GPUs than this machine has, so the workers get fewer.")
    return [(stage, place) for (stage, _), place in zip(stages, fitted, strict=True)]


def torch_device(place: WorkerPlacement) -> Literal["cuda", "cpu"]:
    """Returns a stage's device: `cuda` if a GPU is reserved for it, or else `cpu`."""
    return "cuda" if place.num_gpus else "cpu"


def torch_threads(place: TaskPlacement | WorkerPlacement) -> int:
    """Returns a worker's number of torch threads: its reserved CPUs, so that workers do not compete for cores."""
    return max(1, int(cpus_of(place)))


def cpus_of(place: TaskPlacement | WorkerPlacement) -> float:
    """CPUs reserved for a worker."""
    return 1.0 if place.num_cpus is None else place.num_cpus
