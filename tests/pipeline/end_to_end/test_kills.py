"""Commands that die: finished shards stay, and a rerun ends with the bytes of an undisturbed run."""

import os
import random
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import psutil
import pytest
from ray.cluster_utils import Cluster

from gwm.commands.prepare import prepare
from gwm.config import TrainConfig
from gwm.extras.demo.scenes import write_video
from tests.helpers.few_workers import WORDS, words_of

PATIENCE_S = 1000.0
GOES_ON = "gwm: interrupted. Rerun the same command to resume."


@dataclass(frozen=True)
class Job:
    """One command with its output, started as a process as often as a test wants."""

    words: list[str]
    output: Path

    def start(self, environment: dict[str, str] | None = None) -> subprocess.Popen[str]:
        command = [sys.executable, "-m", "gwm", *self.words, f"output={self.output}"]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        return subprocess.Popen(command, text=True, env=environment, **pipes)

    def finish(self, process: subprocess.Popen[str] | None = None) -> None:
        process = process or self.start()
        _, errors = process.communicate(timeout=PATIENCE_S)
        assert process.returncode == 0, errors

    def files(self, *patterns: str) -> dict[str, bytes]:
        """Finished files; one that a kill left before its rename is none."""
        paths = [path for pattern in patterns for path in self.output.glob(pattern)]
        return {path.name: path.read_bytes() for path in paths if not path.name.startswith(".")}

    def shards(self) -> dict[str, bytes]:
        return self.files("shards/*")

    def result(self) -> dict[str, bytes]:
        """Everything that two equal runs have in common."""
        return self.files("shards/*", "*.mp4", "*.png", "segmenter.*")


def wait_until(condition: Callable[[], Any], process: subprocess.Popen[str]) -> Any:
    """What the condition finds, or None where the process ended before."""
    deadline = time.monotonic() + PATIENCE_S
    while process.poll() is None:
        if found := condition():
            return found
        assert time.monotonic() < deadline
        time.sleep(0.05)  # to look all the time takes a core from the run
    return None


def listening(process: subprocess.Popen[str]) -> set[str]:
    """The addresses on which a command and its Ray listen."""
    root = psutil.Process(process.pid)
    connections = [
        one for each in (root, *root.children(recursive=True)) for one in each.net_connections("inet")
    ]
    return {one.laddr.ip for one in connections if one.status == psutil.CONN_LISTEN}


def is_alive(process: psutil.Process) -> bool:
    """A process that has ended may stay as a zombie, where nobody asks how it ended."""
    with suppress(psutil.NoSuchProcess):
        return process.status() != psutil.STATUS_ZOMBIE
    return False


@pytest.mark.slow
def test_a_killed_command_leaves_whole_shards_and_a_rerun_makes_the_others(
    stages: Any, make_video: Callable[..., Path], tmp_path: Path, ray_local: None
) -> None:
    """The Ray that it starts itself listens on this machine only, and ends with it."""
    make_video(num_frames=120)
    config = stages.config()
    job = Job(["prepare", *words_of(config)], Path(config.output))
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
    process = job.start(environment | {"HOME": str(tmp_path)})
    wait_until(job.shards, process)
    own = psutil.Process(process.pid).children(recursive=True)
    addresses = listening(process)
    process.kill()
    assert process.wait() == -signal.SIGKILL
    assert re.fullmatch(r'gwm: computing on .*\n({"stage": "optical flow", .*\n)*', process.stderr.read())
    assert addresses <= {"127.0.0.1", "::ffff:127.0.0.1"}
    assert not (tmp_path / ".ray").exists()  # a token there would change how the next `ray start` behaves
    while any(map(is_alive, own)):  # pytest's own time limit ends it
        time.sleep(0.1)
    left = job.shards()
    assert 0 < len(left) < 15

    assert prepare(config)["units"] == {"done": 15 - len(left), "skipped": len(left), "quarantined": 0}
    assert left.items() < job.shards().items()
    stages.run(replace(config, output=str(tmp_path / "undisturbed")))
    assert job.shards() == Job([], tmp_path / "undisturbed").shards()


NODE = {"num_cpus": 1, "object_store_memory": 100 * 2**20}


@pytest.fixture(scope="module")
def cluster(s3_environment: str) -> Iterator[Cluster]:
    """Three nodes on this machine, one of which holds all the CPUs that one run needs."""
    head = NODE | {"num_cpus": 2, "include_dashboard": False}
    made = Cluster(initialize_head=True, connect=False, head_node_args=head)
    for _ in range(2):
        made.add_node(**NODE)
    yield made
    made.shutdown()


