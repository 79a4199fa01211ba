"""The default model on scenes that it was not trained on: its validation, its report and its object score."""

import json
import shutil
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pyarrow.parquet as pq
import pytest
import torch
from safetensors.torch import load

import gwm
from gwm.cli.main import main
from gwm.commands.train import train
from gwm.config import TrainConfig
from gwm.extras.demo.scenes import write_video
from gwm.formats.checkpoints import Checkpoints
from gwm.formats.comparison import read_comparison, write_comparison
from gwm.formats.flow_reader import open_flow_dataset
from gwm.report.training import no_gain_over_initial_warning, no_gain_warning, write_training_report
from gwm.tracking.mlflow_logger import MlflowLogger
from gwm.training import loop, split
from gwm.training.batches import BatchLoader
from gwm_model import load_segmenter
from gwm_model.config import SegmenterConfig
from gwm_model.export import export_onnx
from tests.helpers import default_model
from tests.helpers.fixed_camera import footage, scenery

NUM_VIDEOS = 8
pytestmark = pytest.mark.usefixtures("without_ray")


@pytest.fixture(scope="module")
def trained(dinov2_weights: str, tmp_path_factory: pytest.TempPathFactory) -> TrainConfig:
    """A finished training on balls before eight sceneries; `stills` beside it has balls before two others."""
    folder = tmp_path_factory.mktemp("scenes")
    for name in ("videos", "stills/images", "stills/masks"):
        (folder / name).mkdir(parents=True)
    for seed in range(NUM_VIDEOS):
        write_video(folder / f"videos/<b>{seed}.mp4", footage(24, seed, visit=range(24))[0])
    for seed in (20, 21):
        frames, masks = footage(24, seed, visit=range(24))
        cv2.imwrite(str(folder / f"stills/images/{seed}.png"), frames[12, ..., ::-1])
        cv2.imwrite(str(folder / f"stills/masks/{seed}.png"), masks[12] * np.uint8(255))
    config = default_model.training(
        folder / "flow",
        folder / "model",
        *(f"validation={folder}/stills", "report.num_samples=2", "optimizer.learning_rate=0.003"),
        *("segmenter.height_px=84", "segmenter.width_px=126", "segmenter.hidden_channels=8"),
        *("num_steps=20", "log_every_steps=2", "checkpoint_every_steps=8"),
    )
    logged = dict[str, float]()
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "ray", None)
        patch.setattr(MlflowLogger, "log_metrics", lambda _, metrics, *__, **___: logged.update(metrics))
        options = ["estimate_flow.estimator=dis", "decode.short_side_px=null", f"max_frames={2 * NUM_VIDEOS}"]
        assert main(["prepare", str(folder / "videos"), config.flow, *options]) == 0
        train(config)
    (folder / "logged.json").write_text(json.dumps(logged))
    return config


def beside(config: TrainConfig, name: str) -> Path:
    return Path(config.output).parent / name


def test_few_videos_are_cross_validated_and_the_figures_are_everywhere(trained: TrainConfig) -> None:
    summary, logged = (
        json.loads(beside(trained, name).read_text()) for name in ("model/summary.json", "logged.json")
    )
    held_out, validation = summary["held_out"], summary["validation"]
    assert (held_out["is_cross_validated"], held_out["videos"]) == (True, NUM_VIDEOS)
    assert [count for count, _ in held_out["by_num_videos"]] == [2, 3, 6]
    assert held_out["trained"] > held_out["builtin"]
    assert validation["images"] == 2
    assert validation["trained"] > 0.5
    for name in ("trained", "builtin"):
        assert (logged[f"held_out_{name}"], logged[f"validation_j_{name}"]) == (
            held_out[name],
            validation[name],
        )

    page = beside(trained, "model/report.html").read_text()
    titles = [
        "Did training help?",
        "Would more videos help?",
        "Curves",
        "Held-out frames",
        "Videos that fit worst",
    ]
    assert [*map(page.index, titles)] == sorted(map(page.index, titles))
    assert f"<td>{100 * held_out['builtin']:.1f}</td><td>{100 * held_out['trained']:.1f}</td>" in page
    assert ("too few to tell" in page, "a quarter:" in page) == (True, False)
    assert f"min_object_score={validation['min_object_score']:g}" in page
    assert "Objects in " in page
    assert (page.count("<img"), "&lt;b&gt;0.mp4" in page, "<b>0.mp4" in page) == (6 + 2 + 6, True, False)


