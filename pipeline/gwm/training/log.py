"""What the driver makes of the workers' news: progress, MLflow, pictures, sentences."""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Protocol

from gwm.common import storage
from gwm.common.console import Progress, inform, say
from gwm.common.errors import GwmError
from gwm.runtime.mlflow_logger import MlflowLogger
from gwm.training.checkpoints import TrainingState

Event = dict[str, Any]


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

    def take(self, event: Event) -> None:
        """Records one event."""
        if "state" in event:
            self._follow(event["state"])
            if event.get("begins") and self.state.step:
                inform(f"gwm: training goes on from step {self.state.step}.")
        elif "prepared" in event:
            self._prepare(event["prepared"], event["total"])
        elif "reached" in event:
            if event["reached"] > self.logged_step:
                self.progress.reach(event["reached"])
        elif "values" in event:
            self._log(event["values"])
        else:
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
