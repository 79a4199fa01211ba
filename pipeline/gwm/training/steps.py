"""The resumable loop of the segmenter and both detectors on one rank: steps, logs, checkpoints, stopping in time."""

import math
import signal
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from threading import current_thread, main_thread
from typing import Any, Protocol

import numpy as np
import torch

from gwm.common.placement import WorkerPlacement
from gwm.common.torch_setup import flush_denormals, set_up_torch
from gwm.config import TrainConfig
from gwm.engine.resources import torch_device, torch_threads
from gwm.formats.checkpoints import CHECKPOINTS, Checkpoints, TrainingState, from_bytes, step_of
from gwm.io import storage
from gwm.training.log import Outbox
from gwm.training.ranks import Ranks, mean_over_ranks
from gwm_model.learning.optimisation import Scalar, as_floats

LOOK_EVERY_STEPS = 10
"""Steps between checks for a preemption notice, and on GPUs for a request to stop; each synchronises the ranks."""
SECONDS_BETWEEN_EVENTS = 2.0
"""Minimum time between progress events; one step of a large network on a CPU takes about as long."""

Metrics = Mapping[str, Scalar | float]
"""The values of one step. Those that lie on a GPU are read only when they are logged or saved."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerJob:
    """What every training worker receives. Subclasses add the network and its data."""

    config: TrainConfig
    events: Outbox

    def train(self, ranks: Ranks) -> None:
        """Runs one rank of this training."""
        raise NotImplementedError


class Trained(Protocol):
    """What `StepLoop.take_steps` trains: the loop's own network, or the instance head after it."""

    state: TrainingState
    num_steps: int

    def update(self, batch: Any, /) -> Metrics:
        """Updates the weights once; returns metrics, among them `gradient_norm`."""

    def write_checkpoint(self) -> None:
        """Saves the weights and the state."""


