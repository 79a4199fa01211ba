"""bfloat16 where the hardware is fast in it, and what it changes."""

from collections.abc import Mapping
from dataclasses import replace

import pytest
import torch
from torch.nn import functional as F

from gwm.adaptation.still_image_probe import fit_probe
from gwm.extras.demo.scenes import render_scene
from gwm_model import ObjectFinder
from gwm_model.config import BackboneConfig, ObjectiveConfig, OptimizerConfig, Precision, SegmenterConfig
from gwm_model.learning.training import SegmenterLoss, TrainBatch, make_optimizer, train_step
from gwm_model.networks.heads import joined
from gwm_model.networks.precision import precision_on
from gwm_model.networks.segmenter import build_segmenter

TINY_VIT = BackboneConfig(name="vit_tiny_patch16_224", weights="none", blocks=(1, 2))
SMALL = SegmenterConfig(height_px=64, width_px=96, backbone=TINY_VIT, hidden_channels=16, decoder_layers=1)
needs_gpu = pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")


@pytest.mark.parametrize(
    ("capabilities", "expected"),
    [
        ({"amx_bf16": True}, "bfloat16"),
        ({"avx512_bf16": True}, "bfloat16"),
        ({"avx512_vnni": True}, "float32"),
        (None, "float32"),
    ],
)
def test_auto_is_bfloat16_on_cpus_with_instructions_for_it(
    capabilities: Mapping[str, bool] | None, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Older versions of torch do not say what a CPU can."""
    if capabilities is None:
        monkeypatch.delattr(torch.cpu, "get_capabilities", raising=False)
    else:
        monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: capabilities, raising=False)
    assert precision_on("cpu", "auto") == expected
    assert [precision_on("cpu", stated) for stated in ("float32", "bfloat16")] == ["float32", "bfloat16"]


@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=needs_gpu)])
def test_masks_are_the_same_on_nearly_all_pixels(device: str) -> None:
    """Of a layer that was fitted to the true masks."""
    torch.manual_seed(0)
    segmenter = build_segmenter(replace(SMALL, architecture="linear")).eval()
    scene = render_scene(1, num_frames=8, height_px=64, width_px=96)
    frames, truth = torch.from_numpy(scene.frames).permute(0, 3, 1, 2), torch.from_numpy(scene.masks)
    with torch.no_grad():
        features = joined(segmenter.features(frames / 255))
    segmenter.head = fit_probe(features, F.adaptive_avg_pool2d(truth.float(), features.shape[2:]))
    exact = ObjectFinder(segmenter=segmenter.to(device), precision="float32")
    fast = replace(exact, precision="bfloat16")
    regions = [finder.regions(frames)[0] for finder in (exact, fast)]
    assert regions[0].dtype == regions[1].dtype == torch.float32
    assert not torch.equal(*regions)  # the network did run in it
    masks = [finder.find_in_video(frames, every_frame=True) for finder in (exact, fast)]
    assert masks[0].any()
    assert (masks[0] != masks[1]).float().mean() < 1e-3


def test_a_training_step_on_a_cpu_is_in_float32_unless_stated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {"amx_bf16": True}, raising=False)

    def gradient_norm(precision: Precision) -> float:
        torch.manual_seed(0)
        module = SegmenterLoss(build_segmenter(SMALL), ObjectiveConfig()).eval()
        batch = TrainBatch(torch.rand(2, 3, 64, 96), [], torch.randn(2, 1, 2, 16, 24))
        words = {"learning_rate": 1e-3, "max_gradient_norm": 1.0, "precision": precision}
        return train_step(module, make_optimizer(module, OptimizerConfig()), batch, **words)["gradient_norm"]

    assert gradient_norm("auto") == gradient_norm("float32") != gradient_norm("bfloat16")
