"""Whole commands on a real cluster: their pools take up a machine that joins, and leave other parts their share."""

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest
import ray
from ray.cluster_utils import Cluster

from gwm.cli.main import main
from gwm.engine.agent_ports import without_waiting_for_agents
from gwm.extras.demo.scenes import write_video
from gwm.flow import job as flow_job
from gwm.flow.estimate_flow import EstimateFlow
from gwm.formats.dataset import Dataset
from gwm.masks import job as masks_job
from gwm.masks.segment_images import SegmentImages

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("cluster"), pytest.mark.timeout(1500)]

PATIENCE_S = 600.0
SLOW_UNIT_S = 3.0
MEMORY = {"object_store_memory": 100 * 2**20}
Start = Callable[..., subprocess.Popen[str]]


def wait_until(is_so: Callable[[], object], *commands: subprocess.Popen[str]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not is_so():
        assert time.monotonic() < deadline
        assert all(command.poll() is None for command in commands), "a command has ended too soon"
        time.sleep(0.2)


class Watched:
    """Makes a network's stage note where it computes. It waits for the file `go`, and is slow until `hurry`."""

    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self._notes = Path(os.environ["NOTES"])
        self._notes.touch()

    def load(self, device: str, num_threads: int) -> None:
        super().load("cpu", num_threads)

    def work(self, unit: Any) -> Iterator[Any]:
        context = ray.get_runtime_context()
        with self._notes.open("a") as notes:
            notes.write(f"{context.get_node_id()}{''.join(context.get_accelerator_ids()['GPU'])}\n")
        wait_until(self._notes.with_name("go").exists)
        if not self._notes.with_name("hurry").exists():
            time.sleep(SLOW_UNIT_S)
        return super().work(unit)


class WatchedFlow(Watched, EstimateFlow):
    placed_as = EstimateFlow.name()


class WatchedMasks(Watched, SegmentImages):
    placed_as = SegmentImages.name()


def watched_main() -> None:
    flow_job.EstimateFlow, masks_job.SegmentImages = WatchedFlow, WatchedMasks  # type: ignore[misc]
    sys.exit(main())


def places(notes: Path) -> list[str]:
    """The node and GPU of each unit that a command has begun."""
    return notes.read_text().split() if notes.exists() else []


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    head = {"num_cpus": 0, "include_dashboard": False, **MEMORY}
    with without_waiting_for_agents():  # or no node would start on a busy machine
        made = Cluster(initialize_head=True, connect=False, head_node_args=head)
        yield made
    made.shutdown()


@pytest.fixture
def start(cluster: Cluster) -> Iterator[Start]:
    """Starts a command on the cluster, given the file for its notes and its words."""
    program = [sys.executable, "-c", f"from {__name__} import watched_main; watched_main()"]
    with ExitStack() as stack:

        def started(notes: Path, *words: object) -> subprocess.Popen[str]:
            command = [
                *program,
                *map(str, words),
                f"placement.address={cluster.address}",
                "tracking.uri=none",
            ]
            errors = stack.enter_context(notes.with_suffix(".err").open("w"))
            process = subprocess.Popen(
                command, text=True, stderr=errors, env=os.environ | {"NOTES": str(notes)}
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        yield started


def finish(command: subprocess.Popen[str], notes: Path) -> None:
    notes.with_name("hurry").touch()
    code, errors = command.wait(PATIENCE_S), notes.with_suffix(".err").read_text()
    assert code == 0, errors
    assert "Ray warns" not in errors


def segment_words(folder: Path, model: str, num_images: int) -> list[object]:
    (folder / "in").mkdir()
    for number in range(num_images):
        noise = np.random.default_rng(number).integers(0, 255, (30, 40, 3), np.uint8)
        cv2.imwrite(str(folder / "in" / f"{number}.png"), noise)
    options = ("chunk_images=1", "frames=false", "write_files=false", "report.num_samples=0")
    return ["segment", folder / "in", folder / "out", f"model={model}", *options]


def prepare_words(folder: Path, num_clips: int) -> list[object]:
    (folder / "in").mkdir()
    for number in range(num_clips):
        scene = cv2.resize(np.random.default_rng(number).integers(0, 255, (6, 8, 3), np.uint8), (64, 48))
        frames = np.stack([np.roll(scene, shift_px, 1) for shift_px in range(4)])
        write_video(folder / "in" / f"{number}.mp4", frames)
    return ["prepare", folder / "in", folder / "out", "estimate_flow.estimator=dis", "skip_motionless=false"]


@pytest.mark.parametrize(("job", "begins_empty"), [("prepare", True), ("segment", False)])
def test_a_cpu_node_that_joins_a_running_job_computes_units(
    job: str, begins_empty: bool, cluster: Cluster, start: Start, tiny_model: str, tmp_path: Path
) -> None:
    words = prepare_words(tmp_path, 80) if job == "prepare" else segment_words(tmp_path, tiny_model, 80)
    notes = tmp_path / "notes"
    if not begins_empty:
        cluster.add_node(num_cpus=2, **MEMORY)
    command = start(notes, *words, "device=cpu")
    if begins_empty:
        wait_until(lambda: "waiting for machines" in notes.with_suffix(".err").read_text(), command)
        cluster.add_node(num_cpus=2, **MEMORY)
    wait_until(lambda: places(notes), command)
    joined = cluster.add_node(num_cpus=2, **MEMORY)
    (tmp_path / "go").touch()
    wait_until(lambda: joined.node_id in places(notes), command)
    finish(command, notes)
    assert len(Dataset(url=str(tmp_path / "out")).entries()) == 80


def test_a_part_that_starts_later_gets_two_of_four_gpus(
    cluster: Cluster, start: Start, tiny_model: str, tmp_path: Path
) -> None:
    cluster.add_node(num_cpus=8, num_gpus=4, **MEMORY)
    words = [*segment_words(tmp_path, tiny_model, 300), "precision=float32"]
    first_notes, second_notes = tmp_path / "first", tmp_path / "second"
    first = start(first_notes, *words, "part=1/2")
    wait_until(lambda: len({*places(first_notes)}) == 4, first)
    second = start(second_notes, *words, "part=2/2")
    wait_until(second_notes.exists, first, second)
    (tmp_path / "go").touch()
    wait_until(lambda: len({*places(second_notes)}) == 2, first, second)
    since = len(places(first_notes))
    wait_until(lambda: len(places(first_notes)) >= since + 6, first, second)
    of_first, of_second = {*places(first_notes)[since:]}, {*places(second_notes)}
    assert (len(of_first), len(of_second), len(of_first | of_second)) == (2, 2, 4)

    first.kill()  # its GPUs go to the other part
    wait_until(lambda: len({*places(second_notes)}) == 4, second)
    finish(second, second_notes)
    finish(start(first_notes, *words, "part=1/2"), first_notes)
    output = Dataset(url=str(tmp_path / "out"))
    names = [name for entry in output.entries() for name in output.photographs_in(entry)]
    assert sorted(names) == sorted(f"{number}.png" for number in range(300))
