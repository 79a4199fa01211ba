"""Jobs on a real cluster of two nodes, with a token, on videos in a real bucket."""

import json
import re
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import fsspec
import pytest

from gwm.cli import main as cli
from gwm.cli.jobs import job_name
from gwm.cli.status import output_status
from gwm.common.load_config import load_config
from gwm.config import PrepareConfig
from gwm.engine.progress import COUNTERS
from gwm.extras.demo.scenes import render_scene, write_video
from gwm.formats.dataset import Dataset
from gwm.formats.model import Model
from gwm.io import storage
from tests.helpers import few_workers


class Cluster:
    """The command line beside a cluster, and a bucket with one whole video and one that has lost its index."""

    def __init__(self, running: Any, root: str, video: bytes) -> None:
        self.running, self.root, self.video = running, root, video
        storage.write_bytes(f"{root}/videos/0.mp4", video)
        storage.write_bytes(f"{root}/videos/1.mp4", video[:100])
        words = [f"videos={root}/videos", f"output={root}/flow", "estimate_flow.estimator=dis"]
        words += [*few_workers.WORDS["prepare"], "--address", running.address]
        self.submit = ("submit", "prepare", *words)

    def gwm(self, *words: str, **environment: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "gwm", *words]
        variables = self.running.environment | environment
        return subprocess.run(
            command, capture_output=True, text=True, check=False, env=variables, timeout=300
        )


@pytest.fixture(scope="module")
def cluster(
    ray_cluster: Any, make_bucket: Callable[[], Any], tmp_path_factory: pytest.TempPathFactory
) -> Cluster:
    video = tmp_path_factory.mktemp("videos") / "0.mp4"
    write_video(video, render_scene(0, num_frames=6, height_px=48, width_px=64).frames)
    return Cluster(ray_cluster, make_bucket().url, video.read_bytes())


@pytest.mark.slow
def test_one_command_is_one_job_until_it_ends_and_its_exit_code_arrives(cluster: Cluster) -> None:
    first = cluster.gwm(*cluster.submit)
    assert first.returncode == 0, first.stderr
    more = cluster.gwm(*cluster.submit, "prune=true")
    assert more.returncode == 1
    assert f"{first.stdout.strip()} writes this output without prune=true" in more.stderr
    again = cluster.gwm(*cluster.submit, "--follow")
    assert "gwm: submitted already." in again.stderr
    assert again.returncode == 2, again.stdout
    assert again.stdout.count('"units": {"done": 1, "skipped": 0, "quarantined": 1}') == 1

    storage.write_bytes(f"{cluster.root}/videos/1.mp4", cluster.video)
    retried = cluster.gwm(*cluster.submit, "retry_quarantined=true", "--follow")
    assert retried.returncode == 0, retried.stdout
    assert '"units": {"done": 1, "skipped": 1, "quarantined": 0}' in retried.stdout
    listed = cluster.gwm("status", "--address", cluster.running.address)
    jobs = [json.loads(line) for line in listed.stdout.splitlines()]
    assert first.stdout.endswith("-1\n")
    assert [job["id"] for job in jobs] == [first.stdout.replace("-1\n", f"-{number}") for number in (1, 2)]
    assert [(job["status"], job["exit_code"]) for job in jobs] == [("failed", 2), ("succeeded", 0)]
    assert {(job["command"], job["output"]) for job in jobs} == {("prepare", f"{cluster.root}/flow")}
    (flow,) = output_status(f"{cluster.root}/flow")
    assert (flow["state"], flow["done"], flow["total"], flow["quarantined"]) == ("finished", 2, 2, 0)

    exported = set()  # for Prometheus, under the names that infra/grafana asks for
    for address in cluster.running.metrics:
        with urllib.request.urlopen(address, timeout=60) as answer:
            exported |= set(re.findall(r"^ray_(gwm_\w+)\{", answer.read().decode(), re.MULTILINE))
    counters = {f"{name}_total" for name in COUNTERS if name != "gwm_images"}
    assert (
        counters <= exported <= counters | {"gwm_progress", "gwm_progress_total"}
    )  # gauges end with their job


