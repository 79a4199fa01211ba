"""Training on several workers or on a cluster: data-parallel on Ray Train."""

import time
from collections.abc import Iterator
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import replace
from functools import partial
from io import FileIO
from itertools import count
from threading import Event as Flag
from threading import Thread
from typing import Any

import ray
import ray.train
from ray import cloudpickle
from ray.exceptions import RayActorError
from ray.train import FailureConfig, RunConfig, ScalingConfig
from ray.train.collective import broadcast_from_rank_zero
from ray.train.torch import TorchTrainer
from ray.util.queue import Queue
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from gwm.engine import ray_hooks
from gwm.engine.failures import MAX_TRAIN_FAILURES, starts_again
from gwm.engine.gpu_use import report_from_worker
from gwm.engine.waiting import Need, saying_what_is_missing
from gwm.formats.checkpoints import CHECKPOINTS
from gwm.io.arrow import arrow_filesystem
from gwm.training.batches import Share
from gwm.training.claim import WorkerGroup, claiming
from gwm.training.log import Event
from gwm.training.ranks import Ranks
from gwm.training.sample_cache import shared_by_machine
from gwm.training.steps import WorkerJob

SECONDS_BETWEEN_LOOKS = 0.5
"""How often the queues between the driver and the workers are polled."""
SECONDS_TO_SAVE = 25.0
"""How long an interrupted driver waits for a checkpoint; Kubernetes and spot machines allow 30 s or more."""
STEP_EVENTS = ("reached", "values", "instances")
"""The events which show that the workers have begun their steps, and so have something to save."""


class ClusterMailbox:
    """A queue of events from workers to the driver. It lives on the driver's machine, so a lost worker loses none.

    Events are pickled to bytes, so that the queue's actor need not import their classes, and with them torch.
    """

    def __init__(self) -> None:
        on_driver = NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), soft=False)
        self._queue = Queue(actor_options={"num_cpus": 0, "scheduling_strategy": on_driver})
        self._stop_requests = Queue(actor_options={"num_cpus": 0, "scheduling_strategy": on_driver})

    def ask_to_stop(self) -> None:
        """Asks the ranks to write a checkpoint and stop. Called on the driver."""
        self._stop_requests.put(True)

    def wait_for_request(self, is_asked: Flag) -> None:
        """Blocks a thread of rank 0 until the driver asks the ranks to stop, and then sets `is_asked`."""
        with suppress(Exception):  # the queue ends with the job
            while self._stop_requests.empty():
                time.sleep(SECONDS_BETWEEN_LOOKS)
            is_asked.set()

    def put(self, event: Event) -> None:
        """Sends one event to the driver."""
        self._queue.put(cloudpickle.dumps(event))  # type: ignore[no-untyped-call]

    def take(self) -> list[Event]:
        """Returns all events since the last call, oldest first."""
        return [cloudpickle.loads(event) for event in self._queue.get_nowait_batch(self._queue.qsize())]


class RayRanks(Ranks):
    """A rank's interface to the other ranks of a Ray Train run."""

    def __init__(self, mailbox: object = None) -> None:
        context = ray.train.get_context()
        self.share = Share(rank=context.get_world_rank(), world_size=context.get_world_size())
        self._is_asked = Flag()
        if isinstance(mailbox, ClusterMailbox) and self.share.rank == 0:
            Thread(target=mailbox.wait_for_request, args=[self._is_asked], daemon=True).start()

    def is_asked_to_stop(self) -> bool:
        """Returns whether the driver was interrupted, which only rank 0 is told; every rank must call this."""
        return self.broadcast("stop" if self._is_asked.is_set() else None) is not None

    def broadcast(self, name: str | None) -> str | None:
        """Returns rank 0's value of `name`; every rank must call this."""
        return broadcast_from_rank_zero(name) if self.share.world_size > 1 else name

    def cache_file(self, own: FileIO) -> FileIO:
        """Returns the sample cache's file, which all ranks on one machine share."""
        if self.share.world_size == 1:
            return own
        return shared_by_machine(own, ray.train.get_context().get_node_rank())

    def preemption(self) -> object:
        """Returns the latest preemption notice for a machine of this run, if there is one."""
        return ray.train.get_preemption_info()


def train_rank(job: "WorkerJob | ray.ObjectRef[WorkerJob]") -> None:
    """Trains one rank. The index and the initial segmenter come through Ray's object store, once for each machine."""
    fetched = job if isinstance(job, WorkerJob) else ray.get(job)
    fetched.events.put({"placed": ray.util.get_current_placement_group()})
    report_from_worker()
    fetched.train(RayRanks(fetched.events))


