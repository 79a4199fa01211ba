"""What commit 4e627ee7 has written opens with today's code, and the same commands go on with it.

tests/released/4e627ee7/ holds small outputs made in a bucket of that name: two rendered videos with their flow
under a frame budget, a default model trained on it, the same training stopped after four of its six steps (half), and
the model's masks of three rendered images, with `object_score`. Weights and checkpoint are compressed with xz, and the
model is kept without its checkpoints and its 88 MB of DINOv2. These files never change.
"""

import json
import lzma
from collections.abc import Callable
from io import BytesIO
from pathlib import Path
from typing import Any

import botocore.session
import numpy as np
import pyarrow.parquet as pq
import pytest
from safetensors.torch import load, save

from gwm.cli.main import main
from gwm.common.errors import DONE
from gwm.formats.comparison import NEW_SCENE_MARGIN
from gwm.formats.dataset import Dataset
from gwm.formats.flow_reader import FrameReader, open_flow_dataset
from gwm.formats.masks import MaskRow, decode_mask, mask_rows
from gwm.io import storage
from gwm.resume.verify import verify
from gwm.training import loop
from gwm_model.networks.segmenter import general_segmenter
from tests.helpers.paths import TESTS

FOLDER, BUCKET = TESTS / "released/4e627ee7", "s3://released-4e627ee7"
TRAINING = ("--config", str(FOLDER / "train.yaml"))

Run = Callable[..., dict[str, Any]]


@pytest.fixture(scope="module", autouse=True)
def _released(s3_server: str) -> None:
    """The bucket as that commit left it."""
    client = botocore.session.get_session().create_client("s3", endpoint_url=s3_server)
    client.create_bucket(Bucket=BUCKET.removeprefix("s3://"))
    for file in filter(Path.is_file, FOLDER.glob("*/**/*")):
        content = lzma.decompress(file.read_bytes()) if file.suffix == ".xz" else file.read_bytes()
        storage.write_bytes(f"{BUCKET}/{file.relative_to(FOLDER)}".removesuffix(".xz"), content)


@pytest.fixture(scope="module")
def model(_released: None, dinov2_weights: str) -> str:
    """The model, completed with its backbone. Its hash must be as it was, or its masks could not be resumed."""
    weights = general_segmenter().state_dict()
    backbone = {name: each.contiguous() for name, each in weights.items() if name.startswith("backbone.")}
    head = load(storage.read_bytes(f"{BUCKET}/model/head.safetensors"))
    storage.write_bytes(f"{BUCKET}/model/segmenter.safetensors", save(backbone | head))
    return f"{BUCKET}/model"


@pytest.fixture
def run(capfd: pytest.CaptureFixture[str], without_ray: None) -> Run:
    """Runs a command as people type it, and returns its summary."""

    def command(*words: str) -> dict[str, Any]:
        capfd.readouterr()
        assert main(words) == DONE
        return dict(json.loads(capfd.readouterr().out.splitlines()[-1]))

    return command


def shards_of(output: str) -> dict[str, bytes]:
    return {url: storage.read_bytes(url) for url in Dataset(url=output).shards()}


def rows_of(output: str) -> dict[str, MaskRow]:
    tables = (pq.read_table(BytesIO(shard)) for shard in shards_of(output).values())
    return {row.source: row for table in tables for row in mask_rows(table)}


def frames_of(flow: str) -> list[tuple[str, int]]:
    tables = (pq.read_table(BytesIO(shard)) for shard in shards_of(flow).values())
    return sorted((row["video"], row["frame_index"]) for table in tables for row in table.to_pylist())


def stored(name: str) -> Any:
    return json.loads((FOLDER / name).read_text())


