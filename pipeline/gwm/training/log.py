"""Logs the events of training workers on the driver: progress, MLflow metrics, preview images and warnings."""

import math
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from statistics import median_low
from typing import Any, Protocol

from gwm.common.console import Progress, inform, say
from gwm.common.errors import GwmError
from gwm.formats import ownership
from gwm.formats.checkpoints import TrainingState
from gwm.tracking.mlflow_logger import MlflowLogger

Event = dict[str, Any]
PHASES = {
    "reduced": ("principal components", "frames"),
    "prepared": ("pseudo-labels", "frames"),
    "outlined": ("instance labels", "frames"),
    "instances": ("instance head", "per cent"),
}
"""The events that report the work around the segmenter's steps, with its name and unit."""
LEAST_LOSS = 0.05
LOGS_AVERAGED = 3
"""The loss is smoothed by the median of this many logged values."""
DIVERGED = 2.0
"""The loss has diverged if it ends at this many times its lowest value, and above its first one."""


def divergence_warning(history: Sequence[Mapping[str, float]]) -> str:
    """Returns a warning if the logged loss has risen far and stayed high; otherwise an empty string."""
    losses = [values.get("loss", math.inf) for values in history]
    if len(losses) < 2:
        return ""
    last = median_low(losses[1:][-LOGS_AVERAGED:])
    lowest = min(median_low(losses[max(0, stop - LOGS_AVERAGED) : stop]) for stop in range(1, len(losses)))
    if last <= losses[0] or last - lowest <= (DIVERGED - 1) * max(abs(lowest), LEAST_LOSS):
        return ""
    return (
        f"The loss has diverged: it rose from {lowest:.3g} to {last:.3g} by step {history[-1]['step']:.0f}. Train into "
        "another output with a lower optimizer.learning_rate of gwm train."
    )


class Outbox(Protocol):
    """The channel through which a training worker sends events to the driver."""

    def put(self, event: Event) -> None:
        """Sends one event to the driver."""
        ...


class Listener:
    """An `Outbox` for training without Ray: it passes each event straight to a callback."""

    def __init__(self, hear: Callable[[Event], None]) -> None:
        self.put = hear


class TrainingLog:
    """Logs one training run across restarts of its workers, recording each step and each message only once."""

    def __init__(self, output: str, logger: MlflowLogger, progress: Progress):
        self.output = output
        self.logger = logger
        self.progress = progress
        self.state = TrainingState()
        self.logged_step = 0
        self.said: set[str] = set()
        self.nested = ExitStack()
        self._phase: tuple[str, Progress] | None = None
        self._history, self._has_warned = list[dict[str, float]](), False

    def take(self, event: Event) -> None:
        """Handles one event from a worker: a state, progress, metrics, a saved checkpoint or a preview image."""
        if "state" in event:
            self._follow(event["state"])
            if event.get("begins") and self.state.step:
                inform(f"gwm: training resumes from step {self.state.step}.")
        elif phase := next(filter(event.__contains__, PHASES), None):
            self._show_phase(*PHASES[phase], event[phase], event.get("total", 100))
        elif "of_head" in event:
            self.logger.log_metrics(event["of_head"], step=event["step"])
        elif "said" in event:
            say(f"gwm: {event['said']}")
        elif event.get("reached", 0) > self.logged_step:
            self.progress.reach(event["reached"])
        elif "values" in event:
            self._log(event["values"])
        elif event.get("saved"):
            inform(f"gwm: saved a checkpoint at step {event['saved']}.")
        elif "picture" in event:
            name = f"pictures/step_{event['step']:06d}.jpg"
            ownership.write_by_product(self.output, name, event["picture"])
            self.logger.log_picture("regions", event["picture"], step=event["step"])

    def check_finished(self) -> None:
        """Raises GwmError if the workers stopped the run before its last step."""
        if self.state.stopped:
            raise GwmError(self.state.stopped)

    def _show_phase(self, name: str, unit: str, done: int, total: int) -> None:
        """Shows the progress of the work before the segmenter's first step, or after its last."""
        if self._phase is None or self._phase[0] != name:
            self.nested.close()
            self._phase = name, self.nested.enter_context(Progress(name, unit=unit, total=total))
        self._phase[1].reach(done)
        key = re.sub(r"\W", "_", name)
        self.progress.advance(0, **{key: done, f"{key}_total": total})  # `gwm status` reads progress.json
        if done == total:
            self.nested.close()
            self._phase = None

    def _follow(self, state: TrainingState) -> None:
        """Stores a worker's training state, and logs the metrics and fallback notices in it that are not logged yet."""
        self.state = state
        for values in state.history:
            self._log(values)
        for sentence in state.fallbacks:
            if sentence not in self.said:
                say(f"gwm: {sentence}.")
                self.logger.set_tags({"gwm.fallback": sentence})
                self.said.add(sentence)

    def _log(self, values: dict[str, float]) -> None:
        """Logs a step's metrics, unless workers that resumed from a checkpoint are repeating that step."""
        step = int(values["step"])
        if step > self.logged_step:
            self.logged_step = step
            self.logger.log_metrics(values, step=step)
            self.progress.reach(step, loss=values.get("loss"))
            self._history.append(values)
            if not self._has_warned and (warning := divergence_warning(self._history)):
                say(f"gwm: warning: {warning}")
                self._has_warned = True
