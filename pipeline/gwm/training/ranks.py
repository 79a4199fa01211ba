"""Communication between the processes (ranks) of data-parallel training; `on_ray.py` implements it for Ray."""

from io import FileIO
from typing import TypeVar

import torch
import torch.distributed
from torch import Tensor, nn

from gwm.common.errors import GwmError
from gwm.formats.checkpoints import Checkpoint, Checkpoints
from gwm.training.batches import Share
from gwm_model.config import Precision
from gwm_model.learning.cuda_graphs import GraphedBackpropagation
from gwm_model.learning.step_runner import Backpropagation, StepBatch, backpropagate

T = TypeVar("T")


class Ranks:
    """A rank's interface to the other ranks. This base class is for training in a single process."""

    share = Share(rank=0, world_size=1)

    def backpropagation(self, device: torch.device) -> Backpropagation:
        """Returns what computes a network's gradients, by recorded graphs on a GPU, and averages them over ranks."""
        of_this_rank = GraphedBackpropagation() if device.type == "cuda" else backpropagate

        def backward(module: nn.Module, batch: StepBatch, precision: Precision) -> Tensor:
            loss = of_this_rank(module, batch, precision)
            self.average_gradients(module)
            return loss

        return backward

    @torch.no_grad()
    def share_weights(self, module: nn.Module) -> None:
        """Gives every rank the weights and buffers of rank 0, before the first step. Steps exchange only gradients."""
        if self.share.world_size > 1:
            for tensor in (*module.parameters(), *module.buffers()):
                torch.distributed.broadcast(sent := tensor.contiguous(), 0)
                tensor.copy_(sent)

    @torch.no_grad()
    def average_gradients(self, module: nn.Module) -> None:
        """Replaces all gradients by their mean over the ranks, in one exchange."""
        if self.share.world_size > 1:
            gradients = [weight.grad for weight in module.parameters() if weight.grad is not None]
            joined = torch.cat([gradient.flatten() for gradient in gradients]) / self.share.world_size
            parts = summed(joined, self.share).split_with_sizes([gradient.numel() for gradient in gradients])
            torch._foreach_copy_(gradients, [*map(Tensor.view_as, parts, gradients)])

    def broadcast(self, name: str | None) -> str | None:
        """Returns rank 0's value of `name`."""
        return name

    def newest_checkpoint(self, checkpoints: Checkpoints) -> tuple[Checkpoint | None, list[str]]:
        """Returns the same intact checkpoint on all ranks, and on rank 0 the names of newer ones that are damaged.

        Rank 0 chooses: a run that was killed a moment ago may still be writing.
        """
        checkpoint: Checkpoint | None = None
        damaged: list[str] = []
        if self.share.rank == 0:
            checkpoint, damaged = checkpoints.newest()
        name = self.broadcast(checkpoint.name if checkpoint else None)
        if name and checkpoint is None:
            checkpoint = checkpoints.read(name)
            if checkpoint is None:
                raise GwmError(f"The checkpoint {name} reads differently on two machines.")
        return checkpoint, damaged

    def cache_file(self, own: FileIO) -> FileIO:
        """Returns the file that caches preprocessed training frames; a single process uses its `own`."""
        return own

    def preemption(self) -> object:
        """Returns the latest preemption notice for a machine of this run; always None for a single process."""
        return None

    def is_asked_to_stop(self) -> bool:
        """Whether the driver was interrupted; a rank in the driver's own process gets the signal itself."""
        return False


def gathered(rank_entries: dict[int, T], share: Share) -> dict[int, T]:
    """Returns the union of all ranks' dictionaries."""
    entries_by_rank = [rank_entries] * share.world_size
    if share.world_size > 1:
        torch.distributed.all_gather_object(entries_by_rank, rank_entries)
    return {key: value for entries in entries_by_rank for key, value in entries.items()}


def summed(tensor: Tensor, share: Share) -> Tensor:
    """Replaces a tensor by its sum over all ranks, and returns it."""
    if share.world_size > 1:
        torch.distributed.all_reduce(tensor)
    return tensor


def mean_over_ranks(steps: list[dict[str, float]], share: Share) -> list[dict[str, float]]:
    """Returns the mean of each step's values over all ranks."""
    if share.world_size == 1:
        return steps
    device = "cuda" if torch.distributed.get_backend() == "nccl" else "cpu"
    of_this_rank = torch.tensor([[*values.values()] for values in steps], dtype=torch.float64).to(device)
    means = summed(of_this_rank, share).cpu() / share.world_size
    return [dict(zip(values, row, strict=True)) for values, row in zip(steps, means.tolist(), strict=True)]
