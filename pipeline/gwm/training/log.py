"""Logs the events of training workers on the driver: progress, MLflow metrics, preview images and warnings."""

import math
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from statistics import median_low
from typing import Any, NamedTuple, Protocol

from gwm.common.console import Progress, inform, say
from gwm.common.errors import GwmError
from gwm.formats import ownership
from gwm.formats.checkpoints import TrainingState
from gwm.tracking.mlflow_logger import MlflowLogger
from gwm.training.phases import PhaseClock

Event = dict[str, Any]
"""A message from a worker to the driver. One of its keys tells its kind:

state      the `TrainingState`, at the start (with `begins`) and at the end
reached    the current step
values     the metrics of a step
of_head    the instance head's metrics at `step`
picture    a preview JPEG of `step`
saved      the step of the checkpoint that was written before stopping
said       a sentence for the user
phase      the current phase, with the seconds `spent` in each since the last such event

A key of COUNTS tells how much of that work is done, out of `total` or else in per cent.
"""


class Count(NamedTuple):
    """Work before or after the segmenter's steps, as its progress bar names it."""

    name: str
    unit: str


COUNTS = {
    "carried": Count("built-in model on this backbone", "frames"),
    "reduced": Count("principal components", "frames"),
    "tried": Count("trial of a random start", "steps"),
    "prepared": Count("pseudo-labels", "frames"),
    "read": Count("features of sampled frames", "frames"),
    "outlined": Count("instance labels", "frames"),
    "instances": Count("instance head", "per cent"),
}
"""The work that has a progress bar of its own, by the key of the events that report it."""
BRIEF_S = 0.05
"""A phase that took less had nothing to do, and is not listed."""
MIN_LOSS_SCALE = 0.05
"""A rise of the loss is measured against at least this value, since any rise is large beside a loss near zero."""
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
    earlier_windows = (losses[max(0, stop - LOGS_AVERAGED) : stop] for stop in range(1, len(losses)))
    lowest = min(median_low(window) for window in earlier_windows)
    tolerated_rise = (DIVERGED - 1) * max(abs(lowest), MIN_LOSS_SCALE)
    if last <= losses[0] or last - lowest <= tolerated_rise:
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


class _PhaseReport(NamedTuple):
    """A training's current phase, and the seconds that it had spent in each when it last said so."""

    name: str
    spent: Mapping[str, float]
    at_s: float


class TrainingLog:
    """Logs one training run across restarts of its workers, recording each step and each message only once."""

    def __init__(self, output: str, logger: MlflowLogger, progress: Progress):
        self.output = output
        self.logger = logger
        self.progress = progress
        self.state = TrainingState()
        self.logged_step = 0
        self._reported_fallbacks: set[str] = set()
        self.nested = ExitStack()
        """Closes the progress bar of the current count."""
        self._count: Count | None = None
        self._count_progress: Progress | None = None
        self._completed = Counter[Count]()
        self.phases = PhaseClock(self.take)
        """The driver's own phases."""
        self._phase = _PhaseReport("start", {}, time.monotonic())
        self._history: list[dict[str, float]] = []
        self._has_warned = False
        self._has_stepped = False

    def take(self, event: Event) -> None:
        """Handles one event from a worker: a state, progress, metrics, a saved checkpoint or a preview image."""
        count_key = next((key for key in COUNTS if key in event), None)
        self._start_rate_at_first_step(event)
        if "state" in event:
            self._take_state(event["state"], begins="begins" in event)
        elif count_key is not None:
            self._show_count(COUNTS[count_key], done=event[count_key], total=event.get("total", 100))
        elif "phase" in event:
            self._take_phase(event["phase"], event["spent"])
        elif "of_head" in event:
            self.logger.log_metrics(event["of_head"], step=event["step"])
        elif "said" in event:
            say(f"gwm: {event['said']}")
        elif event.get("reached", 0) > self.logged_step:
            self.progress.reach(event["reached"])
        elif "values" in event:
            self._log_step(event["values"])
        elif event.get("saved"):
            inform(f"gwm: saved a checkpoint at step {event['saved']}.")
        elif "picture" in event:
            name = f"pictures/step_{event['step']:06d}.jpg"
            ownership.write_by_product(self.output, name, event["picture"])
            self.logger.log_picture("regions", event["picture"], step=event["step"])

    def seconds(self, total_s: float) -> dict[str, float]:
        """Returns the seconds of each phase so far, which add up to those of the whole training."""
        current, reported, at_s = self._phase
        spent = {**reported, current: reported.get(current, 0.0) + time.monotonic() - at_s}
        spent = {phase: each for phase, each in spent.items() if each >= BRIEF_S and phase != "start"}
        return {"start": max(0.0, total_s - sum(spent.values())), **spent}

    def check_finished(self) -> None:
        """Raises GwmError if the workers stopped the run before its last step."""
        if self.state.stopped:
            raise GwmError(self.state.stopped)

    def _start_rate_at_first_step(self, event: Event) -> None:
        """Leaves what precedes the first step, such as the pseudo-labels, out of the estimate of the time left."""
        if not self._has_stepped and ("reached" in event or "values" in event):
            self._has_stepped = True
            self.progress.restart_rate()

    def _take_phase(self, phase: str, spent: Mapping[str, float]) -> None:
        earlier = self._phase.spent
        more = {name: earlier.get(name, 0.0) + each for name, each in spent.items()}
        self._phase = _PhaseReport(phase, {**earlier, **more}, time.monotonic())
        self.progress.advance(0, phase=phase)

    def _show_count(self, count: Count, done: int, total: int) -> None:
        """Shows the progress of the work before the segmenter's first step, or after its last."""
        if self._count_progress is None or self._count != count:
            self.nested.close()
            self._count = count
            number = self._completed[count] + 1  # or counting anew would look like a restart
            name = count.name if number == 1 else f"{count.name}, pass {number}"
            self._count_progress = self.nested.enter_context(Progress(name, unit=count.unit, total=total))
        self._count_progress.reach(done)
        # `gwm status` reads the job's own progress.
        self.progress.advance(0, phase_progress=f"{done} of {total} {count.unit}" if done < total else None)
        if done == total:
            self.nested.close()
            self._count_progress = None
            self._completed[count] += 1

    def _take_state(self, state: TrainingState, *, begins: bool) -> None:
        """Stores a worker's training state, and logs the metrics and fallback notices in it that are not logged yet."""
        self.state = state
        for values in state.history:
            self._log_step(values)
        for sentence in state.fallbacks:
            if sentence not in self._reported_fallbacks:
                say(f"gwm: {sentence}.")
                self.logger.set_tags({"gwm.fallback": sentence})
                self._reported_fallbacks.add(sentence)
        if begins and state.step:
            self.progress.restart_rate()
            inform(f"gwm: training resumes from step {state.step}.")

    def _log_step(self, values: dict[str, float]) -> None:
        """Logs a step's metrics, unless workers that resumed from a checkpoint are repeating that step."""
        step = int(values["step"])
        if step <= self.logged_step:
            return
        self.logged_step = step
        self.logger.log_metrics(values, step=step)
        self.progress.reach(step, loss=values.get("loss"))
        self._history.append(values)
        self._warn_once_of_divergence()

    def _warn_once_of_divergence(self) -> None:
        if self._has_warned:
            return
        warning = divergence_warning(self._history)
        if warning:
            say(f"gwm: warning: {warning}")
            self._has_warned = True
