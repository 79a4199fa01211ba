"""Watches a running job: the rate, the bottleneck and the GPUs of its last minute, for `gwm status` and MLflow."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from statistics import mean
from threading import Event, Lock, Thread
from typing import Any, NamedTuple

from gwm.engine.gpu_use import GPU_USE
from gwm.engine.last_minute import Totals, Window
from gwm.engine.progress import JobProgress
from gwm.tracking.mlflow_logger import MlflowLogger

SECONDS_BETWEEN_LOOKS = 5.0
LOOKS_BETWEEN_LOGS = 6


class Work(NamedTuple):
    """The stages or phases of a job."""

    seconds: Callable[[], Totals]
    """Returns the seconds of each so far."""
    bottleneck: Callable[[Totals, float], Mapping[str, Any]]
    """Takes their seconds within some wall-clock time, and returns what `engine/bottleneck.py` finds."""


class Watch:
    """Looks at a job every few seconds, in a thread, and so also while no result arrives."""

    def __init__(self) -> None:
        self._followed: tuple[Work, Window] | None = None
        self._looking = Lock()

    def follow(self, work: Work | None) -> None:
        """Looks for the bottleneck of some work from now on, or of none."""
        self._followed = None if work is None else (work, Window())

    @contextmanager
    def showing(self, progress: JobProgress, logger: MlflowLogger) -> Iterator[None]:
        """Puts what it sees into a job's state, and less often into its MLflow run."""
        is_over, counts = Event(), Window()
        counts.growth(progress.counts())

        def keep_looking() -> None:
            num_looks = 0
            while not is_over.wait(SECONDS_BETWEEN_LOOKS):
                recent = self._look(progress, counts)
                num_looks += 1
                with self._looking:
                    if is_over.is_set():
                        return
                    progress.recent = recent
                    if num_looks % LOOKS_BETWEEN_LOGS == 0:
                        logger.log_recent(recent)

        Thread(target=keep_looking, name="gwm-watch", daemon=True).start()
        try:
            yield
        finally:
            with self._looking:
                is_over.set()
                progress.recent = {}

    def _look(self, progress: JobProgress, counts: Window) -> dict[str, Any]:
        grown, seconds = counts.growth(progress.counts())
        recent: dict[str, Any] = {
            "rates": {f"{name}_per_s": round(each / seconds, 3) for name, each in grown.items()}
        }
        if phase := progress.phase:
            recent["phase"] = phase
        if followed := self._followed:
            work, window = followed
            recent |= work.bottleneck(*window.growth(work.seconds()))
        if utilisations := GPU_USE.recent_utilisations():
            recent["gpu_utilisation"] = round(mean(utilisations.values()), 3)
        return recent
