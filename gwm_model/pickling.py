"""Lets objects with tensors reach other processes, such as a DataLoader's workers or those of Ray."""

import copyreg
import pickle
from dataclasses import fields
from multiprocessing.reduction import ForkingPickler
from typing import Any, TypeVar

import torch
from torch import Tensor, nn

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


def with_tensors_as_arrays(cls: type[T]) -> type[T]:
    """Makes pickle send a dataclass's tensors as arrays. torch would send a whole batch for each row of it."""
    copyreg.pickle(cls, _reduce_to_arrays)
    return cls


def _reduce_to_arrays(holder: Any) -> Any:
    values = {field.name: getattr(holder, field.name) for field in fields(holder)}
    arrays = {name: value.numpy(force=True) for name, value in values.items() if isinstance(value, Tensor)}
    return _from_arrays, (type(holder), values | dict.fromkeys(arrays), arrays)


def _from_arrays(cls: type[T], values: dict[str, Any], arrays: dict[str, Any]) -> T:
    return cls(**values | {name: torch.from_numpy(array.copy()) for name, array in arrays.items()})
