"""A GPU that torch only believes in: so what runs on GPUs can be checked on any machine.

Tensors stay in this machine's memory, and each storage knows on which device it would lie. Operations on tensors of two
devices fail as they would on a GPU, and whatever makes the program wait for the GPU is counted with its line. CUDA's
autocast becomes the CPU's, which lowers the same products but keeps other operations in float32. What cannot be seen
here is a kernel that lacks a type, too little memory, and NCCL. `taped_graphs.py` adds CUDA graphs.
"""

import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from torch import Tensor
from torch.nn.utils import clip_grad
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from tests.helpers.paths import PROJECT

CPU, GPU = torch.device("cpu"), torch.device("cuda", 0)
OPS = torch.ops.aten
COPIES = (OPS.copy_.default, OPS._to_copy.default, OPS.set_.source_Tensor)
"""They may have tensors of two devices."""
INDEXED = (OPS.index.Tensor, OPS.index_put.default, OPS.index_put_.default, OPS._index_put_impl_.default)
"""On a GPU, they take indices of the CPU too."""
WAITS = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}
OURS = str(PROJECT)


def device_of(tensor: Tensor) -> torch.device:
    """Where the tensor would lie."""
    return getattr(tensor.untyped_storage(), "pretended", CPU)


def place(tensors: object, device: torch.device) -> None:
    """Says where all tensors in there lie."""
    for tensor in tensors_in(tensors):
        tensor.untyped_storage().pretended = device


def tensors_in(values: object) -> list[Tensor]:
    return [each for each in tree_leaves(values) if isinstance(each, Tensor)]


def line_of_ours() -> str:
    """The innermost line of the project that is being executed."""
    frame: Any = sys._getframe(2)
    while frame is not None:
        file = frame.f_code.co_filename
        if file.startswith(OURS) and file != __file__ and "site-packages" not in file:
            return f"{Path(file).name}:{frame.f_lineno}"
        frame = frame.f_back
    return "torch"


class Operations(TorchDispatchMode):
    """Every operation, after Python's arguments have been read."""

    def __init__(self, waits: Counter[str]) -> None:
        super().__init__()
        self.waits = waits
        self.new_on = CPU
        """Where an operation without tensors makes its result."""

    def __torch_dispatch__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        with self:  # in inference mode, some operations arrive that consist of others
            made = func.decompose(*args, **kwargs)
        if made is not NotImplemented:
            return made
        given = tensors_in((args, kwargs))
        on_gpu = any(device_of(tensor) == GPU for tensor in given)
        if on_gpu and func not in COPIES:
            checked = given[:1] if func in INDEXED else given
            if any(device_of(tensor) == CPU and tensor.ndim for tensor in checked):
                raise RuntimeError(
                    f"Expected all tensors to be on the same device, but found at least two devices, cuda:0 and cpu! "
                    f"({func} in {line_of_ours()})"
                )
            if WAITS & {*func.tags}:
                self.waits[line_of_ours()] += 1
        storages = {tensor.untyped_storage()._cdata for tensor in given}
        target = device_of(args[0]) if func == OPS.copy_.default else GPU if on_gpu else self.new_on
        made = func(*args, **kwargs)
        place([each for each in tensors_in(made) if each.untyped_storage()._cdata not in storages], target)
        return made


