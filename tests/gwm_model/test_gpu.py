"""The algorithm on a GPU gives what it gives on a CPU; skipped where there is none."""

import os
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.nn import functional as F

from gwm_model import load_flow_estimator, load_object_finder, save_segmenter
from gwm_model.config import BackboneConfig, ObjectiveConfig, OptimizerConfig, SegmenterConfig
from gwm_model.export import export_program
from gwm_model.learning.cuda_graphs import GraphedBackpropagation
from gwm_model.learning.objective import training_loss
from gwm_model.learning.pseudo_labels import NO_LABEL, SURE
from gwm_model.learning.step_runner import backpropagate
from gwm_model.learning.training import (
    SegmenterLoss,
    TrainBatch,
    make_optimizer,
    train_step,
)
from gwm_model.networks.appearance import appearance_cut
from gwm_model.networks.segmenter import Segmenter, build_segmenter
from tests.helpers.paths import PROJECT
from tests.helpers.untrained import with_edges

pytestmark = pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")

DATA = Path(os.environ.get("GWM_TEST_DATA", PROJECT / "../shared/data"))
LARGE_WEIGHTS = DATA / "weights/raft-sintel-fp16.pth"
needs_weights = pytest.mark.skipif(not LARGE_WEIGHTS.is_file(), reason=f"{LARGE_WEIGHTS} not found")
MASKFORMER = SegmenterConfig(
    height_px=64,
    width_px=96,
    backbone=BackboneConfig(name="vit_tiny_patch16_224", weights="none", blocks=(1, 2)),
    hidden_channels=16,
    decoder_layers=2,
)
UNET = SegmenterConfig(architecture="unet", height_px=64, width_px=96, hidden_channels=8)
DEFAULT = SegmenterConfig(architecture="residual", height_px=56, width_px=84)
GAPS = (1, -1)


@pytest.fixture(params=[DEFAULT, MASKFORMER, UNET], ids=["default", "maskformer", "unet"])
def config(request: pytest.FixtureRequest) -> SegmenterConfig:
    if request.param is DEFAULT:
        request.getfixturevalue("dinov2_weights")
    return request.param


def smooth(*shape: int) -> torch.Tensor:
    """A random field that varies slowly along its last two axes."""
    coarse = torch.randn(*shape[:-2], 5, 7)
    return F.interpolate(coarse, shape[-2:], mode="bicubic")


