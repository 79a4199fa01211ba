"""Default training finds what moves and keeps what the general model knows; where it fails, it says so."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest
import torch

from gwm.cli.final_summary import result_lines
from gwm.cli.main import main
from gwm.extras.demo.scenes import render_scene, write_video
from gwm.formats.comparison import read_comparison
from gwm.report.training import no_gain_warning
from gwm.training.validation import summarised
from gwm_model import ObjectFinder, load_object_finder, load_segmenter, read_image, save_segmenter
from gwm_model.config import SegmenterConfig
from gwm_model.networks.segmenter import build_segmenter

SIZE = {"height_px": 112, "width_px": 196}
SMALL = [f"segmenter.{name}={value}" for name, value in SIZE.items()]
NUM_FRAMES = 16

Run = Callable[..., dict[str, Any]]


@pytest.fixture
def run(
    capfd: pytest.CaptureFixture[str], without_ray: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Run:
    """Runs a command in an empty folder; its summary."""
    monkeypatch.chdir(tmp_path)
    Path("videos").mkdir()

    def command(*words: str) -> dict[str, Any]:
        capfd.readouterr()
        assert main(words) == 0
        return dict(json.loads(capfd.readouterr().out.splitlines()[-1]))

    return command


def fixed_camera(speed_px: int = 4) -> tuple[np.ndarray, np.ndarray]:
    """Frames and masks of three small things, one at the border, that pass a large one which stands still."""
    frames = render_scene(3, num_frames=1).frames.repeat(NUM_FRAMES, 0)
    masks = np.zeros(frames.shape[:3], np.uint8)
    for t, mask in enumerate(masks):
        for x, y in ((20, 20), (70, 60), (120, 112)):
            cv2.circle(mask, (x + speed_px * t, y), 9, 1, -1)
    frames[masks > 0] = (250, 250, 245)
    return frames, masks > 0


def overlap(finder: ObjectFinder, frames: np.ndarray, truth: np.ndarray) -> float:
    found = finder.find_in_video(torch.from_numpy(frames).permute(0, 3, 1, 2)).numpy()
    return (found & truth).sum() / (found | truth).sum()


def general_finder() -> ObjectFinder:
    """The built-in model at the default head's resolution: a closed gate removes a new head's random logits."""
    segmenter = build_segmenter(SegmenterConfig(**SIZE)).eval()
    segmenter.head.gate.register_forward_hook(lambda _, __, weight: torch.zeros_like(weight))
    return ObjectFinder(segmenter=segmenter)


def with_bars(frames: np.ndarray) -> np.ndarray:
    return np.pad(frames, [(0, 0), (0, 0), (60, 60), (0, 0)][: frames.ndim])


@pytest.mark.slow
def test_one_training_learns_fixed_and_moving_cameras_and_forgets_no_photograph(
    run: Run, dinov2_weights: str, test_data: Path
) -> None:
    moving = render_scene(1, num_frames=NUM_FRAMES)
    videos = {"fixed": [*map(with_bars, fixed_camera())], "moving": [moving.frames, moving.masks]}
    for name, (frames, _) in videos.items():
        write_video(f"videos/{name}.mp4", frames)
    run("prepare", "videos", "flow", "estimate_flow.estimator=dis", "decode.short_side_px=null")
    short = ("num_steps=100", "batch_size=4", "optimizer.warmup_steps=20")
    summary = run("train", "flow", "model", *SMALL, *short)
    assert summary["motion_agreement"] > 0.5
    assert summary["disagreeing_videos"] == []
    # Two unrelated videos need not help with each other's scene. There is no other warning.
    assert summary.get("warning", "") == no_gain_warning(read_comparison("model"), None)
    assert json.loads(Path("model/metrics.json").read_text())[-1]["motion_agreement"] > 0.5

    trained = load_object_finder("model")
    general = general_finder()
    scores = {name: overlap(trained, frames[::8], truth[::8]) for name, (frames, truth) in videos.items()}
    assert min(scores.values()) > 0.7, scores
    assert overlap(general, *(each[::8] for each in videos["fixed"])) < 0.5
    for path in sorted((test_data / "ECSSD/images").iterdir())[:3]:
        before, after = (finder.find(read_image(path)) for finder in (general, trained))
        assert (before != after).float().mean() < 0.02


def test_masks_that_disagree_with_the_motion_are_reported_everywhere(run: Run, tiny_model: str) -> None:
    """A U-Net whose regions ignore the image stands for a failed training. The video's name must stay text."""
    blind = load_segmenter(tiny_model)
    blind.state_dict()["head.output.weight"].zero_()  # random weights can happen to find the white discs
    blind.state_dict()["head.output.bias"][0] = 5
    save_segmenter(blind, "blind")
    write_video("videos/<hall>.mp4", fixed_camera()[0])
    learned = run("adapt", "videos", "model", "model=blind", "estimator=dis", "num_steps=1")
    segmented = run("segment", "videos", "masks", "model=model", "write_files=false", "refine.method=none")
    for summary, output in ((learned, "model"), (segmented, "masks")):
        assert summary["motion_agreement"] < 0.2
        assert [Path(video).name for video in summary["disagreeing_videos"]] == ["<hall>.mp4"]
        assert json.loads(Path(output, "summary.json").read_text())["warning"] == summary["warning"]
        said = result_lines(summary, "videos", output, 1.0)[1]
        assert said.startswith("Warning: The masks disagree with the motion in 1 of 1 checked videos")
        assert "train again" in said
        report = Path(output, "report.html").read_text()
        assert "The masks disagree with the motion" in report
        assert "<hall>" not in report


def test_masks_of_a_moving_camera_are_not_judged_by_pseudo_labels_that_lack_the_built_in_model(
    run: Run, tiny_model: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The labeller then takes parallax for objects, so that good masks would be reported as wrong."""
    labels = []

    def agreement(mask: torch.Tensor, flow: torch.Tensor, label: torch.Tensor | None) -> float:
        labels.append(label)
        return 1.0

    monkeypatch.setattr("gwm.training.validation.motion_agreement", agreement)
    frames, _ = fixed_camera()
    panning = np.stack([np.roll(frame, 3 * time, axis=1) for time, frame in enumerate(frames)])
    write_video("videos/pan.mp4", panning)
    run("adapt", "videos", "model", f"model={tiny_model}", "estimator=dis", "num_steps=1")
    assert set(labels) == {None}


def test_a_video_in_which_nothing_moves_is_reported(run: Run, tiny_model: str) -> None:
    write_video("videos/still.mp4", fixed_camera(speed_px=0)[0])
    summary = run("adapt", "videos", "model", f"model={tiny_model}", "estimator=dis", "num_steps=1")
    assert summary["warning"].startswith("No moving object was seen")


def test_one_odd_video_among_many_is_named_without_a_warning() -> None:
    result = summarised({f"{number}.mp4": 0.7 for number in range(9)} | {"lake.mp4": 0.1}, is_residual=True)
    assert result.pop("video_agreements")["lake.mp4"] == 0.1
    assert result == {"motion_agreement": 0.64, "disagreeing_videos": ["lake.mp4"]}


@pytest.mark.slow
def test_a_training_that_was_begun_with_the_former_default_goes_on_with_it(
    run: Run, rendered_flow: str, dinov2_weights: str
) -> None:
    same = ("train", rendered_flow, "model", *SMALL, "num_steps=1", "batch_size=1")
    run(*same, "segmenter.architecture=maskformer")
    Path("model/segmenter.json").unlink()  # as if it had been killed
    run(*same)
    assert load_segmenter("model").config.architecture == "maskformer"