class Calls(TorchFunctionMode):
    """What Python asks of torch by the name of a device."""

    def __init__(self, operations: Operations) -> None:
        super().__init__()
        self.operations = operations

    def __torch_function__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = {key: value for key, value in (kwargs or {}).items() if key != "pin_memory"}
        name, first = getattr(func, "__name__", ""), next(iter(args), None)
        if func == Tensor.device.__get__:
            return device_of(args[0])
        if func == Tensor.is_cuda.__get__:
            return device_of(args[0]) == GPU
        if name == "_parse_to" or func is torch.device:  # these only name a device
            return func(*args, **kwargs)
        if isinstance(first, Tensor):
            if name in ("numpy", "__array__") and device_of(first) == GPU:
                raise TypeError("can't convert cuda:0 device type tensor to numpy.")
            if name in ("to", "cpu", "cuda"):
                return self.moved(first, name, func, args, kwargs)
        asked = named_device((args, kwargs))
        reads_values = name == "tolist" and device_of(first) == GPU
        if reads_values or (func is torch.tensor and asked == GPU):
            self.operations.waits[line_of_ours()] += 1
        among = [device_of(tensor) for tensor in tensors_in((args, kwargs))]
        before = self.operations.new_on
        self.operations.new_on = asked or (GPU if GPU in among and name != "backward" else before)
        try:
            made = func(*on_cpu(args), **on_cpu(kwargs))
        finally:
            self.operations.new_on = before
        if asked is not None:  # `torch.tensor` makes its result without an operation
            place(made, asked)
        return made

    def moved(self, tensor: Tensor, name: str, func: Any, args: Any, kwargs: Mapping[str, Any]) -> Tensor:
        """A copy on the other device; the tensor itself where it is there already."""
        there = device_of(tensor)
        like = [device_of(each) for each in args[1:] if isinstance(each, Tensor)]
        target = (
            torch.device(name)
            if name != "to"
            else next(iter(like), named_device((args[1:], kwargs)) or there)
        )
        target = GPU if target.type == "cuda" else target
        made = func(*on_cpu(args), **on_cpu(kwargs)) if name == "to" else tensor
        if target == there:
            return made
        if made.untyped_storage()._cdata == tensor.untyped_storage()._cdata:
            made = made.clone()
        place(made, target)
        if not kwargs.get("non_blocking"):
            self.operations.waits[line_of_ours()] += 1
        return made


def named_device(values: object) -> torch.device | None:
    """A device that is named among arguments."""
    for each in tree_leaves(values):
        if isinstance(each, torch.device) or (
            isinstance(each, str) and each.split(":")[0] in ("cpu", "cuda")
        ):
            return GPU if torch.device(each).type == "cuda" else torch.device(each)
    return None


def on_cpu(values: Any) -> Any:
    """The arguments with the GPU's name replaced."""
    named = tree_map_only(torch.device, lambda device: CPU if device.type == "cuda" else device, values)
    return tree_map_only(str, lambda text: "cpu" if text.split(":")[0] == "cuda" else text, named)


@contextmanager
def pretended_gpu() -> Iterator[Counter[str]]:
    """Inside, torch has a GPU, also for the tasks of thread pools. Gives the number of waits for it by line."""
    waits: Counter[str] = Counter()
    submit = ThreadPoolExecutor.submit

    def submit_with_gpu(
        pool: ThreadPoolExecutor, task: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Future[Any]:
        return submit(pool, _in_this_thread(waits)(task), *args, **kwargs)

    def wait(_device: object = None) -> None:
        waits[line_of_ours()] += 1

    autocast = torch.autocast.__init__

    def autocast_on_cpu(context: torch.autocast, device_type: str, *args: Any, **kwargs: Any) -> None:
        autocast(context, on_cpu(device_type), *args, **kwargs)

    grouped = clip_grad._group_tensors_by_device_and_dtype

    def grouped_by_pretended_device(lists: list[list[Tensor]]) -> dict[Any, Any]:
        """torch groups tensors in C++, which sees where they really are."""
        return {(device_of(lists[0][0]), dtype): group for (_, dtype), group in grouped(lists).items()}

    with ExitStack() as stack:
        stack.enter_context(
            mock.patch.object(clip_grad, "_group_tensors_by_device_and_dtype", grouped_by_pretended_device)
        )
        stack.enter_context(mock.patch.object(torch.autocast, "__init__", autocast_on_cpu))
        answers = {"is_available": True, "device_count": 1, "is_bf16_supported": True}
        answers |= {"empty_cache": None, "is_current_stream_capturing": False, "mem_get_info": (2**33, 2**33)}
        for name, answer in answers.items():
            stack.enter_context(mock.patch.object(torch.cuda, name, return_value=answer))
        stack.enter_context(mock.patch.object(torch.cuda, "synchronize", wait))
        stack.enter_context(mock.patch.object(torch.accelerator, "current_accelerator", return_value=None))
        stack.enter_context(
            mock.patch.object(torch.cuda, "CUDAGraph", side_effect=RuntimeError("it has no kernels"))
        )
        stack.enter_context(mock.patch.object(ThreadPoolExecutor, "submit", submit_with_gpu))
        stack.enter_context(_in_this_thread(waits))
        yield waits


@contextmanager
def _in_this_thread(waits: Counter[str]) -> Iterator[None]:
    """Torch's modes hold for one thread only."""
    operations = Operations(waits)
    with Calls(operations), operations:
        yield
