"""What the released versions have written opens with today's code, and the same commands go on with it.

Each commit made its outputs in a bucket that is named `released`, or `released-` and the commit:

- fb2ae98: rendered photographs and videos of which one each is broken, their flow, a model, a training that was killed,
  and masks.
- ff6732b: of the same inputs, a linear probe, and masks with soft borders.
- b34fb3d: a residual model, masks with keys in int8, and three commands that were stopped: a training (half), and
  `gwm segment` of a video while it learned (half-learned) and while it wrote masks (half-masks). Its recordings/ has
  videos whose frames it numbered wrongly, with their masks and flow.
- 8bde639: masks by a student with their tracks, masks with regions, and a command that was stopped while it tracked,
  each without its copy of the built-in model.
- 5e56342: two clips of a fixed camera with their flow under a frame budget, a model trained on it, a training that was
  stopped, masks by that model, and the clips as a recording with its student and tracks.
"""

import json
import shutil
from collections.abc import Callable
from io import BytesIO
from pathlib import Path
from typing import Any

import botocore.session
import numpy as np
import pyarrow.parquet as pq
import pytest
from safetensors.torch import load_file, save

from gwm.cli.main import main
from gwm.common.errors import DONE, PARTIAL
from gwm.formats.dataset import Dataset
from gwm.formats.flow_reader import FrameReader, open_flow_dataset
from gwm.formats.masks import MaskRow, decode_mask, mask_rows
from gwm.io import storage
from gwm.resume.verify import verify
from gwm.training import loop
from gwm_model.networks.segmenter import general_segmenter
from tests.helpers.paths import TESTS

FOLDER = TESTS / "released/fb2ae98"
BUCKET = "s3://released"
LATER_FOLDER, LATER = FOLDER.with_name("ff6732b"), "s3://released-ff6732b"
THIRD_FOLDER, THIRD = FOLDER.with_name("b34fb3d"), "s3://released-b34fb3d"
FOURTH_FOLDER, FOURTH = FOLDER.with_name("8bde639"), "s3://released-8bde639"
FIFTH_FOLDER, FIFTH = FOLDER.with_name("5e56342"), "s3://released-5e56342"
J_OF_MASKS = 0.188992
"""Mean overlap of the four masks with the truth, as the released version's PNGs have it."""

Run = Callable[..., dict[str, Any]]


@pytest.fixture(scope="module", autouse=True)
def _released(s3_server: str) -> None:
    """The buckets as the released versions left them."""
    client = botocore.session.get_session().create_client("s3", endpoint_url=s3_server)
    later = [*LATER_FOLDER.iterdir(), FOLDER / "photos", FOLDER / "videos"]
    third = [*THIRD_FOLDER.iterdir(), FOLDER / "flow", FOLDER / "videos"]
    for bucket, folders in (
        (BUCKET, FOLDER.iterdir()),
        (LATER, later),
        (THIRD, third),
        (FOURTH, FOURTH_FOLDER.iterdir()),
        (FIFTH, FIFTH_FOLDER.iterdir()),
    ):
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


@pytest.fixture
def learned(monkeypatch: pytest.MonkeyPatch) -> list[dict[str, float]]:
    """The values of six training steps; later ones, which would say no more about a checkpoint, only repeat them."""
    learn, learned = loop.train_step, list[dict[str, float]]()

    def step(*given: Any, **values: Any) -> dict[str, float]:
        if len(learned) < 6:
            learned.append(learn(*given, **values))
        return dict(learned[-1])

    monkeypatch.setattr(loop, "train_step", step)
    return learned


def test_a_killed_training_goes_on_from_its_checkpoint(run: Run, learned: list[dict[str, float]]) -> None:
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
        pytest.param("videos", "video-masks", ["write_objects=true"], marks=pytest.mark.slow),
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

    again = "segment", inputs, str(tmp_path), *options, "precision=float32", "refine.method=guided_filter"
    run(*again, code=PARTIAL)
    record = json.loads((tmp_path / "dataset.json").read_text())
    del record["few_shapes"]  # so that still images are prepared as they were then
    (tmp_path / "dataset.json").write_text(json.dumps(record))
    shutil.rmtree(tmp_path / "shards")
    run(*again, code=PARTIAL)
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


def with_backbone(folder: Path, url: str) -> str:
    """Completes a model in the bucket. Its 88 MB of DINOv2 are not kept here, and its hash must be as it was."""
    weights = general_segmenter().state_dict()
    backbone = {name: each.contiguous() for name, each in weights.items() if name.startswith("backbone.")}
    storage.write_bytes(
        f"{url}/segmenter.safetensors", save(backbone | load_file(folder / "head.safetensors"))
    )
    return url


