"""The switch by which DINOv2's blocks compute in int8. `int8_graph.py` does the work, and is imported on first use."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from torch import Tensor

_is_enabled = ContextVar("int8", default=False)


@contextmanager
def int8_products() -> Iterator[None]:
    """Makes DINOv2's blocks compute in int8, on a CPU and without a gradient, in this thread."""
    token = _is_enabled.set(True)
    try:
        yield
    finally:
        _is_enabled.reset(token)


def computes_in_int8() -> bool:
    """Returns whether this thread is inside `int8_products`."""
    return _is_enabled.get()


def version_of(weight: Tensor) -> tuple[int, int]:
    """Returns a key that changes when a weight is replaced or trained."""
    return weight.data_ptr(), 0 if weight.is_inference() else weight._version
