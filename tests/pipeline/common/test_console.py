import json
import os
import pty
import re
import subprocess
import sys

import pytest

from gwm.common import console
from gwm.common.console import Progress, Rate, duration

COLOUR = re.compile(r"\x1b\[[0-9;]*3[0-9][0-9;]*m")
USE = """
from gwm.common.console import Progress
with Progress('optical flow', unit='frames', total=2000) as progress: progress.advance(1500, loss=0.25)
"""


def on_terminal(code: str, **environment: str) -> str:
    """What a script shows on a terminal as its stderr."""
    parent, child = pty.openpty()
    given = {name: value for name, value in os.environ.items() if name not in ("NO_COLOR", "FORCE_COLOR")}
    given |= {"TERM": "xterm", "COLUMNS": "100"} | environment
    subprocess.run([sys.executable, "-c", code], stderr=child, check=True, env=given)
    os.close(child)
    shown = os.read(parent, 100_000).decode()
    os.close(parent)
    return shown


def test_lines_of_json_when_nobody_looks(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")  # turns no pipe into a terminal
    monkeypatch.setattr(console, "SECONDS_BETWEEN_LINES", 0.0)
    with Progress("optical flow", unit="clips", total=3) as shown:
        shown.advance(2, loss=0.5)
        shown.advance(clips_per_s=1.0)
    captured = capsys.readouterr()
    first, last = (json.loads(line) for line in captured.err.splitlines())
    assert captured.out == ""
    expected = {"stage": "optical flow", "unit": "clips", "done": 2, "total": 3, "loss": 0.5}
    assert first | expected == first
    assert (last["done"], last["loss"], last["clips_per_s"]) == (3, 0.5, 1.0)


def test_a_long_unit_advances_before_it_ends(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(console, "SECONDS_BETWEEN_LINES", 0.0)
    Progress.within_unit(0.5)  # as in a worker, which shows none
    with Progress("masks", unit="chunks", total=1) as shown:
        Progress.within_unit(0.25)
        Progress.within_unit(1.5)
        shown.advance()
    assert [json.loads(line)["done"] for line in capsys.readouterr().err.splitlines()] == [0.25, 0.99, 1]


def test_units_under_way_add_up_and_the_count_never_goes_back(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(console, "SECONDS_BETWEEN_LINES", 0.0)
    with Progress("teaching", unit="steps", total=200, per_unit=100) as shown:
        for fraction, name in ((0.5, "a"), (0.25, "b"), (0.0, "a")):
            Progress.within_unit(fraction, name)
        shown.ended("a")
        shown.ended("b")
    assert [json.loads(line)["done"] for line in capsys.readouterr().err.splitlines()] == [
        50,
        75,
        75,
        125,
        200,
    ]


@pytest.mark.parametrize("num_steps", [0, 1000])
def test_a_fast_job_prints_one_line_at_its_end(num_steps: int, capsys: pytest.CaptureFixture[str]) -> None:
    with Progress("training", unit="steps") as shown:
        for step in range(num_steps):
            shown.reach(step + 1)
    (line,) = capsys.readouterr().err.splitlines()
    assert json.loads(line)["done"] == num_steps


def test_a_terminal_that_can_draw_gets_a_bar_and_words() -> None:
    shown = on_terminal(USE)
    assert "optical flow" in shown
    assert "1,500 of 2,000 frames, loss 0.25" in shown
    assert "{" not in shown
    assert COLOUR.search(shown)
    (line,) = on_terminal(USE, TERM="dumb").splitlines()
    assert json.loads(line)["done"] == 1500


@pytest.mark.parametrize(
    ("seconds", "said"), [(0.2, "0 s"), (99, "99 s"), (150, "2 min"), (7500, "2 h 5 min")]
)
def test_times_are_said_as_people_say_them(seconds: float, said: str) -> None:
    assert duration(seconds) == said


def test_readers_that_have_seen_enough_end_no_work() -> None:
    code = (
        "import sys; from gwm.common.console import print_result, say\n"
        "say('x'); print_result('y'); print_result('z'); sys.exit(7)"
    )
    read, write = os.pipe()
    os.close(read)
    for closed, other, said in (("stdout", "stderr", "x\n"), ("stderr", "stdout", "yz")):
        streams = {closed: write, other: subprocess.PIPE}
        done = subprocess.run([sys.executable, "-c", code], **streams, text=True, check=False)  # type: ignore[call-overload]
        assert (done.returncode, getattr(done, other)) == (7, said)
    os.close(write)


def test_the_rate_is_that_of_the_last_minutes() -> None:
    rate = Rate()
    assert rate.per_s() is rate.left_s(10) is None
    for now_s, done in ((0.0, 0), (0.1, 500), (10.0, 510), (20.0, 520)):  # 500 were done already
        rate.see(now_s, done)
    assert rate.per_s() == pytest.approx(20 / 19.9)
    assert rate.left_s(720) == pytest.approx(200 * 19.9 / 20)
    assert rate.left_s(None) is None
    for now_s, done in ((400.0, 900), (600.0, 1000)):
        rate.see(now_s, done)
    assert rate.per_s() == 0.5
    assert rate.left_s(900) == 0.0
    for now_s, done in ((610.0, 1), (620.0, 21)):  # the next pass of a frame budget counts anew
        rate.see(now_s, done)
    assert rate.per_s() == 2.0


@pytest.mark.parametrize("per_s", [0.5, 2, 50])
def test_the_time_left_is_known_however_often_the_count_advances(per_s: float) -> None:
    rate = console.Rate()
    for done in range(101):
        rate.see(7 + done / per_s, done)
    assert rate.left_s(300) == pytest.approx(200 / per_s)


def test_a_program_can_collect_messages_and_silence_progress() -> None:
    program = f"""
import logging.handlers, gwm
logger = logging.getLogger("gwm")
logger.handlers = [kept := logging.handlers.BufferingHandler(9)]
logger.setLevel(logging.WARNING)
from gwm.common.console import inform, say
inform("fine")
say("100% of https://me:secret@host/a.jpg failed")
{USE}
assert [record.getMessage() for record in kept.buffer] == ["100% of https://host/a.jpg failed"]
"""
    assert subprocess.run([sys.executable, "-c", program], capture_output=True, check=True).stderr == b""
