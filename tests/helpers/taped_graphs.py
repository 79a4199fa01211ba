"""CUDA graphs without a GPU: a tape of the operations stands in for each graph."""

import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any
from unittest import mock

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves, tree_map_only

from tests.helpers.pretended_gpu import WAITS, tensors_in

AND_WAIT = (torch.ops.aten._linalg_check_errors.default, torch.ops.aten.lift_fresh.default)
WAITS_NOT = torch.ops.aten.index.Tensor  # by numbers; by a mask it would


class Address:
    """Where a tensor lies. It does not keep that memory from being freed."""

    def __init__(self, tensor: Tensor) -> None:
        self.storage = weakref.ref(tensor.untyped_storage())
        self.dtype = tensor.dtype
        self.layout = tensor.storage_offset(), tensor.shape, tensor.stride()

    def tensor(self) -> Tensor:
        storage = self.storage()
        assert storage is not None, "the graph reads freed memory"
        return torch.empty(0, dtype=self.dtype).set_(storage, *self.layout)


class Tape(TorchDispatchMode):
    """Repeats what it has recorded in the same memory, as a CUDA graph does, and owns only the memory of its results.

    It refuses what cannot be recorded on a GPU: results that Python must see, and tensors made of Python's numbers.
    """

    def __init__(self) -> None:
        super().__init__()
        self.operations: list[tuple[Callable[..., Any], Any, Any, Any]] = []
        self.own_memory: list[torch.UntypedStorage] = []
        self.memory_pool: object = None
        self.stream: object = None
        self.num_replays = 0

    def __torch_dispatch__(self, function: Any, _types: object, args: Any = (), kwargs: Any = None) -> Any:
        assert function is WAITS_NOT or (function not in AND_WAIT and not WAITS & {*function.tags})
        kwargs = kwargs or {}
        given = {each.untyped_storage()._cdata for each in tensors_in((args, kwargs))}
        addresses = tree_map_only(Tensor, Address, (args, kwargs))
        result = function(*args, **kwargs)
        storages = (each.untyped_storage() for each in tensors_in(result))
        self.own_memory += [storage for storage in storages if storage._cdata not in given]
        self.operations.append((function, *addresses, tree_map_only(Tensor, Address, result)))
        return result

    def capture(self, pool: object, stream: object, **_: object) -> "Tape":
        self.memory_pool = pool or object()
        self.stream = stream
        return self

    def pool(self) -> object:
        return self.memory_pool

    def replay(self) -> None:
        self.num_replays += 1
        with torch.no_grad(), torch._C.DisableTorchFunction(), _disable_current_modes():
            for function, *addresses in self.operations:
                args, kwargs, result = tree_map_only(Address, Address.tensor, addresses)
                again = tree_leaves(function(*args, **kwargs))
                for place, tensor in zip(tree_leaves(result), again, strict=True):
                    if isinstance(place, Tensor) and place.data_ptr() != tensor.data_ptr():
                        place.copy_(tensor)


@contextmanager
def taped_graphs() -> Iterator[list[Tape]]:
    """Inside, torch records tapes in the place of CUDA graphs. Gives those that are made."""
    tapes: list[Tape] = []
    fork_rng = torch.random.fork_rng

    def fork_on_cpu(*_: object) -> Any:
        return fork_rng([])

    stand_ins = {
        "CUDAGraph": lambda: tapes.append(Tape()) or tapes[-1],
        "graph": Tape.capture,
        "stream": nullcontext,
        "Stream": lambda _: object(),
        "synchronize": lambda *_: None,
    }
    with (
        mock.patch.multiple(torch.cuda, **stand_ins),
        mock.patch.object(torch.random, "fork_rng", fork_on_cpu),
    ):
        yield tapes
