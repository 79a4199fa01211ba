"""A command waits for the job that still writes its input, and warns if that job has died."""

import json
import os
import shutil
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from gwm.cli import unfinished
from gwm.cli.main import main
from gwm.engine import liveness, progress
from gwm.formats.job_states import read_progress
from tests.helpers.paths import TESTS

WARNING = "is incomplete"


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unfinished, "SECONDS_BETWEEN_LOOKS", 0.01)


@pytest.fixture
def masks(tmp_path: Path) -> Path:
    return shutil.copytree(TESTS / "released/55b0ec29", tmp_path / "project") / "masks"


def report(output: Path, name: str = "progress.json", **values: Any) -> None:
    """Writes the progress file of a job that runs on another machine."""
    running = {"command": "segment", "state": "running", "updated": time.time(), "host": "other", "pid": 1}
    (output / "new").write_text(json.dumps(running | values))
    (output / "new").replace(output / name)


def export(masks: Path) -> int:
    return main(["export", str(masks), str(masks.with_name("counts.csv"))])


@pytest.mark.parametrize(
    ("command", "option", "released"),
    [
        ("train", "flow", "flow"),
        ("train", "initial_model", "half"),
        ("segment", "model", "half"),
        ("evaluate", "masks", "masks"),
        ("export", "masks", "masks"),
    ],
)
def test_a_command_waits_until_the_job_before_it_ends(
    command: str, option: str, released: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    earlier = shutil.copytree(TESTS / "released/fb2ae98" / released, tmp_path / "earlier")
    report(earlier)
    states = ["running", "running", "finished"]
    clock = SimpleNamespace(time=time.time, monotonic=time.monotonic)
    clock.sleep = lambda _: report(earlier, state=states.pop(0))
    monkeypatch.setattr(unfinished, "time", clock)
    config = SimpleNamespace(output=str(tmp_path / "new"), **{option: str(earlier)})
    unfinished.wait_for_earlier_jobs(command, config)
    said = capsys.readouterr().err
    assert not states
    assert said.count("waiting for") == 1
    assert WARNING not in said


def test_a_resumed_training_does_not_wait_for_more_flow(tmp_path: Path, capsys: Any) -> None:
    flow = shutil.copytree(TESTS / "released/fb2ae98/flow", tmp_path / "flow")
    report(flow)
    config = SimpleNamespace(flow=str(flow), output=str(TESTS / "released/fb2ae98/half"))
    unfinished.wait_for_earlier_jobs("train", config)
    assert not capsys.readouterr().err


@pytest.mark.parametrize("sign", ["silence", "no process", "this process", "a clock that is ahead"])
def test_a_dead_job_blocks_nothing_and_is_warned_of(
    sign: str, masks: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    with subprocess.Popen(["true"]) as ended:
        pass
    values = {
        "silence": {"updated": time.time() - 61},
        "no process": {"host": socket.gethostname(), "pid": ended.pid},
        "this process": {"host": socket.gethostname(), "pid": os.getpid()},
        "a clock that is ahead": {"updated": time.time() + 3600},
    }
    report(masks, **values[sign])
    must_watch = sign in ("silence", "a clock that is ahead")  # another machine's time proves nothing
    if must_watch:
        monkeypatch.setattr(unfinished, "SILENT_AFTER_S", 0.1)
    assert export(masks) == 0
    said = capsys.readouterr().err
    assert WARNING in said
    assert ("waiting for" in said) == must_watch


def test_a_split_job_is_finished_with_its_last_part(masks: Path, capsys: Any) -> None:
    for part, lacks_a_part in ((1, True), (2, False)):
        report(masks, f"progress-{part}-of-2.json", state="finished", updated=2e9 + part)
        assert export(masks) == 0
        assert (WARNING in capsys.readouterr().err) == lacks_a_part


def test_released_outputs_count_as_finished_even_without_their_progress(masks: Path, capsys: Any) -> None:
    assert export(masks) == 0
    (masks / "progress.json").write_text("{}")
    assert export(masks) == 0
    (masks / "progress.json").unlink()
    assert export(masks) == 0
    assert WARNING not in capsys.readouterr().err


def test_a_job_shows_that_it_lives_during_a_long_unit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def next_report(after: float) -> None:
        while read_progress(str(tmp_path))["updated"] == after:
            time.sleep(0.01)

    monkeypatch.setattr(liveness, "HEARTBEAT_S", 0.01)
    with ThreadPoolExecutor(1) as thread, progress.JobProgress("prepare", str(tmp_path), unit="clips"):
        thread.submit(next_report, read_progress(str(tmp_path))["updated"]).result(60)
    assert read_progress(str(tmp_path))["state"] == "finished"
