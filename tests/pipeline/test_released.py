"""What the released versions have written opens with today's code, and the same commands go on with it.

tests/released/ holds small outputs of commit fb2ae98, made in a bucket of that name: rendered photographs and videos of
which one each is broken, their flow, a model, a training that was killed, and masks. tests/released-ff6732b/ holds
what that commit made of the same inputs: a linear probe, and masks with soft borders. These files never change.
"""

import json
from collections.abc import Callable
from io import BytesIO
from pathlib import Path
from typing import Any

import botocore.session
import numpy as np
import pyarrow.parquet as pq
import pytest

from gwm.cli.main import main
from gwm.common import storage
from gwm.common.errors import DONE, PARTIAL
from gwm.datasets.dataset import Dataset
from gwm.datasets.flow_reader import FrameReader, open_flow_dataset
from gwm.datasets.masks import MaskRow, decode_mask, mask_rows
from gwm.datasets.verify import verify
from gwm.training import loop

FOLDER = Path(__file__).parents[1] / "released"
BUCKET = "s3://released"
LATER_FOLDER, LATER = FOLDER.with_name("released-ff6732b"), "s3://released-ff6732b"
J_OF_MASKS = 0.188992
"""Mean overlap of the four masks with the truth, as the released version's PNGs have it."""

Run = Callable[..., dict[str, Any]]


@pytest.fixture(scope="module", autouse=True)
def _released(s3_server: str) -> None:
    """The buckets as the released versions left them."""
    client = botocore.session.get_session().create_client("s3", endpoint_url=s3_server)
    later = [*LATER_FOLDER.iterdir(), FOLDER / "photos", FOLDER / "videos"]
    for bucket, folders in ((BUCKET, FOLDER.iterdir()), (LATER, later)):
        client.create_bucket(Bucket=bucket.removeprefix("s3://"))
        for folder in filter(Path.is_dir, folders):
            for file in filter(Path.is_file, folder.rglob("*")):
                storage.write_bytes(f"{bucket}/{file.relative_to(folder.parent)}", file.read_bytes())


@pytest.fixture
def run(capfd: pytest.CaptureFixture[str], without_ray: None) -> Run:
    """Runs a command as people type it; its summary."""

    def command(*words: str, code: int = DONE) -> dict[str, Any]:
        capfd.readouterr()
        assert main(words) == code
        return dict(json.loads(capfd.readouterr().out.splitlines()[-1]))

    return command


def test_masks_go_on_with_one_photograph_more(run: Run, tmp_path: Path) -> None:
    """One is computed, the shards of the others stay as they are, and all are scored and exported."""
    masks = Dataset.read(f"{BUCKET}/masks", kind="masks")
    before = {url: storage.read_bytes(url) for url in masks.shards()}
    assert verify(masks.url) == []
    storage.write_bytes(f"{BUCKET}/photos/elk.jpg", (FOLDER / "elk.jpg").read_bytes())
    same = (f"{BUCKET}/photos", masks.url, f"model={BUCKET}/model", "write_files=true", "write_objects=true")
    summary = run("segment", *same, "chunk_images=4", code=PARTIAL)
    assert (summary["images"], summary["errors"]) == (1, 1)
    assert {url: storage.read_bytes(url) for url in before} == before
    assert len(list(masks.shards())) == len(before) + 1
    assert storage.exists(f"{masks.url}/elk.png")
    assert verify(masks.url) == []

    scores = run("evaluate", masks.url, str(FOLDER / "truth"), f"output={tmp_path}/scores")
    assert (scores["frames"], scores["j_mean"]) == (4, pytest.approx(J_OF_MASKS, abs=1e-6))
    assert run("export", masks.url, f"{tmp_path}/masks.json", code=PARTIAL)["images"] == 5


