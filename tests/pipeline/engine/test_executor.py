"""Stages on Ray: inputs arrive while they are still being listed, and errors as they were raised."""

import pickle
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from itertools import chain
from pathlib import Path
from threading import Event, Semaphore
from types import SimpleNamespace
from typing import Any

import cv2
import numpy as np
import pytest
import ray
import ray.data
from ray.data._internal.block_batching.iter_batches import BatchIterator
from ray.data._internal.stats import _StatsManager

from gwm.common.console import Progress
from gwm.common.errors import GwmError
from gwm.common.placement import ClusterPlacement, SegmentPlacement, StagePlacement, TaskPlacement
from gwm.config import SegmentConfig
from gwm.engine import feed, ray_start
from gwm.engine.executor import Executor
from gwm.engine.failures import set_data_context, unwrap
from gwm.engine.feed import Feed
from gwm.engine.pools import Pool
from gwm.engine.progress_relay import SECONDS_BETWEEN_REPORTS
from gwm.engine.ray_start import start_ray
from gwm.engine.resources import with_devices
from gwm.engine.run import uses_ray
from gwm.engine.stage import Stage
from gwm.engine.workers import run_on_ray
from gwm.engine.workload import Workload
from gwm.formats.dataset import Dataset
from gwm.inputs.kinds import Kind, Source
from gwm.inputs.still_images import sources_in
from gwm.masks.load_chunk import LoadChunk
from gwm.masks.plan_chunks import PlanChunks
from gwm.masks.segment_images import RefineMasks
from gwm.masks.write_mask_shard import WriteMaskShard
from gwm.resume import to_do
from gwm.resume.units import Input, Outcome, Unit

NUM_INPUTS, PATIENCE_S = 60, 120.0


@pytest.fixture(autouse=True)
def _settings(ray_local: None) -> None:
    """Those that every command makes."""
    start_ray(ClusterPlacement())


def inputs_that_wait(begun: Path) -> Iterator[int]:
    """Half of the inputs, and the others when a stage has seen one."""
    for number in range(NUM_INPUTS):
        if number == NUM_INPUTS // 2:
            deadline = time.monotonic() + PATIENCE_S
            while not begun.exists():
                assert time.monotonic() < deadline, "no input reached the stage while the listing went on"
                time.sleep(0.01)
        yield number


class Plan(Stage[int, list[int]]):
    """Two units of one run."""

    def __init__(self, begun: Path) -> None:
        self._begun = begun

    def work(self, unit: int) -> Iterator[list[int]]:
        self._begun.touch()
        yield [2 * unit, 2 * unit + 1]


class DoneBy(Stage[int, tuple[int, str]]):
    """A unit with its worker's task."""

    def work(self, unit: int) -> Iterator[tuple[int, str]]:
        yield unit, ray.get_runtime_context().get_task_id()


@pytest.mark.slow
def test_work_begins_before_the_listing_ends_and_no_unit_is_lost(tmp_path: Path) -> None:
    begun, place = tmp_path / "begun", TaskPlacement(num_cpus=0.5)
    at = SimpleNamespace(plan=place, done_by=place)
    done = list(Executor(at, on_ray=True).run([Plan(begun), DoneBy()], inputs_that_wait(begun)))
    seen = dict(done)
    assert sorted(unit for unit, _ in done) == list(range(2 * NUM_INPUTS))
    assert all(seen[unit] == seen[unit + 1] for unit in range(0, 2 * NUM_INPUTS, 2)), "a run has one worker"


class HalfDone(Stage[str, str]):
    """Stays in the middle of its unit until the driver has seen that."""

    def __init__(self, seen: Path) -> None:
        self._seen = seen

    def work(self, unit: str) -> Iterator[str]:
        deadline = time.monotonic() + PATIENCE_S
        while not self._seen.exists():
            assert time.monotonic() < deadline, "the driver has heard nothing"
            Progress.within_unit(0.5, unit)
            time.sleep(0.05)
        yield unit


