"""Records the segmenter's training step as CUDA graphs, and replays them."""

import logging
from copy import deepcopy

import torch
from torch import Tensor, nn

from gwm_model.config import Precision
from gwm_model.errors import first_line
from gwm_model.learning.training import SELF_TRAINING_FROM, Backpropagation, TrainBatch, backpropagate

WARMUP_STEPS = 3
"""Steps before one is recorded as a CUDA graph: in them, libraries create their handles and choose their kernels."""


class GraphedBackpropagation:
    """Runs `backpropagate` as a CUDA graph, for training with a single rank on a GPU.

    A step has a thousand kernels. Launching them one by one takes several times as long as running them. The graph is
    recorded at the first step, and again where self-training begins. If that fails, training continues without it.
    """

    def __init__(self) -> None:
        self._recorded: Backpropagation = backpropagate
        self._self_trains: bool | None = None
        self._has_failed = False

    def __call__(self, module: nn.Module, batch: TrainBatch, precision: Precision) -> Tensor:
        """Works like `backpropagate`, but the next call overwrites the loss and the gradients."""
        self_trains = batch.progress >= SELF_TRAINING_FROM
        if self_trains != self._self_trains and not self._has_failed:
            self._self_trains = self_trains
            self._recorded = backpropagate  # frees the old graph's memory
            try:
                self._recorded = recorded(module, batch, precision)
            except RuntimeError as error:
                self._has_failed = True
                logging.getLogger(__name__).warning(
                    "gwm: training goes on without a CUDA graph: %s", first_line(error)
                )
        return self._recorded(module, batch, precision)


def recorded(module: nn.Module, batch: TrainBatch, precision: Precision) -> Backpropagation:
    """Records `backpropagate` as a CUDA graph; returns a function that replays it for batches of this shape only.

    Other shapes run without the graph. Recording changes neither weights nor later random numbers. Other threads, such
    as the batch loader's, may use the GPU meanwhile. Raises RuntimeError if it fails.
    """
    device = batch.images.device
    graph = torch.cuda.CUDAGraph()
    static_batch = deepcopy(batch)
    torch.cuda.synchronize(device)
    stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
    with torch.random.fork_rng([device]):
        with torch.cuda.stream(stream):
            warmup_copy = deepcopy(module)
            for _ in range(WARMUP_STEPS):
                backpropagate(warmup_copy, static_batch, precision)
        with torch.cuda.graph(graph, stream=stream, capture_error_mode="thread_local"):
            loss = backpropagate(module, static_batch, precision)
    gradients = [(parameter, parameter.grad) for parameter in module.parameters()]

    def replay(module: nn.Module, batch: TrainBatch, precision: Precision) -> Tensor:
        graph_inputs = static_batch.tensors()
        tensors = batch.tensors()
        if [tensor.shape for tensor in graph_inputs] != [tensor.shape for tensor in tensors]:
            return backpropagate(module, batch, precision)
        for graph_input, tensor in zip(graph_inputs, tensors, strict=True):
            graph_input.copy_(tensor)
        graph.replay()
        for parameter, gradient in gradients:
            parameter.grad = gradient
        return loss

    return replay