@pytest.fixture(scope="module")
def references(cluster: Cluster, tiny_model: str, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Job]:
    """An undisturbed run of prepare on six videos, and one of segment on them and forty images."""
    folder, generator = tmp_path_factory.mktemp("inputs"), np.random.default_rng(0)
    for number in range(6):
        write_video(folder / f"{number}.mp4", generator.integers(0, 255, (24, 48, 64, 3)).astype(np.uint8))
    for number in range(40):
        image = generator.integers(0, 255, (30, 40 + number, 3)).astype(np.uint8)  # or they would be frames
        cv2.imwrite(str(folder / f"{number}-photo.png"), image)
    words = {
        "prepare": [f"videos={folder}", "estimate_flow.estimator=dis", "decode.clip_frames=4"],
        "segment": [f"images={folder}", f"model={tiny_model}", "chunk_images=4", "report.num_samples=0"],
    }
    jobs = {}
    for command, given in words.items():
        place = [*WORDS[command], f"placement.address={cluster.address}"]
        jobs[command] = Job([command, *given, *place], tmp_path_factory.mktemp(command) / "reference")
        jobs[command].finish()
    assert [len(job.shards()) for job in jobs.values()] == [36, 46]
    return jobs


@pytest.mark.slow
@pytest.mark.xdist_group("cluster")
@pytest.mark.parametrize(("command", "num_kills"), [("prepare", 3), ("segment", 2)])
def test_a_command_killed_again_and_again_ends_with_the_same_bytes(
    references: dict[str, Job], tmp_path: Path, command: str, num_kills: int
) -> None:
    """At moments drawn over the whole course of the run."""
    reference, generator = references[command], random.Random(num_kills)
    job, whole, hit = replace(reference, output=tmp_path / "output"), reference.shards(), 0
    for moment in sorted(generator.randrange(len(whole)) for _ in range(num_kills)):
        process = job.start()
        wait_until(lambda moment=moment: len(job.shards()) >= moment, process)
        time.sleep(generator.uniform(0.0, 1.0))  # the moment itself is random
        hit += process.poll() is None
        process.kill()
        process.communicate()
        assert job.shards().items() <= whole.items()
    assert hit >= num_kills - 1
    job.finish()
    assert job.result() == reference.result()


def workers_of(nodes: Iterable[Any], stage: str) -> list[psutil.Process]:
    """The nodes' workers that are busy with a stage."""
    raylets = [psutil.Process(node.all_processes["raylet"][0].process.pid) for node in nodes]
    return [worker for raylet in raylets for worker in raylet.children() if stage in worker.name()]


@pytest.mark.slow
@pytest.mark.xdist_group("cluster")
def test_killed_workers_and_a_lost_node_take_nothing_along(
    cluster: Cluster, references: dict[str, Job], tmp_path: Path
) -> None:
    job = replace(references["prepare"], output=tmp_path / "flow")
    process = job.start()
    for stage in ("decode_clip", "EstimateFlow"):
        for worker in wait_until(lambda stage=stage: workers_of(cluster.list_all_nodes(), stage), process):
            with suppress(psutil.NoSuchProcess):  # Ray ends idle workers
                worker.kill()
    wait_until(job.shards, process)
    # The flow worker's machine, if it is not the head.
    lost = max(cluster.worker_nodes, key=lambda node: len(workers_of([node], "EstimateFlow")))
    cluster.remove_node(lost, allow_graceful=False)
    try:
        job.finish(process)
    finally:
        cluster.add_node(**NODE)
    assert job.result() == references["prepare"].result()


@pytest.mark.slow
@pytest.mark.xdist_group("cluster")
def test_two_runs_at_once_over_one_output_do_not_disturb_each_other(
    references: dict[str, Job], tmp_path: Path
) -> None:
    job = replace(references["prepare"], output=tmp_path / "flow")
    for process in [job.start(), job.start()]:
        job.finish(process)
    assert job.result() == references["prepare"].result()


@pytest.mark.slow
@pytest.mark.xdist_group("cluster")
def test_an_interrupted_run_says_so_and_a_rerun_goes_on(references: dict[str, Job], tmp_path: Path) -> None:
    job = replace(references["prepare"], output=tmp_path / "flow")
    for number in (signal.SIGINT, signal.SIGTERM):
        before = job.shards()
        process = job.start()
        wait_until(lambda before=before: len(job.shards()) > len(before), process)
        process.send_signal(number)
        _, errors = process.communicate(timeout=PATIENCE_S)
        assert (process.returncode, errors.splitlines()[-1]) == (130, GOES_ON)
        # Work is left: the command has stopped, and has not merely ended with that code.
        assert before.items() < job.shards().items() < references["prepare"].shards().items()


@pytest.mark.slow
def test_a_terminated_and_a_killed_training_go_on_when_they_are_run_again(train_config: TrainConfig) -> None:
    config = replace(train_config, num_steps=240, checkpoint_every_steps=20, log_every_steps=20)
    config = replace(config, picture_every_steps=1000)
    job = Job(["train", *words_of(config)], Path(config.output))
    for number, code in ((signal.SIGTERM, 130), (signal.SIGKILL, -signal.SIGKILL)):
        before = job.files("training/step_*")
        process = job.start()
        wait_until(lambda before=before: job.files("training/step_*").keys() - before.keys(), process)
        process.send_signal(number)
        _, errors = process.communicate(timeout=PATIENCE_S)
        assert process.returncode == code
        assert errors.endswith(f"{GOES_ON}\n") == (number == signal.SIGTERM)
    assert not job.files("segmenter.json")
    job.finish()
    whole = replace(config, output=config.output + "-whole")
    uninterrupted = Job(["train", *words_of(whole)], Path(whole.output))
    uninterrupted.finish()
    assert job.result() == uninterrupted.result()
