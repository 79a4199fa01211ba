"""What every stage relies on, whatever its work is, and what the planning stages have in common."""

import pickle
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from gwm.common.errors import GwmError, UnitError
from gwm.engine.planning import Plan, attempted, in_runs
from gwm.engine.stage import LastStage, Stage
from gwm.formats.dataset import Dataset, unit_id
from gwm.media.frames import FrameList
from gwm.resume.units import Clip, Failure, Outcome, Settled, Unit


@dataclass(slots=True, kw_only=True)
class Number(Unit):
    """A unit whose work is a division."""

    value: int

    @staticmethod
    def of(value: int) -> "Number":
        return Number(
            unit=unit_id("a"), source="a.mp4", keys=b"key", video_units=9, input_units=7, value=value
        )


class DivideNumber(Stage[Number, Number]):
    def __init__(self, by: int) -> None:
        self._by = by

    def work(self, unit: Number) -> Iterator[Number]:
        if self._by == 0:
            raise GwmError("by=0 cannot be used")
        if unit.value % self._by:
            error = UnitError(f"{unit.value} cannot be divided\nby {self._by}")
            error.attempts = 2
            raise error
        yield replace(unit, value=unit.value // self._by)


class CountDown(Stage[Number, list[Number]]):
    """Makes two lists of a number, and fails at an odd one."""

    def work(self, unit: Number) -> Iterator[list[Number]]:
        yield [Number.of(value) for value in range(unit.value, 0, -1)]
        if unit.value % 2:
            raise UnitError("it is odd")
        yield [Number.of(0)]


def test_a_stage_does_its_work_and_keeps_the_time():
    sent = pickle.loads(pickle.dumps(DivideNumber(2)))  # as it travels to workers
    (done,) = sent(replace(Number.of(4), seconds={"decode_clip": 3.0}))
    assert done.value == 2
    assert done.seconds.keys() == {"decode_clip", "divide_number"}
    assert done.seconds["decode_clip"] == 3.0
    assert done.seconds["divide_number"] >= 0


def test_failures_and_outcomes_pass_unchanged():
    failure = Failure(unit=Unit(unit="u", source="a.mp4"), stage="decode_clip", reason="why", traceback="")
    for settled in (failure, Outcome(status="skipped", num_units=3), Outcome(status="quarantined")):
        before = pickle.dumps(settled)
        (passed,) = DivideNumber(0)(settled)
        assert passed is settled
        assert pickle.dumps(passed) == before


def test_a_unit_error_fails_its_unit_alone():
    stage = DivideNumber(2)
    failed, done = [made for value in (3, 4) for made in stage(Number.of(value))]
    assert done.value == 2
    assert isinstance(failed, Failure)
    assert (failed.stage, failed.attempts) == ("divide_number", 2)
    assert failed.reason == r"3 cannot be divided\nby 2"
    assert "UnitError: 3 cannot be divided" in failed.traceback
    assert type(failed.unit) is Unit  # without what may need much memory
    assert failed.unit.entry() == Number.of(3).entry()
    assert failed.unit.input_units == 7  # it stands for its input all the same


def test_any_other_error_leaves_the_stage():
    with pytest.raises(GwmError, match="by=0"):
        list(DivideNumber(0)(Number.of(4)))
    with pytest.raises(TypeError):
        list(DivideNumber(2)(Number.of(None)))
    with pytest.raises(UnitError):  # there is no unit that could fail
        list(DivideNumber(2)(SimpleNamespace(value=3)))


def test_a_list_stays_together():
    first, second = CountDown()(Number.of(2))
    assert [[number.value for number in some] for some in (first, second)] == [[2, 1], [0]]
    assert [number.seconds.keys() for number in first] == [{"count_down"}, set()]  # its time counts once
    first, failure = CountDown()(Number.of(3))
    assert [number.value for number in first] == [3, 2, 1]
    assert (failure.reason, failure.unit.unit) == ("it is odd", unit_id("a"))


def test_the_last_stage_writes_down_why_units_fail(tmp_path):
    class Write(LastStage[Number]):
        def work(self, unit: Number) -> Iterator[Outcome]:
            if unit.value < 0:
                raise UnitError("it is negative")
            yield Outcome.of(unit, "done", unit.entry())

    output = Dataset(url=str(tmp_path))
    (earlier,) = DivideNumber(2)(Number.of(3))
    ends = [end for unit in (earlier, Number.of(-1), Number.of(1)) for end in Write(output)(unit)]
    assert [end.status for end in ends] == ["quarantined", "quarantined", "done"]
    assert [end.reason for end in ends] == [earlier.reason, "it is negative", ""]
    assert {(end.num_inputs, end.input_units, end.entry.keys) for end in ends} == {(1, 7, b"key")}
    (record,) = output.quarantined()  # the last one of this unit

    (left,) = Write(Dataset(url=str(tmp_path / "other")))(replace(earlier, is_passing=True))
    assert (left.status, left.entry, Dataset(url=str(tmp_path / "other")).quarantined()) == (
        "quarantined",
        None,
        [],
    )
    assert (record["stage"], record["reason"], record["video_units"]) == ("write", "it is negative", 9)


VIDEO = Unit(unit="v", source="a.mp4", keys=b"key")


def clips(count: int) -> tuple[list[Clip], list[Failure], np.ndarray]:
    """A plan of clips of one frame."""
    size = dict.fromkeys(("height_px", "width_px", "source_height_px", "source_width_px"), 8)
    files = FrameList(kind="files", urls=("0.png",))
    made = [
        Clip(
            unit=str(number),
            source="a.mp4",
            start=number,
            stop=number + 1,
            owned=0,
            frame_index=[number],
            pts_s=[0.0],
            files=files,
            **size,
        )
        for number in range(count)
    ]
    return made, [], np.arange(count)


def planned(plan: Callable[[], Plan[Any]], settled: Settled) -> Iterator[Any]:
    """What a planning stage makes of VIDEO."""
    return in_runs("plan", VIDEO, [attempted("plan", VIDEO, plan)], settled)


def test_what_comes_first_of_an_input_counts_it():
    """Whether that is a unit to do, or the count of those that earlier runs have settled."""
    settled = {str(number): ("skipped", 1) for number in range(2, 7)}
    (first, second), (count,) = planned(lambda: clips(7), settled)
    assert [(clip.unit, clip.input_units) for clip in (first, second)] == [("0", 7), ("1", 0)]
    assert {(clip.keys, clip.video_units) for clip in (first, second)} == {(b"key", 7)}
    assert (count.status, count.num_units, count.num_errors) == ("skipped", 5, 5)
    assert (count.num_inputs, count.input_units) == (0, 0)

    settled |= {"0": ("quarantined", 0), "1": ("quarantined", 0)}
    counts = [count for (count,) in planned(lambda: clips(7), settled)]
    assert [(count.status, count.num_units) for count in counts] == [("skipped", 5), ("quarantined", 2)]
    assert [(count.num_inputs, count.input_units) for count in counts] == [(1, 7), (0, 0)]


def test_an_input_that_cannot_be_planned_is_one_failed_unit_and_a_bug_is_a_bug():
    def no_plan():
        raise UnitError("it has no frames")

    ((failed,),) = planned(no_plan, {})
    assert isinstance(failed, Failure)
    assert (failed.unit.unit, failed.stage, failed.unit.input_units) == ("v", "plan", 1)
    assert (failed.unit.keys, failed.unit.video_units) == (b"key", 1)
    with pytest.raises(ZeroDivisionError):
        list(planned(lambda: 1 / 0, {}))
