"""What becomes of a job whose workers die or hang, on a real Ray."""

import os
import re
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import ray
from ray.data.exceptions import ExecutionTimeoutError
from ray.exceptions import OutOfDiskError, RaySystemError, RayTaskError

from gwm.cli.main import main
from gwm.common.errors import GwmError
from gwm.common.placement import ClusterPlacement, StagePlacement, TaskPlacement
from gwm.engine import failures
from gwm.engine.executor import Executor
from gwm.engine.failures import failure_sentence, unwrap
from gwm.engine.ray_start import start_ray, using_ray
from gwm.engine.stage import Stage
from gwm.flow.decode_clip import DecodeClip
from tests.helpers.few_workers import words_of

TASK, POOL = TaskPlacement(num_cpus=0.5), StagePlacement(num_cpus=0.5, num_actors=1)


@pytest.fixture(autouse=True)
def _settings(ray_local: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Those that every command makes, with fewer repetitions."""
    monkeypatch.setattr(failures, "MAX_TASK_RETRIES", 1)
    monkeypatch.setattr(failures, "MAX_WORKER_RESTARTS", 1)
    with using_ray(ClusterPlacement()):  # later tests get their own settings back
        yield


class CrashOnThree(Stage[int, int]):
    def work(self, unit: int) -> Iterator[int]:
        if unit == 3:
            os._exit(1)
        yield unit


class CannotStart(Stage[int, int]):
    has_network = True

    def load(self, device: str, num_threads: int) -> None:
        os._exit(1)


class RefusesToStart(Stage[int, int]):
    has_network = True

    def load(self, device: str, num_threads: int) -> None:
        raise GwmError("This machine has no GPU.")


class FailsToStart(Stage[int, int]):
    has_network = True

    def load(self, device: str, num_threads: int) -> None:
        raise KeyError("blocks")


class CrashOnce(Stage[int, int]):
    """Dies the first time it sees unit 3."""

    has_network = True

    def __init__(self, folder: Path) -> None:
        self._mark = folder / "crashed"

    def work(self, unit: int) -> Iterator[int]:
        if unit == 3 and not self._mark.exists():
            self._mark.touch()
            os._exit(1)
        yield unit


class HangOnThree(Stage[int, int]):
    """Until the file is there: a worker that hung on would keep its CPU from the other tests."""

    def __init__(self, released: Path) -> None:
        self._released = released

    def work(self, unit: int) -> Iterator[int]:
        while unit == 3 and not self._released.exists():
            time.sleep(0.1)
        yield unit


def five_by(stage: Stage[int, int]) -> list[int]:
    """What a stage makes of five units."""
    place = POOL if stage.has_network else TASK
    return list(Executor(SimpleNamespace(**{stage.name(): place}), on_ray=True).run([stage], range(5)))


def sentence_of(stage: Stage[int, int]) -> str:
    with pytest.raises(Exception) as raised:  # noqa: PT011  which of Ray's errors it is, is Ray's affair
        five_by(stage)
    answer = unwrap(raised.value)
    assert type(answer) is GwmError, raised.value
    assert "\n" not in str(answer)
    return str(answer)


def test_a_unit_that_kills_every_worker_ends_the_job() -> None:
    assert "died again when the work was repeated" in sentence_of(CrashOnThree())


@pytest.mark.slow
def test_an_actor_that_cannot_start_ends_the_job_and_is_named() -> None:
    assert sentence_of(CannotStart()).startswith("A worker of cannot_start died")
    assert sentence_of(RefusesToStart()) == "This machine has no GPU."
    assert sentence_of(FailsToStart()) == "A worker could not start: KeyError: 'blocks'."


def test_a_worker_that_dies_once_loses_nothing_and_gets_one_plain_line(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert sorted(five_by(CrashOnce(tmp_path))) == list(range(5))
    assert (tmp_path / "crashed").exists()
    said = capfd.readouterr()
    assert not said.out
    (line,) = (line for line in said.err.splitlines() if line.startswith("gwm: a Ray worker"))
    assert re.fullmatch(r"gwm: a Ray worker was lost \(process \d+ on \S+\)\. Its .* is repeated\.", line)


@pytest.mark.slow
def test_a_stage_that_hangs_is_named(tmp_path: Path) -> None:
    released = tmp_path / "released"
    released.touch()
    assert len(five_by(HangOnThree(released))) == 5  # workers that have yet to start would be what hangs
    released.unlink()
    start_ray(ClusterPlacement(no_progress_timeout_s=5))
    try:
        sentence = sentence_of(HangOnThree(released))
    finally:
        released.touch()
    assert sentence.startswith(
        "The job made no progress for 5 s (placement.no_progress_timeout_s): hang_on_three hangs."
    )


def test_a_stage_without_a_worker_is_named() -> None:
    report = (
        "Dataset execution made no progress for at least 9s of scheduling time (timeout: 8s). No output...\n"
        "Operators still running:\n"
        "  - Map(EstimateFlow): 0 active task(s), 5 finished, 5 outputs taken\n"
    )
    sentence = str(failure_sentence(ExecutionTimeoutError(report)))
    assert "(placement.no_progress_timeout_s): estimate_flow gets no worker" in sentence
    of_training = str(unwrap(ExecutionTimeoutError(report), has_timeout_option=False))
    assert of_training.startswith("The job made no progress for 8 s: estimate_flow gets no worker.")


def test_workers_on_another_python_are_named_by_what_they_lack() -> None:
    report = (
        "At least one of the input arguments could not be computed:\nSystem error: No module named 'cv2'\n"
    )
    assert "a Python without cv2: start Ray in the environment" in str(
        failure_sentence(RaySystemError(report))
    )
    assert failure_sentence(ModuleNotFoundError("No module named 'cv2'")) is None  # a stage's own mistake


class DecodeClipWithBug(DecodeClip):
    def work(self, unit: Any) -> Any:
        return breaks(unit)


def breaks(_: object) -> None:
    raise ZeroDivisionError("a bug")


def test_a_bug_in_a_stage_stops_the_job_with_its_traceback(
    stages: Any,
    make_video: Callable[..., Path],
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    make_video(num_frames=16)
    config = stages.config()
    monkeypatch.setattr("gwm.flow.job.DecodeClip", DecodeClipWithBug)
    assert main(["prepare", *words_of(config), "--debug"]) == 1
    said = capfd.readouterr().err
    assert "in breaks" in said
    assert "ZeroDivisionError: a bug" in said
    assert not Path(config.output, "quarantine").exists()


def test_a_ray_that_cannot_start_in_time_is_one_sentence(monkeypatch: pytest.MonkeyPatch) -> None:
    def too_slow(**_: Any) -> None:
        raise Exception("The current node timed out during startup.")  # noqa: TRY002 (as Ray does)

    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    monkeypatch.setattr(ray, "init", too_slow)
    with pytest.raises(GwmError, match="Ray did not start in time; this machine may be too busy"):
        start_ray(ClusterPlacement())


def test_a_disk_that_is_too_full_for_ray_is_named_with_what_to_do() -> None:
    from_worker = RayTaskError("stage", "traceback", OutOfDiskError("Local disk is full"))
    answer = unwrap(from_worker)
    assert isinstance(answer, GwmError)
    assert "Free space in Ray's temporary folder" in str(answer)
