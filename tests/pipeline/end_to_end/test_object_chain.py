"""The three jobs with objects, submitted to a real cluster that loses its worker node during each of them."""

import json
import subprocess
import sys
import time
from io import BytesIO
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest

from gwm.extras.demo.scenes import render_scene, write_video
from gwm.formats.dataset import Dataset
from gwm.io import storage
from gwm.media.pictures import encode_jpeg
from gwm.resume.verify import verify
from tests.helpers import default_model, few_workers

NUM_FRAMES, NUM_SCENES, NUM_COPIES = 36, 4, 8
EXPERIMENT = "chain"


def write_inputs(root: str, folder: Path) -> list[str]:
    """Writes a video of one object before a fixed camera, and copies of a few of its frames; returns their names."""
    scene = render_scene(0, num_frames=NUM_FRAMES, height_px=64, width_px=96)
    frames = render_scene(1, num_frames=1, num_objects=0, height_px=96, width_px=144).frames.repeat(
        NUM_FRAMES, 0
    )
    frames[:, 16:80, 24:120][scene.masks] = scene.frames[scene.masks]
    write_video(folder / "a.mp4", frames)
    storage.write_bytes(f"{root}/videos/a.mp4", (folder / "a.mp4").read_bytes())
    names = [f"{number:02d}.jpg" for number in range(NUM_SCENES * NUM_COPIES)]
    for number, name in enumerate(names):
        storage.write_bytes(f"{root}/images/{name}", encode_jpeg(frames[8 * (number % NUM_SCENES)]))
    return names


def rows_of(output: str) -> list[dict[str, Any]]:
    tables = (pq.read_table(BytesIO(storage.read_bytes(url))) for url in Dataset(url=output).shards())
    return [row for table in tables for row in table.to_pylist()]


@pytest.mark.slow
@pytest.mark.timeout(1500)
@pytest.mark.usefixtures("dinov2_weights")
def test_every_image_gets_its_objects_once_although_a_node_dies_in_each_job(
    ray_cluster: Any, s3: Any, mlflow_server: str, tmp_path: Path
) -> None:
    from mlflow import MlflowClient

    names = write_inputs(s3.url, tmp_path)
    videos, images, flow, model, masks = (
        f"{s3.url}/{n}" for n in ("videos", "images", "flow", "model", "masks")
    )

    def submit(command: str, inputs: str, output: str, *options: str, killed_at: str) -> dict[str, Any]:
        """Replaces the node as soon as the output's folder `killed_at` has a file; returns the job's summary."""
        words = [sys.executable, "-m", "gwm", "submit", command, inputs, output, *options]
        words += [*few_workers.WORDS.get(command, ()), f"tracking.uri={mlflow_server}"]
        words += [f"tracking.experiment={EXPERIMENT}", "--address", ray_cluster.address, "--follow"]
        with (log := tmp_path / f"{command}.log").open("w") as file:
            job = subprocess.Popen(words, stdout=file, stderr=file, env=ray_cluster.environment)
        try:
            while not any(storage.list_files(f"{output}/{killed_at}")):
                assert job.poll() is None, log.read_text()
                time.sleep(0.2)
            ray_cluster.replace_node()
            assert not storage.exists(f"{output}/summary.json"), "the job ended before its node"
            assert job.wait() == 0, log.read_text()
        finally:
            job.kill()
        return dict(json.loads(storage.read_bytes(f"{output}/summary.json")))

    submit(
        "prepare",
        videos,
        flow,
        "estimate_flow.estimator=dis",
        f"max_frames={NUM_FRAMES}",
        "decode.clip_frames=2",
        killed_at="shards",
    )
    assert sorted(row["frame_index"] for row in rows_of(flow)) == [*range(NUM_FRAMES)]

    training = *default_model.OPTIONS, "instance_labels=sam2", "instance_steps=40", "report.num_samples=0"
    assert submit("train", flow, model, *training, f"cache.directory={tmp_path}", killed_at="instances")[
        "instance_head"
    ]

    objects = f"model={model}", "write_objects=true", "tiles=2", "min_confidence=0"
    submit(
        "segment",
        images,
        masks,
        *objects,
        "frames=false",
        "chunk_images=2",
        "batch_size=1",
        killed_at="shards",
    )
    rows = sorted(rows_of(masks), key=lambda row: row["source"])
    assert [row["source"] for row in rows] == names
    found = [
        (row["object_ids"], row["objects_rle"], row["object_boxes"], row["object_confidences"])
        for row in rows
    ]
    assert all(len(column) == len(own[0]) > 0 for own in found for column in own)
    assert found == found[:NUM_SCENES] * NUM_COPIES  # whichever node has seen a copy
    assert verify(flow) == verify(masks) == []

    client = MlflowClient(mlflow_server)
    runs = client.search_runs([client.get_experiment_by_name(EXPERIMENT).experiment_id])
    assert [run.info.status for run in runs] == ["FINISHED"] * 3
