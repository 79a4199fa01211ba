"""Every network is trained by one update step, in which a batch that is not finite changes nothing."""

import ast
import math
import re
from collections.abc import Callable
from contextlib import nullcontext
from copy import deepcopy
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from gwm.extras.distill.detector import training as compact_training
from gwm.extras.distill.detector.loss import Batch
from gwm.extras.distill.detector.network import CompactNetwork
from gwm.extras.recordings.algorithms.cameras.fitting import fit
from gwm.extras.recordings.algorithms.tracks.separator import Separator
from gwm_model.config import BackboneConfig, ObjectiveConfig, OptimizerConfig, SegmenterConfig
from gwm_model.detector.labels.image import LabelledImage
from gwm_model.detector.loss import cell_targets
from gwm_model.detector.training import HeadSample, HeadTrainer, new_head
from gwm_model.learning.optimisation import make_adamw, set_gradients, update_weights
from gwm_model.learning.training import SegmenterLoss, TrainBatch, make_optimizer, train_step
from gwm_model.networks.segmenter import build_segmenter
from gwm_model.networks.small_unet import SmallUNet
from tests.helpers.paths import PROJECT
from tests.helpers.pretended_gpu import pretended_gpu

OPTIMISER_PARTS = re.compile(r"torch\.optim\b(?!\.(LBFGS|Optimizer)\b)|clip_grad_")
"""L-BFGS fits linear probes, which are no networks."""
NUM_STEPS = 3

Training = tuple[nn.Module, Callable[[int, float], object]]
"""A network, and a function that takes a numbered step on an input which is multiplied by a factor."""


def segmenter_training() -> Training:
    backbone = BackboneConfig(name="resnet10t", weights="none", blocks=(1, 2), frozen=False)
    config = SegmenterConfig(
        architecture="maskformer",
        height_px=32,
        width_px=32,
        backbone=backbone,
        hidden_channels=16,
        decoder_layers=0,
    )
    module = SegmenterLoss(build_segmenter(config), ObjectiveConfig()).train()
    optimizer = make_optimizer(module, OptimizerConfig())

    def step(_: int, factor: float) -> object:
        batch = TrainBatch(factor * torch.rand(2, 3, 32, 32), [], 5 * torch.randn(2, 1, 2, 8, 8))
        return train_step(module, optimizer, batch, learning_rate=1e-3, max_gradient_norm=1.0)

    return module, step


def instance_head_training() -> Training:
    trainer = HeadTrainer(new_head([8], seed=0), torch.device("cpu"), NUM_STEPS, batch_size=1, seed=0)
    targets = cell_targets(np.pad(np.ones((16, 16), np.int32), 8), (8, 8))

    def step(number: int, factor: float) -> object:
        return trainer.step(number, {0: [HeadSample.of(factor * torch.randn(8, 4, 4), targets)]})

    return trainer.head, step


def compact_detector_training() -> Training:
    network = CompactNetwork().train()
    optimizer = compact_training.make_optimizer(network)
    empty = Batch.of([LabelledImage.empty(np.zeros((32, 32, 3), np.uint8))] * 2)

    def step(number: int, factor: float) -> object:
        batch = empty._replace(images=factor * 255 * torch.rand(empty.images.shape))
        return compact_training.train_step(network, optimizer, batch, number, NUM_STEPS)

    return network, step


def camera_training() -> Training:
    network = SmallUNet(3, 1, (4, 8))

    def step(_: int, factor: float) -> None:
        halves = [factor * torch.randn(2, 3, 16, 16), torch.randn(2, 3, 16, 16)]
        fit(network, lambda replica, half: replica(half).square().mean(), iter([halves]), 20, 1e-2, map)

    return network, step


def separator_training() -> Training:
    separator = Separator().train()

    def step(_: int, factor: float) -> object:
        maps = (factor * torch.randn(16, 16, 4)).numpy()
        return [*separator.fit(lambda: (maps, np.ones((8, 8, 5), np.float32)), 1, 1e-3)]

    return separator, step


def changed_since(earlier: dict[str, Tensor], network: nn.Module) -> list[str]:
    return [name for name, tensor in network.state_dict().items() if not torch.equal(tensor, earlier[name])]


@pytest.mark.parametrize(
    "training",
    [
        segmenter_training,
        instance_head_training,
        compact_detector_training,
        camera_training,
        separator_training,
    ],
)
def test_a_nan_in_one_batch_changes_nothing_and_the_training_goes_on(
    training: Callable[[], Training],
) -> None:
    network, step = training()
    step(0, 1.0)
    before = deepcopy(network.state_dict())
    step(1, math.nan)
    assert changed_since(before, network) == []
    step(2, 1.0)
    changed = changed_since(before, network)
    assert changed
    assert any("running_mean" in name for name in changed) == (training is not instance_head_training)
    assert all(tensor.isfinite().all() for tensor in network.state_dict().values())


def trained_on(batches: list[Tensor], device: str, *, fused: bool) -> nn.Module:
    """Trains a small network with batch normalisation, without reading any metric."""
    torch.manual_seed(0)
    network = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Linear(3, 1)).to(device)
    optimizer = make_adamw(network.parameters(), 0.1, fused=fused)
    for batch in batches:

        def forward_backward(batch: Tensor = batch) -> dict[str, Tensor]:
            set_gradients(network, network(batch.to(device, non_blocking=True)).square().mean())
            return {}

        update_weights(network, optimizer, forward_backward, max_gradient_norm=None)
    return network


@pytest.mark.parametrize(("device", "fused"), [("cpu", False), ("cpu", True), ("cuda", True)])
def test_skipped_batches_leave_no_trace_in_the_optimiser(device: str, fused: bool) -> None:
    first, second = torch.randn(2, 4, 3)
    bad = torch.full((4, 3), math.nan)
    with pretended_gpu() if device == "cuda" else nullcontext():
        expected = trained_on([first, second], device, fused=fused)
        network = trained_on([bad, first, bad, second], device, fused=fused)
        assert changed_since(expected.state_dict(), network) == []


def test_a_fused_step_never_waits_for_a_gpu() -> None:
    with pretended_gpu() as waits:
        trained_on([], "cuda", fused=True)
        to_move_the_network = waits.total()
        waits.clear()
        trained_on([torch.randn(4, 3), torch.full((4, 3), math.nan)], "cuda", fused=True)
    assert waits.total() == to_move_the_network


def builds_optimiser(path: Path) -> bool:
    """Returns whether a module calls or imports one of torch's optimisers or schedules, or clips gradients."""
    source = path.read_text()
    if not re.search(r"\boptim\b|clip_grad_", source):
        return False
    names = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Call):
            names.append(ast.unparse(node.func))
        elif isinstance(node, ast.ImportFrom):
            names += [f"{node.module}.{alias.name}" for alias in node.names]
        elif isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
    return any(OPTIMISER_PARTS.search(name) for name in names)


def test_only_one_module_builds_an_optimiser_for_a_network() -> None:
    sources = [
        path for folder in ("gwm_model", "pipeline", "infra") for path in (PROJECT / folder).rglob("*.py")
    ]
    sources.remove(PROJECT / "infra/examples/own_network.py")  # a user's program
    assert [*filter(builds_optimiser, sources)] == [PROJECT / "gwm_model/learning/optimisation.py"]
