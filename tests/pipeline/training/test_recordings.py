"""Clips, resolutions and copies of one recording are one video: for validation, and for the trust in a probe."""

import shutil
from pathlib import Path

import cv2
import pytest

from gwm.commands.train import train
from gwm.extras.demo.scenes import write_video
from gwm.formats.flow_reader import open_training_flow
from gwm.training.split import split_videos, with_recordings
from gwm_model import load_segmenter
from gwm_model.networks.object_probe import TRUSTED_VIDEOS
from tests.helpers import default_model
from tests.helpers.fixed_camera import footage
from tests.helpers.stages import StagesOfPrepare

pytestmark = pytest.mark.usefixtures("without_ray")


def video(file: Path, seed: int, scale: int = 1) -> Path:
    """Writes a video, or without a suffix a folder of frames."""
    frames = footage(8, seed, visit=range(8))[0].repeat(scale, 1).repeat(scale, 2)
    (file.parent if file.suffix else file).mkdir(parents=True, exist_ok=True)
    if file.suffix:
        write_video(file, frames)
    for number, frame in enumerate(() if file.suffix else frames):
        cv2.imwrite(str(file / f"{number:05d}.jpg"), frame)
    return file


def flows_of(layout: str, stages: StagesOfPrepare) -> str:
    """Prepares `walk`, which occurs twice in the layout, and `other`; returns the training's `flow`."""
    root, inputs = stages.folder / "in", [stages.folder / "in"]
    if layout.startswith("resolutions"):
        video(root / "480p/walk", 0), video(root / "1080p/walk", 0, 2), video(root / "480p/other", 1)
        inputs = [root / "480p", root / "1080p"] if layout.endswith("two flows") else inputs
    elif layout.startswith("clips"):
        write_video(video(root / "walk.mp4", 0), footage(48, visit=range(48))[0])
        video(root / "other.mp4", 1)
        rows = ["walk.mp4,0,0.3\nother.mp4,0,0.3\n", "walk.mp4,1,1.3\n"]
        lists = rows if layout.endswith("two flows") else ["".join(rows)]
        inputs = [root / f"{number}.csv" for number in range(len(lists))]
        for file, text in zip(inputs, lists, strict=True):
            file.write_text(f"path,start,end\n{text}")
    else:  # the other video has the first one's name, in another folder
        video(root / "b/walk.mp4", 1)
        shutil.copy(video(root / "a/walk.mp4", 0), root / "b/copy.mp4")
        inputs = [root / "a", root / "b"] if layout.endswith("two flows") else inputs
    for number, videos in enumerate(inputs):
        output, decode = str(stages.folder / f"flows/{number}"), {"spread_frames": 2, "max_clips": 1}
        stages.run(stages.config(videos=str(videos), output=output, decode=decode))
    return str(stages.folder / "flows")


@pytest.mark.parametrize("where", ["one flow", "two flows"])
@pytest.mark.parametrize("twins", ["clips", "resolutions", "copies"])
def test_no_probe_is_validated_on_a_twin_of_its_videos(
    twins: str, where: str, stages: StagesOfPrepare
) -> None:
    flow = with_recordings(open_training_flow(flows_of(f"{twins} in {where}", stages)))
    assert (len(flow.index.video_names), flow.num_recordings()) == (3, 2)
    one, twin = (flow.index.video_names.index(name) for name in flow.recordings)
    assert not any("other" in name or name.endswith(("b/walk.mp4", "1/walk.mp4")) for name in flow.recordings)
    split = split_videos(flow)
    assert (split.fold[one], set(split.probe_videos)) == (split.fold[twin], {1})
    assert not split.probe_weights[twin, split.probes_of(one)].any()


@pytest.mark.slow
@pytest.mark.usefixtures("dinov2_weights")
def test_a_training_counts_them_once(stages: StagesOfPrepare) -> None:
    words = "num_steps=2", "instance_steps=0", "report.num_samples=0"
    config = default_model.training(flows_of("copies", stages), stages.folder / "model", *words)
    assert train(config)["held_out"]["videos"] == 2
    assert load_segmenter(config.output).object_probe.trust.item() == 2 / TRUSTED_VIDEOS
