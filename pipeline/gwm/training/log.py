"""Logs the events of training workers on the driver: progress, MLflow metrics, pictures and warnings."""

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from statistics import median_low
from typing import Any, Protocol

from gwm.common.console import Progress, inform, say
from gwm.common.errors import GwmError
from gwm.formats.checkpoints import TrainingState
from gwm.io import storage
from gwm.tracking.mlflow_logger import MlflowLogger

Event = dict[str, Any]
LEAST_LOSS = 0.05
LOGS_AVERAGED, DIVERGED = 3, 2.0
"""A loss has diverged if the median of its last logged values is this many times its lowest, and above the first."""


def divergence_warning(history: Sequence[Mapping[str, float]]) -> str:
    """A warning if the loss of these logged values has risen far and stayed there; else empty."""
    losses = [values.get("loss", math.inf) for values in history]
    if len(losses) < 2:
        return ""
    last = median_low(losses[1:][-LOGS_AVERAGED:])
    lowest = min(median_low(losses[max(0, stop - LOGS_AVERAGED) : stop]) for stop in range(1, len(losses)))
    if last <= losses[0] or last - lowest <= (DIVERGED - 1) * max(abs(lowest), LEAST_LOSS):
        return ""
    return (
        f"The loss has diverged: it rose from {lowest:.3g} to {last:.3g} by step {history[-1]['step']:.0f}. Train into "
        "another output with a lower optimizer.learning_rate."
    )


class Outbox(Protocol):
    """Where a training worker puts its news."""

    def put(self, event: Event) -> None:
        """Adds one event."""
        ...


class Listener:
    """Hears each event at once, in the process that makes it."""

    def __init__(self, hear: Callable[[Event], None]) -> None:
        self.put = hear


class TrainingLog:
    """Follows one run through restarts of its workers: each step and each sentence is recorded once."""

    def __init__(self, output: str, logger: MlflowLogger, progress: Progress):
        self.output = output
        self.logger = logger
        self.progress = progress
        self.state = TrainingState()
        self.logged_step = 0
        self.said: set[str] = set()
        self.nested = ExitStack()
        self._frames: Progress | None = None
        self._history, self._has_warned = list[dict[str, float]](), False

    def take(self, event: Event) -> None:
        """Records one event."""
        if "state" in event:
            self._follow(event["state"])
            if event.get("begins") and self.state.step:
                inform(f"gwm: training resumes from step {self.state.step}.")
        elif "prepared" in event:
            self._prepare(event["prepared"], event["total"])
        elif "reached" in event:
            if event["reached"] > self.logged_step:
                self.progress.reach(event["reached"])
        elif "values" in event:
            self._log(event["values"])
        elif event.get("saved"):
            inform(f"gwm: saved a checkpoint at step {event['saved']}.")
        elif "picture" in event:
            name = f"pictures/step_{event['step']:06d}.jpg"
            storage.write_bytes(storage.join(self.output, name), event["picture"])
            self.logger.log_picture("regions", event["picture"], step=event["step"])

    def check_finished(self) -> None:
        """GwmError where the workers ended the run before its last step."""
        if self.state.stopped:
            raise GwmError(self.state.stopped)

    def _prepare(self, done: int, total: int) -> None:
        """Before the first step, frames get their features and pseudo-labels."""
        self._frames = self._frames or self.nested.enter_context(
            Progress("pseudo-labels", unit="frames", total=total)
        )
        self._frames.reach(done)
        if done == total:
            self.nested.close()
            self._frames = None

    def _follow(self, state: TrainingState) -> None:
        """A state arrives when workers start and when they end; its history holds what a killed driver lost."""
        self.state = state
        for values in state.history:
            self._log(values)
        for sentence in state.fallbacks:
            if sentence not in self.said:
                say(f"gwm: {sentence}.")
                self.logger.set_tags({"gwm.fallback": sentence})
                self.said.add(sentence)

    def _log(self, values: dict[str, float]) -> None:
        """Workers that start again from a checkpoint repeat the steps after it."""
        step = int(values["step"])
        if step > self.logged_step:
            self.logged_step = step
            self.logger.log_metrics(values, step=step)
            self.progress.reach(step, loss=values.get("loss"))
            self._history.append(values)
            if not self._has_warned and (warning := divergence_warning(self._history)):
                say(f"gwm: warning: {warning}")
                self._has_warned = True
