"""Chooses float32, bfloat16, float16 or int8 for a network on a device."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from importlib.util import find_spec
from typing import Literal

import torch
from torch import nn

from gwm_model.config import Precision
from gwm_model.devices.cuda_settings import cuda_settings
from gwm_model.devices.plan import Arithmetic, plan_for
from gwm_model.networks.dinov2 import DinoV2
from gwm_model.networks.int8 import int8_products

FAST_IN_INT8 = (("avx512_vnni",), ("avx_vnni",), ("avx2", "sse4a"))
"""CPU features with which int8 is clearly faster than float32: VNNI, or AVX2 by AMD (which alone has SSE4a).

CPUs with AMX take bfloat16 instead, which is more exact."""
FAST_IN_BFLOAT16 = ("amx_bf16", "avx512_bf16")
"""CPU features with which bfloat16 is faster than float32: Intel's AMX, or AVX-512 as in AMD's CPUs since Zen 4."""


def precision_on(device: torch.device | str, precision: Precision) -> Literal["float32", "bfloat16"]:
    """Resolves `auto` for training and for flow, whose values float16 is too narrow for."""
    if precision != "auto":
        return precision
    return "bfloat16" if _is_fast("bfloat16", torch.device(device)) else "float32"


def inference_precision(
    network: nn.Module, device: torch.device, precision: Literal["auto"] | Arithmetic
) -> Arithmetic:
    """Resolves the precision of a trained network; ValueError if int8 is asked for and impossible."""
    if precision == "int8" and (obstacle := int8_obstacle(network, device)):
        raise ValueError(obstacle)
    if precision != "auto":
        return precision
    return next(
        each
        for each in plan_for(device).precisions
        if _is_fast(each, device) and _suits(each, network, device)
    )


def _is_fast(precision: Arithmetic, device: torch.device) -> bool:
    """Returns whether the hardware has instructions for a precision. Without them, torch emulates it slowly."""
    if precision == "int8":
        return any(_cpu_has(*features) for features in FAST_IN_INT8) and not _cpu_has("amx_bf16")
    if precision == "bfloat16" and device.type == "cuda":
        return bool(torch.cuda.is_bf16_supported(including_emulation=False))
    if precision == "bfloat16":
        return device.type == "cpu" and any(map(_cpu_has, FAST_IN_BFLOAT16))
    return precision == "float32" or device.type == "cuda"


def _suits(precision: Arithmetic, network: nn.Module, device: torch.device) -> bool:
    """Returns whether a network may compute in a precision. DINOv2 was trained in float16, but others may overflow."""
    if precision == "int8":
        return not int8_obstacle(network, device)
    return precision != "float16" or _has_dinov2(network)


def _has_dinov2(network: nn.Module) -> bool:
    return any(isinstance(module, DinoV2) for module in network.modules())


def int8_obstacle(network: nn.Module, device: torch.device | str) -> str | None:
    """Returns an error message that says why a network cannot run in int8 on a device, or None if it can."""
    if torch.device(device).type != "cpu":
        return "precision=int8 is for CPUs: add device=cpu, or leave precision out."
    if not _has_dinov2(network):
        return "precision=int8 needs a model with a plain DINOv2 backbone, as the default is: leave precision out."
    if find_spec("onnxruntime") is None:
        return "precision=int8 needs ONNX Runtime: pip install onnxruntime, or leave precision out."
    return None


def floating_dtype(device: torch.device, precision: Literal["auto"] | Arithmetic) -> torch.dtype:
    """Returns the dtype of the layers that are not quantised. Beside int8, it is the faster one on the device."""
    dtype: torch.dtype = getattr(
        torch, precision_on(device, "auto") if precision in ("auto", "int8") else precision
    )
    return dtype


@contextmanager
def autocast(device: torch.device, precision: Literal["auto"] | Arithmetic) -> Iterator[None]:
    """Makes networks on the device compute with this precision. In int8, only DINOv2's blocks are quantised."""
    if torch.compiler.is_exporting():
        yield  # a graph is in float32, and torch cannot load one with nested autocasts
        return
    dtype = floating_dtype(device, precision)
    is_lower = dtype != torch.float32
    quantised = int8_products() if precision == "int8" else nullcontext()
    with quantised, cuda_settings(device), torch.autocast(device.type, dtype if is_lower else None, is_lower):
        yield


def _cpu_has(*features: str) -> bool:
    # Older versions of torch cannot tell.
    capabilities: dict[str, bool] = getattr(torch.cpu, "get_capabilities", dict)()
    return all(capabilities.get(feature, False) for feature in features)
