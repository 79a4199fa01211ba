"""A data engineer's first use: from videos and tars in a bucket to masks, a better model, and a DataLoader.

The three jobs are submitted to a cluster. The later steps are small, and run in this process.
"""

import json
import subprocess
import sys
import uuid
from pathlib import Path
from typing import Any

import cv2
import duckdb
import fsspec
import mlflow
import pytest
from torch.utils.data import DataLoader

import gwm
from gwm.cli.main import main
from gwm.extras.demo.scenes import write_video
from gwm.io import storage
from tests.helpers import default_model, few_workers
from tests.helpers.fixed_camera import footage
from tests.helpers.input_files import write_tar
from tests.helpers.servers import Bucket

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("dinov2_weights")]

FILTER = """
copy (select source from '{0}/masks1/shards/*.parquet' order by quality, source limit 2)
to '{0}/photos/doubtful.parquet'
"""
DIS = "estimate_flow.estimator=dis"
FOR_MASKS = "keep_columns=[txt]", "report.num_samples=2"


def upload_inputs(bucket: str) -> None:
    """Writes two videos of May, one of June, and three tars with two captioned photographs each."""
    for seed, month in enumerate(("may", "may", "june")):
        write_video("video.mp4", footage(12, seed, visit=range(12))[0])
        storage.write_bytes(f"{bucket}/{month}/{seed}.mp4", Path("video.mp4").read_bytes())
    for tar in range(3):
        files = {}
        for number, frame in enumerate(footage(12, 50 + tar, visit=range(12))[0][4::4]):
            files[f"{tar}{number}.jpg"] = cv2.imencode(".jpg", frame[..., ::-1])[1].tobytes()
            files[f"{tar}{number}.txt"] = f"caption {tar}{number}".encode()
        storage.write_bytes(f"{bucket}/photos/{tar}.tar", write_tar(Path("photos.tar"), files).read_bytes())


def test_a_corpus_is_planned_segmented_and_redone_where_it_is_doubtful(
    ray_cluster: Any,
    s3: Bucket,
    mlflow_server: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    without_ray: None,
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MLFLOW_TRACKING_URI", mlflow_server)
    bucket, name = s3.url, f"actors-{uuid.uuid4().hex[:8]}"
    training = *default_model.OPTIONS, "instance_steps=0", f"tracking.registered_model={name}"
    upload_inputs(bucket)

    def submit(command: str, *words: str) -> None:
        options = *few_workers.WORDS.get(command, ()), f"tracking.uri={mlflow_server}"
        program = [sys.executable, "-m", "gwm", "submit", command, *words, *options]
        program += ["--address", ray_cluster.address, "--follow"]
        done = subprocess.run(
            program, capture_output=True, text=True, check=False, env=ray_cluster.environment
        )
        assert done.returncode == 0, done.stdout + done.stderr

    def run(*words: str) -> dict[str, Any]:
        capsys.readouterr()
        assert main(words) == 0
        return dict(json.loads(capsys.readouterr().out))

    # Two of the tars are a rehearsal, which gives the plan of all.
    submit("prepare", f"{bucket}/may", f"{bucket}/may-flow", DIS, "max_frames=4")
    submit("train", f"{bucket}/may-flow", f"{bucket}/model1", *training)
    first = f"{bucket}/masks1", f"model=models:/{name}/1", *FOR_MASKS
    submit("segment", f"{bucket}/photos/{{0..1}}.tar", *first)
    plan = run("segment", f"{bucket}/photos", *first, "--dry-run")
    assert plan["images"] == 6
    assert min(plan["output_bytes"], plan["hours"]) > 0
    assert run("segment", f"{bucket}/photos", *first)["images"] == 2

    # New videos give flow at every frame, and a new model, which MLflow links to the old one.
    run("prepare", f"{bucket}/june", f"{bucket}/june-flow", DIS, "skip_motionless=false")
    flows = f"flow=[{bucket}/may-flow,{bucket}/june-flow]"
    run("train", flows, f"output={bucket}/model2", f"initial_model=models:/{name}/1", *training)
    client = mlflow.MlflowClient(mlflow_server)
    old, new = (client.get_run(client.get_model_version(name, version).run_id) for version in "12")
    assert [each.model_id for each in new.inputs.model_inputs] == [old.outputs.model_outputs[0].model_id]

    second = f"model=models:/{name}/2", *FOR_MASKS
    run("segment", f"{bucket}/photos/0.tar", f"{bucket}/trial", *second)
    assert run("evaluate", f"{bucket}/trial", f"{bucket}/masks1")["images"] == 2
    with duckdb.connect() as database:
        database.register_filesystem(fsspec.filesystem("s3", skip_instance_cache=True))
        database.sql(FILTER.format(bucket))
    redo = "segment", f"{bucket}/photos/doubtful.parquet", f"{bucket}/masks2", *second
    assert (run(*redo)["images"], run(*redo)["images"]) == (2, 0)

    masks: Any = gwm.MaskReader(f"{bucket}/masks2", images=True, size=(32, 48))
    (batch,) = DataLoader(masks, batch_size=2)
    assert batch["image"].shape[:3] == batch["mask"].shape == (2, 32, 48)
    assert batch["txt"] == [f"caption {key}" for key in batch["key"]]
    doubtful = sorted((row["quality"], row["source"]) for row in gwm.MaskReader(f"{bucket}/masks1"))[:2]
    assert {*batch["source"]} == {source for _, source in doubtful}
    frames: Any = gwm.FrameReader(gwm.open_flow_dataset(f"{bucket}/june-flow"), size=(32, 48))
    (batch,) = DataLoader(frames, batch_size=12)
    assert (batch.frame_index.tolist(), {*batch.video}) == ([*range(12)], {"2.mp4"})
