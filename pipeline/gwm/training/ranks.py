"""Communication between the processes (ranks) of data-parallel training; `on_ray.py` implements it for Ray."""

from io import FileIO
from typing import TypeVar

import torch
import torch.distributed

from gwm.common.errors import GwmError
from gwm.formats.checkpoints import Checkpoint, Checkpoints
from gwm.training.batches import Share

T = TypeVar("T")


class Ranks:
    """A rank's interface to the other ranks. This base class is for training in a single process."""

    share = Share(rank=0, world_size=1)

    def wrap(self, module: torch.nn.Module) -> torch.nn.Module:
        """Wraps the module for distributed training; a single process returns it unchanged."""
        return module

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


def summed(tensor: torch.Tensor, share: Share) -> torch.Tensor:
    """Replaces a tensor by its sum over all ranks, and returns it."""
    if share.world_size > 1:
        torch.distributed.all_reduce(tensor)
    return tensor


def mean_over_ranks(values: dict[str, float], share: Share) -> dict[str, float]:
    """Returns the mean of each value over all ranks."""
    if share.world_size == 1:
        return values
    device = "cuda" if torch.distributed.get_backend() == "nccl" else "cpu"
    rank_values = torch.tensor(list(values.values()), dtype=torch.float64).to(device)
    means = summed(rank_values, share).cpu() / share.world_size
    return dict(zip(values, means.tolist(), strict=True))
