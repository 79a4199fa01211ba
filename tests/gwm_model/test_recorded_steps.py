"""Training steps as CUDA graphs, without a GPU: a tape of the operations stands in for the graph."""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from gwm_model.config import BackboneConfig, ObjectiveConfig, Precision, SegmenterConfig
from gwm_model.learning.cuda_graphs import GraphedBackpropagation
from gwm_model.learning.pseudo_labels import NO_LABEL, SURE
from gwm_model.learning.training import SegmenterLoss, TrainBatch, backpropagate
from gwm_model.networks.segmenter import Segmenter, build_segmenter

VIT = BackboneConfig(name="vit_tiny_patch16_224", weights="none", blocks=(1, 2))
SIZE = {"height_px": 64, "width_px": 96, "hidden_channels": 8}
MASKFORMER = SegmenterConfig(**SIZE, backbone=VIT, decoder_layers=1)
RESIDUAL = SegmenterConfig(**SIZE, backbone=VIT, architecture="residual")
UNET = SegmenterConfig(**SIZE, architecture="unet")
WAITS = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}
AND_WAIT = (torch.ops.aten._linalg_check_errors.default, torch.ops.aten.lift_fresh.default)
WAITS_NOT = torch.ops.aten.index.Tensor  # by numbers; by a mask it would


class Tape(TorchDispatchMode):
    """Repeats what it has recorded in the same memory, as a CUDA graph does.

    It refuses what cannot be recorded on a GPU: results that Python must see, and tensors made of Python's numbers.
    """

    def __init__(self) -> None:
        super().__init__()
        self.operations: list[tuple[Callable[..., Any], Any, Any, Any]] = []

    def __torch_dispatch__(self, function: Any, types: object, args: Any = (), kwargs: Any = None) -> Any:
        assert function is WAITS_NOT or (function not in AND_WAIT and not WAITS & {*function.tags})
        result = function(*args, **(kwargs or {}))
        self.operations.append((function, args, kwargs or {}, result))
        return result

    @torch.no_grad()
    def replay(self) -> None:
        for function, args, kwargs, result in self.operations:
            again = tree_leaves(function(*args, **kwargs))
            for place, tensor in zip(tree_leaves(result), again, strict=True):
                if isinstance(place, torch.Tensor) and place.data_ptr() != tensor.data_ptr():
                    place.detach().copy_(tensor.view_as(place))  # it may have been squeezed since


@pytest.fixture
def tapes(monkeypatch: pytest.MonkeyPatch) -> list[Tape]:
    """Those made in the place of CUDA graphs."""
    made: list[Tape] = []
    fork_rng = torch.random.fork_rng
    monkeypatch.setattr(torch.random, "fork_rng", lambda _: fork_rng([]))
    monkeypatch.setattr(torch.cuda, "CUDAGraph", lambda: made.append(Tape()) or made[-1])
    monkeypatch.setattr(torch.cuda, "graph", lambda tape, **_: tape)
    monkeypatch.setattr(torch.cuda, "stream", nullcontext)
    for name in ("Stream", "synchronize"):
        monkeypatch.setattr(torch.cuda, name, lambda _: None)
    return made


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
    """Bit for bit, dropout too, while weights change; one recording without self-training, and one with it."""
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
    assert len(tapes) == 2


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
