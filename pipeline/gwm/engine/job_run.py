"""Runs one job's units of work, lists the finished ones in the output's manifest, and writes summary.json."""

import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from typing import Any, TypeVar

import pyarrow as pa

from gwm.common.console import say, say_once
from gwm.common.errors import GwmError
from gwm.config import PrepareConfig, SegmentConfig
from gwm.engine.bottleneck import Clocks, of_stages
from gwm.engine.executor import Executor, Stages
from gwm.engine.inputs_read import inputs_read
from gwm.engine.job import Job
from gwm.engine.last_minute import Totals
from gwm.engine.progress import JobProgress, UnitTotals, write_summary
from gwm.engine.resources import network_stage
from gwm.engine.stage_clock import STAGE_CLOCK
from gwm.engine.watch import Watch, Work
from gwm.formats.manifest import PartWriter, ShardEntry
from gwm.formats.manifest import totals as sums_of
from gwm.resume.failed_inputs import failed_inputs, failures
from gwm.resume.to_do import JobInputs
from gwm.resume.units import WAITING, Input, Outcome
from gwm.tracking.mlflow_logger import MlflowLogger

T = TypeVar("T")

SECONDS_BETWEEN_SUMS = 5.0
"""The interval at which totals are sent to MLflow, which could not take a value for each of a million units."""
NO_TOTALS = dict.fromkeys(
    ("rows", "bytes", "errors", "units_done", "units_skipped", "units_quarantined"), 0.0
)
"""Totals of zero are sent too, or MLflow would go on showing those of an earlier run."""
LISTING, DRIVER = "listing", "driver"


def engine_of(command: str, *, on_ray: bool) -> str:
    """Returns what a command's job runs on: `Ray Data`, `Ray Train` or `one process`."""
    if not on_ray:
        return "one process"
    return "Ray Train" if command == "train" else "Ray Data"


