"""The guide's own commands lead from three hosts that share no files to merged masks and their MLflow runs."""

import json
import re
import shutil
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from pycocotools import mask as coco_mask

from gwm.extras.demo.scenes import Scene, render_scene, write_video
from gwm.extras.evaluate.metrics import jaccard
from gwm.media.pictures import encode_jpeg
from tests.helpers.hosts import Host, can_make_hosts, hosts
from tests.helpers.paths import PROJECT

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("cluster"), pytest.mark.timeout(2400)]

GUIDE = PROJECT / "infra/guides/cluster.md"
BLOCKS = dict(re.findall(r"^```bash\n# (.+?)\n(.*?)^```$", GUIDE.read_text(), re.MULTILINE | re.DOTALL))
"""The guide's commands, by the comment that says where they run."""
NUM_VIDEOS, NUM_FRAMES = 6, 4
ONE_CPU = """export RAY_OVERRIDE_RESOURCES='{"CPU": 1}'\n"""
READ_RESULTS = """
python - <<'END'
import json, mlflow, pyarrow.parquet as pq, s3fs
bucket = s3fs.S3FileSystem()
frames = pq.read_table("gwm/flow/shards", filesystem=bucket, columns=["video", "frame_index"]).to_pylist()
summaries = {name: json.loads(bucket.cat(f"gwm/{name}/summary.json")) for name in ("model", "masks")}
mlflow.set_tracking_uri("http://10.0.0.1:5000")
runs = mlflow.search_runs(experiment_names=["gwm"], output_format="list")
runs = sorted([run.data.tags["gwm.command"], run.data.tags["gwm.engine"], run.info.status] for run in runs)
json.dump({"frames": frames, "runs": runs, **summaries}, open("results.json", "w"))
END
"""


def in_guides_shell(script: str) -> str:
    return BLOCKS["on every machine"] + script


def join(worker: Host) -> None:
    worker.run(in_guides_shell(ONE_CPU + BLOCKS["on each worker"]))


def wait_until(is_so: Callable[[], object], seconds: float = 600) -> None:
    deadline = time.monotonic() + seconds
    while not is_so():
        assert time.monotonic() < deadline
        time.sleep(0.5)


def start_head(head: Host, raft: Path, dinov2: str) -> None:
    """Gives the head alone the weights, and starts its servers."""
    shutil.copy(raft, head.files / "raft.pth")
    shutil.copy(dinov2, head.files / "dinov2.safetensors")
    weights = "export GWM_RAFT_WEIGHTS=~/raft.pth GWM_BACKBONE_WEIGHTS=~/dinov2.safetensors\n"
    head.run(in_guides_shell(weights + BLOCKS["on the head"]))
    ports = "echo > /dev/tcp/10.0.0.1/8333; echo > /dev/tcp/10.0.0.1/5000"
    wait_until(lambda: head.start(ports, "ports.log").wait() == 0)


@pytest.fixture
def scenes() -> dict[str, Scene]:
    return {name: render_scene(seed, num_frames=NUM_FRAMES, fish=True) for seed, name in enumerate("abcdef")}


@pytest.fixture
def cluster(
    scenes: dict[str, Scene], test_data: Path, dinov2_weights: str, tmp_path: Path
) -> Iterator[list[Host]]:
    """The head and its two workers, after the guide's first four steps."""
    if sys.platform != "linux" or not can_make_hosts():
        pytest.skip("this user cannot make network namespaces")
    with hosts(tmp_path, 3) as (head, *workers):
        (head.files / "videos").mkdir()
        (head.files / "photos").mkdir()
        for name, scene in scenes.items():
            write_video(head.files / f"videos/{name}.mp4", scene.frames)
            (head.files / f"photos/{name}.jpg").write_bytes(encode_jpeg(scene.frames[0], quality=95))
        head.run(BLOCKS["on the head, once"])
        for worker in workers:
            shutil.copy(head.files / "gwm.env", worker.files)
        start_head(head, test_data / "weights/raft-sintel-fp16.pth", dinov2_weights)
        for worker in workers:
            join(worker)
        head.run(in_guides_shell(BLOCKS["on the head, to fill the bucket"]))
        yield [head, *workers]


def test_the_jobs_survive_being_submitted_at_once_and_the_loss_of_a_worker(
    cluster: list[Host], scenes: dict[str, Scene]
) -> None:
    head, _, lost = cluster
    jobs = BLOCKS["on the head, to run the jobs"]
    at_once = head.run(in_guides_shell(jobs.replace(" --follow", "")))
    following = head.start(in_guides_shell(jobs), "jobs.log")
    log = head.files / "jobs.log"
    wait_until(lambda: lost.is_running("(EstimateFlow)).submit") or following.poll() is not None)
    lost.crash()
    assert '"command": "prepare"' not in log.read_text(), "the flow has ended before the worker was lost"
    join(lost)
    assert following.wait() == 0, log.read_text()[-4000:]

    (too_early,) = re.findall(r"^gwm-segment-\S+$", at_once, re.MULTILINE)
    refusal = head.run(in_guides_shell(f"ray job logs {too_early} --address http://127.0.0.1:8265"))
    assert re.search(r"^gwm: .*s3://gwm/model", refusal, re.MULTILINE)
    assert "Traceback" not in refusal

    head.run(in_guides_shell(BLOCKS["on the head, to see the results"] + READ_RESULTS))
    results = json.loads((head.files / "results.json").read_text())
    frames = sorted((row["video"], row["frame_index"]) for row in results["frames"])
    assert frames == [(f"{name}.mp4", index) for name in scenes for index in range(NUM_FRAMES)]
    assert (results["model"]["frames"], results["model"]["num_workers"]) == (NUM_VIDEOS * NUM_FRAMES, 2)
    assert results["masks"]["merging"]["method"] == "cut between objects and scenery"
    assert results["runs"] == [
        ["prepare", "Ray Data", "FINISHED"],
        ["segment", "Ray Data", "FINISHED"],
        ["train", "Ray Train", "FINISHED"],
    ]
    scores = jaccards(json.loads((head.files / "masks.json").read_text()), scenes)
    assert len(scores) == len(scenes)
    assert sum(scores) / len(scores) > 0.6


def jaccards(coco: dict[str, Any], scenes: dict[str, Scene]) -> list[float]:
    names = {image["id"]: Path(image["file_name"]).stem for image in coco["images"]}
    objects = defaultdict(list)
    for found in coco["annotations"]:
        objects[names[found["image_id"]]].append(found["segmentation"])
    return [
        jaccard(coco_mask.decode(coco_mask.merge(masks)) > 0, scenes[name].masks[0])
        for name, masks in objects.items()
    ]
