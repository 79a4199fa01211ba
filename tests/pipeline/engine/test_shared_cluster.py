"""Whole commands on a real cluster: their pools take up a machine that joins, and leave other jobs their share."""

import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import cv2
import numpy as np
import psutil
import pytest
from ray.cluster_utils import Cluster

from gwm.cli.main import main
from gwm.engine import gpu_machines
from gwm.engine.agent_ports import without_waiting_for_agents
from gwm.engine.failures import LOCAL_ENVIRONMENT
from gwm.extras.demo.scenes import write_video
from gwm.formats.dataset import Dataset
from tests.helpers.watched_commands import places, watched_main

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("cluster"), pytest.mark.timeout(1500)]

PATIENCE_S = 900.0
SAME_ON_ANY_DEVICE = ("input_scales=[1]", "every_frame=true")
"""Without them, a GPU's shards have other names, because their output records the GPU's defaults."""
SLOW_UNIT_S = 3.0
LONG_UNIT_S, LONG_JOB_UNITS = 20.0, 32
"""Of a job that is to outlast the start of the next one."""
MEMORY = {"object_store_memory": 100 * 2**20}
Start = Callable[..., subprocess.Popen[str]]


def wait_until(is_so: Callable[[], object], *commands: subprocess.Popen[str]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not is_so():
        assert time.monotonic() < deadline
        assert all(command.poll() is None for command in commands), "a command has ended too soon"
        time.sleep(0.2)


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    for name, value in LOCAL_ENVIRONMENT.items():  # for a busy machine
        monkeypatch.setenv(name, value)
    head = {"num_cpus": 0, "include_dashboard": False, "include_log_monitor": False, **MEMORY}
    with without_waiting_for_agents():  # or no node would start on a busy machine
        made = Cluster(initialize_head=True, connect=False, head_node_args=head)
        yield made
    made.shutdown()


@pytest.fixture
def start(cluster: Cluster) -> Iterator[Start]:
    """Starts a command on the cluster, given the file for its notes and its words."""
    program = [sys.executable, "-c", f"from {watched_main.__module__} import watched_main; watched_main()"]
    with ExitStack() as stack:

        def started(notes: Path, *words: object, unit_s: float = SLOW_UNIT_S) -> subprocess.Popen[str]:
            command = [
                *program,
                *map(str, words),
                f"placement.address={cluster.address}",
                "tracking.uri=none",
            ]
            errors = stack.enter_context(notes.with_suffix(".err").open("w"))
            process = subprocess.Popen(
                command,
                text=True,
                stderr=errors,
                env=os.environ | {"NOTES": str(notes), "UNIT_S": str(unit_s)},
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
    (folder / "in").mkdir(parents=True)
    for number in range(num_images):
        noise = np.random.default_rng(number).integers(0, 255, (30, 40, 3), np.uint8)
        cv2.imwrite(str(folder / "in" / f"{number}.png"), noise)
    options = ("chunk_images=1", "frames=false", "write_files=false", "report.num_samples=0")
    return ["segment", folder / "in", folder / "out", f"model={model}", *SAME_ON_ANY_DEVICE, *options]


def prepare_words(folder: Path, num_clips: int) -> list[object]:
    (folder / "in").mkdir(parents=True)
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


ACTORS_OF_RAY = (
    "_AutoscalingCoordinatorActor",
    "_StatsActor",
    "ActorLocationTracker",
    "_UsageCollectionActor",
)
EACH_AFTER_EACH = ("prepare", "train", "segment", "prepare", "segment", "train", "prepare")
STAGES = {
    "prepare": ("plan_clips", "decode_clip", "write_flow_shard"),
    "segment": ("plan_chunks", "load_chunk", "refine_masks", "write_mask_shard"),
}
"""The stages without a network. Larger tasks for them save the start of many processes."""
ON_GPUS = {
    "prepare": ["placement.estimate_flow.num_gpus=1", "placement.estimate_flow.num_cpus=0.5"],
    "segment": ["placement.segment_images.num_gpus=0.5", "placement.segment_images.num_cpus=0.5"],
}
"""After these halves, a later job must get a whole GPU freed."""


@pytest.fixture
def words_of(tiny_model: str, rendered_flow: str) -> Callable[..., list[object]]:
    """Makes a command's inputs in a folder, and returns its words. Its output is the third."""

    def words(command: str, folder: Path, num_units: int = 4) -> list[object]:
        if command == "prepare":
            return prepare_words(folder, num_units)
        if command == "segment":
            return [*segment_words(folder, tiny_model, num_units), "precision=float32"]
        folder.mkdir()
        size = ("segmenter.height_px=48", "segmenter.width_px=80", "segmenter.hidden_channels=8")
        options = ("segmenter.architecture=unet", *size, "num_steps=4", "batch_size=2")
        return ["train", rendered_flow, folder / "out", *options]

    return words


def result_of(command: object, output: object) -> object:
    if command == "train":
        return Path(str(output), "segmenter.safetensors").read_bytes()
    return {entry.unit: entry.sha256 for entry in Dataset(url=str(output)).entries()}


def result_alone(words: list[object], training_cpus: int = 1) -> object:
    """Runs a command by itself, in this process and into another output."""
    command, inputs, output, *options = words
    threads = [f"placement.train_worker.num_cpus={training_cpus}"] if command == "train" else []
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "ray", None)
        assert main([*map(str, (command, inputs, f"{output}-alone", *options, *threads))]) == 0
    result = result_of(command, f"{output}-alone")
    assert result
    return result


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(("num_cpus", "num_gpus"), [(2, 0), (4, 2)], ids=["cpu", "cuda"])
def test_each_job_works_beside_each_earlier_one_and_gets_the_results_that_it_gets_alone(
    num_cpus: int,
    num_gpus: int,
    cluster: Cluster,
    start: Start,
    words_of: Callable[..., list[object]],
    tmp_path: Path,
) -> None:
    """Each job begins beside the one before it, which then ends, and takes all that it can before the next begins."""
    cluster.add_node(num_cpus=num_cpus, num_gpus=num_gpus, **MEMORY)
    words = {command: words_of(command, tmp_path / command, LONG_JOB_UNITS) for command in {*EACH_AFTER_EACH}}
    alone = {command: result_alone(words[command], training_cpus=num_cpus // 2) for command in words}
    most_workers = {"prepare": 2, "train": 1, "segment": 4 if num_gpus else 2}

    def begin(command: str, notes: Path) -> subprocess.Popen[str]:
        notes.parent.mkdir()
        _, inputs, _, *options = words[command]
        options += [f"placement.{stage}.num_cpus={num_cpus / 4}" for stage in STAGES.get(command, ())]
        options += ON_GPUS.get(command, []) if num_gpus else []
        return start(notes, command, inputs, notes.with_name("out"), *options, unit_s=LONG_UNIT_S)

    def end(command: str, process: subprocess.Popen[str], notes: Path) -> None:
        notes.with_name("go").touch()
        finish(process, notes)
        assert result_of(command, notes.with_name("out")) == alone[command]

    def has_all_workers() -> bool:
        return len(places(notes)) == most_workers[command]

    command, notes = EACH_AFTER_EACH[0], tmp_path / "0" / "notes"
    process = begin(command, notes)
    for number, later in enumerate(EACH_AFTER_EACH[1:], start=1):
        wait_until(has_all_workers, process)
        later_notes = tmp_path / str(number) / "notes"
        later_process = begin(later, later_notes)
        wait_until(later_notes.exists, process, later_process)
        notes.with_name("go").touch()
        wait_until(partial(places, later_notes), process, later_process)
        end(command, process, notes)
        command, process, notes = later, later_process, later_notes
    end(command, process, notes)


def actors_of_jobs() -> set[str]:
    """The classes of the actors that run below this process, but for those of which Ray keeps one for a cluster."""
    names = set()
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            names.update(re.findall(r"^ray::(\w+)", " ".join(process.cmdline())))
    return names - {"IDLE", "DashboardAgent", "RuntimeEnvAgent", *ACTORS_OF_RAY}


def test_a_job_behind_a_training_that_fills_the_cluster_names_it_and_goes_on_when_that_is_killed(
    cluster: Cluster, start: Start, words_of: Callable[..., list[object]], tmp_path: Path
) -> None:
    cluster.add_node(num_cpus=2, **MEMORY)
    gpu_machine = {"num_cpus": 4, "num_gpus": 1, "labels": {gpu_machines.LABEL: gpu_machines.VALUE}}
    unused = cluster.add_node(**gpu_machine, **MEMORY)
    train_words, words = words_of("train", tmp_path / "train"), words_of("segment", tmp_path / "segment")
    train_notes, notes = tmp_path / "train" / "notes", tmp_path / "segment" / "notes"
    training = start(train_notes, *train_words, "device=cpu", "placement.train_worker.num_cpus=2")
    wait_until(lambda: places(train_notes), training)

    timeout_s = 240  # longer than any start of a worker
    command = start(notes, *words, "device=cpu", f"placement.no_progress_timeout_s={timeout_s}")
    holder = f"In use are 2 CPU by gwm train into {train_words[2]} (process {training.pid} on "
    wait_until(lambda: holder in notes.with_suffix(".err").read_text(), training, command)
    time.sleep(timeout_s)
    assert command.poll() is None
    training.kill()
    notes.with_name("go").touch()
    finish(command, notes)
    assert unused.node_id not in places(notes) + places(train_notes)
    assert result_of("segment", words[2]) == result_alone(words)
    wait_until(lambda: not actors_of_jobs())
