"""How far a job is, in its output and on the screen."""

import json
import threading
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from gwm.cli.status import output_status, show_outputs
from gwm.common import console
from gwm.common.errors import GwmError
from gwm.config import PrepareConfig
from gwm.engine import liveness
from gwm.engine.marking import marked_for_job
from gwm.engine.progress import JobProgress, UnitTotals
from gwm.engine.resolve import resolve
from gwm.formats import ownership
from gwm.formats.job_states import read_progress, read_states
from gwm.inputs.kinds import Source
from gwm.resume.units import Input, Outcome, Status


def outcome(status: Status, *, input_units: int = 0) -> Outcome:
    """What became of a unit; the first of an input says how many units the input has."""
    return Outcome(status=status, num_inputs=int(input_units > 0), input_units=input_units)


def listed(name: str) -> Input:
    return Input(sources=[Source(url=name, name=name, kind="video")])


@pytest.fixture
def output(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """A flow dataset of three videos, of which nothing is done."""
    monkeypatch.setattr(liveness, "HEARTBEAT_S", 0.01)
    (tmp_path / "videos").mkdir()
    for name in "abc":
        (tmp_path / "videos" / f"{name}.mp4").write_bytes(b"video")
    url = str(tmp_path / "flow")
    resolve("prepare", PrepareConfig(videos=f"{tmp_path}/videos", output=url), None).begin()
    return url


def renewed_status(output: str) -> dict[str, Any]:
    """The row of `gwm status`, once the job has renewed its state with what it knows now."""
    seen = set()
    while len(seen) < 3:
        seen.add(read_progress(output)["updated"])
        time.sleep(0.01)
    (line,) = output_status(output)
    return line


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
        assert renewed_status(output)["total"] is None  # the listing goes on
        assert list(counted) == inputs[1:]
        totals.add(outcome("quarantined"))
        progress.advance(1)
        line = renewed_status(output)
        assert line["total"] == 12  # 4 units of 1 input of 3
        assert (line["state"], line["done"], line["quarantined"]) == ("running", 3, 1)
    assert [line["state"] for line in output_status(output)] == ["finished"]


def test_the_total_is_known_from_the_first_plans_before_any_result(output: str) -> None:
    with JobProgress("prepare", output, unit="clips") as progress:
        list(progress.counted(UnitTotals(), map(listed, "abc")))
        assert renewed_status(output)["total"] is None
        console.Progress.planned([4, 6])
        line = renewed_status(output)
        assert (line["done"], line["total"]) == (0, 15)


def test_the_total_of_still_images_is_known_from_their_listing(output: str) -> None:
    images = Input(sources=[Source(url="a", name="a", kind="image")] * 6, num_chunks=3)
    with JobProgress("prepare", output, unit="chunks") as progress:
        list(progress.counted(UnitTotals(), [outcome("skipped", input_units=4), images]))
        assert renewed_status(output)["total"] == 7


def test_a_job_whose_state_stays_the_same_is_silent(output: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with marked_for_job("prepare", output):
        pass
    (job,) = read_states(output)
    monkeypatch.setattr("gwm.cli.status.WATCHED_S", 0.0)
    monkeypatch.setattr("gwm.engine.liveness.time", Mock(time=lambda: job.progress["updated"] + 600))
    assert [line["state"] for line in output_status(output)] == ["silent for 600 s"]


def test_a_run_that_dies_says_so_in_its_state_and_its_progress_file(output: str) -> None:
    with pytest.raises(ZeroDivisionError), JobProgress("train", output, unit="steps", total=9):
        raise ZeroDivisionError
    (line,) = output_status(output)
    assert (line["state"], line["done"], line["total"]) == ("interrupted", 0, 9)
    (job,) = read_states(output)
    assert read_progress(output) == {**job.progress, "command": "train", "state": "interrupted"}


def test_a_job_that_cannot_write_its_progress_leaves_none_running(
    output: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ownership, "write_by_product", Mock(side_effect=OSError("The disk is full.")))
    before = set(threading.enumerate())
    with pytest.raises(OSError, match="is full"), JobProgress("train", output, unit="steps"):
        pass
    assert "gwm-progress" not in {thread.name for thread in set(threading.enumerate()) - before}


def test_an_output_without_a_state_is_a_sentence(output: str) -> None:
    Path(output, "progress.json").write_text("[]")
    with pytest.raises(GwmError, match="no command has started there"):
        show_outputs([output])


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