@pytest.mark.slow
def test_validation_images_change_no_weight_and_a_resumed_training_ends_alike(
    trained: TrainConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config, step, calls = (
        replace(trained, output=str(tmp_path), validation=None),
        loop.run_step,
        iter(range(99)),
    )
    with monkeypatch.context() as patch:
        patch.setattr(loop, "run_step", lambda *a, **k: step(*a, **k) if next(calls) < 10 else sys.exit())
        with pytest.raises(SystemExit):
            train(config)
    assert "validation" not in train(config)
    for name in ("segmenter.safetensors", "held_out.json"):
        assert (tmp_path / name).read_bytes() == Path(trained.output, name).read_bytes()


def test_with_many_videos_the_validated_ones_never_enter_training(
    trained: TrainConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(split, "MANY_VIDEOS", NUM_VIDEOS)
    batch, seen = BatchLoader._stacked, set[str]()

    def noted(loader: BatchLoader, ids: list[int], *others: Any, **named: Any) -> Any:
        if loader.probe_weights is not None:  # the loader of the training and its gates
            seen.update(loader.flow.sources(ids))
        return batch(loader, ids, *others, **named)

    monkeypatch.setattr(BatchLoader, "_stacked", noted)
    summary = train(replace(trained, output=str(tmp_path), validation=None, num_steps=4))
    validated = read_comparison(str(tmp_path)).videos.keys()
    assert (len(validated), len(seen), summary["held_out"]["is_cross_validated"]) == (
        1,
        NUM_VIDEOS - 1,
        False,
    )
    assert not validated & seen


def test_no_probe_is_validated_on_a_video_that_it_has_seen(trained: TrainConfig) -> None:
    flow = open_flow_dataset(trained.flow, compact=True)
    folds = split.split_videos(flow)
    assert not any(folds.probe_weights[video, folds.probes_of(video)].any() for video in range(NUM_VIDEOS))
    assert np.average(folds.probe_weights[flow.index.videos], 0, flow.index.num_rows) == pytest.approx(1)
    assert split.split_videos(flow.of_videos(np.arange(NUM_VIDEOS) == 0)) is None


def test_each_validation_probe_is_centred_on_its_own_videos(trained: TrainConfig) -> None:
    """A centre of all videos would make a probe raise the logits of exactly those that it is validated on."""
    flow, segmenter = open_flow_dataset(trained.flow, compact=True), load_segmenter(trained.output)
    folds, (checkpoint, _) = split.split_videos(flow), Checkpoints(f"{trained.output}/training").newest()
    centres = load(checkpoint.content)["weights.head.validation_probes.centre"]
    own = [folds.probes_of(video)[-1] for video in np.unique(folds.fold, return_index=True)[1]]
    assert len(centres[own].unique(dim=0)) == split.NUM_FOLDS
    torch.testing.assert_close(centres[own].mean(0), segmenter.object_probe.centre, atol=1e-3, rtol=0)


def test_a_training_that_did_not_help_says_so(trained: TrainConfig, tmp_path: Path) -> None:
    """The user's true masks show a corner, and not the ball that moves."""
    shutil.copytree(trained.output, tmp_path, dirs_exist_ok=True)
    stills = shutil.copytree(trained.validation, tmp_path / "stills")
    for mask in (stills / "masks").iterdir():
        cv2.imwrite(str(mask), np.pad(np.full((8, 8), 255, np.uint8), ((56, 0), (88, 0))))
    summary = train(replace(trained, output=str(tmp_path), validation=str(stills)))
    assert summary["warning"].startswith("Training did not measurably help on new scenes")
    for compared in (summary["validation"], summary["held_out"]):
        low, high = compared["gain_interval"]
        assert low <= round(compared["trained"] - compared["builtin"], 4) <= high
    assert "95 % interval" in summary["warning"]
    assert summary["warning"] in (tmp_path / "report.html").read_text()
    comparison = read_comparison(str(tmp_path))
    assert not no_gain_warning(comparison, None)
    unchanged = replace(comparison, trained=comparison.builtin)
    assert "on 8 held-out videos of this training" in no_gain_warning(unchanged, None)

    def continued(loss: float) -> str:
        initial = {name: overlap + loss for name, (_, overlap) in comparison.videos.items()}
        return no_gain_over_initial_warning(replace(comparison, initial_videos=initial))

    assert "a gain of -5.0 points (95 % interval: -5.0 to -5.0)" in continued(0.05)
    assert not continued(-0.05)


def test_wrong_validation_images_are_refused_before_training(
    trained: TrainConfig, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["train", trained.flow, str(tmp_path / "model"), f"validation={tmp_path}/nowhere"]) == 1
    assert "nowhere cannot be used" in capsys.readouterr().err
    assert not (tmp_path / "model").exists()


def test_the_object_score_finds_the_trained_objects_in_a_corpus(
    trained: TrainConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("corpus").mkdir()
    cv2.imwrite("corpus/ball.png", footage(24, 20, visit=range(24))[0][12, ..., ::-1])
    cv2.imwrite("corpus/none.png", scenery(21)[..., ::-1])

    def segment(output: str, *options: str) -> list[dict[str, Any]]:
        assert main(["segment", "corpus", output, "report.num_samples=0", *options]) == 0
        return pq.read_table(f"{output}/shards").sort_by("source").to_pylist()

    ball, none = segment("all", f"model={trained.output}")
    assert ball["object_score"] > none["object_score"] + 0.1
    assert gwm.load(trained.output)("corpus/ball.png").object_score == pytest.approx(
        ball["object_score"], abs=1e-3
    )
    assert ball["area_fraction"] > 0
    assert [
        row["area_fraction"] for row in segment("none", f"model={trained.output}", "min_object_score=1")
    ] == [0, 0]
    between = f"min_object_score={ball['object_score'] - 0.05:.2f}"
    assert segment("some", f"model={trained.output}", between)[0]["mask_rle"] == ball["mask_rle"]
    assert main(["export", "all", "coco.json", between]) == 0
    assert [image["file_name"] for image in json.loads(Path("coco.json").read_text())["images"]] == [
        "ball.png"
    ]

    assert [row["object_score"] for row in segment("untrained", "model=builtin")] == [None, None]
    capsys.readouterr()
    for words in (["segment", "corpus", "refused", "model=builtin"], ["export", "untrained", "refused.json"]):
        assert main([*words, between]) == 1
        assert "min_object_score needs" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.timeout(1500)  # the optimiser of torch's ONNX exporter takes minutes
def test_onnx_computes_the_trained_model_with_both_gates(trained: TrainConfig) -> None:
    runtime = pytest.importorskip("onnxruntime")
    segmenter, ball = load_segmenter(trained.output), footage(24, 20, visit=range(24))[0][12]
    images = np.stack([segmenter.inputs().resize(each) for each in (ball, scenery(21))])
    masks, *_ = runtime.InferenceSession(export_onnx(segmenter)).run(None, {"images": images})
    with torch.no_grad():
        np.testing.assert_allclose(masks, segmenter(torch.from_numpy(images)).softmax(1).numpy(), atol=1e-3)


@pytest.mark.parametrize(
    ("overlaps", "verdict"),
    [
        ((0.3, 0.4, 0.5), "more videos are likely to help"),
        ((0.289, 0.247, 0.329), "cannot tell whether more would help"),
        ((0.3, 0.5, 0.5), "Half of the videos would have done as well"),
        ((0.5, 0.5, 0.5), "A quarter of the videos would have done as well"),
    ],
)
def test_the_report_says_whether_more_videos_would_help(
    trained: TrainConfig, tmp_path: Path, overlaps: tuple[float, ...], verdict: str
) -> None:
    comparison = replace(
        read_comparison(trained.output),
        videos=dict.fromkeys("abcdefghij", (0.2, 0.5)),
        by_num_videos=[*zip((10, 20, 40), overlaps, strict=True)],
    )
    write_comparison(str(tmp_path), comparison, [])
    write_training_report(replace(trained, output=str(tmp_path)), {"frames": 80, "steps": 9}, comparison, [])
    page = (tmp_path / "report.html").read_text()
    assert (verdict in page, "a quarter: 10 videos" in page) == (True, True)


def test_only_the_default_head_can_be_trained_without_the_motion_loss(trained: TrainConfig) -> None:
    objective = replace(trained.objective, motion_weight=0.0)
    assert replace(trained, objective=objective, segmenter=SegmenterConfig(architecture="residual"))
    with pytest.raises(ValueError, match="motion_weight=0 needs"):
        replace(trained, objective=objective, segmenter=SegmenterConfig(architecture="maskformer"))