@pytest.mark.variant
def test_a_stopped_training_ends_as_that_commit_ended_it(
    run: Run, dinov2_weights: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    train_step, steps = loop.train_step, list[dict[str, float]]()

    def counted(*given: Any, **named: Any) -> dict[str, float]:
        steps.append(train_step(*given, **named))
        return steps[-1]

    monkeypatch.setattr(loop, "train_step", counted)
    summary = run("train", f"{BUCKET}/flow", f"{BUCKET}/half", *TRAINING)
    assert (len(steps), summary["steps"], summary["fallbacks"]) == (2, 6, [])
    losses = [each["loss"] for each in json.loads(storage.read_bytes(f"{BUCKET}/half/metrics.json"))]
    assert losses == pytest.approx([each["loss"] for each in stored("model/metrics.json")], rel=0.02)
    held_out = stored("model/summary.json")["held_out"]
    for name, less in (
        ("trained", 0),
        ("min_object_score", NEW_SCENE_MARGIN),
    ):  # the checkpoint's probes give these
        assert summary["held_out"][name] == pytest.approx(held_out[name] - less, abs=0.05)


def test_a_finished_training_is_not_repeated(run: Run, model: str) -> None:
    summary = run("train", f"{BUCKET}/flow", model, *TRAINING)
    assert summary["units"] == {"done": 0, "skipped": 1, "quarantined": 0}
    assert summary["held_out"] == stored("model/summary.json")["held_out"]


def test_masks_are_kept_and_copies_of_their_images_get_the_same_masks_and_scores(
    run: Run, model: str
) -> None:
    photos, output = f"{BUCKET}/photos", f"{BUCKET}/masks"
    command = ("segment", photos, output, f"model={model}", "precision=float32", "report.num_samples=0")
    shards, before = shards_of(output), rows_of(output)
    assert sorted(before) == ["one.jpg", "three.jpg", "two.jpg"]
    assert verify(output) == []
    assert run(*command)["units"] == {"done": 0, "skipped": 1, "quarantined": 0}

    for name in before:
        storage.write_bytes(f"{photos}/copy-{name}", storage.read_bytes(f"{photos}/{name}"))
    assert run(*command)["images"] == 3
    assert shards.items() < shards_of(output).items()
    assert verify(output) == []
    after = rows_of(output)
    for name, row in before.items():
        copy = after[f"copy-{name}"]
        old, new = (decode_mask(each.mask_rle, 64, 96) for each in (row, copy))
        assert old.any()
        assert (old != new).sum() <= 0.05 * old.sum()  # CPUs differ in their last digits
        assert row.object_score
        assert copy.object_score == pytest.approx(row.object_score, abs=0.01)


def test_sampled_flow_is_kept_and_a_larger_budget_adds_frames_and_a_video(run: Run) -> None:
    """It works on a copy, because the trainings read the flow as it was."""
    videos, flow = f"{BUCKET}/videos", f"{BUCKET}/growing-flow"
    for file in filter(Path.is_file, (FOLDER / "flow").rglob("*")):
        storage.write_bytes(f"{flow}/{file.relative_to(FOLDER / 'flow')}", file.read_bytes())
    options = ("estimate_flow.estimator=dis", "estimate_flow.gaps=1", "decode.short_side_px=null")
    shards, reader = shards_of(flow), FrameReader(open_flow_dataset(flow))
    assert reader.flow.num_frames == 8
    assert all(np.abs(reader.read(frame_id).flow).max() > 0.1 for frame_id in range(8))
    assert verify(flow) == []
    assert run("prepare", videos, flow, *options, "max_frames=8")["units"]["done"] == 0

    storage.write_bytes(f"{videos}/c.mp4", storage.read_bytes(f"{videos}/a.mp4"))
    before = frames_of(flow)
    assert run("prepare", videos, flow, *options, "max_frames=24")["dataset"]["num_rows"] == 24
    after = frames_of(flow)
    assert len(set(after)) == 24
    assert {("c.mp4", frame) for video, frame in before if video == "a.mp4"} < set(after)
    assert shards.items() < shards_of(flow).items()
    assert verify(flow) == []