@pytest.fixture(scope="module")
def residual_model(_released: None, dinov2_weights: str) -> str:
    """The option that names it."""
    return "model=" + with_backbone(THIRD_FOLDER / "model", f"{THIRD}/model")


def test_masks_with_keys_go_on_with_one_archive_more(run: Run, residual_model: str) -> None:
    """The second archive is a copy of the first, so its masks of today are to be those of then."""
    corpus, output = f"{THIRD}/corpus", f"{THIRD}/masks"
    before = rows_of(output)
    storage.write_bytes(f"{corpus}/00001.tar", storage.read_bytes(f"{corpus}/00000.tar"))
    options = (residual_model, "keep_columns=[txt]", "precision=int8", "report.num_samples=0")
    assert run("segment", corpus, output, *options)["units"] == {"done": 1, "skipped": 1, "quarantined": 0}
    after = rows_of(output)
    assert sorted(row.key for row in after.values()) == sorted(["apple", "bear", "cup"] * 2)
    for (source, _), row in before.items():
        assert after[source, None] == row
        again = after[source.replace("00000", "00001"), None]
        old, new = (decode_mask(each.mask_rle, row.height_px, row.width_px) for each in (row, again))
        assert old.any()
        assert (old != new).mean() < 0.02  # CPUs differ in their kernels for int8
    assert Dataset.read(output, kind="masks").description()["config"]["refine.method"] == "guided_filter"
    assert verify(output) == []


@pytest.mark.slow
def test_a_stopped_training_of_the_residual_head_goes_on_from_its_checkpoint(
    run: Run, dinov2_weights: str
) -> None:
    run("train", f"{THIRD}/flow", f"{THIRD}/half", "--config", str(THIRD_FOLDER / "train.yaml"))
    resumed, whole = (
        [values["loss"] for values in json.loads(storage.read_bytes(f"{THIRD}/{name}/metrics.json"))]
        for name in ("half", "model")
    )
    assert resumed[:4] == whole[:4]  # from the checkpoint
    assert len(resumed) == len(whole)
    assert np.isfinite(resumed).all()


@pytest.mark.slow
def test_a_video_whose_masks_were_stopped_gets_the_others(run: Run, residual_model: str) -> None:
    output = f"{THIRD}/half-masks"
    before = rows_of(output)
    options = (residual_model, "chunk_images=4", "precision=float32", "report.num_samples=0")
    summary = run("segment", f"{THIRD}/videos/scene-0.mp4", output, *options)
    assert summary["units"] == {"done": 2, "skipped": 1, "quarantined": 0}
    after = rows_of(output)
    assert sorted(after) == [("scene-0.mp4", frame) for frame in range(10)]
    assert {key: after[key] for key in before} == before
    assert verify(output) == []


@pytest.mark.slow
def test_a_video_whose_learning_was_stopped_goes_on_with_its_flow(
    run: Run,
    learned: list[dict[str, float]],
    dinov2_weights: str,
    test_data: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("GWM_RAFT_WEIGHTS", str(test_data / "weights/raft-small.pth"))
    monkeypatch.setattr("gwm.flow.estimate_flow.EstimateFlow.work", lambda *_: pytest.fail("flow again"))
    output = f"{THIRD}/half-learned"
    summary = run("segment", f"{THIRD}/videos/scene-0.mp4", output, "report.num_samples=0")
    assert (summary["images"], len(learned)) == (10, 6)
    assert not [*storage.list_files(f"{output}/model/work")]
    assert verify(output) == []


def segment_fourth(run: Run, name: str, *options: str) -> dict[str, Any]:
    video, own = "short", ("chunk_images=4", "decode.stride=2")
    if name == "student":
        video, own = "long", ("chunk_images=128",)
    same = "model=builtin", "precision=float32", "report.num_samples=0", *own, *options
    summary = run("segment", f"{FOURTH}/videos/{video}.mp4", f"{FOURTH}/{name}", *same)
    assert verify(f"{FOURTH}/{name}") == []
    return summary


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "options"),
    [("student", ["write_objects=true"]), ("regions", ["decode.roi=0,0,64,64", "decode.ignore=0,0,96,28"])],
)
def test_finished_recordings_stay_and_a_lost_shard_comes_back_alike(
    run: Run, dinov2_weights: str, monkeypatch: pytest.MonkeyPatch, name: str, options: list[str]
) -> None:
    monkeypatch.setattr(
        "gwm.extras.recordings.students.stages.DistilStudent.work", lambda *_: pytest.fail("distilled again")
    )
    before = rows_of(output := f"{FOURTH}/{name}")
    assert segment_fourth(run, name, *options)["units"]["done"] == 0
    assert rows_of(output) == before
    storage.delete(next(Dataset(url=output).shards()))
    summary = segment_fourth(run, name, *options)
    assert (summary["units"]["done"], "fast_path" in summary) == (1, name == "student")
    assert_similar_masks(before, rows_of(output))


