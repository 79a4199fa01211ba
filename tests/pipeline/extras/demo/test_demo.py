import json
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
import yaml
from safetensors.torch import load_file, save_file

from gwm.common.errors import GwmError
from gwm.common.load_config import load_config
from gwm.config import EvaluateConfig, SegmentConfig
from gwm.extras.demo import demo as page
from gwm.extras.demo import networks, scenes
from gwm.extras.demo.demo import demo
from gwm.extras.demo.networks import VALUES, prepare_config, train_config
from gwm.extras.demo.scenes import render_scene, write_video
from gwm_model.config import SegmenterConfig
from tests.helpers import few_workers
from tests.helpers.paths import PROJECT

FLOW, MODEL = ["videos=a", "output=b"], ["flow=a", "output=b"]


@pytest.fixture
def no_weights(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """No variable names weights, and none are cached or can be downloaded; the folder of torch's cache."""
    for name in ("GWM_RAFT_WEIGHTS", "GWM_BACKBONE_WEIGHTS"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(torch.hub, "get_dir", tmp_path.joinpath("hub").as_posix)
    monkeypatch.setattr("huggingface_hub.try_to_load_from_cache", lambda *_, **__: None)
    monkeypatch.setattr(
        "huggingface_hub.get_hf_file_metadata", Mock(side_effect=ConnectionError("no network"))
    )
    return tmp_path / "hub" / "checkpoints"


def test_without_weights_everything_is_learned_from_scratch(
    no_weights: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert prepare_config(FLOW).estimate_flow.estimator == "dis"
    assert train_config(MODEL, are_rendered=True).segmenter.architecture == "unet"
    said = " ".join(capsys.readouterr().err.split())
    assert (
        "The default segmenter needs DINOv2, which cannot be downloaded (no network), so a small U-Net"
        in said
    )
    load_config(SegmentConfig, f"{VALUES}/segment.yaml", ["images=a", "model=b", "output=c"])
    load_config(EvaluateConfig, f"{VALUES}/evaluate.yaml", ["data=a", "masks=b", "output=c"])


@pytest.mark.parametrize("paper", [False, True])
def test_without_dinov2_a_users_videos_get_no_weaker_network(
    no_weights: Path, tmp_path: Path, paper: bool
) -> None:
    (tmp_path / "videos").mkdir()
    with pytest.raises(GwmError, match=r"needs DINOv2, which cannot be downloaded \(no network\)"):
        demo(str(tmp_path / "demo"), str(tmp_path / "videos"), paper=paper)


@pytest.mark.parametrize(
    ("file", "name"), [("raft-small.pth", "raft_small"), ("raft-sintel-fp16.pth", "raft_large")]
)
def test_weights_of_raft_that_are_there_are_used(
    no_weights: Path, test_data: Path, monkeypatch: pytest.MonkeyPatch, file: str, name: str
) -> None:
    weights = test_data / "weights" / file
    monkeypatch.setenv("GWM_RAFT_WEIGHTS", str(weights))
    assert prepare_config(FLOW).estimate_flow.estimator == name
    monkeypatch.delenv("GWM_RAFT_WEIGHTS")
    no_weights.mkdir(parents=True)
    (no_weights / Path(networks.get_model_weights(name)["DEFAULT"].url).name).symlink_to(weights)
    assert prepare_config(FLOW).estimate_flow.estimator == name


def test_the_default_segmenter_is_trained_where_dinov2_can_be_downloaded(
    no_weights: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("huggingface_hub.get_hf_file_metadata", Mock())
    monkeypatch.setattr("huggingface_hub.hf_hub_download", download := Mock())
    monkeypatch.setattr(networks, "published_sam", Mock())
    assert train_config(MODEL, are_rendered=True).segmenter == replace(
        SegmenterConfig(), architecture="residual"
    )
    assert download.call_args.args[0] == "facebook/dinov2-small"


def test_a_copy_of_dinov2_gives_the_default_segmenter_and_other_weights_a_decoder(
    dinov2_weights: str,
    no_weights: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("GWM_BACKBONE_WEIGHTS", dinov2_weights)
    assert train_config(MODEL, are_rendered=True).segmenter.architecture == "residual"
    assert train_config(MODEL, are_rendered=True).instance_labels == "components"
    assert train_config(MODEL, are_rendered=False).instance_labels == "auto"
    other = tmp_path / "other.safetensors"
    save_file({name: (2 * each).half() for name, each in load_file(dinov2_weights).items()}, other)
    monkeypatch.setenv("GWM_BACKBONE_WEIGHTS", str(other))
    assert train_config(MODEL, are_rendered=True).segmenter.architecture == "maskformer"
    assert "The default segmenter needs the published DINOv2" in capsys.readouterr().err


def test_what_cannot_be_used_is_one_sentence(no_weights: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("GWM_RAFT_WEIGHTS", "GWM_BACKBONE_WEIGHTS"):
        monkeypatch.setenv(name, "/nowhere/weights.pth")
    with pytest.raises(GwmError, match=r"GWM_RAFT_WEIGHTS.*/nowhere/weights\.pth"):
        prepare_config(FLOW)
    with pytest.raises(GwmError, match=r"GWM_BACKBONE_WEIGHTS.*/nowhere/weights\.pth"):
        train_config(MODEL, are_rendered=True)
    with pytest.raises(GwmError, match="local folder"):
        demo("s3://bucket/demo")


@pytest.fixture
def small_demo(no_weights: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, without_ray: None) -> Path:
    """Two small scenes, a few steps and few workers."""
    values = tmp_path / "conf"
    values.mkdir()
    for path in (PROJECT / VALUES).iterdir():
        (values / path.name).write_text(path.read_text())
    (values / "train.yaml").write_text(
        "segmenter: {architecture: unet, hidden_channels: 8, height_px: 32, width_px: 48}\n"
        "num_steps: 12\nbatch_size: 4\nlog_every_steps: 4\n"
    )
    (values / "train_default.yaml").write_text(
        "segmenter: {architecture: residual, height_px: 56, width_px: 98}\n"
        "num_steps: 12\nbatch_size: 4\nlog_every_steps: 4\n"
    )
    for name, placement in (("prepare", few_workers.PREPARE), ("segment", few_workers.SEGMENT)):
        with (values / f"{name}.yaml").open("a") as file:
            yaml.safe_dump({"placement": asdict(placement)}, file)
    for module in (page, scenes):
        monkeypatch.setattr(module, "render_scene", partial(render_scene, height_px=60, width_px=108))
        monkeypatch.setattr(module, "NUM_SCENES", 2)
    for module in (page, networks):
        monkeypatch.setattr(module, "VALUES", str(values))
    monkeypatch.setattr(scenes, "NUM_FRAMES", 10)
    return tmp_path


@pytest.mark.smoke
def test_demo_ends_in_a_report_and_a_rerun_does_nothing_again(
    small_demo: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    output = small_demo / "demo"
    summary = demo(str(output))
    assert 0 <= summary["j_mean"] <= 1
    assert set(summary["sequences"]) == {"scene-0", "scene-1"}
    assert summary["units"]["quarantined"] == 0
    report = (output / "report.html").read_text()
    assert report.count("<figure") == 20  # every frame of two scenes
    assert report.count('src="data:image/jpeg') == 20 * 5 - 2  # no flow from the last frame of a scene
    assert all(words in report for words in ("a U-Net from scratch", "scene-1", "J recall", "Training loss"))
    assert json.loads((output / "summary.json").read_text()) == summary

    videos = {path: path.stat().st_mtime_ns for path in (output / "videos").iterdir()}
    monkeypatch.setattr(
        networks, "published_dinov2", Mock()
    )  # the network is back: it goes on with its U-Net
    again = demo(str(output))
    assert {path: path.stat().st_mtime_ns for path in videos} == videos
    assert again["j_mean"] == summary["j_mean"]
    assert again["units"]["skipped"] == 2 + 1 + 2

    write_video(small_demo / "other.mp4", render_scene(9, num_frames=3).frames)
    with pytest.raises(GwmError, match=r"trained on other videos.*another --output"):
        demo(str(output), videos=str(small_demo / "other.mp4"))


@pytest.mark.slow
def test_demo_with_the_default_segmenter(
    dinov2_weights: str, small_demo: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GWM_BACKBONE_WEIGHTS", dinov2_weights)
    output = small_demo / "demo"
    summary = demo(str(output))
    assert summary["units"]["quarantined"] == 0
    recording = summary["recording"]
    assert recording["events"] == recording["true_events"] == 3
    assert recording["event_error_s"] < 1
    assert recording["hota"] > 0.6
    assert (
        json.loads((output / "model/segmenter.json").read_text())["segmenter"]["architecture"] == "residual"
    )
    report = (output / "report.html").read_text()
    assert report.count("<figure") == 20
    assert "the default one, a residual head" in report
    assert "Training started from the built-in model" in report
    assert 'href="recording/found/report.html"' in report
    assert summary["new_scenes"]["trained"] > summary["new_scenes"]["builtin"]
    assert report.count("<small>built-in model</small>") == report.count("<small>trained model</small>") == 6
    assert not {path.stem for path in (output / "new-scenes/images").iterdir()} & summary["sequences"].keys()


@pytest.mark.slow
def test_demo_on_own_videos_has_no_score(small_demo: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(networks, "available_architecture", lambda **_: "unet")
    (small_demo / "own").mkdir()
    write_video(small_demo / "own" / "holiday & co.mp4", render_scene(9, num_frames=6).frames)
    assert "j_mean" not in demo(str(small_demo / "demo"), videos=str(small_demo / "own"))
    report = (small_demo / "demo" / "report.html").read_text()
    assert "holiday &amp; co.mp4, frame 1" in report
    assert "J by sequence" not in report
