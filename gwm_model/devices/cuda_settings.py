"""torch's settings for CUDA with which gwm computes. They hold for a whole process, so a library must restore them."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

import torch

T = TypeVar("T")

_backends: Any = torch.backends
TF32_SETTINGS = (_backends.cudnn.conv, _backends.cudnn.rnn, _backends.cuda.matmul, _backends.mkldnn.matmul)
"""The objects of torch's newer interface for TF32. Its older one writes to them too."""


def apply_cuda_settings() -> None:
    """Turns off TF32, and the attention of cuDNN."""
    # With TF32, "float32" keeps 10 of its 23 bits. torch raises wherever its two interfaces disagree, so both are set.
    _backends.cudnn.allow_tf32 = False
    torch.set_float32_matmul_precision("highest")
    for setting in TF32_SETTINGS:
        setting.fp32_precision = "ieee"
    # On H100 and H200, cuDNN would plan the attention anew for each batch size and shape of image.
    _backends.cuda.enable_cudnn_sdp(False)


@contextmanager
def keeping_cuda_settings() -> Iterator[None]:
    """Restores on exit what `apply_cuda_settings` changes."""
    allows_tf32 = _older_setting(lambda: _backends.cudnn.allow_tf32, default=True)
    matmul_precision = _older_setting(torch.get_float32_matmul_precision, default="highest")
    precisions = [setting.fp32_precision for setting in TF32_SETTINGS]
    uses_cudnn_attention = _backends.cuda.cudnn_sdp_enabled()
    try:
        yield
    finally:
        _backends.cudnn.allow_tf32 = allows_tf32
        torch.set_float32_matmul_precision(matmul_precision)
        for setting, precision in zip(TF32_SETTINGS, precisions, strict=True):
            setting.fp32_precision = "none"  # it then follows `torch.backends.fp32_precision` again
            if setting.fp32_precision != precision:
                setting.fp32_precision = precision
        _backends.cuda.enable_cudnn_sdp(uses_cudnn_attention)


@contextmanager
def cuda_settings(device: torch.device) -> Iterator[None]:
    """Applies gwm's settings within this context, if the device is a GPU."""
    if device.type != "cuda":
        yield
        return
    with keeping_cuda_settings():
        apply_cuda_settings()
        yield


def _older_setting(read: Callable[[], T], default: T) -> T:
    """Reads a setting of the older interface. That raises in a program that has only used the newer one."""
    try:
        return read()
    except RuntimeError:
        return default
