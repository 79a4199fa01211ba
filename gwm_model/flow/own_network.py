"""Optical flow by a network of the user's own, which an import path such as `package.module:name` names."""

import hashlib
import inspect
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from pkgutil import resolve_name
from typing import Protocol

import torch
from jaxtyping import Float, UInt8
from torch import Tensor, nn

from gwm_model.config import Precision
from gwm_model.errors import OwnNetworkError, first_line, lacks_gpu_memory
from gwm_model.flow.batched import BatchedFlow
from gwm_model.flow.raft_weights import weights_sha256
from gwm_model.networks.precision import autocast


class FlowModule(Protocol):
    """The interface of a user's flow network: a `torch.nn.Module` with this `forward`.

    `estimate_flow.estimator=package.module:name` names a function that takes `estimate_flow.weights`, and returns such
    a module on the CPU. gwm moves it to its device, and calls it in evaluation mode and without gradients.
    """

    def forward(self, first: Float[Tensor, "B 3 H W"], second: Float[Tensor, "B 3 H W"]) -> Tensor:
        """Returns the flow [B, 2, H, W] in pixels, dx and then dy, between RGB frames in [0, 1] of any size."""
        ...


class OwnFlow(BatchedFlow):
    """Estimates flow with a user's network."""

    def __init__(
        self,
        import_path: str,
        weights: str,
        *,
        device: str = "cpu",
        precision: Precision = "auto",
        pairs_per_batch: int = 8,
    ):
        self.import_path = import_path
        make = _imported(import_path)
        network = _made(import_path, make, weights)
        self.weights_sha256: str | None = _digest(make, network, weights)
        super().__init__(network, device, precision, pairs_per_batch)

    @torch.no_grad()
    def _flow(self, images: UInt8[Tensor, "P 2 3 H W"]) -> Float[Tensor, "P 2 H W"]:
        first, second = images.transpose(0, 1).contiguous()
        try:
            with autocast(self.device, self.precision):
                flow = self.network(first.to(self.device) / 255, second.to(self.device) / 255)
        except Exception as error:
            if lacks_gpu_memory(error):
                raise
            failure = f"{self.import_path} failed on frames of shape {[*first.shape]}"
            raise OwnNetworkError(f"{failure}: {_described(error)}") from error

        expected = [len(first), 2, *first.shape[2:]]
        if not isinstance(flow, Tensor) or [*flow.shape] != expected:
            returned = (
                f"the shape {[*flow.shape]}" if isinstance(flow, Tensor) else f"a {type(flow).__name__}"
            )
            raise OwnNetworkError(
                f"{self.import_path} must return flow as a tensor of shape {expected}, but has returned {returned}"
            )
        return flow.float()


def _imported(import_path: str) -> Callable[[str], object]:
    try:
        make: Callable[[str], object] = resolve_name(import_path)
    except Exception as error:
        raise OwnNetworkError(f"{import_path} cannot be imported: {_described(error)}") from error
    return make


def _made(import_path: str, make: Callable[[str], object], weights: str) -> nn.Module:
    try:
        network = make(weights)
    except Exception as error:
        raise OwnNetworkError(f"{import_path}({weights!r}) failed: {_described(error)}") from error
    if not isinstance(network, nn.Module):
        raise OwnNetworkError(
            f"{import_path} must return a torch.nn.Module, but has returned a {type(network).__name__}"
        )
    return network


def _described(error: Exception) -> str:
    return f"{type(error).__name__}: {first_line(error)}"


def _digest(make: Callable[[str], object], network: nn.Module, weights: str) -> str:
    """Returns a hash of a network's parameters, its weights file, and the code that the user has written for it.

    That code is the function, and the classes of those layers that come from the function's package.
    """
    digest = hashlib.sha256(weights_sha256(network).encode())
    if Path(weights).is_file():  # a network may hold its weights in another library, such as ONNX Runtime
        with Path(weights).open("rb") as file:
            digest.update(hashlib.file_digest(file, "sha256").digest())
    layers = dict.fromkeys(map(type, network.modules()))
    own_layers = [layer for layer in layers if _package_of(layer) == _package_of(make)]
    own_code: list[Callable[..., object]] = [make, *own_layers]
    for code in own_code:
        with suppress(OSError, TypeError):  # it has no source file
            without_comments_and_spaces = re.sub(r"#.*|\s", "", inspect.getsource(code))
            digest.update(without_comments_and_spaces.encode())
    return digest.hexdigest()


def _package_of(code: object) -> str:
    return code.__module__.partition(".")[0]
