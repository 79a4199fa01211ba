"""Publishes a job's progress and summary: in its state, in summary.json, and as Ray's metrics."""

import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from types import TracebackType
from typing import Any

from gwm.common.console import Field, Progress, Rate, say_once, version
from gwm.common.local_ray import is_running
from gwm.engine.gpu_use import GPU_USE
from gwm.engine.job import Job
from gwm.engine.marking import marked_for_job, unfinished_inputs
from gwm.formats import ownership
from gwm.formats.job_states import name_for_part
from gwm.io import storage
from gwm.resume.units import Input, Outcome

RATED = ("rows", "bytes", "steps", "images")


def write_summary(
    job: Job[Any], *, counts: Mapping[str, int], seconds: Mapping[str, float], **extra: Any
) -> dict[str, Any]:
    """Writes and returns summary.json. A job with `part=` also writes a copy under that part's name."""
    summary = summary_of(job, counts=counts, seconds=seconds, **extra)
    for name in {"summary.json", name_for_part("summary.json", job.part)}:
        ownership.write_by_product(job.output.url, name, storage.encode_json(summary))
    return summary


def summary_of(
    job: Job[Any], *, counts: Mapping[str, int], seconds: Mapping[str, float], **extra: Any
) -> dict[str, Any]:
    """Returns a job's summary.

    `counts` are units done, skipped and quarantined. `seconds` has one entry for each stage, and `total` for the
    wall-clock time, from which the rates are computed.
    """
    units = {"done": 0, "skipped": 0, "quarantined": 0} | dict(counts)
    return {
        "command": job.command,
        "version": version(),
        "fingerprint": job.fingerprint,
        "output": job.output.url,
        **({"part": job.part} if job.part else {}),
        **unfinished_inputs(job.output.url),
        "units": units,
        **extra,
        **GPU_USE.summary(),
        "seconds": {stage: round(value, 3) for stage, value in seconds.items()},
        "rates": _rates({"units": units["done"]} | extra, seconds.get("total", 0.0)),
    }


def _rates(values: Mapping[str, Any], seconds: float) -> dict[str, float]:
    counted = {name: values[name] for name in ("units", *RATED) if isinstance(values.get(name), int | float)}
    return {f"{name}_per_s": round(value / seconds, 3) for name, value in counted.items() if seconds > 0}


@dataclass(slots=True)
class UnitTotals:
    """A job's running totals: units of work by status, rows and bytes written, and worker seconds by stage."""

    units: Counter[str] = field(default_factory=Counter)
    """The number of units by status: done, skipped and quarantined."""
    num_inputs: int = 0
    """The number of inputs planned so far. Each is counted with its first unit."""
    input_units: int = 0
    """The total number of units of the inputs planned so far."""
    num_rows: int = 0
    num_pairs: int = 0
    """Pairs of frames with flow."""
    num_bytes: int = 0
    num_errors: int = 0
    """Images without a mask."""
    num_gone: int = 0
    """The number of inputs of earlier runs that no longer exist."""
    seconds: Counter[str] = field(default_factory=Counter)
    num_noai: int = 0
    """The number of images in this run that were skipped because their servers opt out (`decode.skip_noai`)."""

    def add(self, outcome: Outcome) -> None:
        """Adds the counts, rows, bytes and seconds of some processed or skipped work to the totals."""
        self.units[outcome.status] += outcome.num_units
        self.num_inputs += outcome.num_inputs
        self.input_units += outcome.input_units
        self.num_errors += outcome.num_errors
        self.num_noai += outcome.num_noai
        self.num_gone += outcome.num_gone
        self.num_pairs += outcome.num_pairs
        self.seconds.update(outcome.seconds)
        if outcome.entry is not None:
            self.num_rows += outcome.entry.num_rows
            self.num_bytes += outcome.entry.num_bytes

    def plan_anew(self) -> None:
        """Resets the input and skip counts before a retry lists the inputs again, so no work is counted twice."""
        done = self.units["done"]
        self.units = Counter({"done": done, "skipped": -done} if done else {})
        self.num_inputs = self.input_units = self.num_errors = self.num_gone = 0

    def metrics(self) -> dict[str, float]:
        """Returns the totals so far, as metrics for MLflow and the progress lines."""
        units = {f"units_{status}": float(max(0, count)) for status, count in self.units.items()}
        errors = {"errors": float(self.num_errors)} if self.num_errors else {}
        return {"rows": float(self.num_rows), "bytes": float(self.num_bytes)} | errors | units

    def progress(self) -> dict[str, int]:
        """Returns the counts for progress.json: units of work by status, and the inputs split into units so far."""
        units = {status: max(0, self.units[status]) for status in ("done", "skipped", "quarantined")}
        counts = {f"units_{status}": number for status, number in units.items()}
        return counts | {"inputs": self.num_inputs, "input_units": self.input_units}


