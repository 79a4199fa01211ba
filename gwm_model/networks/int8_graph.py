"""Runs transformer blocks that are written in torch with ONNX Runtime's int8 kernels.

The blocks run once on a single token, and each of their calls to torch becomes an operator of a graph. That takes a
tenth of a second. Each output channel of a weight has its own scale, and each image's activations get theirs while it
runs. So no calibration data is needed, and no image influences another.

torch's own int8 kernels take a tenth longer, and their attention is slow without bfloat16. OpenVINO is no faster
without calibration, has 185 MB, and compiles for seconds.
"""

from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from functools import cache
from typing import Any
from weakref import WeakKeyDictionary

import torch
from jaxtyping import Float
from torch import Tensor, nn
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

from gwm_model.cores import lock_for_forks
from gwm_model.networks.attention import self_attention
from gwm_model.networks.int8 import version_of
from gwm_model.networks.onnx_graph import PORTABLE_OPSETS, GraphWriter, RunnableGraph

FUSED = "com.microsoft"
"""The domain of ONNX Runtime's own operators."""
OPSETS = PORTABLE_OPSETS | {FUSED: 1}
EIGHT_BITS, SEVEN_BITS = 127, 63
"""The largest level of a weight. CPUs without VNNI add two products in 16 bits, where 2 * 255 * 127 would saturate."""
MIN_SCALE = 1e-12
"""Keeps the scale of an output channel without weights from being zero."""

Blocks = Callable[[Tensor], list[Tensor]]
"""A function from tokens [B, N, C] to the features of some blocks."""

_graphs = WeakKeyDictionary[nn.Module, dict[Hashable, tuple[object, RunnableGraph]]]()
"""Each network's graphs by their names, with the version of its weights. Inside it, they would be copied with it."""
_lock = lock_for_forks()


def in_int8(
    network: nn.Module, name: Hashable, blocks: Blocks, tokens: Float[Tensor, "B N C"], exact: nn.Module
) -> list[Tensor]:
    """Computes `blocks(tokens)` with int8 linear layers, except those in `exact`.

    `blocks` uses the weights of `network`. Its graph is kept under `name` until these change.
    """
    version = [version_of(weight) for weight in network.parameters()]
    with _lock:
        graphs = _graphs.setdefault(network, {})
        if name not in graphs or graphs[name][0] != version:
            graphs[name] = version, _recorded(blocks, tokens.shape[2], [*exact.parameters()], largest_level())
        _, graph = graphs[name]
    if len(tokens) == 1:
        return graph(tokens)
    by_image = [graph(image) for image in torch.split(tokens, 1)]
    return [torch.cat(outputs) for outputs in zip(*by_image, strict=True)]


@cache
def largest_level() -> int:
    """Returns the largest level of a weight whose products this CPU sums without overflow."""
    ones = torch.ones(64, 64, dtype=torch.float32, device="cpu")
    bias = ones.new_zeros(len(ones))
    graph = _recorded(lambda tokens: [F.linear(tokens, ones, bias)], len(ones), [], EIGHT_BITS)
    (sums,) = graph(ones[None])
    return EIGHT_BITS if (sums - len(ones)).abs().max() < 0.5 else SEVEN_BITS


def _recorded(blocks: Blocks, num_channels: int, exact: Collection[Tensor], level: int) -> RunnableGraph:
    """Returns the graph of what `blocks` computes; the weights in `exact` stay float32."""
    token = torch.zeros(1, 1, num_channels, dtype=torch.float32, device="cpu")
    recorder = _Recorder(token, exact, level)
    with torch.no_grad(), torch.autocast("cpu", enabled=False), recorder:
        outputs = blocks(token)
    shapes: dict[str, list[int | str]] = {recorder.name_of(each): [1, "N", each.shape[2]] for each in outputs}
    return RunnableGraph(recorder.graph.model({recorder.name_of(token): [1, "N", num_channels]}, shapes))


class _Recorder(TorchFunctionMode):
    """Adds an operator to its graph for each call to torch in this thread. Raises TypeError if it has none."""

    def __init__(self, tokens: Tensor, exact: Collection[Tensor], largest_level: int) -> None:
        super().__init__()
        self.graph = GraphWriter(OPSETS)
        self._names = {tokens: "tokens"}
        self._exact = set(exact)
        self._largest_level = largest_level
        self._writers: dict[object, Callable[..., str]] = {
            F.layer_norm: self._layer_norm,
            F.linear: self._linear,
            F.gelu: self._gelu,
            self_attention: self._attention,
            torch.addcmul: self._addcmul,
        }

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        result = func(*args, **kwargs or {})
        if isinstance(result, Tensor):
            if func not in self._writers:
                raise TypeError(f"{func.__name__} has no ONNX operator here")
            self._names[result] = self._writers[func](*args, **kwargs or {})
        return result

    def name_of(self, tensor: Tensor) -> str:
        """Returns the graph's name for a tensor. One that no recorded call has made is added as a constant."""
        return self._names.get(tensor) or self.graph.constant(tensor)

    def _layer_norm(self, x: Tensor, _shape: object, weight: Tensor, bias: Tensor, eps: float) -> str:
        return self.graph.node("LayerNormalization", *map(self.name_of, (x, weight, bias)), epsilon=eps)

    def _linear(self, x: Tensor, weight: Tensor, bias: Tensor) -> str:
        if weight in self._exact:
            product = self.graph.node("MatMul", self.name_of(x), self.name_of(weight.T))
            return self.graph.node("Add", product, self.name_of(bias))
        scales = weight.abs().amax(1).clamp_min(MIN_SCALE) / self._largest_level
        levels = (weight / scales[:, None]).round_().to(torch.int8)
        no_zero_point = ""
        inputs = [*map(self.name_of, (x, levels.T, scales)), no_zero_point, self.name_of(bias)]
        return self.graph.node("DynamicQuantizeMatMul", *inputs, domain=FUSED)

    def _gelu(self, x: Tensor) -> str:
        return self.graph.node("Gelu", self.name_of(x), domain=FUSED)

    def _attention(self, qkv: Tensor, num_heads: int) -> str:
        parts = self.graph.split(self.name_of(qkv), 3, axis=2)
        return self.graph.node("MultiHeadAttention", *parts, num_heads=num_heads, domain=FUSED)

    def _addcmul(self, x: Tensor, first: Tensor, second: Tensor) -> str:
        product = self.graph.node("Mul", self.name_of(first), self.name_of(second))
        return self.graph.node("Add", self.name_of(x), product)
