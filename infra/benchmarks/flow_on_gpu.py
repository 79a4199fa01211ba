"""Pairs of frames a second on a GPU: gwm's RAFT, beside torchvision's at its best batch and precision."""

import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import islice, product

import numpy as np
import torch
from common import frames_of, report
from corpora import VIDEOS

from gwm.common.torch_setup import set_up_torch
from gwm.flow.quantise import quantised
from gwm_model.devices.plan import ON_GPU
from gwm_model.devices.transfer import upload
from gwm_model.flow.estimator import load_flow_estimator
from gwm_model.flow.raft_weights import load_raft_network
from gwm_model.images import resize_image

SIZE_PX = (240, 432)
NUM_PAIRS = 128
"""Half of them lead to the next frame, and half back."""
PEER_BATCHES = (16, 32, 64)
PEER_DTYPES = (torch.float32, torch.float16, torch.bfloat16)
ROUNDS = 2
"""The quicker round counts, because libraries choose their kernels in the first."""


def _pairs_per_s(compute: Callable[[], object]) -> float:
    """Times a function that brings the flow of all pairs to the host."""
    seconds = []
    for _ in range(ROUNDS):
        began = time.perf_counter()
        compute()
        seconds.append(time.perf_counter() - began)
    return NUM_PAIRS / min(seconds)


@torch.inference_mode()
def _torchvision(network: torch.nn.Module, frames: np.ndarray, batch_size: int, dtype: torch.dtype) -> None:
    images = torch.from_numpy(frames).to("cuda") / 127.5 - 1
    first, second = torch.cat([images[:-1], images[1:]]), torch.cat([images[1:], images[:-1]])
    with torch.autocast("cuda", dtype, enabled=dtype != torch.float32):
        for pair in zip(torch.split(first, batch_size), torch.split(second, batch_size), strict=True):
            network(*pair, ON_GPU.flow_updates)[-1].cpu()


def beside_torchvision() -> None:
    """Reports both rates with the default network, and their ratio. torchvision runs first, with torch's settings."""
    pictures = islice(frames_of(VIDEOS / "bear.mp4"), NUM_PAIRS // 2 + 1)
    frames = np.stack([resize_image(picture, *SIZE_PX).transpose(2, 0, 1) for picture in pictures])
    network = load_raft_network("raft_large", "pretrained").eval().to("cuda")
    rates = {}
    for way in product(PEER_BATCHES, PEER_DTYPES):
        with suppress(RuntimeError):  # a large batch may exceed the memory, or cuDNN's limit
            rates[way] = _pairs_per_s(partial(_torchvision, network, frames, *way))
    batch_size, dtype = best = max(rates, key=rates.__getitem__)
    report(
        "gpu", "RAFT", "pairs a second, torchvision", round(rates[best]), batch=batch_size, dtype=str(dtype)
    )

    set_up_torch(torch.get_num_threads(), "cuda")
    estimator = load_flow_estimator("raft_large", device="cuda")
    rate = _pairs_per_s(lambda: quantised(estimator(upload([*frames], estimator.device)), SIZE_PX))
    report("gpu", "RAFT", "pairs a second, gwm", round(rate))
    report("gpu", "RAFT", "times torchvision", rate / rates[best], at_least=2.5)


if __name__ == "__main__":
    beside_torchvision()
