"""What the driver makes of the workers' events."""

import json
from collections.abc import Iterator
from concurrent.futures import Future
from pathlib import Path
from unittest.mock import Mock

import pytest

from gwm.common.console import Progress
from gwm.common.errors import GwmError
from gwm.engine import progress as published
from gwm.formats.checkpoints import TrainingState
from gwm.tracking.mlflow_logger import MlflowLogger
from gwm.training import phases
from gwm.training.log import TrainingLog


class Recorder(MlflowLogger):
    """A logger that keeps what it is given."""

    def __init__(self) -> None:
        super().__init__(None)
        self.steps: list[int | None] = []
        self.tags: list[object] = []
        self.pictures: list[object] = []

    def log_metrics(self, metrics, step=None) -> None:
        self.steps.append(step)

    def log_picture(self, name, encoded, step) -> None:
        self.pictures.append((name, encoded, step))

    def set_tags(self, tags) -> None:
        self.tags.append(tags)


def entry(step: int) -> dict[str, float]:
    return {"loss": 1.0 / step, "step": float(step)}


def test_each_step_and_each_sentence_is_recorded_once(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Workers that start again bring the history and repeat the steps after their checkpoint."""
    logger, sentence = Recorder(), "the checkpoint of step 9 is damaged: fell back to step 2"
    with Progress("training", unit="steps", total=5) as progress:
        log = TrainingLog(str(tmp_path), logger, progress)
        log.take({"state": TrainingState(), "begins": True})
        for step in (1, 2, 3):
            log.take({"values": entry(step)})
        for _ in range(2):
            state = TrainingState(step=2, history=[entry(1), entry(2)], fallbacks=[sentence])
            log.take({"state": state, "begins": True})
        for step in (3, 4):
            log.take({"values": entry(step)})
        for step, shown in ((2, 4), (5, 5)):  # those that were repeated do not count back
            log.take({"reached": step})
            assert progress._done == shown
        log.take({"picture": b"jpeg", "step": 4})
        log.take({"state": TrainingState(step=5, history=[entry(step) for step in range(1, 6)])})
    assert logger.steps == [1, 2, 3, 4, 5]
    said = capsys.readouterr().err
    assert said.count(f"gwm: {sentence}.\n") == 1
    assert said.count("resumes from step") == said.count("gwm: training resumes from step 2.\n") == 2
    assert logger.tags == [{"gwm.fallback": sentence}]
    assert (tmp_path / "pictures" / "step_000004.jpg").read_bytes() == b"jpeg"
    assert logger.pictures == [("regions", b"jpeg", 4)]
    log.check_finished()
    log.take({"state": TrainingState(step=3, stopped="Too many.")})
    with pytest.raises(GwmError, match="Too many"):
        log.check_finished()


def test_the_time_left_ignores_the_work_before_the_first_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = Mock()
    monkeypatch.setattr("gwm.common.console.time", clock)
    events = {0: {"prepared": 0}, 40: {"prepared": 50}, 80: {"prepared": 100}}
    events |= {100 + step: {"reached": step} for step in range(1, 11)}
    clock.monotonic.return_value = 0
    with Progress("training", unit="steps", total=90) as progress:
        log = TrainingLog(str(tmp_path), Recorder(), progress)
        for now_s, event in events.items():
            clock.monotonic.return_value = now_s
            log.take(event)
        assert progress._pace() == {"per_s": 1, "left_s": 80}


def test_labelling_shows_in_the_progress_file(tmp_path: Path) -> None:
    with published.JobProgress("train", str(tmp_path), unit="steps", total=5) as progress:
        log = TrainingLog(str(tmp_path), Recorder(), progress)
        with log.nested:
            log.phases.begin("pseudo_labels")
            log.take({"prepared": 16, "total": 40})
    written = json.loads((tmp_path / "progress.json").read_text())
    assert (written["done"], written["shown"]) == (
        0,
        {"phase": "pseudo_labels", "phase_progress": "16 of 40 frames"},
    )


def test_no_two_counts_have_one_name(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with Progress("training", unit="steps", total=5) as progress:
        log = TrainingLog(str(tmp_path), Recorder(), progress)
        for key in ("prepared", "read", "outlined", "outlined"):
            log.take({key: 40, "total": 40})
    names = [line["stage"] for line in map(json.loads, capsys.readouterr().err.splitlines()) if line["done"]]
    assert len(names) == len({*names}) == 4


def test_each_second_belongs_to_one_phase(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 0

    def take(seconds: int) -> None:
        nonlocal now_s
        now_s += seconds

    def batches() -> Iterator[None]:
        for _ in range(2):
            take(1)
            with phases.LABELLING.counted():
                take(3)
            yield

    clocks = dict.fromkeys(("monotonic", "process_time", "thread_time"), lambda: now_s)
    for module in ("phases", "log"):
        monkeypatch.setattr(f"gwm.training.{module}.time", Mock(**clocks))
    log = TrainingLog(str(tmp_path), Recorder(), Progress("training", unit="steps"))
    take(7)
    rank = phases.PhaseClock(log.take)
    rank.begin("segmenter_steps")
    for _ in rank.waiting_for(batches(), "features"):
        take(10)
        with rank.during("validation"):
            take(2)
    log.phases.begin("report")
    take(5)
    assert log.seconds(now_s) == pytest.approx(
        {"start": 7, "features": 2, "pseudo_labels": 6, "segmenter_steps": 20, "validation": 4, "report": 5}
    )


def test_events_that_arrive_while_the_driver_is_busy_with_an_earlier_one_are_not_lost() -> None:
    from gwm.training.on_ray import poll_events  # it imports Ray

    fit = Future[None]()
    events = poll_events(Mock(take=Mock(side_effect=[[{"picture": b""}], [{"state": "last"}]])), fit)
    assert next(events) == {"picture": b""}
    fit.set_result(None)
    assert [*events] == [{"state": "last"}]
