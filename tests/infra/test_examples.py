"""The programs in `infra/examples` that use gwm as a library run on a real Ray."""

import os
import runpy
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import cv2
import mlflow
import numpy as np
import pillow_heif
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
import yaml
from PIL import Image

import gwm
from gwm.extras.demo import scenes
from gwm.formats.dataset import Dataset
from gwm.masks.embeddings import EMBEDDING_TYPE
from gwm.media.pictures import encode_jpeg
from gwm_model import save_segmenter
from gwm_model.config import SegmenterConfig
from gwm_model.networks.segmenter import build_segmenter
from tests.helpers.paths import PROJECT
from tests.helpers.stages import StagesOfSegment

EXAMPLES = PROJECT / "infra/examples"


@pytest.mark.parametrize(
    ("name", "limit"),
    [("whole_chain.py", 80), ("own_network.py", 80), ("own_flow.py", 25), ("similar_images.py", 80)],
)
def test_an_example_stays_short(name: str, limit: int) -> None:
    assert len((EXAMPLES / name).read_text().splitlines()) < limit


def embedded(folder: Path, **embeddings: Mapping[Any, Any]) -> str:
    """Segments a folder's `inputs`, and adds columns with these embeddings, by source and frame; returns the output."""
    unet = SegmenterConfig(architecture="unet", num_masks=3, height_px=32, width_px=48, hidden_channels=8)
    save_segmenter(build_segmenter(unet), folder / "model")
    stages = StagesOfSegment(folder, str(folder / "model"))
    config = stages.config(images=str(folder / "inputs"), frames=False)
    stages.run(config)
    output = Dataset.read(config.output, kind="masks")
    for entry in output.entries():
        table = output.read_shard(entry.unit)
        places = [*zip(table["source"].to_pylist(), table["frame_index"].to_pylist(), strict=True)]
        for column, by_place in embeddings.items():
            table = table.append_column(column, pa.array([*map(by_place.get, places)], EMBEDDING_TYPE))
        output.write_shard(entry.unit, table)
    return config.output


@pytest.mark.variant
@pytest.mark.usefixtures("ray_local")
def test_copies_are_removed_whatever_their_format_and_objects_are_found(tmp_path: Path) -> None:
    noise = np.random.default_rng(0).integers(0, 256, (3, 24, 32, 3), np.uint8)
    first, second, third = (cv2.resize(each, (320, 240), interpolation=cv2.INTER_CUBIC) for each in noise)
    (inputs := tmp_path / "inputs").mkdir()
    Image.fromarray(first).save(inputs / "large.png")
    Image.fromarray(first[12:-12:2, 16:-16:2]).save(inputs / "copy.jpg")
    Image.fromarray(first).save(inputs / "web.avif")
    pillow_heif.from_pillow(Image.fromarray(first)).save(inputs / "phone.heic", tile_size=64)
    Image.fromarray(second[::2, ::2]).save(inputs / "alike.jpg")
    with tarfile.open(inputs / "pack.tar", "w") as archive:
        archive.add(inputs / "copy.jpg", "a.jpg")
    scenes.write_video(inputs / "video.mp4", np.stack([third, first]))
    shutil.copy(inputs / "copy.jpg", inputs / "deleted.jpg")
    (inputs / "broken.jpg").write_bytes(b"broken")
    large, copy, alike, deleted = (
        (name, None) for name in ("large.png", "copy.jpg", "alike.jpg", "deleted.jpg")
    )
    copies = [copy, ("web.avif", None), ("phone.heic", None), ("pack.tar/a.jpg", None), ("video.mp4", 1)]
    of_images = dict.fromkeys([large, alike, deleted, *copies], (127, 0)) | {
        copy: (127, 9),
        ("video.mp4", 0): (0, 127),
    }
    of_masks = {copy: (127, 0), large: (127, 20), alike: (0, 127)}
    masks = embedded(tmp_path, image_embedding=of_images, mask_embedding=of_masks)
    (inputs / "deleted.jpg").unlink()
    example = runpy.run_path(str(EXAMPLES / "similar_images.py"))

    pairs = example["deduplicate"](masks, str(inputs), tmp_path / "kept.parquet")
    assert dict(pairs) == dict.fromkeys(copies, large)
    kept = pq.read_table(tmp_path / "kept.parquet")["source"].to_pylist()
    assert kept == ["large.png", "video.mp4", "alike.jpg", "deleted.jpg"]
    assert next(example["search"](masks, masks)) == [large, large, copy, alike]  # the query comes first


@pytest.mark.variant
def test_pictures_without_keypoints_are_copies_only_if_they_are_equal() -> None:
    def ball(x: int = 200, colour: tuple[int, int, int] = (200, 30, 30)) -> Any:
        return cv2.circle(np.full((300, 400, 3), 255, np.uint8), (x, 150), 80, colour, -1, cv2.LINE_AA)

    example = runpy.run_path(str(EXAMPLES / "similar_images.py"))
    compressed = cv2.imdecode(cv2.imencode(".jpg", ball())[1], cv2.IMREAD_COLOR)
    halved = cv2.resize(ball(), (200, 150), interpolation=cv2.INTER_AREA)
    others = (
        ball(),
        compressed,
        halved,
        ball(x=260),
        ball(colour=(30, 30, 200)),
        np.zeros((1, 900, 3), np.uint8),
    )
    original = example["features_of"](ball())
    found = [example["is_copy"](original, example["features_of"](other)) for other in others]
    assert found == [True, True, True, False, False, False]


@pytest.mark.variant
def test_a_search_without_any_object_ends_with_a_sentence(tmp_path: Path) -> None:
    (tmp_path / "shards").mkdir()
    columns = {"source": ["night.png"], "width_px": [300], "mask_embedding": pa.array([None], EMBEDDING_TYPE)}
    pq.write_table(pa.table(columns), tmp_path / "shards/all.parquet")
    with pytest.raises(SystemExit, match="has a mask_embedding: empty masks"):
        next(runpy.run_path(str(EXAMPLES / "similar_images.py"))["search"](tmp_path, tmp_path))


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