@pytest.mark.slow
def test_a_submitted_dry_run_plans_the_rest_from_a_rehearsal_and_asks_for_no_gpu(cluster: Cluster) -> None:
    output = f"{cluster.root}/planned"
    for letter in "abcdefgh":
        storage.write_bytes(f"{cluster.root}/corpus/{letter}.mp4", cluster.video)
    whole = (*cluster.submit, f"videos={cluster.root}/corpus", f"output={output}")
    rehearsal = cluster.gwm(*whole, "part=1/2", "--follow")
    assert rehearsal.returncode == 0, rehearsal.stdout
    before = [*storage.list_details(output)]
    planned = cluster.gwm(*whole, "device=cuda", "--dry-run")
    assert planned.returncode == 0, planned.stdout
    plan = json.loads(planned.stdout.splitlines()[-1])
    assert (plan["frames"], plan["rehearsal"]["engine"]) == (8 * 6, "Ray Data")
    assert min(plan["hours"], plan["rehearsal"]["cpus"], plan["output_bytes"]) > 0
    refused = cluster.gwm(*whole, "decode.stride=2", "--dry-run")
    assert (refused.returncode, "was made with decode.stride=1" in refused.stdout) == (1, True)
    assert [*storage.list_details(output)] == before


@pytest.mark.slow
def test_parts_that_are_submitted_at_once_do_all_inputs_once(cluster: Cluster) -> None:
    names, output = [f"{letter}.mp4" for letter in "abcdefgh"], f"{cluster.root}/shared"
    for name in names:
        storage.write_bytes(f"{cluster.root}/many/{name}", cluster.video)
    same = (*cluster.submit, f"videos={cluster.root}/many", f"output={output}", "--follow")
    with ThreadPoolExecutor(4) as threads:
        ended = [*threads.map(lambda part: cluster.gwm(*same, f"part={part}/4"), range(1, 5))]
    assert [each.returncode for each in ended] == [0] * 4, [each.stdout[-500:] for each in ended]
    assert sorted(entry.source for entry in Dataset.read(output, kind="flow").entries()) == names
    summaries = [json.loads(storage.read_bytes(f"{output}/summary-{part}-of-4.json")) for part in range(1, 5)]
    assert [summary["part"] for summary in summaries] == ["1/4", "2/4", "3/4", "4/4"]
    assert sum(summary["units"]["done"] for summary in summaries) == len(names)


@pytest.mark.slow
def test_what_only_the_cluster_can_refuse_is_one_sentence_and_1(cluster: Cluster) -> None:
    nothing = cluster.gwm(*cluster.submit, f"videos={cluster.root}/nothing", "--follow")
    assert nothing.returncode == 1
    assert re.match(rf"gwm: .*{cluster.root}/nothing", nothing.stdout.splitlines()[-1])
    for environment in ({"RAY_AUTH_MODE": "disabled"}, {"RAY_AUTH_TOKEN": "0" * 64}):
        refused = cluster.gwm(*cluster.submit, **environment)
        assert refused.returncode == 1
        (sentence,) = refused.stderr.splitlines()
        assert "requires a token" in sentence
        assert cluster.running.environment["RAY_AUTH_TOKEN"] not in sentence


@pytest.mark.slow
def test_a_stopped_training_goes_on_where_it_was(cluster: Cluster, rendered_flow: str) -> None:
    fsspec.filesystem("s3").put(f"{rendered_flow}/", f"{cluster.root}/rendered/", recursive=True)
    words = ["train", f"flow={cluster.root}/rendered", f"output={cluster.root}/model", "batch_size=2"]
    words += ["segmenter.architecture=unet", "segmenter.height_px=48", "segmenter.width_px=80"]
    words += ["num_steps=30", "checkpoint_every_steps=10", "--address", cluster.running.address]
    job = cluster.gwm("submit", *words)
    assert job.returncode == 0, job.stderr
    while not any("/step_" in url for url in storage.list_files(f"{cluster.root}/model/training")):
        time.sleep(0.5)  # pytest's own time limit ends it
    environment = cluster.running.environment | {"RAY_API_SERVER_ADDRESS": cluster.running.address}
    ray = Path(sys.executable).parent / "ray"
    subprocess.run([ray, "job", "stop", job.stdout.strip()], check=True, env=environment)
    resumed = cluster.gwm("submit", *words, "--follow")
    assert resumed.returncode == 0, resumed.stdout
    assert re.search(r"training resumes from step [1-9]\d*\.", resumed.stdout + resumed.stderr)