class StepLoop:
    """One rank of a training run. A subclass brings the network, and so is a `Trained`."""

    def __init__(self, config: TrainConfig, events: Outbox, ranks: Ranks) -> None:
        set_up_training(config.placement.train_worker)
        self.config = config
        self.events = events
        self.ranks = ranks
        self.share = ranks.share
        self.checkpoints = Checkpoints(storage.join(config.output, CHECKPOINTS))
        self.state = TrainingState()
        self.num_steps = config.num_steps
        self.notice: object = None
        """The preemption notice at the last check, if there was one."""
        self.last_event_s = 0.0
        self.must_stop = False
        self.idle_since_s = time.monotonic()
        """When this rank began to wait for its next batch."""
        self.last_bad_step: int | None = None
        self._unread: list[Metrics] = []

    def update(self, batch: Any, /) -> Metrics:
        """Updates the weights once; returns metrics, among them `gradient_norm`."""
        raise NotImplementedError

    def write_checkpoint(self) -> None:
        """Saves the weights and the state."""
        raise NotImplementedError

    def why_stopped(self, trained: Trained, /) -> str:
        """Returns the error message for a run that stopped after too many non-finite batches."""
        raise NotImplementedError

    def restore(self, network: torch.nn.Module, optimizer: torch.optim.Optimizer) -> TrainingState:
        """Restores weights and optimiser from the newest intact checkpoint; returns its state, or a fresh one."""
        checkpoint, damaged = self.ranks.newest_checkpoint(self.checkpoints)
        if checkpoint is None:
            state = TrainingState()
            outcome = "no other checkpoint is intact, so training starts at step 0"
        else:
            state = from_bytes(checkpoint.content, network, optimizer)
            outcome = f"fell back to step {state.step}"
        for name in damaged:
            state.fallbacks.append(f"the checkpoint of step {step_of(name)} ({name}) is damaged: {outcome}")
        return state

    def take_steps(self, trained: Trained, batches: Iterator[Any], after_step: Callable[[], None]) -> bool:
        """Trains to the last step, with checkpoints; False if it was asked to stop, or too many batches were bad."""
        state = trained.state
        max_bad_batches = self.config.max_bad_batches
        if trained is not self:  # both networks share one allowance
            max_bad_batches -= self.state.bad_batches
        is_mid_step = False
        try:
            for batch in batches:
                if state.step >= trained.num_steps or state.bad_batches > max_bad_batches:
                    break
                with uninterrupted():
                    is_mid_step = True
                    self.step(batch, trained)
                    is_mid_step = False
                if self.must_stop:
                    self._save_before_stopping(trained)
                    return False
                after_step()
        except KeyboardInterrupt:
            if not is_mid_step:  # during a step, the weights and the optimiser must not be saved
                self._save_before_stopping(trained)
            raise
        if state.bad_batches > max_bad_batches:
            self.state.stopped = self.why_stopped(trained)
            return False
        return True

    def _save_before_stopping(self, trained: Trained) -> None:
        """Writes a checkpoint and tells the driver, which may be waiting for it."""
        self._read_metrics(trained.state)
        trained.write_checkpoint()
        self.tell({"saved": self.state.step})

    def step(self, batch: Any, trained: Trained | None = None) -> None:
        """Trains on one batch, by default the loop's own network. On a GPU, it waits only if the step is logged."""
        trained = trained or self
        metrics = trained.update(batch)
        self._unread.append(metrics)
        state = trained.state
        state.step += 1
        is_on_gpu = any(isinstance(value, torch.Tensor) and value.is_cuda for value in metrics.values())
        if not is_on_gpu or is_due(trained, self.config.log_every_steps):
            self._read_metrics(state)
        if not is_on_gpu or state.step % LOOK_EVERY_STEPS == 0:
            self.must_stop = self.ranks.is_asked_to_stop() and state.step < trained.num_steps

    def _read_metrics(self, state: TrainingState) -> None:
        """Records the latest steps' metrics, averaged over all ranks, and counts their bad batches."""
        if not self._unread:
            return
        began_s = time.monotonic()
        steps = as_floats(*self._unread)
        self._unread.clear()
        if "step_s" in steps[-1]:  # a GPU may have had steps left to compute
            steps[-1]["step_s"] += time.monotonic() - began_s
        for step, values in enumerate(mean_over_ranks(steps, self.share), state.step - len(steps) + 1):
            state.recent.append(values)
            if not math.isfinite(values["gradient_norm"]):
                state.bad_batches += 1
                self.last_bad_step = step

    def log_if_due(self, more_values: Callable[[], dict[str, float]] = dict) -> None:
        """Reports progress, and every `log_every_steps` the mean of the recent metrics, with `more_values`."""
        state = self.state
        if time.monotonic() - self.last_event_s > SECONDS_BETWEEN_EVENTS:
            self.tell({"reached": state.step})
        if is_due(self, self.config.log_every_steps):
            values = mean_of_good(state.recent) | more_values()
            state.history.append(
                {**values, "bad_batches": float(state.bad_batches), "step": float(state.step)}
            )
            state.recent.clear()
            self.tell({"values": state.history[-1]})

    def save_if_due(self, trained: Trained) -> None:
        """Writes a checkpoint at its interval, at the last step, and after a notice of preemption."""
        if self.is_preempted(trained.state.step) or is_due(trained, self.config.checkpoint_every_steps):
            self._read_metrics(trained.state)
            trained.write_checkpoint()
        self.idle_since_s = time.monotonic()

    def is_preempted(self, step: int | None = None) -> bool:
        """Checks for a preemption notice every LOOK_EVERY_STEPS; returns whether a new one has arrived."""
        step = step or self.state.step
        if step % LOOK_EVERY_STEPS != 0:
            return False
        previous_notice = self.notice
        self.notice = self.ranks.preemption()
        return self.notice is not None and self.notice != previous_notice

    def tell(self, event: dict[str, object]) -> None:
        """Sends a progress or metrics event to the process that runs the command; only rank 0 sends anything."""
        self.last_event_s = time.monotonic()
        if self.share.rank == 0:
            self.events.put(event)


def is_due(trained: Trained, every_steps: int) -> bool:
    """Whether a training has reached a multiple of `every_steps`, or its last step."""
    return trained.state.step % every_steps == 0 or trained.state.step == trained.num_steps


@contextmanager
def uninterrupted() -> Iterator[None]:
    """Defers Ctrl-C and SIGTERM until the block ends, so that no checkpoint holds a half-applied step."""
    arrived: list[int] = []
    handlers = _interrupt_handlers()
    for number in handlers:
        signal.signal(number, lambda number, _: arrived.append(number))
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
    if arrived:
        signal.raise_signal(arrived[0])


def _interrupt_handlers() -> dict[signal.Signals, Callable[..., Any]]:
    """Returns the Python handlers of Ctrl-C and SIGTERM; none outside the main thread, which alone may replace them."""
    if current_thread() is not main_thread():
        return {}
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    return {number: handler for number, handler in handlers.items() if callable(handler)}


def set_up_training(place: WorkerPlacement) -> None:
    """Configures torch for training. Call it before any computation, as running threads keep their old settings."""
    set_up_torch(torch_threads(place), torch_device(place))
    flush_denormals()


def mean_of_good(recent: list[dict[str, float]]) -> dict[str, float]:
    """Averages each metric over the steps whose metrics are all finite; empty if there is no such step."""
    good = [values for values in recent if all(map(math.isfinite, values.values()))]
    if not good:
        return {}
    return {name: float(np.mean([values[name] for values in good])) for name in recent[0]}
