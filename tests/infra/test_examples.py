"""The programs in `infra/examples` that use gwm as a library run on a real Ray."""

import os
import runpy
import subprocess
import sys
from pathlib import Path
from typing import Any

import cv2
import mlflow
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
import yaml

import gwm
from gwm.extras.demo import scenes
from gwm.masks.embeddings import EMBEDDING_TYPE
from gwm.media.pictures import encode_jpeg
from tests.helpers.paths import PROJECT

EXAMPLES = PROJECT / "infra/examples"


@pytest.mark.parametrize(
    ("name", "limit"),
    [("whole_chain.py", 80), ("own_network.py", 80), ("own_flow.py", 25), ("similar_images.py", 80)],
)
def test_an_example_stays_short(name: str, limit: int) -> None:
    assert len((EXAMPLES / name).read_text().splitlines()) < limit


@pytest.mark.variant
def test_copies_are_removed_and_objects_are_found(tmp_path: Path) -> None:
    noise = np.random.default_rng(0).integers(0, 256, (3, 24, 32, 3), np.uint8)
    first, second, third = (cv2.resize(each, (320, 240), interpolation=cv2.INTER_CUBIC) for each in noise)
    cv2.imwrite(f"{tmp_path}/large.png", first)
    cv2.imwrite(f"{tmp_path}/copy.jpg", first[12:-12:2, 16:-16:2])
    cv2.imwrite(f"{tmp_path}/alike.jpg", second[::2, ::2])
    scenes.write_video(tmp_path / "video.mp4", np.stack([third, first]))
    columns = {
        "source": ["copy.jpg", "large.png", "alike.jpg", "video.mp4", "video.mp4", "broken.jpg"],
        "frame_index": [None, None, None, 0, 1, None],
        "width_px": [144, 320, 160, 320, 320, None],
        "image_embedding": pa.array([[127, 9], [127, 0], [127, 0], [0, 127], [127, 0], None], EMBEDDING_TYPE),
        "mask_embedding": pa.array([[127, 0], [127, 20], [0, 127], None, None, None], EMBEDDING_TYPE),
    }
    (tmp_path / "shards").mkdir()
    pq.write_table(pa.table(columns), tmp_path / "shards/all.parquet")
    example = runpy.run_path(str(EXAMPLES / "similar_images.py"))

    large, copy, alike = ((name, None) for name in ("large.png", "copy.jpg", "alike.jpg"))
    pairs = example["deduplicate"](tmp_path, tmp_path, tmp_path / "kept.parquet")
    assert dict(pairs) == {copy: large, ("video.mp4", 1): large}
    kept = pq.read_table(tmp_path / "kept.parquet")["source"].to_pylist()
    assert kept == ["large.png", "video.mp4", "alike.jpg"]
    assert next(example["search"](tmp_path, tmp_path)) == [large, large, copy, alike]  # the query comes first


@pytest.mark.slow
def test_the_whole_chain_as_a_submitted_job(ray_cluster: Any, tmp_path: Path) -> None:
    for folder in ("videos", "photos"):
        (tmp_path / folder).mkdir()
    for seed, name in enumerate("abcd"):
        scene = scenes.render_scene(seed, num_frames=6, height_px=64, width_px=96, fish=True)
        scenes.write_video(tmp_path / f"videos/{name}.mp4", scene.frames)
        (tmp_path / f"photos/{name}.jpg").write_bytes(encode_jpeg(scene.frames[0], quality=95))
    (tmp_path / "photos/broken.jpg").write_bytes(b"\xff\xd8 no image")
    unet = {"architecture": "unet", "height_px": 48, "width_px": 80, "hidden_channels": 8}
    configs = {
        "prepare": {"estimate_flow": {"estimator": "dis"}, "decode": {"short_side_px": 64}},
        "train": {"segmenter": unet, "num_steps": 4, "batch_size": 4},
    }
    words = [tmp_path / "videos", tmp_path / "photos", tmp_path / "run", "--min-quality=0"]
    for command, values in configs.items():
        (tmp_path / f"{command}.yaml").write_text(yaml.safe_dump(values))
        words += [f"--{command}-config", tmp_path / f"{command}.yaml"]

    # Without --working-dir, which the second node on this disk would delete under the job to unpack it anew.
    submit = ["ray", "job", "submit", "--address", ray_cluster.address]
    command = [*submit, "--", "python", EXAMPLES / "whole_chain.py", *words]
    done = subprocess.run(command, env=ray_cluster.environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-4000:]

    assert "Trained on 24 frames" in done.stdout
    rows = pq.read_table(tmp_path / "run/masks/shards").to_pylist()
    assert len(rows) == 5
    good = [row for row in rows if row["source"] != "broken.jpg"]
    (file,) = (tmp_path / "run/good-masks").iterdir()
    assert sorted(pq.read_table(file)["mask_rle"].to_pylist()) == sorted(row["mask_rle"] for row in good)


def best_j(network: torch.nn.Module, size_px: tuple[int, int], scene: scenes.Scene) -> float:
    """The J of the union of a network's regions that covers the fish best."""
    images = np.stack(
        [cv2.resize(frame, size_px[::-1], interpolation=cv2.INTER_AREA) for frame in scene.frames]
    )
    with torch.no_grad():
        regions = network(torch.from_numpy(images).permute(0, 3, 1, 2) / 127.5 - 1)
    labels = (
        torch.nn.functional.interpolate(regions, scene.masks.shape[1:], mode="bilinear").argmax(1).numpy()
    )
    unions = ((subset >> labels) & 1 == 1 for subset in range(1, 2 ** regions.shape[1]))
    return max(
        ((union & scene.masks).sum((1, 2)) / (union | scene.masks).sum((1, 2))).mean() for union in unions
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.by_hand) for seed in (1, 2))])
def test_a_network_of_ones_own_learns_the_fish(seed: int, tmp_path: Path) -> None:
    scenes.write_scenes(str(tmp_path / "videos"), str(tmp_path / "truth"))
    gwm.prepare(tmp_path / "videos", tmp_path / "flow", estimate_flow={"estimator": "dis"})
    store = f"sqlite:///{tmp_path}/mlflow.db"
    command = [sys.executable, EXAMPLES / "own_network.py", "flow", tmp_path / "runs", "300", str(seed)]
    environment = os.environ | {"MLFLOW_TRACKING_URI": store, "LOKY_MAX_CPU_COUNT": "2"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-4000:]

    client = mlflow.MlflowClient(store)
    (run,) = client.search_runs(["0"])
    history = sorted(client.get_metric_history(run.info.run_id, "loss"), key=lambda each: each.step)
    losses = [each.value for each in history]
    assert len(losses) == 300
    assert np.mean(losses[-50:]) < 0.8 * np.mean(losses[:10])

    example = runpy.run_path(str(EXAMPLES / "own_network.py"))
    torch.manual_seed(seed)
    network = example["build_network"]()
    shown = [
        scenes.render_scene(number, num_frames=scenes.NUM_FRAMES, num_objects=scenes.NUM_FISH, fish=True)
        for number in range(scenes.NUM_SCENES)
    ]
    j_before = np.mean([best_j(network, example["SIZE_PX"], scene) for scene in shown])
    network.load_state_dict(
        torch.load(client.download_artifacts(run.info.run_id, "network.pt", str(tmp_path)))
    )
    j_after = np.mean([best_j(network, example["SIZE_PX"], scene) for scene in shown])
    print(
        f"J {j_before:.3f} -> {j_after:.3f}; loss {np.mean(losses[:10]):.3f} -> {np.mean(losses[-50:]):.3f}"
    )
    assert j_after > j_before + 0.1