def test_flow_and_masks_of_videos_are_read_and_not_made_again(run: Run) -> None:
    flow = f"{BUCKET}/flow"
    values = ("estimate_flow.estimator=dis", "estimate_flow.gaps=1", "decode.clip_frames=8")
    prepared = run("prepare", f"{BUCKET}/videos", flow, *values, "decode.short_side_px=null", code=PARTIAL)
    same = (f"{BUCKET}/videos", f"{BUCKET}/video-masks", f"model={BUCKET}/model", "write_files=false")
    segmented = run("segment", *same, "chunk_images=8", code=PARTIAL)
    for summary in (prepared, segmented):
        assert summary["units"] == {"done": 0, "skipped": 4, "quarantined": 1}
        assert verify(summary["output"]) == []

    dataset = open_flow_dataset(flow)
    frames = [FrameReader(dataset).read(frame_id) for frame_id in range(dataset.num_frames)]
    moving = [frame for frame in frames if frame.has_flow.all()]
    assert (len(frames), len(moving)) == (20, 18)  # the last frame of each video has none
    assert all(np.abs(frame.flow).max() > 0.1 for frame in moving)


def test_a_killed_training_goes_on_from_its_checkpoint(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """Six steps are computed; the other ones, which would say no more about the checkpoint, repeat their values."""
    learn, learned = loop.train_step, list[dict[str, float]]()

    def step(*given: Any, **values: Any) -> dict[str, float]:
        if len(learned) < 6:
            learned.append(learn(*given, **values))
        return dict(learned[-1])

    monkeypatch.setattr(loop, "train_step", step)
    output = f"{BUCKET}/half"
    summary = run("train", f"{BUCKET}/flow", output, "--config", str(FOLDER / "train.yaml"))
    assert summary["steps"] == 60
    steps = [int(values["step"]) for values in json.loads(storage.read_bytes(f"{output}/metrics.json"))]
    assert steps == list(range(2, 61, 2))
    assert summary["fallbacks"] == []
    assert np.isfinite([step["gradient_norm"] for step in learned]).all()


def rows_of(output: str) -> dict[tuple[str, int | None], MaskRow]:
    tables = (
        pq.read_table(BytesIO(storage.read_bytes(url))) for url in Dataset.read(output, kind="masks").shards()
    )
    return {(row.source, row.frame_index): row for table in tables for row in mask_rows(table)}


@pytest.mark.parametrize(
    ("inputs", "output", "options"),
    [
        ("photos", "masks", ["write_files=true", "cutouts=true", "write_segments=true", "names=stem"]),
        ("videos", "video-masks", ["write_objects=true"]),
    ],
)
def test_masks_with_soft_borders_go_on_and_are_those_of_today(
    inputs: str, output: str, options: list[str], run: Run, tmp_path: Path
) -> None:
    inputs, output = f"{LATER}/{inputs}", f"{LATER}/{output}"
    options = [*options, f"model={LATER}/model", "write_alpha=true", "report.num_samples=0"]
    before = rows_of(output)
    storage.write_bytes(f"{inputs}/elk.jpg", (FOLDER / "elk.jpg").read_bytes())
    assert run("segment", inputs, output, *options, code=PARTIAL)["images"] == 1
    after = rows_of(output)
    assert after.pop(("elk.jpg", None)).alpha_png
    assert after == before
    assert verify(output) == []

    run("segment", inputs, str(tmp_path), *options, "precision=float32", code=PARTIAL)
    today = rows_of(str(tmp_path))
    for key, row in before.items():
        if row.error is None:
            old, new = (decode_mask(each.mask_rle, row.height_px, row.width_px) for each in (row, today[key]))
            assert (old != new).mean() < 1e-3


def test_a_linear_probe_is_not_learned_again(run: Run) -> None:
    options = [
        "backbone.name=resnet18",
        "backbone.weights=none",
        "backbone.blocks=[0]",
        "height_px=64",
        "width_px=96",
    ]
    summary = run("adapt", f"{LATER}/photos", f"{LATER}/model", *(f"segmenter.{each}" for each in options))
    assert summary["units"]["skipped"] == 1
