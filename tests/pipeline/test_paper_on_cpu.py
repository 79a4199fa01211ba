"""The paper's configs for CPUs lead from rendered videos to merged masks of their objects."""

import json
import os
from pathlib import Path

import pytest

from gwm.cli.main import main
from gwm.extras.demo.scenes import render_scene, write_davis_layout

PROJECT = Path(__file__).parents[2]
PAPER = PROJECT / "conf" / "paper"
SHARED = Path(os.environ.get("GWM_TEST_DATA", PROJECT / "../shared/data")).resolve()
RAFT = SHARED / "weights" / "raft-sintel-fp16.pth"


def run(command: str, *words: str) -> None:
    assert main([command, *words, "--config", str(PAPER / f"{command}_cpu.yaml"), "tracking.uri=none"]) == 0


@pytest.mark.slow
@pytest.mark.skipif(not RAFT.is_file(), reason="needs RAFT's weights in GWM_TEST_DATA")
@pytest.mark.usefixtures("without_ray", "dinov2_weights")
def test_the_merged_regions_are_the_objects(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    scenes = {
        f"scene-{seed}": render_scene(seed, num_frames=6, num_objects=1, fish=True) for seed in range(3)
    }
    write_davis_layout(tmp_path / "davis", scenes)
    less_flow = "max_frames=12", "decode.short_side_px=240"
    run(
        "prepare", "davis/JPEGImages/480p", "flow", "frames=true", f"estimate_flow.weights={RAFT}", *less_flow
    )
    run("train", "flow", "model", "num_steps=120")
    run("evaluate", "model", "davis", "output=scores")

    protocols = json.loads(Path("scores/summary.json").read_text())["protocols"]
    j = {name: scores["j_mean"] for name, scores in protocols.items()}
    assert min(j["paper"], j["label_free"]) > 0.65
    assert j["oracle"] - j["paper"] < 0.1
