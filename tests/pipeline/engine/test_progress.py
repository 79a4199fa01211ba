"""How far a job is, in its output and on the screen."""

import json
import threading
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest

from gwm.cli.status import job_status, show_outputs
from gwm.common import console
from gwm.common.errors import GwmError
from gwm.config import PrepareConfig
from gwm.engine import progress as job_progress
from gwm.engine.progress import JobProgress, UnitTotals
from gwm.engine.resolve import resolve
from gwm.inputs.kinds import Source
from gwm.resume.units import Input, Outcome, Status


def outcome(status: Status, *, input_units: int = 0) -> Outcome:
    """What became of a unit; the first of an input says how many units the input has."""
    return Outcome(status=status, num_inputs=int(input_units > 0), input_units=input_units)


def listed(name: str) -> Input:
    return Input(sources=[Source(url=name, name=name, kind="video")])


@pytest.fixture
def output(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """A flow dataset of three videos, of which nothing is done; progress is written at every step."""
    monkeypatch.setattr(job_progress, "SECONDS_BETWEEN_FILES", 0.0)
    monkeypatch.setattr(job_progress, "HEARTBEAT_S", 3600.0)  # or it would write at any moment
    (tmp_path / "videos").mkdir()
    for name in "abc":
        (tmp_path / "videos" / f"{name}.mp4").write_bytes(b"video")
    url = str(tmp_path / "flow")
    resolve("prepare", PrepareConfig(videos=f"{tmp_path}/videos", output=url), None).begin()
    return url


def test_status_says_what_the_command_wrote(output: str) -> None:
    """The total is estimated from the inputs, which are counted while they are listed."""
    totals = UnitTotals()
    inputs = [*map(listed, "ab"), Outcome(status="skipped", num_inputs=1)]
    with JobProgress("prepare", output, unit="clips") as progress:
        counted = progress.counted(totals, inputs)
        assert next(counted) == inputs[0]
        for unit in (outcome("done", input_units=4), outcome("done"), outcome("skipped")):
            totals.add(unit)
            progress.advance(1)
        assert job_status(output, "progress.json")["total"] is None  # the listing goes on
        assert list(counted) == inputs[1:]
        totals.add(outcome("quarantined"))
        progress.advance(1)
        line = job_status(output, "progress.json")
        assert line["total"] == 12  # 4 units of 1 input of 3
        assert (line["state"], line["done"], line["quarantined"]) == ("running", 3, 1)
        updated = json.loads(Path(output, "progress.json").read_text())["updated"]
        with patch("gwm.cli.status.time", Mock(time=lambda: updated + 600)):
            assert job_status(output, "progress.json")["state"] == "silent for 600 s"
    assert job_status(output, "progress.json")["state"] == "finished"


def test_a_run_that_dies_does_not_say_that_it_finished(output: str) -> None:
    with pytest.raises(ZeroDivisionError), JobProgress("train", output, unit="steps", total=9):
        raise ZeroDivisionError
    line = job_status(output, "progress.json")
    assert (line["state"], line["done"], line["total"]) == ("running", 0, 9)


def test_a_job_that_cannot_write_its_progress_leaves_none_running(
    output: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        job_progress.ownership, "write_by_product", Mock(side_effect=OSError("The disk is full."))
    )
    before = set(threading.enumerate())
    with pytest.raises(OSError, match="is full"), JobProgress("train", output, unit="steps"):
        pass
    assert "gwm-progress" not in {thread.name for thread in set(threading.enumerate()) - before}


def test_no_output_and_a_damaged_file_are_sentences(output: str) -> None:
    with pytest.raises(GwmError, match="no command has started there"):
        show_outputs([output])
    Path(output, "progress.json").write_text("[]")
    with pytest.raises(GwmError, match="is damaged"):
        job_status(output, "progress.json")


def test_units_of_earlier_runs_do_not_shorten_the_time_left(
    output: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    totals, now_s = UnitTotals(), [0.0]
    monkeypatch.setattr(console, "time", SimpleNamespace(monotonic=lambda: now_s[0]))
    with JobProgress("prepare", output, unit="clips") as progress:
        list(progress.counted(totals, [listed("a")]))
        for unit in (outcome("skipped", input_units=15), *[outcome("skipped")] * 9, *[outcome("done")] * 2):
            now_s[0] += 10.0 if unit.status == "done" else 0.5
            totals.add(unit)
            progress.advance()
    assert json.loads(Path(output, "progress.json").read_text())["left_s"] == 30