@pytest.mark.slow
def test_a_video_whose_tracking_was_stopped_gets_its_tracks(run: Run, dinov2_weights: str) -> None:
    before = rows_of(output := f"{FOURTH}/half-tracked")
    assert {row.object_ids is None for row in before.values()} == {True, False}
    assert segment_fourth(run, "half-tracked", "write_objects=true")["units"]["done"] == 0
    for key, row in rows_of(output).items():
        assert (row.mask_rle, row.object_ids) == (before[key].mask_rle, [1])


def assert_similar_masks(before: dict[Any, MaskRow], after: dict[Any, MaskRow]) -> None:
    assert after.keys() == before.keys()
    for key, row in after.items():
        old, new = (decode_mask(each.mask_rle, 64, 96) for each in (before[key], row))
        assert (old != new).sum() <= 0.05 * old.sum()  # CPUs differ in their last digits
        assert row.object_ids == before[key].object_ids


def test_flow_with_a_frame_budget_is_kept_and_grows_in_the_same_clips(run: Run) -> None:
    flow = Dataset.read(f"{FIFTH}/flow", kind="flow")
    before = {url: storage.read_bytes(url) for url in flow.shards()}
    same = ("estimate_flow.estimator=dis", "estimate_flow.gaps=1", "decode.short_side_px=null")
    assert run("prepare", f"{FIFTH}/videos", flow.url, *same, "max_frames=16")["units"]["done"] == 0
    assert run("prepare", f"{FIFTH}/videos", flow.url, *same, "max_frames=24")["dataset"]["num_rows"] == 24
    assert [entry.num_rows for entry in flow.entries()] == [8, 8, 8]
    assert {url: storage.read_bytes(url) for url in before} == before
    assert verify(flow.url) == []


@pytest.mark.slow
def test_a_stopped_training_ends_as_the_released_version_ended_it(run: Run, dinov2_weights: str) -> None:
    run("train", f"{FIFTH}/flow", f"{FIFTH}/half", "--config", str(FIFTH_FOLDER / "train.yaml"))
    resumed, whole = (
        [values["loss"] for values in json.loads(storage.read_bytes(f"{FIFTH}/{name}/metrics.json"))]
        for name in ("half", "model")
    )
    assert resumed == pytest.approx(whole, rel=0.02)


@pytest.mark.slow
def test_a_trained_model_gives_the_masks_that_it_gave(run: Run, dinov2_weights: str) -> None:
    model = with_backbone(FIFTH_FOLDER / "model", f"{FIFTH}/model")
    trained = run("train", f"{FIFTH}/flow", model, "--config", str(FIFTH_FOLDER / "train.yaml"))
    assert trained["units"]["skipped"] == 1
    before = rows_of(output := f"{FIFTH}/masks")
    assert any(row.area_fraction for row in before.values())
    storage.delete(next(Dataset(url=output).shards()))
    same = (f"model={model}", "precision=float32", "decode.stride=10", "report.num_samples=0")
    assert run("segment", f"{FIFTH}/videos/a.mp4", output, *same)["units"]["done"] == 1
    assert_similar_masks(before, rows_of(output))


@pytest.mark.variant
def test_a_recording_keeps_its_student_and_its_tracks(
    run: Run, dinov2_weights: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "gwm_model.extras.cameras.pseudo_label_training.train_student",
        lambda *_: pytest.fail("trained again"),
    )
    with_backbone(FIFTH_FOLDER / "recording/model", f"{FIFTH}/recording/model")
    before = rows_of(output := f"{FIFTH}/recording")
    assert any(row.object_ids for row in before.values())
    same = (f"{FIFTH}/videos", output, "write_objects=true", "chunk_images=32", "report.num_samples=0")
    assert run("segment", *same)["units"]["done"] == 0
    masks = Dataset.read(output, kind="masks")
    storage.delete(masks.shard_url(next(each for each in masks.entries() if each.source == "a.mp4").unit))
    summary = run("segment", *same)
    assert (summary["units"]["done"], summary["ways"]) == (1, {"a.mp4": "direct", "b.mp4": "direct"})
    assert_similar_masks(before, rows_of(output))
    assert verify(output) == []
