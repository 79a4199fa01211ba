"""Spares the pipeline's tests work that they would repeat. gwm_model's own tests take no shortcut."""

import hashlib
import os
import zlib
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import Lock
from typing import Any

import pytest
import torch
from torch import Tensor

from gwm_model.networks import int8
from gwm_model.networks.dinov2 import DinoV2

MAX_BYTES = 400 * 2**20
SAMPLED_WEIGHTS = 64
"""Networks are told apart by so many values of each parameter."""
Features = Callable[[DinoV2, Tensor, tuple[int, ...]], list[Tensor]]

_features = OrderedDict[tuple[Any, ...], list[Tensor]]()
_lock = Lock()


def remembering(compute: Features) -> Features:
    """Makes a frozen DINOv2 compute each batch once, since many tests render the same scenes.

    The same images in another batch, or with another precision or number of threads, are computed anew.
    """

    def remembered(network: DinoV2, images: Tensor, blocks: tuple[int, ...]) -> list[Tensor]:
        if not _is_frozen_on_cpu(network, images):
            return compute(network, images, blocks)
        key = (compute, blocks, _arithmetic(), _identity(network), *_content(images))
        with _lock:
            known = _features.pop(key, None)
        if known is None:
            known = compute(network, images, blocks)
        with _lock:
            _features[key] = known
            while sum(each.nbytes for kept in _features.values() for each in kept) > MAX_BYTES:
                _features.popitem(last=False)
        return [each.clone() for each in known]

    return remembered


def _is_frozen_on_cpu(network: DinoV2, images: Tensor) -> bool:
    is_plain = type(images) is Tensor and images.device.type == "cpu" and not torch.compiler.is_compiling()
    needs_gradient = images.requires_grad or any(each.requires_grad for each in network.parameters())
    return is_plain and not torch.jit.is_tracing() and not (needs_gradient and torch.is_grad_enabled())


def _arithmetic() -> tuple[bool, bool, int]:
    return int8.computes_in_int8(), torch.is_autocast_enabled("cpu"), torch.get_num_threads()


def _identity(network: DinoV2) -> int:
    samples = torch.cat([each.detach().flatten()[:SAMPLED_WEIGHTS].float() for each in network.parameters()])
    return zlib.crc32(samples.numpy().tobytes())


def _content(images: Tensor) -> tuple[Any, ...]:
    digest = hashlib.md5(images.detach().float().contiguous().numpy(), usedforsecurity=False).digest()
    return images.shape, images.stride(), images.dtype, digest


@contextmanager
def taking_shortcuts() -> Iterator[None]:
    """No test cuts the power, so none waits for the disk. The backbone computes the same batch only once."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", lambda _: None)
        for method in ("forward", "keys"):
            patch.setattr(DinoV2, method, remembering(getattr(DinoV2, method)))
        yield