ROWS_OF = {"prepare": "frames", "segment": "images"}
"""What the rows of a command's shards are."""
COUNTERS = {
    "gwm_frames": "Frames written with their flow.",
    "gwm_pairs": "Pairs of frames whose flow was written.",
    "gwm_images": "Images and frames whose masks were written.",
    "gwm_bytes": "Bytes of shards written.",
    "gwm_units": "Units of work by outcome: done, skipped, quarantined.",
    "gwm_stage_seconds": "Time that workers spent in a stage.",
}
GAUGES = {
    "gwm_progress": "Units of work that the running command has finished.",
    "gwm_progress_total": "Units of work that the running command has in all, where that is known.",
    "gwm_loss": "Training loss of the latest logged step.",
}
LABELS = {"gwm_units": ("command", "status"), "gwm_stage_seconds": ("command", "stage")}


class JobMetrics:
    """A command's Ray counters and gauges, kept on its driver. They do nothing unless Ray is running."""

    def __init__(self, command: str) -> None:
        self._command = command
        self._counted: dict[tuple[str, ...], float] = {}
        self._counters: dict[str, Any] = {}
        self._gauges: dict[str, Any] = {}
        if is_running():
            from ray.util.metrics import Counter, Gauge

            self._counters = {
                name: Counter(name, text, LABELS.get(name, ("command",))) for name, text in COUNTERS.items()
            }
            self._gauges = {name: Gauge(name, text, ("command",)) for name, text in GAUGES.items()}

    def count(self, totals: UnitTotals) -> None:
        """Increments the counters by how much the totals have grown since the last call."""
        if not self._counters:
            return
        rows = f"gwm_{ROWS_OF[self._command]}"
        self._add(rows, totals.num_rows)
        self._add("gwm_pairs", totals.num_pairs)
        self._add("gwm_bytes", totals.num_bytes)
        for status, number in totals.units.items():
            self._add("gwm_units", number, status=status)
        for stage, seconds in totals.seconds.items():
            self._add("gwm_stage_seconds", seconds, stage=stage)

    def show(self, **values: float | None) -> None:
        """Sets gauges, which are named without the prefix `gwm_`. A value of None leaves its gauge unchanged."""
        for name, value in values.items():
            if self._gauges and value is not None:
                self._gauges[f"gwm_{name}"].set(value, {"command": self._command})

    def _add(self, name: str, total: float, **label: str) -> None:
        key = (name, *label.values())
        grown = total - self._counted.get(key, 0)
        if grown > 0:
            self._counters[name].inc(grown, {"command": self._command, **label})
            self._counted[key] = total


STAGES = {
    "prepare": "optical flow",
    "train": "training",
    "adapt": "learning",
    "distill": "distilling",
    "segment": "masks",
    "evaluate": "scores",
}
"""What a command's progress is called on the screen."""


def units_in_all(input_units: int, num_inputs: int, inputs_in_all: int) -> int:
    """Estimates a job's total number of units of work, from the mean number per input among the inputs seen so far."""
    return round(input_units * inputs_in_all / max(1, num_inputs))


