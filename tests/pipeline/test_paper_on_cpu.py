"""The paper's configs for CPUs lead from rendered videos to merged masks of their objects."""

import json
import os
from pathlib import Path

import pytest
import torch

from gwm.cli.main import main
from gwm.common.load_config import load_config
from gwm.config import TrainConfig
from gwm.extras.demo.scenes import render_scene, write_davis_layout
from gwm_model.learning.training import SegmenterLoss, TrainBatch, make_optimizer, train_step
from gwm_model.networks.segmenter import build_segmenter

PROJECT = Path(__file__).parents[2]
PAPER = PROJECT / "conf" / "paper"
SHARED = Path(os.environ.get("GWM_TEST_DATA", PROJECT / "../shared/data")).resolve()
RAFT = SHARED / "weights" / "raft-sintel-fp16.pth"


def run(command: str, *words: str) -> None:
    assert main([command, *words, "--config", str(PAPER / f"{command}_cpu.yaml"), "tracking.uri=none"]) == 0


def test_an_untrained_network_gets_a_gradient_of_full_length() -> None:
    """Its loss is far above `max_frame_loss`, where a vanishing gradient would stall the training."""
    small = "segmenter.architecture=unet", "segmenter.height_px=64", "segmenter.width_px=96"
    config = load_config(TrainConfig, str(PAPER / "train_cpu.yaml"), ["flow=f", "output=o", *small])
    torch.manual_seed(0)
    module = SegmenterLoss(build_segmenter(config.segmenter), config.objective)
    images = torch.rand(2, 3, 64, 96)
    flow = torch.zeros(2, 1, 2, 64, 96)
    flow[..., 24:42, 36:60] = 5  # 7 % of the frame, like an object of DAVIS
    clip_norm = config.optimizer.max_gradient_norm
    metrics = train_step(
        module,
        make_optimizer(module, config.optimizer),
        TrainBatch(images, [], flow),
        learning_rate=config.optimizer.learning_rate,
        max_gradient_norm=clip_norm,
    )
    assert metrics["gradient_norm"] > clip_norm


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
    assert min(j["paper"], j["label_free"]) > 0.8
    assert j["oracle"] - j["paper"] < 0.03
