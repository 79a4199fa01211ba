"""The base class of all stages, each of which is one operator of a job.

    class DecodeClip(Stage[Clip, Clip]):
        resources = TaskPlacement(num_cpus=0.5)                 what each of its workers reserves
        def __init__(self, job: Job[PrepareConfig]) -> None:    takes its config; it is pickled to the workers
        def load(self, device: str, num_threads: int) -> None:  loads its model, if it has one
        def work(self, clip: Clip) -> Iterator[Clip]:           processes one unit of work

A job is a list of stages, and the executor passes the units through them, on Ray or in one process.
"""

import re
import time
import traceback
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, ClassVar, Generic, TypeVar

from gwm.common.console import printable, without_secrets
from gwm.common.errors import NothingToDoError, UnitError
from gwm.common.placement import TaskPlacement
from gwm.engine.stage_clock import STAGE_CLOCK
from gwm.formats.dataset import Dataset
from gwm.inputs.files import InputAwayError
from gwm.resume.units import Bundle, Ended, Failure, Outcome, Unit, add_seconds, bare, unit_of

UNITS_COUNTED = 2_500
"""This many units are listed without waiting for a result, so that progress knows the total."""

In = TypeVar("In")
Out = TypeVar("Out")


class Stage(Generic[In, Out]):
    """One operator of a job, such as decoding, running the network, or writing."""

    resources: ClassVar[TaskPlacement] = TaskPlacement()
    """What each worker of a stage without a network reserves, unless the config's `placement` names the stage."""
    has_network: ClassVar[bool] = False
    """Whether the stage holds a network. If so, it runs on a pool of workers that keep it loaded, with the CPUs and
    GPUs that the command has chosen for its networks."""
    is_shared: ClassVar[bool] = False
    """Whether several threads may process the stage's units at once, in a process that has all cores for itself."""
    only_reads: ClassVar[bool] = False
    """Whether it changes no array of its units. On Ray, it then reads the large ones in the object store."""
    placed_as: ClassVar[str] = ""
    """The name of another stage, whose entry in `placement` also overrides this stage's `resources`."""
    num_threads = 1
    """The threads that a stage without a model may use, once it is loaded."""

    @classmethod
    def name(cls) -> str:
        """Returns the class name in snake case, as configs and reports show it: `decode_clip` for DecodeClip."""
        return re.sub(r"(?<=[a-z])(?=[A-Z])", "_", cls.__name__).lower()

    def load(self, device: str, num_threads: int) -> None:  # noqa: ARG002
        """Loads the stage's model, if it has one. The executor calls this in every worker, before its first unit."""
        self.num_threads = num_threads

    def works_ahead(self, unit: In) -> bool:  # noqa: ARG002
        """Whether, without Ray, a thread may process this unit of work while later stages handle the previous one."""
        return False

    def work(self, unit: In) -> Iterable[Out]:
        """Processes one unit of work and yields its results. UnitError fails only it; other errors end the command.

        If a result is a list, one worker of the next stage processes its items in order. A job's first stage must yield
        something for each input: the feed admits more inputs only when results come back, and would otherwise stall.
        The number of results must not depend on the clock: Ray fails a task that yields another when it is repeated.
        """
        raise NotImplementedError

    def work_together(self, units: Sequence[In]) -> None:
        """Does what is faster for all units of a task at once, before `work` gets each. It raises no UnitError."""

    def __call__(self, unit: In | Ended | Bundle) -> Iterator[Any]:
        """Runs and times `work` on a unit of work, or on each of a bundle. Ended units pass through unchanged."""
        if isinstance(unit, Ended):
            yield unit
            return
        if isinstance(unit, Bundle):
            yield from self._each_of(unit)
            return
        for result, seconds in STAGE_CLOCK.timed(self.name(), self._work_or_failure(unit)):
            add_seconds(result[:1] if isinstance(result, list) else [result], self.name(), seconds)
            yield result

    def do_together(self, units: Sequence[object]) -> None:
        """Runs `work_together` on those of some units of work that have not ended, and adds its time to the first."""
        pending: list[Any] = [unit for unit in units if not isinstance(unit, Ended | Bundle)]
        began = time.monotonic()
        with STAGE_CLOCK.busy(self.name()):
            self.work_together(pending)
        add_seconds(pending, self.name(), time.monotonic() - began)

    def _each_of(self, bundle: Bundle) -> Iterator[Any]:
        self.do_together(bundle.units)
        for unit in bundle.units:
            yield from self(unit)

    def _work_or_failure(self, unit: In) -> Iterator[Any]:
        try:
            yield from self.work(unit)
        except UnitError as error:
            if (work := unit_of(unit)) is None:
                raise
            yield failed(work, self.name(), error)


def kept_together(unit: object, results: Iterable[Any]) -> Iterator[Any]:
    """Yields a stage's results for a unit of work; those for a bundle are one bundle again."""
    yield from [Bundle([*results])] if isinstance(unit, Bundle) else results


def failed(unit: Unit, stage: str, error: UnitError) -> Failure:
    """Returns a `Failure` that describes a unit of work, the UnitError that it raised, and the stage where it did."""
    return Failure(
        unit=bare(unit),
        stage=stage,
        reason=printable(without_secrets(str(error))),
        traceback="".join(traceback.format_exception(error)),
        attempts=error.attempts,
        is_passing=error.is_passing,
        is_away=isinstance(error, InputAwayError),
        is_skipped=isinstance(error, NothingToDoError),
    )


class LastStage(Stage[In, Outcome]):
    """A job's final stage, which writes each unit of work's results as a Parquet shard, or records why it failed."""

    def __init__(self, output: Dataset) -> None:
        self.output = output

    def __call__(self, unit: In | Ended | Bundle) -> Iterator[Any]:
        """Yields a unit of work's `Outcome`; if it failed, first writes the reason to the quarantine folder."""
        for result in super().__call__(unit):
            yield self._quarantined(result) if isinstance(result, Failure) else result

    def _quarantined(self, failure: Failure) -> Outcome:
        entry = failure.unit.entry()
        if failure.is_skipped:
            return Outcome.of(failure.unit, "done", self.output.skip(entry, failure.reason))
        is_passing = failure.is_passing or (failure.is_away and failure.unit.was_there)
        if not is_passing:
            self.output.quarantine(
                entry,
                stage=failure.stage,
                reason=failure.reason,
                traceback=failure.traceback,
                attempts=failure.attempts,
            )
        outcome = Outcome.of(failure.unit, "quarantined", entry, reason=failure.reason)
        if is_passing:
            outcome.entry = None
        return outcome
