"""What runs on GPUs keeps its tensors there, checked without one."""

import math
from dataclasses import replace

import pytest
import torch
from torch.nn import functional as F
from torchvision.models.optical_flow import raft_small

from gwm_model.config import BackboneConfig, ObjectiveConfig, OptimizerConfig, SegmenterConfig
from gwm_model.flow.raft import Raft
from gwm_model.inference.object_finder import ObjectFinder
from gwm_model.learning.linear_probe import agreement, initial_pseudo_labels, learn_linear_probe
from gwm_model.learning.training import SegmenterLoss, TrainBatch, make_optimizer, train_step
from gwm_model.networks.segmenter import build_segmenter
from tests.pretended_gpu import pretended_gpu

MASKFORMER = SegmenterConfig(
    height_px=64,
    width_px=96,
    backbone=BackboneConfig(name="vit_tiny_patch16_224", weights="none", blocks=(1, 2)),
    hidden_channels=8,
    decoder_layers=1,
    num_masks=3,
)
CONFIGS = {
    "maskformer": MASKFORMER,
    "unet": replace(MASKFORMER, architecture="unet"),
    "photo layer": replace(MASKFORMER, photo_layer=True),
}


def smooth(*sides: int) -> torch.Tensor:
    """A random field that varies slowly along its last two axes."""
    shape = torch.Size(sides)
    coarse = torch.randn(1, shape[:-2].numel(), 5, 7)
    return F.interpolate(coarse, shape[-2:], mode="bicubic").view(shape)


def frames(count: int) -> torch.Tensor:
    return (60 * smooth(count, 3, 64, 96) + 128).clamp(0, 255).byte()


def test_two_devices_do_not_mix_and_waits_are_counted() -> None:
    with pretended_gpu() as waits:
        there = torch.ones(3, device="cuda")
        assert (there.is_cuda, str((there + 1).device), str(there.cpu().device)) == (True, "cuda:0", "cpu")
        with pytest.raises(RuntimeError, match="found at least two devices"):
            there + torch.ones(3)
        with pytest.raises(TypeError, match="can't convert cuda:0"):
            there.numpy()
        waits.clear()
        assert float(there.sum()) == 3
        assert sum(waits.values()) == 1


@pytest.mark.parametrize("name", CONFIGS)
def test_objects_are_found_in_images_and_videos(name: str) -> None:
    segmenter = build_segmenter(CONFIGS[name]).eval()
    with pretended_gpu():
        finder = ObjectFinder(segmenter=segmenter.to("cuda"))
        assert finder.find(frames(1)[0]).shape == (64, 96)
        assert finder.find_in_video(frames(3)).shape == (3, 64, 96)


@pytest.mark.parametrize("name", ["maskformer", "unet"])
def test_training_steps(name: str) -> None:
    module = SegmenterLoss(build_segmenter(CONFIGS[name]), ObjectiveConfig()).train()
    with pretended_gpu():
        optimizer = make_optimizer(module.to("cuda"), OptimizerConfig())
        for progress in (0.0, 0.6):
            batch = TrainBatch(torch.rand(2, 3, 64, 96), [], 5 * smooth(2, 2, 2, 16, 24), progress).to("cuda")
            values = train_step(module, optimizer, batch, learning_rate=1e-3, max_gradient_norm=1.0)
            assert all(math.isfinite(value) for value in values.values())


def test_learning_from_photographs() -> None:
    """The layer lies where the features do."""
    with pretended_gpu():
        maps = [smooth(12, 8, 10).to("cuda") for _ in range(6)]
        guesses = list(initial_pseudo_labels(torch.stack(maps)))
        layer = learn_linear_probe(maps, maps, guesses)
        assert {parameter.device.type for parameter in layer.parameters()} == {"cuda"}
        assert 0 <= agreement(maps, guesses) <= 1


def test_optical_flow() -> None:
    with pretended_gpu():
        flow = [*Raft(raft_small(), iterations=2, device="cuda")(frames(3), [(0, 1), (1, 2)])]
        assert [(each.shape, each.device.type) for each in flow] == [((2, 64, 96), "cuda")] * 2
