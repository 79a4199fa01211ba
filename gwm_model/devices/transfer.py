"""Copies between the host and a GPU, so that the host waits for the GPU as seldom as it can."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor


def upload(arrays: Sequence[npt.NDArray[Any]], device: torch.device) -> Tensor:
    """Stacks arrays of one shape and dtype into a tensor on a device, without waiting for it."""
    dtype = getattr(torch, arrays[0].dtype.name)
    shape = len(arrays), *arrays[0].shape
    stacked = torch.empty(shape, dtype=dtype, device="cpu", pin_memory=device.type == "cuda")
    np.stack(arrays, out=stacked.numpy())
    return stacked.to(device, non_blocking=True)


def upload_numbers(numbers: npt.ArrayLike, device: torch.device) -> Tensor:
    """Does what `torch.tensor` does, without waiting for the device."""
    return upload([np.asarray(numbers)], device)[0]


def start_download(tensor: Tensor) -> Tensor:
    """Starts to copy a tensor to the CPU. The copy is valid after the next `download` from its device."""
    return tensor.to("cpu", non_blocking=tensor.is_cuda)


def download(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Copies tensors of one device to the CPU, and waits for that device once."""
    copies = [*map(start_download, tensors)]
    if tensors and tensors[0].is_cuda:
        torch.cuda.synchronize(tensors[0].device)
    return copies
