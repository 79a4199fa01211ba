"""Records a training's step as CUDA graphs, one for each shape of batch, and replays them."""

import logging
from collections.abc import Hashable, Mapping, Sequence
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves
from torch.utils.weak import WeakTensorKeyDictionary

from gwm_model.config import Precision
from gwm_model.errors import first_line
from gwm_model.learning.step_runner import StepBatch, backpropagate

WARMUP_STEPS = 3
"""Steps before one is recorded as a CUDA graph: in them, libraries create their handles and choose their kernels."""
MAX_KEPT_BYTES = 2**31
"""Once the graphs' own batches and gradients take this much memory, further shapes run without a graph."""


class GraphedBackpropagation:
    """Runs `backpropagate` as CUDA graphs.

    A step has a thousand kernels. Launching them one by one takes several times as long as running them. A shape's
    graph is recorded at its first batch, and again in each phase of the training. If that fails, training continues
    without graphs.
    """

    def __init__(self) -> None:
        self._steps: dict[Hashable, RecordedStep] = {}
        """The recorded step for each shape of batch."""
        self._phase: Hashable = None
        self._has_failed = False

    def __call__(self, module: nn.Module, batch: StepBatch, precision: Precision) -> Tensor:
        """Works like `backpropagate`, but the next call overwrites the gradients."""
        if batch.phase != self._phase:
            self._phase = batch.phase
            self._steps.clear()
        shape = tuple(tensor.shape for tensor in batch.tensors())
        if shape not in self._steps and self._may_record():
            self._record(shape, module, batch, precision)
        if shape in self._steps:
            return self._steps[shape].replay(batch)
        return backpropagate(module, batch, precision)

    def _may_record(self) -> bool:
        return not self._has_failed and sum(step.kept_bytes for step in self._steps.values()) < MAX_KEPT_BYTES

    def _record(self, shape: Hashable, module: nn.Module, batch: StepBatch, precision: Precision) -> None:
        first_step = next(iter(self._steps.values()), None)
        try:
            self._steps[shape] = RecordedStep(module, batch, precision, shares_memory_with=first_step)
        except RuntimeError as error:
            self._has_failed = True
            self._steps.clear()  # memory may have run out
            logging.getLogger(__name__).warning(
                "gwm: training goes on without a CUDA graph: %s", first_line(error)
            )


class RecordedStep:
    """`backpropagate` as a CUDA graph for batches of one shape, with all tensors that the graph reads."""

    def __init__(
        self,
        module: nn.Module,
        batch: StepBatch,
        precision: Precision,
        shares_memory_with: "RecordedStep | None",
    ) -> None:
        """Records a step, which changes neither weights nor later random numbers. Raises RuntimeError if it fails.

        Other threads, such as the batch loader's, may use the GPU meanwhile. Steps that share the memory of their
        intermediate results may overwrite each other's loss and gradients.
        """
        device = batch.tensors()[0].device
        self._graph: torch.cuda.CUDAGraph = torch.cuda.CUDAGraph()
        self._batch = deepcopy(batch)
        other = shares_memory_with
        pool = other._graph.pool() if other else None
        # torch reuses memory only within one stream.
        self._stream: torch.cuda.Stream = other._stream if other else torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        capture = torch.cuda.graph(self._graph, pool, self._stream, capture_error_mode="thread_local")
        torch.cuda.synchronize(device)
        with torch.random.fork_rng([device]):
            with torch.cuda.stream(self._stream):
                _warm_up(deepcopy(module), self._batch, precision)
            with capture, _OuterTensors() as outer:
                self._loss = backpropagate(module, self._batch, precision)
        self._read = outer.tensors
        """A graph knows these tensors only by their addresses, and a cache may drop them."""
        self._gradients = [(parameter, parameter.grad) for parameter in module.parameters()]
        gradients = (gradient for _, gradient in self._gradients if gradient is not None)
        self.kept_bytes = sum(tensor.nbytes for tensor in (*self._batch.tensors(), *gradients))

    def replay(self, batch: StepBatch) -> Tensor:
        """Sets the module's gradients for a batch of the recorded shape; returns its loss."""
        for graph_input, tensor in zip(self._batch.tensors(), batch.tensors(), strict=True):
            graph_input.copy_(tensor)
        self._graph.replay()
        for parameter, gradient in self._gradients:
            parameter.grad = gradient
        return self._loss.clone()


def _warm_up(module: nn.Module, batch: StepBatch, precision: Precision) -> None:
    for _ in range(WARMUP_STEPS):
        backpropagate(module, batch, precision)


class _OuterTensors(TorchFunctionMode):
    """Collects the tensors that this thread passes to torch but has not computed here, such as cached constants."""

    def __init__(self) -> None:
        super().__init__()
        self.tensors: set[Tensor] = set()
        self._results = WeakTensorKeyDictionary()

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        self.tensors.update(tensor for tensor in _tensors_in((args, kwargs)) if tensor not in self._results)
        result = func(*args, **kwargs or {})
        for tensor in _tensors_in(result):
            self._results[tensor] = True
        return result


def _tensors_in(values: object) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(values) if isinstance(leaf, Tensor)]
