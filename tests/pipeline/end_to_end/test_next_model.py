"""From new videos in a bucket to new masks, with the models in MLflow's registry, and without any true mask."""

import json
import uuid
from pathlib import Path
from typing import Any

import cv2
import mlflow
import pytest

from gwm.cli.final_summary import result_lines
from gwm.cli.main import main
from gwm.extras.demo.scenes import write_video
from gwm.formats.comparison import read_comparison
from gwm.io import storage
from gwm.training.split import MIN_NEW_VIDEOS
from tests.helpers import default_model
from tests.helpers.fixed_camera import footage
from tests.helpers.servers import Bucket

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_ray", "dinov2_weights")]


def upload_videos(url: str, seeds: range, name: str) -> None:
    for number, seed in enumerate(seeds):
        write_video("video.mp4", footage(24, seed, visit=range(24))[0])
        storage.write_bytes(f"{url}/{name}{number}.mp4", Path("video.mp4").read_bytes())


def test_a_team_decides_whether_to_replace_its_model(
    s3: Bucket,
    mlflow_server: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MLFLOW_TRACKING_URI", mlflow_server)
    bucket, name, client = s3.url, f"fish-{uuid.uuid4().hex[:8]}", mlflow.MlflowClient(mlflow_server)
    training = *default_model.OPTIONS, "instance_steps=0", f"tracking.registered_model={name}"

    def gwm(*words: str) -> dict[str, Any]:
        capsys.readouterr()
        assert main(words) == 0
        return dict(json.loads(capsys.readouterr().out.splitlines()[-1]))

    def prepare(videos: str, max_frames: int) -> str:
        options = "estimate_flow.estimator=dis", "decode.short_side_px=null", f"max_frames={max_frames}"
        return str(gwm("prepare", f"{bucket}/{videos}", f"{bucket}/{videos}-flow", *options)["output"])

    for seed in (50, 51):
        frame = footage(24, seed, visit=range(24))[0][12]
        storage.write_bytes(
            f"{bucket}/stills/{seed}.png", cv2.imencode(".png", frame[..., ::-1])[1].tobytes()
        )
    upload_videos(f"{bucket}/may", range(3), "clip")
    first = gwm("train", prepare("may", 6), f"{bucket}/model1", *training)
    assert first["registered_as"] == f"models:/{name}/1"
    client.set_registered_model_alias(name, "champion", "1")
    champion = f"models:/{name}@champion"
    gwm("segment", f"{bucket}/stills", f"{bucket}/masks1", f"model={champion}")

    # The new videos have the names of the old ones, and the old ones come again under others.
    upload_videos(f"{bucket}/june", range(10, 10 + MIN_NEW_VIDEOS), "clip")
    upload_videos(f"{bucket}/june", range(3), "again")
    flows = f"[{bucket}/may-flow,{prepare('june', MIN_NEW_VIDEOS + 3)}]"
    second = gwm("train", f"flow={flows}", f"output={bucket}/model2", f"initial_model={champion}", *training)
    held_out, over_initial = read_comparison(f"{bucket}/model2").videos, second["over_initial"]
    assert (second["new_videos"], over_initial["videos"]) == (MIN_NEW_VIDEOS, len(held_out))
    assert all(video.startswith("june-flow/clip") for video in held_out)
    assert f"registered as models:/{name}/2" in result_lines(second, flows, f"{bucket}/model2", 1.0)[0]
    metrics = client.get_run(client.get_model_version(name, "2").run_id).data.metrics
    assert [metrics["over_initial_gain_low"], metrics["over_initial_gain_high"]] == over_initial[
        "gain_interval"
    ]
    assert metrics["over_initial_gain"] == pytest.approx(over_initial["trained"] - over_initial["initial"])

    upload_videos(f"{bucket}/july", range(30, 32), "clip")
    upload_videos(f"{bucket}/july", range(1), "renamed")
    flow = prepare("july", 3)
    old, new = (
        gwm("evaluate", model, flow, f"output={bucket}/scores{number}")
        for number, model in enumerate((champion, second["registered_as"]))
    )
    assert (old["videos_left_out"], new["videos_left_out"]) == (1, 1)
    for key in ("frames_digest", "builtin"):
        assert old["pseudo_labels"][key] == new["pseudo_labels"][key]

    gwm("segment", f"{bucket}/stills", f"{bucket}/masks2", f"model={second['registered_as']}")
    differences = gwm("evaluate", f"{bucket}/masks2", f"{bucket}/masks1")
    assert (differences["images"], differences["output"]) == (2, f"{bucket}/masks2-scores")
    page = storage.read_bytes(f"{bucket}/masks2-scores/report.html").decode()
    assert ('alt="50.png: old mask"' in page or 'alt="51.png: old mask"' in page) == (
        differences["agreement"] < 1
    )
