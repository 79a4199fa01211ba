"""The paper's configs for CPUs lead from rendered videos to merged masks of their objects."""

import json
import os
import re
import shutil
from pathlib import Path

import pytest
import torch

import gwm
from gwm.cli.main import main
from gwm.common.load_config import load_config
from gwm.common.torch_setup import keeping_torch_settings
from gwm.config import TrainConfig
from gwm.extras.demo.scenes import render_scene, write_davis_layout
from gwm.tracking.mlflow_logger import MlflowLogger
from gwm_model.config import WEIGHTS_FILE
from gwm_model.download import PAPER_BACKBONES
from gwm_model.learning.training import SegmenterLoss, TrainBatch, make_optimizer, train_step
from gwm_model.networks.dinov2 import DinoV2
from gwm_model.networks.segmenter import build_segmenter

PROJECT = Path(__file__).parents[2]
PAPER = PROJECT / "conf" / "paper"
SHARED = Path(os.environ.get("GWM_TEST_DATA", PROJECT / "../shared/data")).resolve()
RAFT = SHARED / "weights" / "raft-sintel-fp16.pth"


def run(command: str, *words: str) -> None:
    with keeping_torch_settings():
        assert (
            main([command, *words, "--config", str(PAPER / "cpu" / f"{command}.yaml"), "tracking.uri=none"])
            == 0
        )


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


SMALL = (
    "segmenter.height_px=56",
    "segmenter.width_px=84",
    "num_steps=40",
    "log_every_steps=10",
    "precision=float32",
)


@pytest.fixture(scope="module")
def small_model(rendered_flow: str, dinov2_weights: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    model = tmp_path_factory.mktemp("paper") / "model"
    run("train", rendered_flow, str(model), *SMALL, "checkpoint_every_steps=20")
    return model


def test_the_loss_falls_between_one_and_zero(small_model: Path) -> None:
    losses = [values["loss"] for values in json.loads((small_model / "metrics.json").read_text())]
    assert 1 > losses[0] > losses[-1] > 0


def test_a_resumed_training_with_a_small_cache_says_so_and_gives_the_same_model(
    small_model: Path, rendered_flow: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shutil.copytree(small_model, tmp_path, dirs_exist_ok=True)
    for file in (*tmp_path.glob("segmenter.*"), max(tmp_path.glob("training/step_*"))):
        file.unlink()
    run("train", rendered_flow, str(tmp_path), *SMALL, "cache.max_bytes=50000")
    messages = capsys.readouterr().err
    assert "resumes from step 20" in messages
    assert messages.count("the feature cache has room for 7 of the") == 1
    assert (tmp_path / WEIGHTS_FILE).read_bytes() == (small_model / WEIGHTS_FILE).read_bytes()


@pytest.mark.usefixtures("without_ray")
def test_each_frame_passes_the_backbone_once(
    small_model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_davis_layout(tmp_path / "davis", {"scene": render_scene(0, num_frames=8)})
    batch_sizes = []
    keys = DinoV2.keys

    def counted_keys(network: DinoV2, images: torch.Tensor, blocks: tuple[int, ...]) -> list[torch.Tensor]:
        batch_sizes.append(len(images))
        return keys(network, images, blocks)

    monkeypatch.setattr(DinoV2, "keys", counted_keys)
    run("evaluate", str(small_model), f"{tmp_path}/davis", f"output={tmp_path}/scores")
    assert sum(batch_sizes) == 8
    batch_sizes.clear()
    run("segment", f"{tmp_path}/davis/JPEGImages", f"{tmp_path}/masks", f"model={small_model}", "frames=true")
    assert sum(batch_sizes) == 8


@pytest.mark.usefixtures("without_ray")
def test_segment_says_how_it_merged_and_shows_the_regions(
    small_model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_davis_layout(tmp_path, {"scene": render_scene(0, num_frames=2)})
    tags = {}
    monkeypatch.setattr(MlflowLogger, "set_tags", lambda _, new: tags.update(new))
    summary = gwm.segment(tmp_path / "JPEGImages", tmp_path / "masks", model=small_model, frames=False)
    assert summary["merging"] == {
        "method": "normalised cut",
        "regions": 4,
        "features": "keys of vit_small_patch14_dinov2.lvd142m",
        "affinity": "patches",
    }
    assert tags["gwm.merging.method"] == "normalised cut"
    assert len(re.findall(r'<img[^>]* alt="[^"]*regions', (tmp_path / "masks/report.html").read_text())) >= 2


def test_the_download_has_the_networks_of_all_the_papers_configs() -> None:
    named = {name for file in PAPER.rglob("*.yaml") for name in re.findall(r" name: (\S+)", file.read_text())}
    assert named == {*PAPER_BACKBONES}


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
    # A scene can stay unlearned for the first 140 steps, because the bounded loss gives it little gradient.
    run("train", "flow", "model", "num_steps=300")
    run("evaluate", "model", "davis", "output=scores")

    protocols = json.loads(Path("scores/summary.json").read_text())["protocols"]
    j = {name: scores["j_mean"] for name, scores in protocols.items()}
    assert min(j["paper"], j["label_free"]) > 0.8
    assert j["oracle"] - j["paper"] < 0.03
