"""`gwm demo` runs the README's chain on Ray, wherever it is started."""

import hashlib
import json
import os
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from dataclasses import asdict, replace
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import mlflow
import psutil
import pytest
import torch
import yaml

from gwm.cli.command_line import read_command_line
from gwm.commands.segment import segment
from gwm.commands.train import train
from gwm.common.errors import DONE, INTERRUPTED, GwmError
from gwm.common.load_config import load_config
from gwm.config import SegmentConfig, TrainConfig
from gwm.extras.demo import demo, networks, sample, scenes
from gwm.extras.demo.networks import flow_choice, segmenter_choice
from gwm.formats.dataset import Dataset
from gwm_model.flow import raft_weights
from gwm_model.networks import weights
from tests.helpers import few_workers
from tests.helpers.paths import PROJECT
from tests.helpers.tour import answer

CONFIGS = PROJECT / "conf"


class WeightsServer(BaseHTTPRequestHandler):
    """Serves `content`, or fails in the way that the path names."""

    content = b""
    is_over = threading.Event()

    def do_GET(self) -> None:
        if self.path.startswith("/silent"):
            self.is_over.wait()
            return
        self.send_response(503 if self.path.startswith("/busy") else 200)
        body = b"<html>Please log in</html>" if self.path.startswith("/portal") else self.content
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        with suppress(ConnectionError):
            self.wfile.write(body[:1000] if self.path.startswith("/cut") else body)

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def server(test_data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The address of a server with RAFT's weights. torch's cache is empty."""
    monkeypatch.setattr(torch.hub, "get_dir", (tmp_path / "hub").as_posix)
    monkeypatch.setattr(WeightsServer, "content", (test_data / "weights/raft-sintel-fp16.pth").read_bytes())
    monkeypatch.setattr(WeightsServer, "is_over", threading.Event())
    with ThreadingHTTPServer(("127.0.0.1", 0), WeightsServer) as listener:
        threading.Thread(target=listener.serve_forever, args=[0.02], daemon=True).start()
        yield f"http://127.0.0.1:{listener.server_port}"
        WeightsServer.is_over.set()
        listener.shutdown()


def publish_at(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Moves the published weights, whose name has the start of their checksum."""
    checksum = hashlib.sha256(WeightsServer.content).hexdigest()[:8]
    monkeypatch.setattr(raft_weights, "_published_url", lambda *_: f"{url}/raft-{checksum}.pth")


def test_rafts_weights_are_downloaded(server: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    publish_at(server, monkeypatch)
    assert flow_choice(f"{tmp_path}/flow", are_rendered=True) == networks.FLOW_NETWORKS["raft_large"]
    (cached,) = (tmp_path / "hub/checkpoints").iterdir()
    assert cached.read_bytes() == WeightsServer.content


@pytest.mark.parametrize("fault", ["silent", "busy", "cut", "portal"])
def test_a_failing_download_is_not_tried_again_and_dis_takes_over(
    fault: str,
    server: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    publish_at(f"{server}/{fault}", monkeypatch)
    monkeypatch.setattr(weights, "IMPATIENT_SILENCE_S", 0.5)
    monkeypatch.setattr(weights, "RETRY_WAITS_S", (3600,))
    assert flow_choice(f"{tmp_path}/flow", are_rendered=True).options[:2] == [
        "estimate_flow.estimator=dis",
        "decode.short_side_px=360",
    ]
    assert "RAFT's weights could not be downloaded" in capsys.readouterr().err
    assert not [*(tmp_path / "hub/checkpoints").iterdir()]
    assert flow_choice(f"{tmp_path}/flow", are_rendered=False) == networks.FLOW_NETWORKS["raft_large"]


def test_a_begun_flow_keeps_its_network(rendered_flow: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(networks, "downloaded_checkpoint", Mock(side_effect=AssertionError))
    assert flow_choice(rendered_flow, are_rendered=True) == networks.FLOW_NETWORKS["dis"]


def test_a_missing_file_of_weights_is_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GWM_RAFT_WEIGHTS", "/nowhere/raft.pth")
    with pytest.raises(GwmError, match=r"GWM_RAFT_WEIGHTS.*/nowhere/raft\.pth"):
        flow_choice(f"{tmp_path}/flow", are_rendered=True)


def test_without_dinov2_a_unet_is_trained(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("GWM_BACKBONE_WEIGHTS", raising=False)
    monkeypatch.setattr(networks, "published_dinov2", Mock(side_effect=OSError("no network")))
    assert segmenter_choice(f"{tmp_path}/model", are_rendered=True) == networks.UNET


def test_without_dinov2_a_users_videos_get_no_weaker_network(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("GWM_BACKBONE_WEIGHTS", raising=False)
    monkeypatch.setattr(networks, "published_dinov2", Mock(side_effect=OSError("no network")))
    with pytest.raises(GwmError, match=r"needs DINOv2, which cannot be downloaded \(no network\)"):
        segmenter_choice(f"{tmp_path}/model", are_rendered=False)


def test_the_output_is_a_local_folder() -> None:
    with pytest.raises(GwmError, match="local folder"):
        demo.demo("s3://bucket/demo")


@pytest.mark.parametrize("videos", ["my videos; $HOME", "a=b", "-videos"])
def test_a_printed_command_means_what_ran(
    videos: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path(videos).mkdir()
    printed = demo._commands("out", videos, networks.FLOW_NETWORKS["dis"], networks.MASKFORMER)[0]
    _, name, *words = shlex.split(str(printed))
    config = read_command_line(name, None, words)
    assert (config.videos, config.output, config.estimate_flow.estimator) == (videos, "out/1-flow", "dis")


@pytest.mark.parametrize(("cores", "workers"), [(1, 1), (2, 2), (64, 2)])
def test_one_core_gets_one_worker(cores: int, workers: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("joblib.cpu_count", lambda: cores)
    monkeypatch.setattr(demo, "usable_gpus", lambda: 0)
    training = demo._commands("out", None, networks.FLOW_NETWORKS["dis"], networks.MASKFORMER)[1]
    assert f"num_workers={workers}" in training.options


def segment_on_few_workers(config: SegmentConfig) -> dict[str, Any]:
    return segment(replace(config, placement=few_workers.SEGMENT))


@pytest.fixture
def small_configs(test_data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One small video, few steps and few workers. Configs in the current folder take the place of gwm's own."""
    raft = str(test_data / "weights/raft-sintel-fp16.pth")
    changes = {
        "demo/prepare.yaml": {
            "decode": {"short_side_px": 128},
            "estimate_flow": {"weights": raft, "iterations": 2},
            "placement": asdict(few_workers.PREPARE),
        },
        "demo/train.yaml": {
            "segmenter": {"height_px": 56, "width_px": 98},
            "num_steps": 20,
            "batch_size": 2,
        },
    }
    monkeypatch.chdir(tmp_path)
    for name, values in changes.items():
        Path("conf", name).parent.mkdir(parents=True, exist_ok=True)
        Path("conf", name).write_text(yaml.safe_dump({"extends": str(CONFIGS / name), **values}))
    monkeypatch.setitem(demo.JOBS, "segment", (segment_on_few_workers, SegmentConfig))
    monkeypatch.setenv("GWM_RAFT_WEIGHTS", raft)
    monkeypatch.setattr(scenes, "render_scene", partial(scenes.render_scene, height_px=60, width_px=108))
    monkeypatch.setattr(scenes, "NUM_SCENES", 1)
    monkeypatch.setattr(scenes, "NUM_FRAMES", 4)


@pytest.mark.usefixtures("small_configs", "ray_local", "dinov2_weights")
def test_the_chain_runs_on_ray_with_two_workers_and_merging(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("joblib.cpu_count", lambda **_: 2)
    done = answer("demo")
    assert done.code == DONE, done.err
    summary = done.summary
    assert summary["engines"] == {"prepare": "Ray Data", "train": "Ray Train", "segment": "Ray Data"}
    assert (summary["optical_flow"], summary["num_workers"]) == ("raft_large", 2)
    assert (summary["merging"]["method"], summary["merging"]["regions"]) == (
        "cut between objects and scenery",
        4,
    )
    assert (summary["frames"], summary["units"]["quarantined"]) == (4, 0)
    assert Dataset.read("gwm-demo/3-masks", kind="masks").record.text("refine.method") == "photo_decoder"
    assert [line.split()[2] for line in done.err.splitlines() if line.startswith("$ gwm")] == [
        *summary["engines"]
    ]
    assert os.environ["MLFLOW_TRACKING_URI"] == "none"

    assert summary["next"].endswith(summary["mlflow"])
    client = mlflow.MlflowClient(shlex.split(summary["mlflow"])[-1])
    runs = client.search_runs([client.get_experiment_by_name("gwm").experiment_id])
    by_command = {run.data.tags["gwm.command"]: run for run in runs}
    assert [run.info.status for run in runs] == ["FINISHED"] * 3
    assert {name: run.data.tags["gwm.engine"] for name, run in by_command.items()} == summary["engines"]
    assert by_command["train"].data.params["num_workers"] == "2"
    assert by_command["segment"].data.tags["gwm.merging.method"] == "cut between objects and scenery"

    report = Path("gwm-demo/report.html").read_text()
    shown = {title: report.count(f"<small>{title}</small>") for title in ("flow", "regions", "merged mask")}
    assert shown == {"flow": 3, "regions": 3 + 3, "merged mask": 3 + 3}  # frames with flow, and new images
    assert all(
        words in report for words in ("Training loss", f"{100 * summary['j_mean']:.1f}", "2 training workers")
    )

    again = answer("demo").summary
    assert (again["units"]["done"], again["j_mean"]) == (0, summary["j_mean"])


@pytest.fixture
def own_videos(
    small_configs: None, without_ray: None, dinov2_weights: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two folders with a video of the same name, and a demo that takes seconds for them, in this process."""
    small = load_config(TrainConfig, "conf/demo/train.yaml", ["flow=a", "output=b"])

    def train_briefly(config: TrainConfig) -> dict[str, Any]:
        return train(replace(small, flow=config.flow, output=config.output))

    monkeypatch.setitem(demo.JOBS, "train", (train_briefly, TrainConfig))
    monkeypatch.setattr(demo, "MAX_FRAMES", 6)
    monkeypatch.setitem(sys.modules, "gwm.engine.ray_start", Mock(own_ray=nullcontext))
    monkeypatch.setattr(demo, "_own_environment", nullcontext)
    monkeypatch.setattr(demo, "TRAINING_WORKERS", 1)
    monkeypatch.setattr(demo, "flow_choice", lambda *_, **__: networks.FLOW_NETWORKS["dis"])
    monkeypatch.setattr(sample, "NUM_SAMPLED", 5)
    for seed, folder in enumerate(("first", "second")):
        Path(folder).mkdir()
        scenes.write_video(Path(folder, "a & b.mp4"), scenes.render_scene(seed, num_frames=30).frames)


@pytest.mark.usefixtures("own_videos")
def test_own_videos_are_sampled_and_other_videos_are_refused() -> None:
    demo.demo("out", "first")
    assert sum(entry.num_rows for entry in Dataset.read("out/3-masks", kind="masks").entries()) == 5
    report = Path("out/report.html").read_text()
    assert report.count("<small>flow</small>") == report.count("<small>merged mask</small>") == 4
    assert "a &amp; b.mp4, frame" in report

    files = {path: path.stat().st_mtime_ns for path in Path("out").rglob("*")}
    for others in ("second", None):
        with pytest.raises(GwmError, match=r"trained on other videos.*another --output"):
            demo.demo("out", others)
    assert {path: path.stat().st_mtime_ns for path in Path("out").rglob("*")} == files

    Path("first").rename("moved")
    assert demo.demo("out", "moved")["units"]["done"] == 0


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.usefixtures("dinov2_weights")
def test_ctrl_c_leaves_no_ray_and_a_rerun_without_raft_finds_the_fish(
    server: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The whole demo, on one core, in a shell that names a cluster which is not there."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GWM_RAFT_WEIGHTS", f"{server}/busy/raft.pth")
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:9")
    command = [sys.executable, "-m", "gwm", "demo"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, start_new_session=True) as first:
        next(line for line in first.stderr if '"stage": "training"' in line)
        children = psutil.Process(first.pid).children(recursive=True)
        assert "raylet" in [child.name() for child in children]
        os.killpg(first.pid, signal.SIGINT)
        first.communicate()
    assert first.returncode == INTERRUPTED
    _, alive = psutil.wait_procs(children, timeout=30)
    assert [child.cmdline() for child in alive if child.status() != psutil.STATUS_ZOMBIE] == []

    summary = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    assert (summary["optical_flow"], summary["num_workers"], summary["units"]["skipped"]) == ("dis", 1, 8)
    assert summary["j_mean"] > 0.65
    assert "the flow is that of DIS" in Path("gwm-demo/report.html").read_text()