@dataclass(slots=True, kw_only=True)
class JobRun:
    """A running job with its executor, logger, progress and totals, as `gwm.engine.run.Run.start` yields it."""

    job: Job[Any]
    logger: MlflowLogger
    progress: JobProgress
    executor: Executor
    totals: UnitTotals = field(default_factory=UnitTotals)
    entries: Sequence[ShardEntry] = ()
    """The output's shards, once `sum_up` has listed them."""
    began: float = field(default_factory=time.monotonic)
    clocks: Clocks = field(default_factory=Clocks)
    watch: Watch = field(default_factory=Watch)
    has_planned: bool = False
    is_main: bool = True
    """Whether this job makes the command's output. Only this job's totals and datasets are logged to MLflow."""
    _inputs: JobInputs | None = None
    _passing_failure: dict[str, str] | None = None
    """The `source` and `reason` of the first unit that failed for a reason that may pass, and so left no record."""
    _stage_seconds: Counter[str] = field(default_factory=Counter)
    """The seconds by stage spent within `units`. Unlike `totals`, it excludes the steps that follow."""

    @property
    def engine(self) -> str:
        """What the job runs on, as its summary and its MLflow run name it."""
        return engine_of(self.job.command, on_ray=self.executor.on_ray)

    def units(
        self,
        stages: Stages,
        inputs: JobInputs,
        grouped: Callable[[Iterator[Input | Outcome]], Iterable[Any]] = iter,
    ) -> Iterator[Outcome]:
        """Processes the unfinished inputs; yields each unit of work's outcome, after adding it to the manifest.

        `grouped` turns the listed inputs into what the first stage takes.
        """
        config: PrepareConfig | SegmentConfig = self.job.config
        self._inputs = inputs
        manifest, sent_s, reached = PartWriter(self.job.output.url), -math.inf, 0

        def pending() -> Iterable[Any]:
            """Lists the inputs that the output still lacks. What has failed in this run is not tried again."""
            manifest.write()
            retry, self.has_planned = config.retry_quarantined and not self.has_planned, True
            known = inputs.take_up(self.job.output, retry=retry)
            self.totals.plan_anew()
            left = inputs.to_do(self.job.output, known, retry=retry, tidy=True)
            return grouped(self.progress.counted(self.totals, self._timed(left)))

        began_s, cpu_s = time.monotonic(), time.process_time()
        self.watch.follow(self._work())
        try:
            for outcome in self.executor.run(stages, pending):
                if outcome.entry is not None:
                    manifest.add(outcome.entry)
                    self.progress.forget(outcome.entry.unit)
                elif outcome.reason:
                    self._passing_failure = self._passing_failure or {
                        "source": outcome.source,
                        "reason": outcome.reason,
                    }
                    say(
                        f"gwm: {outcome.source} is skipped, and the next run tries it again: {outcome.reason}."
                    )
                for note in outcome.notes:
                    say_once(note)
                self.totals.add(outcome)
                self._stage_seconds.update(outcome.seconds)
                reached = max(reached, self.totals.units.total())  # a retry begins to count anew
                self.progress.reach(reached, **self.totals.metrics())
                if time.monotonic() - sent_s >= SECONDS_BETWEEN_SUMS:
                    self._send_sums()
                    if self.executor.on_ray:  # glibc keeps what each of the driver's many threads has freed
                        pa.system_memory_pool().release_unused()
                    sent_s = time.monotonic()
                yield outcome
        finally:
            self.watch.follow(None)
            manifest.write()
            inputs.forget_manifest(self.job.output)
            self._send_sums()
            self.clocks.wall_s += time.monotonic() - began_s
            self.clocks.cpu_s += time.process_time() - cpu_s

    def _timed(self, listed: Iterable[T]) -> Iterator[T]:
        for each, seconds in STAGE_CLOCK.timed(LISTING, listed):
            self.clocks.listing_s += seconds
            yield each

    def _work(self) -> Work:
        """Returns the stages as the watch follows them. Their seconds include those of unfinished units."""
        own, of_workers = Counter[str](), dict[str, float]()

        def seconds() -> Totals:
            own.update(STAGE_CLOCK.take())
            if not self.executor.on_ray:
                return {**own, DRIVER: 0.0}
            from gwm.engine.progress_relay import stage_seconds_of_workers

            of_workers.update(stage_seconds_of_workers() or {})
            return {**of_workers, LISTING: own[LISTING], DRIVER: time.process_time()}

        def bottleneck(seconds: Totals, wall_s: float) -> dict[str, Any]:
            stages = {**seconds}
            clocks = Clocks(wall_s=wall_s, cpu_s=stages.pop(DRIVER), listing_s=stages.pop(LISTING, 0.0))
            return self._bottleneck(stages, clocks)

        return Work(seconds, bottleneck)

    def _bottleneck(self, seconds: Mapping[str, float], clocks: Clocks) -> dict[str, Any]:
        network, place = network_stage(self.job.config)
        return of_stages(seconds, network, clocks, on_gpu=bool(place.num_gpus))

    def _send_sums(self) -> None:
        if self.is_main:
            self.logger.log_totals(NO_TOTALS | self.totals.metrics(), step=self.totals.units.total())

    def sum_up(self) -> dict[str, Any]:
        """Returns, for summary.json, the `bytes` written, counts of omitted inputs, and totals over all shards."""
        self.entries = entries = self.job.output.table()
        sums = asdict(sums_of(entries))
        if self.is_main and self.logger.is_tracking:
            if self._inputs is not None:
                self.logger.use_dataset(inputs_read(self._inputs, self.job.output, entries))
            self.logger.log_dataset(self.job.output.url, entries, context="output")
            self.logger.log_output({name.removeprefix("num_"): count for name, count in sums.items()})
        counts = {"gone": self.totals.num_gone, "noai": self.totals.num_noai}
        counts = {name: count for name, count in counts.items() if count}
        return {
            "bytes": self.totals.num_bytes,
            **counts,
            **self._failures(),
            "dataset": sums,
        }

    def _failures(self) -> dict[str, Any]:
        """Returns the summary's `first_failure`, if any, and `failed_inputs` if `max_failed_share` may tolerate it."""
        config: PrepareConfig | SegmentConfig = self.job.config
        if not (self.totals.num_errors or self.totals.units["quarantined"]):
            return {}
        spec = config.videos if isinstance(config, PrepareConfig) else config.images
        first = self._passing_failure
        with suppress(GwmError):  # another job may be deleting the record
            first = first or next(failures(self.job.output, spec, self.entries), None)
        named = {"first_failure": first} if first else {}
        if not config.max_failed_share:
            return named
        found = failed_inputs(self.job.output, spec, self.entries)
        is_few = found["failed"] / max(1, found["in_all"]) <= config.max_failed_share
        return named | {"failed_inputs": found | {"is_tolerated": is_few and not self._passing_failure}}

    def write_summary(self, counts: Mapping[str, int] | None = None, **values: Any) -> dict[str, Any]:
        """Writes and returns summary.json: counts of done, skipped and failed work, timings, and the given values."""
        seconds = {**self.totals.seconds, "total": time.monotonic() - self.began}
        seconds.pop(WAITING, None)
        busy = self._bottleneck(self._stage_seconds, self.clocks)
        counts = counts or self.totals.units
        return write_summary(self.job, counts=counts, seconds=seconds, engine=self.engine, **values, **busy)
