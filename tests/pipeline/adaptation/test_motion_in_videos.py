"""Learning finds the motion in a long video, and the masks of a given model are checked against motion."""

import json
import os
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pyarrow.parquet as pq
import pytest
from PIL import Image

from gwm.adaptation import motion, plan
from gwm.adaptation.sampled_motion import has_small_objects
from gwm.cli.dry_run import describe
from gwm.cli.main import main
from gwm.commands.adapt import adapt
from gwm.common.errors import DONE, GwmError
from gwm.config import AdaptConfig, FrameSelection, ReportConfig, TrainConfig
from gwm.extras.demo.scenes import render_scene, write_video
from gwm.formats.model import Model
from gwm.inputs.sources import find_videos
from gwm.resume.verify import verify
from gwm.training.job import TrainingPlan
from gwm_model.config import BackboneConfig, SegmenterConfig
from gwm_model.inference import postprocess
from gwm_model.networks.segmenter import build_segmenter, save_segmenter


@pytest.fixture(autouse=True)
def _here(without_ray: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("num_frames", [320, 512])
def test_learning_takes_the_rare_motion_of_a_long_video_and_frames_without(
    num_frames: int, tiny_model: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    visit = render_scene(5, num_frames=16, height_px=48, width_px=64).frames
    write_video("trap.mp4", np.concatenate([visit[[0] * 16], visit, visit[[-1] * (num_frames - 32)]]))
    config = AdaptConfig(images="trap.mp4", output="model", model=tiny_model, estimator="dis", max_frames=64)

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(motion, "train_segmenter", interrupt)
    taken = []
    for _ in range(2):
        with pytest.raises(KeyboardInterrupt):
            adapt(replace(config, num_steps=2))
        shards = [*map(pq.read_table, Path("model/work/flow/shards").iterdir())]
        taken.append(sorted(each["frame_index"][0].as_py() for each in shards))
        assert {*map(len, shards)} == {8}
    assert taken[0] == taken[1]
    assert 16 in taken[0]
    assert len(taken[0]) == 4
    assert taken[0][-1] > 32  # long after the visit


@pytest.mark.slow
def test_learning_sees_only_the_clips_of_a_list_and_says_when_these_have_changed(
    tiny_model: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    write_video("walk.mp4", render_scene(5, num_frames=72, height_px=48, width_px=64).frames)
    Path("clips.csv").write_text("path,start,end\nwalk.mp4,0.5,1\nwalk.mp4,2,2.5\n")
    config = AdaptConfig(images="clips.csv", output="model", model=tiny_model, estimator="dis", num_steps=2)
    config, seen, train = (
        replace(config, report=ReportConfig(num_samples=0)),
        set[int](),
        motion.train_segmenter,
    )

    def noting(*arguments: Any) -> Any:
        seen.update(pq.read_table("model/work/flow/shards")["frame_index"].to_pylist())
        return train(*arguments)

    monkeypatch.setattr(motion, "train_segmenter", noting)
    adapt(config)
    assert seen == {*range(12, 24), *range(48, 60)}
    adapt(config)
    assert "stays as it is" not in capsys.readouterr().err

    os.utime("walk.mp4")
    adapt(config)
    assert "were changed or touched since" in capsys.readouterr().err
    Path("clips.csv").write_text("path,start,end\nwalk.mp4,0.5,1\n")
    assert describe(config)["units"] == {"done": 1, "left": 0}
    assert "that model stays as it is; to train on today's inputs" in capsys.readouterr().err
    with pytest.raises(GwmError, match="num_steps=2"):
        describe(replace(config, num_steps=3))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size_px", "side_px", "is_small"),
    [((720, 1280), 50, True), ((720, 1280), 300, False), ((360, 640), 25, False)],
)
def test_a_larger_input_is_for_small_things_in_large_frames(
    size_px: tuple[int, int], side_px: int, is_small: bool, tiny_model: str
) -> None:
    frames = np.stack([cv2.resize(render_scene(5, num_frames=2).frames[0], size_px[::-1])] * 8)
    for number, frame in enumerate(frames):
        frame[100 : 100 + side_px, 100 + number * side_px // 3 :][:, :side_px] = 255, 0, 255
    write_video("my.mp4", frames)
    assert (
        has_small_objects([*find_videos("my.mp4")], Model.open(tiny_model).segmenter(), FrameSelection())
        == is_small
    )


def test_a_larger_input_is_announced_and_outlasts_an_interruption(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tiny_model: str
) -> None:
    write_video("my.mp4", render_scene(5, num_frames=3, height_px=48, width_px=64).frames)
    trained = []

    def interrupt(config: TrainConfig, **_: object) -> None:
        trained.append((config.segmenter.height_px, config.segmenter.width_px))
        raise KeyboardInterrupt

    monkeypatch.setattr(motion, "begin_training", interrupt)
    for module in (motion, plan):
        monkeypatch.setattr(module, "fresh_segmenter", lambda _: Model.open(tiny_model).segmenter())
    for is_small in (True, False):
        monkeypatch.setattr(motion, "has_small_objects", lambda *_, found=is_small: found)
        with pytest.raises(KeyboardInterrupt):
            adapt(AdaptConfig(images="my.mp4", output="model", estimator="dis"))
    assert trained == [(378, 672)] * 2
    assert capsys.readouterr().err.count("three times as long") == 1


@pytest.mark.parametrize("is_right", [True, False])
def test_the_masks_of_a_given_model_are_checked_against_each_videos_motion(
    is_right: bool, tiny_model: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    scene = render_scene(5, num_frames=12, height_px=128, width_px=192)
    write_video("my.mp4", scene.frames)
    masks = iter(scene.masks if is_right else ~scene.masks)
    monkeypatch.setattr(postprocess, "interpolate_map", lambda *_: next(masks).astype(np.float32))
    command = [
        "segment",
        "my.mp4",
        "masks",
        f"model={tiny_model}",
        "report.num_samples=0",
        "write_files=false",
    ]
    for _ in range(2):  # a rerun says the same
        assert main(command) == DONE
        summary = json.loads(Path("masks/summary.json").read_text())
        assert summary["disagreeing_videos"] == ([] if is_right else ["my.mp4"])
        assert summary["video_agreements"].keys() == {"my.mp4"}
        assert ("(my.mp4)" in summary.get("warning", "")) != is_right
    assert not verify("masks")


@pytest.mark.slow
@pytest.mark.usefixtures("dinov2_weights")
@pytest.mark.parametrize("is_right", [True, False])
def test_masks_of_a_moving_camera_are_judged_rightly_without_the_default_features(
    is_right: bool, test_data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without the built-in model as its prior, the labeller would take the near ground for an object."""
    davis, names = test_data / "DAVIS2016", [f"{number:05d}" for number in range(8)]
    Path("videos/goat").mkdir(parents=True)
    for name in names:
        shutil.copy(davis / f"JPEGImages/480p/goat/{name}.jpg", "videos/goat")
    truths = (Image.open(davis / f"Annotations/480p/goat/{name}.png").convert("L") for name in names)
    masks = ((np.asarray(truth) > 0) == is_right for truth in truths)
    monkeypatch.setattr(postprocess, "interpolate_map", lambda *_: next(masks).astype(np.float32))
    backbone = BackboneConfig(weights="none", blocks=(0,))
    save_segmenter(build_segmenter(SegmenterConfig(architecture="linear", backbone=backbone)), "model")

    options = "model=model", "frames=true", "refine.method=none", "report.num_samples=0", "write_files=false"
    assert main(["segment", "videos", "masks", *options]) == DONE
    summary = json.loads(Path("masks/summary.json").read_text())
    assert summary["disagreeing_videos"] == ([] if is_right else ["goat"])


@pytest.mark.parametrize(
    ("lengths", "is_sampled"), [([160], False), ([161], True), ([80] * 11, False), ([512] * 11, True)]
)
def test_clips_stay_long_for_few_frames_and_for_many_short_videos(
    lengths: list[int], is_sampled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(motion, "lengths", lambda videos, _: videos)
    assert motion.are_sampled(lengths, AdaptConfig(images="videos", output="model")) is is_sampled


@pytest.mark.parametrize(("first", "second"), [("auto", "float32"), ("float32", "auto")])
def test_a_training_goes_on_in_another_precision(
    first: str, second: str, tiny_model: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_video("my.mp4", render_scene(5, num_frames=3, height_px=48, width_px=64).frames)
    quantised = []

    def interrupt(_: object, training: TrainingPlan) -> None:
        quantised.append(training.job.config.int8_features)
        raise KeyboardInterrupt

    monkeypatch.setattr(motion, "train_segmenter", interrupt)
    config = AdaptConfig(images="my.mp4", output="model", model=tiny_model, estimator="dis")
    for precision in (first, second):
        with pytest.raises(KeyboardInterrupt):
            adapt(replace(config, precision=precision))
    assert quantised == [first == "auto", second == "auto"]
