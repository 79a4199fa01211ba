"""Dynamic int8 quantisation of linear layers on CPUs, with the oneDNN kernels that torch ships.

Each output channel of a weight has its own scale, and so has each token of the input. No calibration data is needed,
and no image influences another. `torch.ao.quantization` is deprecated and has one scale for a whole batch;
`torch._int_mm` is 30 times slower than float32 without VNNI.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from threading import Lock
from weakref import WeakKeyDictionary

import torch
from jaxtyping import Float
from torch import Tensor, nn

MAX_INPUT, MAX_WEIGHT = 255, 63
"""Weights have 7 bits: CPUs without VNNI add two products in 16 bits, and 2 * 255 * 127 would saturate there."""

_is_enabled = ContextVar("int8", default=False)


@contextmanager
def int8_products() -> Iterator[None]:
    """Makes every `QuantizableLinear` compute in int8, in this thread."""
    token = _is_enabled.set(True)
    try:
        yield
    finally:
        _is_enabled.reset(token)


def is_mixed() -> bool:
    """Returns whether this thread runs quantised layers in int8 and all other operations in bfloat16."""
    return _is_enabled.get() and torch.is_autocast_enabled("cpu")


class QuantizableLinear(nn.Linear):
    """A linear layer that computes in int8 inside `int8_products`. Its parameters stay float32."""

    def forward(self, x: Float[Tensor, "*B C"]) -> Float[Tensor, "*B D"]:
        """Applies the layer; in int8 without a gradient."""
        if not _is_enabled.get():
            return super().forward(x)
        with _lock:
            weight = _quantized.get(self)
            if weight is None or weight.version != version_of(self.weight):
                weight = _quantized[self] = _Int8Weight(self.weight)
        return weight.times(x.float()).add_(self.bias.detach())


class _Int8Weight:
    """A quantised weight matrix in oneDNN's layout."""

    @torch.no_grad()
    def __init__(self, weight: Float[Tensor, "D C"]) -> None:
        self.version = version_of(weight)
        self._scales = weight.abs().amax(1).clamp_min(1e-12) / MAX_WEIGHT
        levels = (weight / self._scales[:, None]).round_()
        self._sums = levels.sum(1) * self._scales
        self._zeros = torch.zeros_like(self._scales, dtype=torch.int64)
        self._packed = torch.ops.onednn.qlinear_prepack(levels.to(torch.int8), None)

    @torch.no_grad()
    def times(self, x: Float[Tensor, "*B C"]) -> Float[Tensor, "*B D"]:
        """Computes x @ weight.T in int8, quantising each token with its own offset and scale."""
        lowest = x.amin(-1, keepdim=True)
        step = (x.amax(-1, keepdim=True) - lowest).clamp_min_(1e-12) / MAX_INPUT
        # The conversion truncates, hence half a step. Through int16 it takes a quarter of the time.
        levels = (x - (lowest - step / 2)).mul_(1 / step).to(torch.int16).to(torch.uint8)
        product: Tensor = torch.ops.onednn.qlinear_pointwise(
            levels,
            1.0,
            0,
            self._packed,
            self._scales,
            self._zeros,
            None,
            1.0,
            0,
            torch.float32,
            "none",
            [],
            "",
        )
        return product.mul_(step).addcmul_(lowest, self._sums)


_quantized = WeakKeyDictionary[nn.Linear, _Int8Weight]()
"""Each layer's quantised weight. It is cached outside the layer, which could otherwise not be copied or pickled."""
_lock = Lock()


def version_of(weight: Tensor) -> tuple[int, int]:
    """Returns a key that changes when a weight is replaced or trained."""
    return weight.data_ptr(), 0 if weight.is_inference() else weight._version


@cache
def int8_works() -> bool:
    """Returns whether torch has int8 kernels for this CPU that sum the largest possible products without overflow."""
    x, weight = torch.ones(64, 64, device="cpu").tril(-1), torch.ones(64, 64, device="cpu")
    try:
        return torch.allclose(_Int8Weight(weight).times(x), x.sum(1, keepdim=True), atol=1e-3)
    except (AttributeError, RuntimeError):
        return False
