"""Lets objects with networks reach the processes that multiprocessing starts, such as a DataLoader's workers."""

import pickle
from multiprocessing.reduction import ForkingPickler
from typing import Any, TypeVar

from torch import nn

T = TypeVar("T")


def sent_by_value(cls: type[T]) -> type[T]:
    """Makes multiprocessing send a copy of the class's tensors, instead of sharing each through a file descriptor.

    A fork server takes only about 250 descriptors for a process, and a network may have more tensors than that.
    """
    ForkingPickler.register(cls, _reduce)
    return cls


def _reduce(holder: object) -> Any:
    """Returns how to rebuild an object. A module stays shared if the program has called its `share_memory`."""
    weights: list[Any] = list(holder.parameters()) if isinstance(holder, nn.Module) else []
    if weights and all(weight.is_shared() for weight in weights):
        return holder.__reduce_ex__(pickle.DEFAULT_PROTOCOL)
    return pickle.loads, (pickle.dumps(holder),)
