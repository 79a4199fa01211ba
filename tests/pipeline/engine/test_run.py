"""What a command does with what becomes of its units; the stages that make them are left out."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from gwm.common.errors import GwmError
from gwm.common.placement import PreparePlacement
from gwm.config import AdaptConfig, DecodeLimits, PrepareConfig, TrainTrackingConfig
from gwm.engine import job_run as runs
from gwm.engine.executor import Executor
from gwm.engine.job import Job
from gwm.engine.job_run import JobRun
from gwm.engine.run import SharedOptions, open_run
from gwm.engine.workload import Workload
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import ShardEntry
from gwm.report import draw
from gwm.resume.units import Outcome, Postponed, Status
from gwm.tracking.mlflow_logger import MlflowLogger


def unit(status: Status, number: int = 0, **values: Any) -> Outcome:
    numbers: dict[str, Any] = {"num_rows": 8, "num_bytes": 1, "sha256": "0"} if status == "done" else {}
    num_errors = values.get("num_errors", 0)
    entry = ShardEntry(unit=f"u{number}", source="a.mp4", num_errors=num_errors, **numbers)
    return Outcome(status=status, source="a.mp4", entry=entry, **values)


def postponed(worker: str = "w", *, shares_gpu: bool = False) -> Postponed:
    device = {"device": f"GPU of {worker}", "device_id": worker, "worker": worker}
    return Postponed(source="a.mp4", reason="CUDA error", num_workers=2, shares_gpu=shares_gpu, **device)


class Seen:
    """A command's run whose stages are lists of outcomes, one for each round, and what MLflow got of it."""

    def __init__(
        self,
        output: Path,
        *rounds: list[Any],
        watched: int = 0,
    ) -> None:
        self.rounds, self.logged = list(rounds), list[dict[str, float]]()
        logger = SimpleNamespace(
            log_totals=lambda metrics, step: self.logged.append({**metrics, "step": step})
        )
        progress = SimpleNamespace(
            reach=lambda done, **_: None, forget=lambda name: None, counted=lambda totals, inputs: inputs
        )
        config = PrepareConfig(
            videos="in", output=str(output), placement=PreparePlacement(watched_units=watched)
        )
        job = Job(command="prepare", config=config, output=Dataset(url=config.output), values={})
        parts: Any = {"logger": logger, "progress": progress}
        self.run = JobRun(job=job, executor=Executor(config.placement), **parts)

    def units(self) -> Iterator[Outcome]:
        inputs: Any = Mock(to_do=lambda *_, **__: iter(()))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Executor, "run_once", lambda *_, **__: iter(self.rounds.pop(0)))
            yield from self.run.units([], inputs)


def name(outcome: Outcome) -> str:
    return outcome.entry.unit if outcome.entry else ""


def test_postponed_units_are_planned_again_and_every_unit_counts_once(tmp_path: Path) -> None:
    before = Outcome(status="skipped", num_units=5, num_inputs=1, input_units=9)
    after = replace(before, num_units=5 + 3)
    seen = Seen(
        tmp_path,
        [before, unit("done", 1), postponed(), unit("done", 3), unit("done", 4)],
        [after, unit("done", 2)],
    )
    assert [name(outcome) for outcome in seen.units()] == ["", "u1", "u3", "u4", "", "u2"]
    totals = seen.run.totals
    assert totals.units == {"done": 4, "skipped": 5}
    assert (totals.num_inputs, totals.input_units, totals.num_rows) == (1, 9, 32)


def test_a_round_in_which_every_device_fails_ends_at_once_and_a_second_one_ends_the_job(
    tmp_path: Path,
) -> None:
    """Another unit might be too much for one worker, but not three in a row for each."""
    failing = [postponed(worker) for _ in range(3) for worker in "ab"]
    seen = Seen(tmp_path, [unit("done"), *failing, unit("done", 99)], [*failing, unit("done", 99)])
    ended = []
    with pytest.raises(GwmError, match=r"last a\.mp4 on GPU of b: CUDA error\."):
        ended.extend(map(name, seen.units()))
    assert ended == ["u0"]


def test_workers_that_shared_a_gpu_get_another_chance_without_each_other(tmp_path: Path) -> None:
    failing = [postponed(worker, shares_gpu=True) for _ in range(3) for worker in "ab"]
    seen = Seen(tmp_path, failing, [unit("done", number) for number in range(3)])
    assert len(list(seen.units())) == 3


def test_most_of_the_last_units_failed_and_the_job_says_why(tmp_path: Path) -> None:
    failed = unit("quarantined", reason="the codec is missing")
    masks = unit("done", num_errors=8, reason="access denied to a.jpg")
    fine = [unit("done")] * 3
    assert (
        len(list(Seen(tmp_path, [*fine, failed, *fine, masks, failed, *fine] * 9, watched=4).units())) == 108
    )
    assert len(list(Seen(tmp_path, [failed] * 9).units())) == 9
    for last in (failed, masks):
        seen, ended = Seen(tmp_path, [*fine, failed, masks, last, last], watched=4), []
        with pytest.raises(GwmError, match=f"3 of the last 4 units failed, .* reason: {last.reason}"):
            ended.extend(seen.units())
        assert len(ended) == 6


def test_mlflow_gets_sums_now_and_then_and_always_the_last(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(runs, "SECONDS_BETWEEN_SUMS", 1000.0)
    seen = Seen(tmp_path, [unit("done", number) for number in range(500)])
    assert len(list(seen.units())) == 500
    assert [values["step"] for values in seen.logged] == [1, 500]
    seen = Seen(
        tmp_path, [unit("done"), unit("done", 1), postponed()], [postponed(worker) for worker in "ab"]
    )
    with pytest.raises(GwmError):
        list(seen.units())
    assert seen.logged[-1]["units_done"] == 2


@pytest.mark.parametrize(
    ("tracking", "records"),
    [
        (TrainTrackingConfig(), False),
        (TrainTrackingConfig(uri="sqlite:///runs.db"), True),
        (TrainTrackingConfig(registered_model="seabirds"), True),
    ],
)
def test_a_little_job_is_recorded_where_somebody_asks_for_it(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    without_ray: None,
    tracking: TrainTrackingConfig,
    *,
    records: bool,
) -> None:
    monkeypatch.delenv("MLFLOW_TRACKING_URI", raising=False)
    started: list[Any] = []
    monkeypatch.setattr(MlflowLogger, "start", lambda job: started.append(job) or MlflowLogger(None))
    config = AdaptConfig(images="in", output=str(tmp_path), tracking=tracking)
    job = Job(command="adapt", config=config, output=Dataset(url=config.output), values={})
    small = Workload.of_images(1)
    with open_run(job, SharedOptions.of(config), small) as run, run.start(job, small, unit="photographs"):
        pass
    assert bool(started) == records


def test_an_error_of_a_command_keeps_its_own_cause(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object, **__: object) -> None:
        raise ImportError("no library") from OSError("no room")

    config = AdaptConfig(images="in", output=str(tmp_path))
    job = SimpleNamespace(command="adapt", config=config, output=SimpleNamespace(url=config.output))
    with pytest.raises(ImportError) as of_run, open_run(job, SharedOptions.of(config), Workload.of(())):
        fail()
    monkeypatch.setattr(Executor, "run", fail)
    with pytest.raises(ImportError) as of_report:
        draw.draw_samples([SimpleNamespace(name="", frame_index=None, regions=())], DecodeLimits(), None)
    assert str(of_run.value.__cause__) == str(of_report.value.__cause__) == "no room"