def moving_texture(num_frames: int = 4, height: int = 128, width: int = 176) -> torch.Tensor:
    """Frames [T,3,H,W], uint8, of a texture that moves by 3 px to the right each."""
    wide = smooth(1, 3, height, width + 3 * num_frames).sub_(-3).mul_(42).clamp_(0, 255).byte()[0]
    fine = torch.randint(0, 40, wide.shape, dtype=torch.uint8)
    return torch.stack([(wide // 2 + fine)[..., 3 * t :][..., :width] for t in reversed(range(num_frames))])


@pytest.mark.parametrize("residual", ["squared", "root"])
@pytest.mark.parametrize("kind", ["expected", "composite"])
def test_the_loss_and_its_gradient(kind: str, residual: str) -> None:
    masks, flow, features = (
        (smooth(3, 4, 60, 90) * 3).softmax(1),
        smooth(3, 2, 60, 90) * 9,
        torch.randn(3, 9, 6, 9),
    )
    config, values = ObjectiveConfig(kind=kind, residual=residual), {}
    for device in ("cpu", "cuda"):
        given = masks.to(device, copy=True).requires_grad_()
        loss = training_loss(given, flow.to(device), config) + appearance_cut(given, features.to(device))
        loss.backward()
        values[device] = loss.detach().cpu(), given.grad.cpu()
    torch.testing.assert_close(values["cuda"], values["cpu"], rtol=1e-4, atol=1e-6)


def batch(config: SegmenterConfig, device: str) -> TrainBatch:
    """Two frames whose left halves move otherwise than their right halves; the first is of a fixed camera."""
    generator = torch.Generator().manual_seed(0)
    flow = torch.zeros(2, 1, 2, 16, 24)
    flow[..., :12] = 4
    images = torch.rand(2, 3, config.height_px, config.width_px, generator=generator)
    labels = torch.stack([SURE * (flow[0, 0, 0] > 0), torch.full((16, 24), NO_LABEL)])
    return TrainBatch(images, [], flow, pseudo_labels=labels).to(device)


def trained(config: SegmenterConfig, device: str, precision: str = "float32", steps: int = 6) -> list[float]:
    """Losses of some steps, without dropout, whose random numbers differ between devices."""
    torch.manual_seed(0)
    module = SegmenterLoss(build_segmenter(config), ObjectiveConfig()).to(device).eval()
    optimizer = make_optimizer(module, OptimizerConfig())
    taken = [
        train_step(
            module,
            optimizer,
            batch(config, device),
            learning_rate=1e-3,
            max_gradient_norm=1.0,
            precision=precision,
        )
        for _ in range(steps)
    ]
    return [values["loss"] for values in taken]


@pytest.mark.parametrize("precision", ["float32", "bfloat16"])
def test_training_steps(config: SegmenterConfig, precision: str) -> None:
    expected = trained(config, "cpu")
    assert expected[-1] < expected[0]
    np.testing.assert_allclose(trained(config, "cuda", precision), expected, rtol=0.05)


def test_steps_as_cuda_graphs(config: SegmenterConfig, caplog: pytest.LogCaptureFixture) -> None:
    """With dropout, into self-training, and while another thread uses the GPU."""
    losses = []
    with ThreadPoolExecutor(1) as others:
        for backward in (backpropagate, GraphedBackpropagation()):
            torch.manual_seed(0)
            module = SegmenterLoss(build_segmenter(config), ObjectiveConfig()).cuda().train()
            optimizer, taken = make_optimizer(module, OptimizerConfig()), []
            for step in range(8):
                busy = others.submit(lambda: [torch.ones(999, side).cuda().cpu() for side in range(1, 999)])
                torch.manual_seed(step)
                given, rates = replace(batch(config, "cuda"), progress=step / 8), {"learning_rate": 1e-3}
                values = train_step(
                    module, optimizer, given, **rates, max_gradient_norm=1.0, backward=backward
                )
                taken.append(values["loss"])
                busy.result()
            losses.append(taken)
    np.testing.assert_allclose(losses[1], losses[0], rtol=0.01)
    assert not caplog.records


def test_masks_of_images_and_videos(config: SegmenterConfig, tmp_path: Path) -> None:
    segmenter = build_segmenter(config).eval()
    frames, masks = moving_texture(6), {}
    save_segmenter(with_edges(segmenter.cuda(), frames.cuda()), tmp_path)
    for device in ("cpu", "cuda"):
        finder = replace(load_object_finder(tmp_path, device), precision="float32", crop_scale=1.44)
        masks[device] = torch.cat(
            [finder.find_in_video(frames, every_frame=True), finder.find(frames[0])[None]]
        ).cpu()
    assert masks["cpu"].any()
    assert (masks["cpu"] != masks["cuda"]).float().mean() < 0.01


@torch.no_grad()
def test_an_exported_program_runs_on_the_gpu() -> None:
    segmenter: Segmenter = build_segmenter(UNET).eval().cuda()
    images = moving_texture(3, 64, 96).cuda()
    masks, _ = export_program(segmenter).module()(images)
    torch.testing.assert_close(masks, segmenter(images).softmax(1), rtol=1e-3, atol=1e-3)


@needs_weights
@pytest.mark.parametrize(("precision", "mean_px"), [("float32", 0.01), ("bfloat16", 0.1)])
def test_flow(precision: str, mean_px: float) -> None:
    frames = moving_texture()
    expected = load_flow_estimator("raft_large", str(LARGE_WEIGHTS), 8, precision="float32")(frames, GAPS)
    found = load_flow_estimator("raft_large", str(LARGE_WEIGHTS), 8, "cuda", precision)(frames, GAPS)
    for gap in GAPS:
        there = ~expected[gap].isnan()
        assert torch.equal(there, ~found[gap].isnan())
        assert (found[gap] - expected[gap])[there].abs().mean() < mean_px
        assert abs(found[gap][there.nonzero()[:, 0].unique(), 0].mean() - 3 * gap) < 0.3