def train_on_ray(job: WorkerJob) -> None:
    """Runs the workers' loops on Ray, and passes their events on. An interrupt first lets them write a checkpoint."""
    for num_starts in count(1):
        try:
            _train(job)
        except Exception as error:
            if not starts_again(error, num_starts):
                raise
        else:
            return


def _need(job: WorkerJob) -> Need:
    worker = job.config.placement.train_worker
    return Need("training", job.config.num_workers, worker.num_cpus or 1.0, worker.num_gpus or 0.0)


def _train(job: WorkerJob) -> None:
    """Starts the workers, which go on from the last checkpoint, and passes their events on until they end."""
    group = WorkerGroup(_need(job))
    with claiming(group), saying_what_is_missing(lambda: [group.need], group.is_placed) as has_begun:
        _run_workers(job, has_begun)


def _run_workers(job: WorkerJob, has_begun: Flag) -> None:
    mailbox = ClusterMailbox()
    fit = in_background(trainer(replace(job, events=mailbox)))
    placement_group, is_stepping = None, False
    try:
        for event in poll_events(mailbox, fit):
            has_begun.set()
            placement_group = event.get("placed", placement_group)
            if any(kind in event for kind in STEP_EVENTS):
                is_stepping = True
            job.events.put(event)
    except RayActorError:  # Ray Train's controller has died, and its group would last as long as this process
        if placement_group is not None:
            ray.util.remove_placement_group(placement_group)
        raise
    except KeyboardInterrupt:
        with suppress(Exception):  # the same signal may have ended Ray
            mailbox.ask_to_stop()
            saved = _wait_for_checkpoint(mailbox, fit) if is_stepping else None
            if saved is not None:
                job.events.put(saved)
        raise


def _wait_for_checkpoint(mailbox: ClusterMailbox, fit: Future[None]) -> Event | None:
    """Returns the event that reports a saved checkpoint; None if the training or SECONDS_TO_SAVE end first."""
    deadline_s = time.monotonic() + SECONDS_TO_SAVE
    while time.monotonic() < deadline_s and not fit.done():
        for event in mailbox.take():
            if "saved" in event:
                return event
        time.sleep(SECONDS_BETWEEN_LOOKS / 5)
    return None


class _Trainer(TorchTrainer):
    """A trainer without Ray Train's `PlacementGroupCleaner`.

    That actor is detached, and on a cluster without a dashboard it outlives a killed driver for ever. Ray removes the
    placement group of a killed driver without it.
    """

    def _create_default_callbacks(self) -> list[Any]:
        callbacks = super()._create_default_callbacks()  # type: ignore[misc]  # typed as Ray Train 1
        return [each for each in callbacks if type(each).__name__ != "PlacementGroupCleanerCallback"]


def trainer(job: WorkerJob) -> TorchTrainer:
    """Returns a Ray trainer for a job, which restarts the ranks when one dies or its machine is preempted.

    Workers manage their own checkpoints: Ray rewrites its checkpoint list in place, and a truncated list would block
    every rerun.
    """
    config = job.config
    need = _need(job)
    filesystem, path = arrow_filesystem(config.output)
    kind = _Trainer if ray_hooks.OF_TRAININGS.are_there() else TorchTrainer
    return kind(
        partial(train_rank, ray.put(job)),
        scaling_config=ScalingConfig(
            num_workers=config.num_workers,
            use_gpu=bool(need.num_gpus),
            resources_per_worker=need.of_each(),
            label_selector=need.label_selector() or None,  # type: ignore[call-arg]  # typed as Ray Train 1
        ),
        run_config=RunConfig(
            name=CHECKPOINTS,
            storage_path=path,
            storage_filesystem=filesystem,
            failure_config=FailureConfig(max_failures=MAX_TRAIN_FAILURES),
        ),
    )


def in_background(training: TorchTrainer) -> Future[None]:
    """Starts training in a thread that an interrupted command does not wait for."""
    ended: Future[None] = Future()

    def fit() -> None:
        try:
            training.fit()
        except BaseException as error:
            ended.set_exception(error)
        else:
            ended.set_result(None)

    Thread(target=fit, daemon=True).start()
    return ended


def poll_events(events: ClusterMailbox, fit: Future[None]) -> Iterator[Event]:
    """Yields the workers' events until training ends; re-raises the training's exception, if any."""
    while not fit.done():
        wait([fit], timeout=SECONDS_BETWEEN_LOOKS)
        yield from events.take()
    yield from events.take()  # training may have ended while the driver handled the last events
    fit.result()
