"""Chooses float32, bfloat16 or int8 for a network on a device."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from importlib.util import find_spec
from typing import Literal

import torch
from torch import nn

from gwm_model.config import InferencePrecision, Precision
from gwm_model.networks.dinov2 import DinoV2
from gwm_model.networks.int8 import int8_products

FAST_IN_INT8 = (("avx512_vnni",), ("avx_vnni",), ("avx2", "sse4a"))
"""CPU features with which int8 is clearly faster than float32: VNNI, or AVX2 by AMD (which alone has SSE4a).

CPUs with AMX take bfloat16 instead, which is more exact."""
FAST_IN_BFLOAT16 = ("amx_bf16", "avx512_bf16")
"""CPU features with which bfloat16 is faster than float32: Intel's AMX, or AVX-512 as in AMD's CPUs since Zen 4."""


def precision_on(device: torch.device | str, precision: Precision) -> Literal["float32", "bfloat16"]:
    """Resolves `auto` to a floating-point precision: bfloat16 where the hardware is faster with it, else float32.

    That is on GPUs that support it, and on CPUs with instructions for it. Other CPUs emulate it slowly.
    """
    if precision != "auto":
        return precision
    kind = torch.device(device).type
    if kind == "cuda":
        return "bfloat16" if torch.cuda.is_bf16_supported(including_emulation=False) else "float32"
    return "bfloat16" if kind == "cpu" and any(map(_cpu_has, FAST_IN_BFLOAT16)) else "float32"


def inference_precision(
    network: nn.Module, device: torch.device, precision: InferencePrecision
) -> Literal["float32", "bfloat16", "int8"]:
    """Resolves the precision of a trained network; ValueError if int8 is asked for and impossible."""
    if precision == "int8":
        if obstacle := int8_obstacle(network, device):
            raise ValueError(obstacle)
        return precision
    is_faster = any(_cpu_has(*features) for features in FAST_IN_INT8) and not _cpu_has("amx_bf16")
    if precision == "auto" and is_faster and not int8_obstacle(network, device):
        return "int8"
    return precision_on(device, precision)


def int8_obstacle(network: nn.Module, device: torch.device | str) -> str | None:
    """Returns an error message that says why a network cannot run in int8 on a device, or None if it can."""
    if torch.device(device).type != "cpu":
        return "precision=int8 is for CPUs: add device=cpu, or leave precision out."
    if not any(isinstance(module, DinoV2) for module in network.modules()):
        return "precision=int8 needs a model with a plain DINOv2 backbone, as the default is: leave precision out."
    if find_spec("onnxruntime") is None:
        return "precision=int8 needs ONNX Runtime: pip install onnxruntime, or leave precision out."
    return None


def floating_dtype(device: torch.device, precision: InferencePrecision) -> torch.dtype:
    """Returns the dtype of the layers that are not quantised. Beside int8, it is the faster one on the device."""
    floating = precision_on(device, "auto" if precision == "int8" else precision)
    return torch.bfloat16 if floating == "bfloat16" else torch.float32


@contextmanager
def autocast(device: torch.device, precision: InferencePrecision) -> Iterator[None]:
    """Makes networks on the device compute with this precision. In int8, only DINOv2's blocks are quantised."""
    in_bfloat16 = floating_dtype(device, precision) == torch.bfloat16
    quantised = int8_products() if precision == "int8" else nullcontext()
    with quantised, torch.autocast(device.type, torch.bfloat16, enabled=in_bfloat16):
        yield


def _cpu_has(*features: str) -> bool:
    # Older versions of torch cannot tell.
    capabilities: dict[str, bool] = getattr(torch.cpu, "get_capabilities", dict)()
    return all(capabilities.get(feature, False) for feature in features)