class HalfDoneInPool(HalfDone):
    has_network = True


@pytest.mark.slow
@pytest.mark.parametrize(("stage", "name"), [(HalfDone, "a-camera"), (HalfDoneInPool, "")])
def test_the_driver_shows_how_far_a_worker_is_within_its_unit(
    stage: type[HalfDone], name: str, tmp_path: Path
) -> None:
    counts = []

    class Watched(Progress):
        def _show(self) -> None:
            super()._show()
            counts.append(self._done + self._begun)
            (tmp_path / "seen").touch()

    at = SimpleNamespace(half_done_in_pool=StagePlacement(num_actors=1, num_cpus=0, num_gpus=0))
    with Watched("work", unit="units", total=2) as progress:
        for made in Executor(at, on_ray=True).run([stage(tmp_path / "seen")], [name]):
            progress.ended(made)
    assert (counts[0], counts[-1]) == (0.5, 1)


class Quick(Stage[str, str]):
    def work(self, unit: str) -> Iterator[str]:
        Progress.within_unit(0.25, unit)
        yield unit


@pytest.mark.slow
def test_a_quick_stage_is_seen_before_the_first_result(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gwm.common.console.SECONDS_BETWEEN_LINES", 0.0)
    time.sleep(SECONDS_BETWEEN_REPORTS)  # its worker may have reported for another test
    with Progress("work", unit="units", total=1):
        assert [*Executor(on_ray=True).run([Quick()], ["a-chunk"])] == ["a-chunk"]
    assert '"done": 0.25' in capsys.readouterr().err


class PlansThree(Stage[int, Unit]):
    def work(self, unit: int) -> Iterator[Unit]:
        yield Unit(unit=str(unit), source="a.mp4", input_units=3)


def test_a_result_and_its_plan_reach_the_driver_before_the_next_result_is_made(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    plans, has_plan, has_result = list[int](), Event(), Event()
    monkeypatch.setattr(Progress, "planned", lambda input_units: (plans.extend(input_units), has_plan.set()))

    def listing() -> Iterator[int]:
        yield 0
        assert has_plan.wait(PATIENCE_S)
        assert has_result.wait(PATIENCE_S)

    for _ in Executor(on_ray=True).run([PlansThree()], listing()):
        has_result.set()
    assert plans == [3]


def one_input(kind: Kind, size_bytes: int | None) -> Input:
    return Input(sources=[Source(kind=kind, url="u", name="n", size_bytes=size_bytes)])


def some_inputs() -> list[Input]:
    small, large = [("video", 2**20)] * 200, [("video", 2**32)] * 3 + [("video", None)]
    given: Any = [*small, *large, *[("image", 2**32)] * 64, ("frames", 2**32), ("video", None)]
    return [one_input(*each) for each in given]


def test_large_videos_are_planned_side_by_side(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feed, "PAGE_S", float("inf"))  # or a slow start of Ray would end a page
    pages = []
    with Feed.of(iter(some_inputs())) as given:
        for row in (row for dataset in given.datasets() for row in dataset.iter_rows()):
            pages.append(pickle.loads(row["units"]))
            for _ in pages[-1]:  # each input gives a result
                given.note_result(row["position"])
    assert [each for page in pages for each in page] == some_inputs()
    assert [len(page) for page in pages] == [1, 1, 2, 4, 8, 16, 32, 64, 64, 9, 1, 1, 1, 64, 1, 1]


def test_a_page_that_is_only_half_written_is_waited_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The file grows by a byte each time that its reader waits."""
    whole, growing, limit = tmp_path / "units", tmp_path / "growing", tmp_path / "limit"
    inputs = some_inputs()[:5]
    Feed(tmp_path).write_pages(inputs)
    limit.write_text("100 0 1")
    growing.touch()
    left = iter(whole.read_bytes())

    def write_a_byte(_: float) -> None:
        with growing.open("ab") as file:
            file.write(bytes([next(left)]))

    monkeypatch.setattr(feed, "time", SimpleNamespace(sleep=write_a_byte))
    pages = [
        pickle.loads(row["units"])
        for table in feed.read_pages(growing, limit, 0, 0)
        for row in table.to_pylist()
    ]
    assert [len(page) for page in pages] == [1, 1, 2, 1]
    assert [each for page in pages for each in page] == inputs
    assert next(left, None) is None


class Notes(Stage[int, int]):
    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def work(self, unit: int) -> Iterator[int]:
        (self._folder / str(unit)).touch()
        yield unit


@pytest.mark.slow
def test_planning_stays_near_the_results_and_a_long_job_is_several_datasets(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every unit is done once, however often the dataset changes, and however slowly the results are taken."""
    for name, value in {
        "MAX_PAGE_INPUTS": 4,
        "MIN_INPUTS_AHEAD": 4,
        "MIN_UNITS_AHEAD": 16,
        "RESULTS_OF_A_DATASET": 30,
        "_page_bytes": lambda _: 0,  # the numbers share pages, as inputs do
    }.items():
        monkeypatch.setattr(feed, name, value)
    datasets, read = [], ray.data.read_datasource
    monkeypatch.setattr(
        ray.data, "read_datasource", lambda *given, **named: datasets.append(0) or read(*given, **named)
    )
    results = Executor(on_ray=True).run([Notes(tmp_path)], iter(range(120)))
    done = [next(results)]
    time.sleep(2)
    assert len([*tmp_path.iterdir()]) <= 24
    assert sorted([*done, *results]) == [*range(120)]
    assert len(datasets) >= 3


def test_a_listing_rests_only_when_it_is_far_ahead(tmp_path: Path) -> None:
    paced, listed, rests = Feed(tmp_path), list[int](), list[int]()
    paced._has_result.set()
    paced._is_over = SimpleNamespace(is_set=lambda: False, wait=lambda _: rests.append(len(listed)))
    paced.write_pages(listed.append(number) or number for number in range(2 * feed.FAR_AHEAD))
    assert feed.FAR_AHEAD < rests[0] <= feed.FAR_AHEAD + feed.MAX_PAGE_INPUTS


def listing_that_fails(error: Exception) -> Iterator[int]:
    yield 0
    raise error


class Passes(Stage[int, int]):
    def work(self, unit: int) -> Iterator[int]:
        yield unit


class PassesInPool(Passes):
    has_network = True


def test_a_pool_may_be_the_first_stage_of_a_stream() -> None:
    """As it is for the frames to label on CPUs. Counts of finished work share a page with the next unit."""
    stages = [(PassesInPool(), StagePlacement(num_cpus=0.25, num_actors=1))]
    made = [*run_on_ray(stages, iter([*range(11), Outcome(status="skipped"), 11]), {})]
    assert [each.status for each in made if isinstance(each, Outcome)] == ["skipped"]
    assert sorted(each for each in made if not isinstance(each, Outcome)) == [*range(12)]


def test_each_unit_of_a_stream_gets_its_own_task() -> None:
    """Or one core would compute the cues of 64 units in turn, while the others and the GPUs wait."""
    done = dict(Executor(on_ray=True).run([DoneBy()], iter(range(12))))
    assert (sorted(done), len({*done.values()})) == ([*range(12)], 12)


class NotesTask(Stage[Any, Any]):
    """Adds its task to those of a unit's earlier stages."""

    def work(self, unit: tuple[Any, ...]) -> Iterator[tuple[Any, ...]]:
        yield *unit, ray.get_runtime_context().get_task_id()


class NotesTaskInPool(NotesTask):
    has_network = True


def test_the_stages_behind_the_network_share_a_task() -> None:
    pool, half, quarter = StagePlacement(num_cpus=0.25, num_actors=1), *map(cpus, (0.5, 0.25))
    stages: Any = [
        (NotesTask(), half),
        (NotesTaskInPool(), pool),
        (NotesTask(), half),
        (NotesTask(), quarter),
    ]
    ((load, network, refine, write),) = run_on_ray(stages, [()], {})
    assert (len({load, network, refine}), write) == (3, refine)


def cpus(count: float) -> TaskPlacement:
    return TaskPlacement(num_cpus=count)


class PlansMany(Stage[int, tuple[int]]):
    NUM_UNITS = feed.MOST_TOGETHER + 1

    def work(self, unit: int) -> Iterator[tuple[int]]:
        yield from ((self.NUM_UNITS * unit + number,) for number in range(self.NUM_UNITS))


@pytest.mark.slow
@pytest.mark.parametrize(("task_bytes", "most"), [(2**30, feed.MOST_TOGETHER), (1, 1)])
def test_units_share_tasks_once_the_network_has_had_room_for_them(
    task_bytes: int, most: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {
        "TASKS_WATCHED": 2,
        "FIRST_RESULTS": 3,
        "MIN_INPUTS_AHEAD": 1,
        "MIN_UNITS_AHEAD": 8,
    }.items():
        monkeypatch.setattr(feed, name, value)
    monkeypatch.setattr(Pool, "task_bytes", lambda _: task_bytes)
    pool = StagePlacement(num_cpus=0.25, num_actors=1)
    stages: Any = [(PlansMany(), cpus(0.25)), (NotesTask(), cpus(0.5)), (NotesTaskInPool(), pool)]
    num_inputs = 16  # so many that the last one is admitted long after the first results
    done = sorted(run_on_ray(stages, iter(range(num_inputs)), {}))
    assert [number for number, _, _ in done] == [*range(PlansMany.NUM_UNITS * num_inputs)]
    units_by_task = Counter(task for _, task, _ in done)
    assert (units_by_task[done[0][1]], max(units_by_task.values())) == (1, most)


class Refuses(Stage[int, int]):
    def work(self, unit: int) -> Iterator[int]:
        raise GwmError("the disk is full.")


class RefusesInPool(Refuses):
    has_network = True


@pytest.mark.parametrize(
    ("stage", "make_units"),
    [
        (Passes(), lambda: listing_that_fails(GwmError("the disk is full."))),
        (Refuses(), lambda: [0]),
        (RefusesInPool(), lambda: [0]),
    ],
    ids=["listing", "task", "actor"],
)
def test_a_sentence_from_a_worker_arrives_as_it_was(
    stage: Stage[int, int], make_units: Callable[[], Iterable[int]]
) -> None:
    at = SimpleNamespace(refuses_in_pool=StagePlacement(num_cpus=0.5))
    with pytest.raises(Exception, match="the disk is full") as raised:
        list(Executor(at, on_ray=True).run([stage], make_units()))
    answer = unwrap(raised.value)
    assert type(answer) is GwmError
    assert str(answer) == "the disk is full."


class Breaks(Stage[int, int]):
    def work(self, unit: int) -> Iterator[int]:
        raise ZeroDivisionError(f"unit {unit}")


def test_another_error_in_a_worker_stops_the_job() -> None:
    with pytest.raises(ZeroDivisionError) as raised:
        list(Executor(on_ray=True).run([Breaks()], [0]))
    assert unwrap(raised.value) is raised.value


def test_a_bug_in_the_listing_is_named_with_its_place() -> None:
    with pytest.raises(Exception, match="ZeroDivisionError: a bug") as raised:
        list(Executor(on_ray=True).run([Passes()], listing_that_fails(ZeroDivisionError("a bug"))))
    assert "in listing_that_fails" in str(raised.value)


@pytest.mark.slow
def test_a_round_that_is_broken_off_lists_no_more() -> None:
    """The next one lists the same inputs."""
    has_ended = Event()

    def listing() -> Iterator[int]:
        try:
            for number in range(100_000):
                yield number
                time.sleep(0.01)
        finally:
            has_ended.set()

    made = Executor(on_ray=True).run([Passes()], listing())
    assert next(made) < 100  # two work at a time
    made.close()
    assert has_ended.is_set()


def test_a_pool_of_no_stated_size_fills_the_cpus_and_leaves_room_for_the_stages_around() -> None:
    num_cpus = int(ray.cluster_resources()["CPU"])
    words = Pool.of(StagePlacement()).options()
    assert words["compute"] == ray.data.ActorPoolStrategy(size=num_cpus)
    assert num_cpus * words["num_cpus"] <= num_cpus - 1


def test_workers_of_a_cluster_are_told_of_the_weights_that_the_command_has(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    joined: list[dict[str, object]] = []
    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    monkeypatch.setattr(ray, "init", lambda **words: joined.append(words))
    monkeypatch.setattr(ray_start, "_check_answers", lambda _: None)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "raft.pth").touch()
    weights = {"GWM_RAFT_WEIGHTS": "raft.pth", "GWM_BACKBONE_WEIGHTS": "https://host/dino.pth"}
    weights["GOMP_SPINCOUNT"] = "2000"
    for name, value in weights.items():
        monkeypatch.setenv(name, value)
    start_ray(ClusterPlacement(address="head:6379"))
    assert joined[0]["runtime_env"] == {"env_vars": weights | {"GWM_RAFT_WEIGHTS": f"{tmp_path}/raft.pth"}}


def test_a_cluster_that_is_not_there_and_actors_that_leave_no_room_are_refused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ray, "is_initialized", lambda: False)  # as a command finds it
    with pytest.raises(GwmError, match=r"^Cannot join the Ray cluster at 127.0.0.1:1: Connection refused\.$"):
        start_ray(ClusterPlacement(address="127.0.0.1:1"))
    place = SegmentPlacement(segment_images=StagePlacement(num_cpus=0.75, num_actors=1000))
    with pytest.raises(GwmError, match=r"^The actors of one stage reserve 750 of this machine's \d+ CPUs"):
        with_devices(SegmentConfig(images="i", model="m", output="o", placement=place))


class WorksAhead(Stage[int, int]):
    def __init__(self) -> None:
        self.begun = [Event() for _ in range(4)]

    def works_ahead(self, unit: int) -> bool:
        return True

    def work(self, unit: int) -> Iterator[int]:
        self.begun[unit].set()
        if unit == 3:
            raise GwmError("The last one.")
        yield unit


def test_one_process_works_one_unit_ahead_and_loses_neither_order_nor_errors() -> None:
    made = Executor(on_ray=False).run([stage := WorksAhead()], [[0, 1, 2, 3]])
    assert next(made) == 0
    assert stage.begun[1].wait(PATIENCE_S)
    assert not stage.begun[2].is_set()
    assert [next(made), next(made)] == [1, 2]
    with pytest.raises(GwmError, match="The last one"):
        next(made)


def test_a_little_work_needs_no_ray_and_a_running_one_is_used(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr("gwm.engine.run.is_running", lambda: False)
    monkeypatch.setattr("gwm.engine.workload.has_driver", lambda: False)
    monkeypatch.setattr("joblib.cpu_count", lambda: 8)
    (tmp_path / "small.mp4").write_bytes(b"0" * 1000)
    photograph, video = Source(url="a", name="a", kind="image"), Source(url="b", name="b", kind="video")
    listed = replace(video, url=str(tmp_path / "small.mp4"))
    here, cluster = ClusterPlacement(), ClusterPlacement(address="10.0.0.1:6379")
    for sources, expected in (
        ([photograph] * 512, True),
        ([photograph] * 513, False),
        ([photograph, replace(video, size_bytes=8 * 2**20)], True),
        ([replace(video, size_bytes=5 * 2**20)] * 2, False),
        ([listed], True),
        ([replace(listed, url="s3://bucket/small.mp4")], False),  # its size would take a request
    ):
        assert uses_ray(Workload.of(sources), here) is not expected
        assert uses_ray(Workload.of(sources), cluster)
    monkeypatch.setattr("joblib.cpu_count", lambda: 2)
    sizes = [replace(video, url="s3://bucket/b", size_bytes=mib * 2**20) for mib in (32, 33)]
    assert [uses_ray(Workload.of([each]), here) for each in sizes] == [False, True]
    long, many = [replace(listed, size_bytes=2**32)], [photograph] * 512
    assert not Workload.of(long).is_small(), "so it is recorded in MLflow"
    assert [uses_ray(Workload.of(each), here) for each in (long, long + many, long * 513)] == [
        False,
        True,
        True,
    ]
    assert not uses_ray(Workload.of([replace(long[0], kind="frames")]), here)
    assert not uses_ray(Workload.of_frames(5000), here)
    for name, value in (("joblib.cpu_count", 3), ("gwm.engine.workload.has_driver", True)):
        with monkeypatch.context() as other_machine:
            other_machine.setattr(name, lambda value=value: value)
            assert uses_ray(Workload.of(long), here)
            assert uses_ray(Workload.of_frames(5000), here)
    monkeypatch.setattr("gwm.engine.run.is_running", lambda: True)
    assert uses_ray(Workload.of([photograph]), here)
    assert [uses_ray(Workload(training_workers=count), here) for count in (1, 2)] == [False, True]
    assert uses_ray(Workload(training_workers=1), cluster)


def test_a_retry_of_a_few_inputs_needs_no_ray(
    stages: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "videos").mkdir(exist_ok=True)
    (tmp_path / "videos" / "broken.mp4").write_bytes(b"0" * 1000)
    stages.run(config := stages.config())
    output = Dataset.read(config.output, kind="flow")

    def is_small(*, retry: bool) -> bool:
        job: Any = SimpleNamespace(config=replace(config, retry_quarantined=retry), output=output, part=None)
        inputs = to_do.JobInputs(job.config)
        answer = Workload.left_of(job, inputs).is_small()
        assert len(inputs.manifest()) == len([*output.quarantine_urls()]) == 1, "asking changes nothing"
        return answer

    assert is_small(retry=True)
    monkeypatch.setattr("gwm.engine.workload.FEW_VIDEO_BYTES", 10)
    assert (is_small(retry=False), is_small(retry=True)) == (True, False)


def test_a_slow_listing_of_finished_photographs_is_no_hang(
    segment_stages: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its second half is listed only when the driver has heard of what it has skipped, as the watchdog must."""
    (tmp_path / "videos").mkdir()
    for number in range(24):
        cv2.imwrite(str(tmp_path / "videos" / f"{chr(97 + number)}.png"), np.zeros((8, 8, 3), np.uint8))
    config = segment_stages.config(chunk_images=2)
    segment_stages.run(config)
    monkeypatch.setattr(to_do, "LOOKED_UP_AT_ONCE", 2)
    monkeypatch.setattr(feed, "PAGE_S", 0.0)
    heard, listed = Semaphore(12), to_do.JobInputs._found

    def slowly(inputs: to_do.JobInputs) -> Iterator[Source]:
        for source in sources_in(listed(inputs)):
            assert heard.acquire(timeout=PATIENCE_S), "nothing reached Ray while finished inputs were skipped"
            yield source

    monkeypatch.setattr(to_do.JobInputs, "_found", slowly)
    output, skipped = Dataset.read(config.output, kind="masks"), 0
    finished = to_do.JobInputs(config).to_do(output, output.take_up())
    for outcome in Executor(on_ray=True).run([Passes()], chain([0], finished)):  # one unit sets Ray to work
        if isinstance(outcome, Outcome):
            skipped += outcome.num_units
            heard.release(2)
    assert skipped == 12


def test_a_rerun_with_nothing_to_do_asks_ray_for_no_worker() -> None:
    """An autoscaling cluster would start a GPU machine for it."""
    settled = [Outcome(status="skipped", num_units=count) for count in (3, 4)]
    executor = Executor(on_ray=True)
    assert [*executor.run(lambda: pytest.fail("the stages were built"), iter(settled))] == settled
    assert [*executor.run([Passes()], iter([*settled, 7]))] == [*settled, 7]


class Loaded(Stage[int, int]):
    def load(self, device: str, num_threads: int) -> None:
        self._offset = 10

    def work(self, unit: int) -> Iterator[int]:
        yield unit + self._offset


@pytest.mark.parametrize("on_ray", [False, True])
def test_a_stage_without_a_network_is_loaded_too(on_ray: bool) -> None:
    assert [*Executor(on_ray=on_ray).run([Loaded()], [1])] == [11]


def test_a_network_without_a_placement_entry_is_a_mistake() -> None:
    with pytest.raises(ValueError, match="half_done_in_pool has a network"):
        next(Executor(SimpleNamespace(), on_ray=True).run([HalfDoneInPool(Path())], [""]))


def test_ray_data_still_has_the_private_setting_that_lets_planning_run_ahead() -> None:
    assert "_max_num_blocks_in_streaming_gen_buffer" in vars(ray.data.DataContext())


@pytest.mark.parametrize("module", [None, SimpleNamespace(), SimpleNamespace(BatchIterator=object)])
def test_a_job_runs_without_the_private_names_of_ray(module: object, monkeypatch: pytest.MonkeyPatch) -> None:
    """The iterator's module, its class or its setting is gone, and the context refuses private settings."""

    class Context(SimpleNamespace):
        def __setattr__(self, name: str, value: object) -> None:
            if name.startswith("_"):
                raise AttributeError(name)
            super().__setattr__(name, value)

    context: Any = Context(execution_options=SimpleNamespace())
    set_data_context(context, 60.0)
    assert context.raise_original_map_exception
    monkeypatch.setitem(sys.modules, BatchIterator.__module__, module)
    monkeypatch.setattr("gwm.engine.workers", None)
    monkeypatch.delitem(sys.modules, "gwm.engine.workers")  # so the executor imports it anew
    assert [*Executor(on_ray=True).run([Passes()], [7])] == [7]


def test_the_statistics_of_all_blocks_are_not_sent_again_and_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """They grow with each unit, so the driver of a long job would do little else."""
    sent: list[object] = []
    monkeypatch.setattr(BatchIterator, "UPDATE_METRICS_INTERVAL_S", 0.0)
    monkeypatch.setattr(_StatsManager, "update_iteration_metrics", lambda stats, *_: sent.append(stats))
    assert sorted(Executor(on_ray=True).run([Passes()], range(6))) == [*range(6)]
    assert len(sent) <= 2, "Ray sends them only as the dataset ends"
    assert BatchIterator.UPDATE_METRICS_INTERVAL_S == 0.0, (
        "a program that uses Ray itself gets its setting back"
    )


def test_a_stage_gets_the_resources_that_it_declares_unless_the_config_names_it() -> None:
    class Heavy(Stage[int, int]):
        resources = TaskPlacement(num_cpus=3)

    class Network(Stage[int, int]):
        has_network = True

    placement = SegmentPlacement(
        load_chunk=TaskPlacement(num_cpus=2), segment_images=StagePlacement(num_gpus=1)
    )
    resources_of = Executor(placement)._resources_of
    assert resources_of(Heavy()).num_cpus == 3
    assert resources_of(Network()) == placement.segment_images
    Heavy.placed_as = "load_chunk"
    assert resources_of(Heavy()).num_cpus == 2


@pytest.mark.parametrize("stage", [PlanChunks, LoadChunk, RefineMasks, WriteMaskShard])
def test_the_configs_defaults_are_what_the_stages_declare(stage: type[Stage[Any, Any]]) -> None:
    assert getattr(SegmentPlacement(), stage.name()) == stage.resources
