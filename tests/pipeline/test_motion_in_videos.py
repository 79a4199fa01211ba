"""Learning finds the motion in a long video, and the masks of a given model are checked against motion."""

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest

from gwm.cli.main import main
from gwm.commands.adapt import adapt
from gwm.common.errors import DONE
from gwm.config import AdaptConfig
from gwm.datasets.verify import verify
from gwm.learning import motion
from gwm.media.scenes import render_scene, write_video
from gwm_model.postprocessing import postprocess


@pytest.fixture(autouse=True)
def _here(without_ray: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_learning_takes_the_rare_motion_of_a_long_video_and_frames_without(
    tiny_model: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    visit = render_scene(5, num_frames=16, height_px=48, width_px=64).frames
    write_video("trap.mp4", np.concatenate([visit[[0] * 16], visit, visit[[-1] * 288]]))
    config = AdaptConfig(images="trap.mp4", output="model", model=tiny_model, estimator="dis", max_frames=64)

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(motion, "train_segmenter", interrupt)
    taken = []
    for _ in range(2):
        with pytest.raises(KeyboardInterrupt):
            adapt(replace(config, num_steps=2))
        shards = Path("model/work/flow/shards").iterdir()
        taken.append(sorted(pq.read_table(each)["frame_index"][0].as_py() for each in shards))
    assert taken[0] == taken[1]
    assert 16 in taken[0]
    assert len(taken[0]) == 4
    assert taken[0][-1] > 32  # long after the visit


@pytest.mark.parametrize("is_right", [True, False])
def test_the_masks_of_a_given_model_are_checked_against_each_videos_motion(
    is_right: bool, tiny_model: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    scene = render_scene(5, num_frames=12, height_px=128, width_px=192)
    write_video("my.mp4", scene.frames)
    masks = iter(scene.masks if is_right else ~scene.masks)
    monkeypatch.setattr(postprocess, "_enlarged", lambda *_: next(masks).astype(np.float32))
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