PLACES = ["prepare", "videos=s3://b/v", "output=s3://b/f"]


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["prepare", "videos=videos", "output=s3://b/flow"], "videos=videos is a path on this machine"),
        ([*PLACES, "ouput=s3://b/flow"], "did you mean 'output'?"),
        (["demo"], "'demo' cannot be submitted"),
        ([*PLACES, "--address", "head:8265"], "cannot be head:8265"),
        (PLACES, "--address is missing"),
        ([*PLACES, "--address", "http://127.0.0.1:1"], "No Ray job server answers at http://127.0.0.1:1."),
        ([*PLACES, "--env", "NO_SUCH_NAME"], "--env NO_SUCH_NAME: there is no such variable"),
    ],
)
def test_what_can_be_refused_here_is_not_sent(
    words: list[str], said: str, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    for name in ("RAY_ADDRESS", "RAY_API_SERVER_ADDRESS"):
        monkeypatch.delenv(name, raising=False)
    assert cli.main(["submit", *words]) == 1
    assert said in capfd.readouterr().err


def test_a_job_gets_the_variables_of_mlflows_experiment(monkeypatch: pytest.MonkeyPatch) -> None:
    client = Mock(**{"list_jobs.return_value": []})
    monkeypatch.setattr("gwm.cli.jobs.job_client", lambda _: client)
    monkeypatch.setenv("MLFLOW_EXPERIMENT_NAME", "harbour")
    monkeypatch.setenv("MLFLOW_EXPERIMENT_ID", "7")
    assert cli.main(["submit", *PLACES, "--address", "http://127.0.0.1:1"]) == 0
    variables = client.submit_job.call_args.kwargs["runtime_env"]["env_vars"]
    assert (variables["MLFLOW_EXPERIMENT_NAME"], variables["MLFLOW_EXPERIMENT_ID"]) == ("harbour", "7")
    assert "MLFLOW_TRACKING_URI" not in variables


@pytest.mark.parametrize(
    ("of_shell", "of_cluster", "of_job"),
    [
        ("http://mlflow:5000/$(x)", "", "http://mlflow:5000/$(x)"),
        ("http://mlflow:5000", "http://theirs", "http://theirs"),
        ("https://me:secret@mlflow", "", ""),
        ("sqlite:///mine.db", "", ""),
        ("", "", ""),
    ],
)
def test_a_job_takes_the_shells_mlflow_server_or_is_said_to_lack_one(
    of_shell: str, of_cluster: str, of_job: str, monkeypatch: pytest.MonkeyPatch, capfd: Any
) -> None:
    client = Mock(**{"list_jobs.return_value": []})
    monkeypatch.setattr("gwm.cli.jobs.job_client", lambda _: client)
    monkeypatch.setenv("MLFLOW_TRACKING_URI", of_shell)
    assert cli.main(["submit", *PLACES, "--address", "http://127.0.0.1:1"]) == 0
    job, said = client.submit_job.call_args.kwargs, capfd.readouterr().err
    variables = {"MLFLOW_TRACKING_URI": of_cluster} | job["runtime_env"]["env_vars"]
    script = job["entrypoint"].partition("exec python")[0] + 'printf %s "$MLFLOW_TRACKING_URI"'
    assert subprocess.check_output(["/bin/sh", "-c", script], env=variables, text=True) == of_job
    assert ("may go untracked" in said) == (not of_job)
    assert "me:secret" not in f"{job}{said}"


def test_a_name_says_what_is_computed_and_where() -> None:
    def name(*words: str) -> str:
        return job_name("prepare", load_config(PrepareConfig, None, [*PLACES[1:], *words]))

    assert name() == name("placement.estimate_flow.num_gpus=1", "retry_quarantined=true")
    assert (
        len(
            {name(), name("output=s3://b/other"), name("decode.stride=2"), name("part=1/2"), name("part=2/2")}
        )
        == 5
    )


@pytest.mark.slow
def test_a_jobs_model_lies_beside_its_database(cluster: Cluster, rendered_flow: str, tmp_path: Path) -> None:
    short = ["segmenter.architecture=unet", "segmenter.hidden_channels=8", "num_steps=1", "batch_size=1"]
    words = [rendered_flow, f"{tmp_path}/model", *short, f"tracking.uri=sqlite:///{tmp_path}/runs.db"]
    done = cluster.gwm("submit", "train", *words, "--address", cluster.running.address, "--follow")
    assert done.returncode == 0, done.stdout + done.stderr
    (model_id,) = re.findall(r"models:/(m-\w+)", done.stdout)
    stored = tmp_path / "mlflow_artifacts/models" / model_id / "artifacts/data/segmenter"
    assert Model.open(str(stored)).sha256 == Model.open(f"{tmp_path}/model").sha256
