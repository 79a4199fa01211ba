"""Training steps as CUDA graphs, without a GPU: a tape of the operations stands in for the graph."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest
import torch

from gwm_model.config import BackboneConfig, ObjectiveConfig, Precision, SegmenterConfig
from gwm_model.flow.motion import motion_basis, unexplained_energy
from gwm_model.learning import cuda_graphs
from gwm_model.learning.cuda_graphs import GraphedBackpropagation
from gwm_model.learning.pseudo_labels import NO_LABEL, SURE
from gwm_model.learning.step_runner import backpropagate
from gwm_model.learning.training import SegmenterLoss, TrainBatch
from gwm_model.networks.segmenter import Segmenter, build_segmenter
from tests.helpers.taped_graphs import Tape, taped_graphs

VIT = BackboneConfig(name="vit_tiny_patch16_224", weights="none", blocks=(1, 2))
SIZE = {"height_px": 64, "width_px": 96, "hidden_channels": 8}
MASKFORMER = SegmenterConfig(**SIZE, backbone=VIT, decoder_layers=1)
RESIDUAL = SegmenterConfig(**SIZE, backbone=VIT, architecture="residual")
UNET = SegmenterConfig(**SIZE, architecture="unet")


@pytest.fixture
def tapes() -> Iterator[list[Tape]]:
    """Those made in the place of CUDA graphs."""
    with taped_graphs() as made:
        yield made


def batch(seed: int, progress: float = 0.0, count: int = 2) -> TrainBatch:
    generator = torch.Generator().manual_seed(seed)
    flow = 5 * torch.randn(count, 2, 2, 16, 24, generator=generator)
    labels = SURE * (flow[:, 0, 0] > 3).float()
    labels[seed % 2 :: 2] = NO_LABEL
    return TrainBatch(torch.rand(count, 3, 64, 96, generator=generator), [], flow, progress, labels)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("config", "kind", "precision"),
    [
        (RESIDUAL, "expected", "bfloat16"),
        (MASKFORMER, "expected", "bfloat16"),
        (replace(MASKFORMER, backbone=replace(VIT, frozen=False)), "composite", "float32"),
        (UNET, "composite", "float32"),
    ],
)
def test_recorded_steps_are_those_of_the_usual_way(
    config: SegmenterConfig, kind: Any, precision: Precision, tapes: list[Tape]
) -> None:
    """Bit for bit, dropout too, while weights change; one recording for each shape, and one with self-training."""
    module = SegmenterLoss(Segmenter(config), ObjectiveConfig(kind=kind)).train()
    trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
    graphed = GraphedBackpropagation()
    steps = [batch(0), batch(1), batch(2, count=1), batch(3, 0.4), batch(4, 0.5), batch(5, 0.9)]
    for seed, given in enumerate(steps):
        found = []
        for way in (graphed, backpropagate):
            torch.manual_seed(seed)
            loss = way(module, given, precision).clone()
            found.append([loss, torch.rand(1), *(parameter.grad.clone() for parameter in trained)])
        assert all(map(torch.equal, *found))
        with torch.no_grad():
            for parameter in trained:
                parameter -= 0.01 * parameter.grad.sign()
    assert [tape.num_replays for tape in tapes] == [3, 1, 2]


class FittedFlow(torch.nn.Module):
    """The least of a network whose loss reads the cached terms of the motion model."""

    def __init__(self) -> None:
        super().__init__()
        self.scale = torch.nn.Parameter(torch.ones(1))

    def forward(self, given: TrainBatch) -> torch.Tensor:
        return (self.scale * unexplained_energy(given.flow[:, 0])).sum()


def test_a_recorded_step_keeps_the_tensors_that_a_cache_drops(tapes: list[Tape]) -> None:
    module, graphed = FittedFlow(), GraphedBackpropagation()
    graphed(module, batch(0), "float32")
    motion_basis.cache_clear()
    assert torch.equal(graphed(module, batch(1), "float32"), backpropagate(module, batch(1), "float32"))
    assert [tape.num_replays for tape in tapes] == [2]

    motion_basis.cache_clear()
    (step,) = graphed._steps.values()
    step._read.clear()
    with pytest.raises(AssertionError, match="reads freed memory"):
        graphed(module, batch(1), "float32")


def test_graphs_share_their_memory_and_further_shapes_go_the_usual_way(
    tapes: list[Tape], monkeypatch: pytest.MonkeyPatch
) -> None:
    frame_bytes = sum(tensor.nbytes for tensor in batch(0, count=1).tensors())
    monkeypatch.setattr(cuda_graphs, "MAX_KEPT_BYTES", 3 * frame_bytes)
    module, graphed = FittedFlow(), GraphedBackpropagation()
    for seed, count in enumerate([1, 2, 3, 1, 4, 2]):
        given = batch(seed, count=count)
        assert torch.equal(graphed(module, given, "float32"), backpropagate(module, given, "float32"))
    assert [tape.num_replays for tape in tapes] == [2, 2]
    assert len({(tape.memory_pool, tape.stream) for tape in tapes}) == 1


def test_where_recording_fails_training_goes_the_usual_way_and_says_so_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fails() -> None:
        raise RuntimeError("CUDA error: operation not permitted")

    monkeypatch.setattr(torch.cuda, "CUDAGraph", fails)
    module, graphed = SegmenterLoss(build_segmenter(UNET), ObjectiveConfig()), GraphedBackpropagation()
    for given in (batch(0), batch(1, 0.7)):
        assert torch.equal(graphed(module, given, "float32"), backpropagate(module, given, "float32"))
    assert [record.getMessage() for record in caplog.records] == [
        "gwm: training goes on without a CUDA graph: CUDA error: operation not permitted"
    ]
