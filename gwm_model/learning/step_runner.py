"""One step of the segmenter or of the instance head. Nothing in it waits for a GPU.

The caller chooses how gradients are computed: plainly, by a recorded graph (`cuda_graphs.py`), or on several ranks.
"""

from collections.abc import Callable, Hashable
from typing import Protocol

from torch import Tensor, nn
from torch.optim import Optimizer

from gwm_model.config import Precision
from gwm_model.learning.optimisation import Scalar, set_gradients, set_learning_rate, update_weights
from gwm_model.networks.precision import autocast


class StepBatch(Protocol):
    """What a module of a loss is called with."""

    @property
    def phase(self) -> Hashable:
        """Whatever decides, besides the shapes, which operations the loss has. A training never returns to one."""

    def tensors(self) -> list[Tensor]:
        """Returns all tensors of the batch."""


Backpropagation = Callable[[nn.Module, StepBatch, Precision], Scalar]


def backpropagate(module: nn.Module, batch: StepBatch, precision: Precision) -> Scalar:
    """Computes the loss and its gradients, and returns the loss; a non-finite loss gives non-finite gradients."""
    device = batch.tensors()[0].device
    if precision == "auto" and device.type == "cpu":
        precision = "float32"  # a whole step in bfloat16 was measured on a GPU only
    with autocast(device, precision):
        loss: Tensor = module(batch)
    set_gradients(module, loss)
    return loss.detach()


def run_step(
    module: nn.Module,
    optimizer: Optimizer,
    batch: StepBatch,
    *,
    learning_rate: float,
    max_gradient_norm: float,
    precision: Precision = "auto",
    backward: Backpropagation = backpropagate,
) -> dict[str, Scalar]:
    """Takes one step towards the lowest mean loss; returns `loss` and `gradient_norm` (before clipping) on the device.

    A batch whose loss or gradient is not finite changes nothing; its `gradient_norm` is not finite then, on every
    rank: the gradients of all ranks are averaged.
    """
    set_learning_rate(optimizer, learning_rate)
    return update_weights(
        module, optimizer, lambda: {"loss": backward(module, batch, precision)}, max_gradient_norm
    )