class JobProgress(Progress):
    """Progress that is also part of the job's state in its output, for `gwm status` and progress.json.

    `counted` estimates the total while the inputs are listed.
    """

    def __init__(self, command: str, output: str, *, unit: str, total: int | None = None) -> None:
        super().__init__(STAGES.get(command, command), unit=unit, total=total)
        self._command = command
        self._output = output
        self._totals: UnitTotals | None = None
        self._num_inputs: int | None = None
        self._plans: list[int] = []
        """The number of units of each of the first inputs that Ray's workers have planned."""
        self._photographs_each = 0.0
        """The mean number of images in a unit if all remaining inputs are still images, or else 0."""
        self._metrics = JobMetrics(command)
        self._marking = ExitStack()
        self.is_last = True
        """Whether the output is finished when this progress ends."""
        self.frames_were_asked = False
        """Whether the user has set `frames=true`, and so needs no warning that folders of images count as videos."""
        self._done_earlier = 0
        """The steps that a resumed training has taken in earlier runs."""
        self.recent: Mapping[str, Any] = {}
        """What `engine/watch.py` has seen of the last minute."""

    def __enter__(self) -> "JobProgress":
        self._metrics.show(progress_total=self._total)
        with ExitStack() as marking:  # before the bar starts, because nothing would stop it if this fails
            self._mark = marking.enter_context(marked_for_job(self._command, self._output))
            self._mark.follow(self._values)
            self._marking = marking.pop_all()
        super().__enter__()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        super().__exit__(kind, error, trace)
        self._mark.has_finished_work = kind is None and self.is_last
        self._marking.__exit__(kind, error, trace)

    def write_finished(self) -> None:
        """Records that all work is done, without showing any progress."""
        self._done = self._total or 0
        with marked_for_job(self._command, self._output) as mark:
            mark.follow(self._values)
            mark.has_finished_work = True

    def reach(self, done: int, **fields: Field) -> None:
        """Sets how many units of work are done, and updates the estimated total and Ray's metrics."""
        self._estimate_total(done)
        if self._totals is not None and not self._totals.units["done"]:
            self._rate = Rate()  # what earlier runs have done says nothing of the time left
        super().reach(done, **fields)
        loss = fields.get("loss")
        self._metrics.show(
            progress=done, progress_total=self._total, loss=loss if isinstance(loss, float) else None
        )
        if self._totals is not None:
            self._metrics.count(self._totals)

    def restart_rate(self) -> None:
        """Leaves the time and the work so far out of the rates."""
        super().restart_rate()
        self._done_earlier = self._done

    @property
    def phase(self) -> Field:
        """The current phase of a training."""
        return self._fields.get("phase")

    def counts(self) -> dict[str, float]:
        """Returns the work of this run so far, by what it is counted in, with the units that are under way."""
        if self._totals is None:
            return {self._unit: self._done + self._begun - self._done_earlier}
        rows = ROWS_OF[self._command]
        return {self._unit: self._totals.units["done"] + self._begun, rows: self._totals.num_rows}

    def _note_plans(self, input_units: Sequence[int]) -> None:
        self._plans += input_units
        self._estimate_total(self._done)
        self._show()

    def _estimate_total(self, done: int) -> None:
        """Estimates the total once all inputs are listed: from those with results, or the planned ones if more."""
        if self._totals is None or self._num_inputs is None:
            return
        with_results = self._totals.num_inputs, self._totals.input_units
        num_seen, num_units = max(with_results, (len(self._plans), sum(self._plans)))
        if num_seen:
            self._total = max(done, units_in_all(num_units, num_seen, self._num_inputs))

    def counted(self, totals: UnitTotals, inputs: Iterable[Input | Outcome]) -> Iterator[Input | Outcome]:
        """Yields a job's inputs as they are listed, and records their number at the end to estimate the total.

        `totals` counts their finished units. If the stages run again, the number from the first listing is kept.
        """
        self._totals = totals
        num_inputs = num_finished = num_photographs = 0
        kinds, folder = Counter[str](), ""
        for each in inputs:
            if isinstance(each, Input):
                kinds[each.sources[0].kind] += each.num_chunks
                num_photographs += len(each.sources)
                folder = each.name if each.sources[0].kind == "frames" else folder
                num_inputs += 1
            else:
                num_inputs += each.num_inputs
                num_finished += each.input_units
            yield each
        if self._num_inputs is None:
            self._photographs_each = num_photographs / kinds["image"] if {*kinds} == {"image"} else 0.0
            self._num_inputs = num_inputs
            if {*kinds} <= {"image"}:  # so no worker is needed to count their units
                self._total = num_finished + kinds["image"]
            self._estimate_total(self._done)
            if folder and not self.frames_were_asked:
                count = "a folder" if kinds["frames"] == 1 else f"{kinds['frames']:,} folders"
                say_once(
                    f"gwm: {count} of numbered images counted as a video ({folder}); frames=false reads them as still "
                    "images."
                )

    def _counted_as(self) -> tuple[float, str] | None:
        """Returns the mean number of images or frames per unit of work, and their noun for display; None if unknown."""
        if self._totals is None:
            return super()._counted_as()
        if self._photographs_each:
            return self._photographs_each, "photographs"
        num_done = self._totals.units["done"]
        return (self._totals.num_rows / num_done, "frames") if num_done else None

    def _values(self) -> dict[str, Any]:
        """Returns the counts and the rate for the job's state. The thread that renews the state calls it."""
        return {
            "unit": self._unit,
            "done": self._done,
            "total": self._total,
            "seconds": round(time.monotonic() - self._began, 3),
            **self._pace(),
            **({} if self._totals is None else self._totals.progress()),
            "shown": {**self._fields},
            **({"recent": self.recent} if self.recent else {}),
        }
