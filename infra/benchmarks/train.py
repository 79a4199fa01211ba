"""Training of the default network: what a step spends its time on, reading from a bucket, and a busy neighbour.

    python infra/benchmarks/train.py [bucket] [steps] [neighbour]

The batches come from flow shards through the loader and the cache of `gwm train`.
"""

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from pathlib import Path
from unittest.mock import patch

import torch
from common import davis_frames, read_frames, report, rounded, run_cases, side_by_side
from flow_data import Flow, write_flow_dataset

from gwm.common.torch_setup import set_up_torch
from gwm.config import TrainConfig
from gwm.formats.flow_reader import FlowDataset, FrameReader, open_flow_dataset
from gwm.io import storage
from gwm.training.batches import READERS, BatchLoader, Share
from gwm.training.sample_cache import SampleCache, nameless_file
from gwm_model.config import BackboneConfig, ObjectiveConfig, OptimizerConfig, SegmenterConfig
from gwm_model.learning.training import SegmenterLoss, TrainBatch, make_optimizer, train_step
from gwm_model.networks.segmenter import build_segmenter

FRAMES, BATCH, STEPS = 48, 8, 18
HEIGHT_PX, WIDTH_PX = 240, 428
REQUEST_S, EPOCHS = 0.03, 20
"""What a bucket takes to answer, and how often all frames are read from it."""
SPIN_WAITS: Mapping[str, Mapping[str, str]] = {"gwm": {}, "libgomp": {"GOMP_SPINCOUNT": "300000"}}


def smooth_flow(frames: int) -> Flow:
    """A random field [T, 2, H, W] in px: only its size matters here."""
    coarse = torch.randn(frames, 2, 6, 10) * 5
    flow: Flow = torch.nn.functional.interpolate(coarse, (HEIGHT_PX, WIDTH_PX), mode="bicubic").numpy()
    return flow


def flow_dataset(folder: Path, num_frames: int) -> FlowDataset:
    """Writes frames of DAVIS with random flow into `folder`."""
    frames = read_frames(davis_frames("blackswan", num_frames), HEIGHT_PX, WIDTH_PX)
    write_flow_dataset(folder, [(frames, {gap: smooth_flow(num_frames) for gap in (1, -1)})])
    return open_flow_dataset(str(folder))


def bucket(folder: Path) -> None:
    """Reads frames as training does, where each request for a part of a file takes 30 ms."""
    flow = flow_dataset(folder, FRAMES)
    read_bytes, asked = storage.read_bytes, []

    def slow_read(url: str, start: int | None = None, end: int | None = None) -> bytes:
        time.sleep(REQUEST_S)
        data = read_bytes(url, start, end)
        asked.append(len(data))
        return data

    reader = FrameReader(flow)
    reader.read(0)  # and the footer, once for each shard
    frames = [*range(flow.num_frames)] * EPOCHS
    with patch.object(storage, "read_bytes", slow_read), ThreadPoolExecutor(READERS) as readers:
        began = time.perf_counter()
        for _ in readers.map(reader.read, frames):
            pass
        seconds = time.perf_counter() - began
    size = sum(shard.num_bytes for shard in flow.shards)
    case = "from a bucket that answers after 30 ms"
    times = sum(asked) / (EPOCHS * size)
    report("train", case, "bytes read, of those of the frames", times, at_most=1.5)
    report("train", case, "frames/s, decoded", len(frames) / seconds, at_least=200)


def steps(folder: Path) -> None:
    """The time outside forward, backward and optimiser, and what keeping the frozen features saves."""
    torch.manual_seed(0)
    set_up_torch(torch.get_num_threads())  # as training does
    torch.set_flush_denormal(True)
    config = SegmenterConfig(num_masks=2, hidden_channels=64, backbone=BackboneConfig(weights="pretrained"))
    module = SegmenterLoss(build_segmenter(config), ObjectiveConfig())
    optimizer = make_optimizer(module, OptimizerConfig())

    def step(batch: TrainBatch) -> None:
        train_step(module, optimizer, batch, learning_rate=1e-4, max_gradient_norm=1.0)

    flow = flow_dataset(folder / "flow", FRAMES)
    cache = SampleCache(nameless_file(str(folder)), 2**30)
    loader = BatchLoader(
        flow, module.segmenter, cache, TrainConfig(flow="flow", output="model", num_steps=800)
    )
    batches = loader.batches(BATCH, 0, Share())
    first_epoch = -(-flow.num_frames // BATCH)
    for _ in range(first_epoch + 1):  # one batch more was made ahead
        step(next(batches))
    whole, inside = [], []
    for _ in range(STEPS):
        began = time.perf_counter()
        batch = next(batches)
        got = time.perf_counter()
        step(batch)
        ended = time.perf_counter()
        whole.append(ended - began)
        inside.append(ended - got)
    report(
        "train",
        "default network, B = 8, after the first epoch",
        "share of a step outside forward, backward and optimiser",
        1 - sum(inside) / sum(whole),
        at_most=0.05,
        **rounded(step_s=statistics.median(whole)),
    )
    kept = next(batches)

    def recomputed() -> None:
        step(TrainBatch(kept.images, module.segmenter.features(kept.images), kept.flow))

    compared = side_by_side(recomputed, lambda: step(kept))
    report(
        "train",
        "default network, B = 8",
        "times the steps/s of features computed at every step",
        compared.ratio,
        **rounded(recomputed_s=compared.reference_s, kept_s=compared.ours_s),
    )


@contextmanager
def busy_process() -> Iterator[None]:
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as process:
        try:
            yield
        finally:
            process.kill()


def training_s(flow: Path, setting: Mapping[str, str]) -> float:
    """Seconds of the training, features and validation included, without the start of Python."""
    others = {name: value for name, value in os.environ.items() if "OMP_" not in name}
    with tempfile.TemporaryDirectory() as output:
        command = ["-m", "gwm", "train", str(flow), output, "num_steps=60", "tracking.uri=none"]
        done = subprocess.run(
            [sys.executable, *command], env={**others, **setting}, check=True, capture_output=True
        )
    return float(json.loads(done.stdout)["seconds"]["total"])


def neighbour(folder: Path) -> None:
    """60 steps of `gwm train`, alone and beside one busy process, with gwm's short spin-waits and with libgomp's."""
    flow_dataset(folder, 16)
    seconds = {(name, is_busy): list[float]() for is_busy in (False, True) for name in SPIN_WAITS}
    for _ in range(3):
        for (name, is_busy), own in seconds.items():
            with busy_process() if is_busy else nullcontext():
                own.append(training_s(folder, SPIN_WAITS[name]))
    median = {case: statistics.median(own) for case, own in seconds.items()}
    for name in SPIN_WAITS:
        alone, beside = median[name, False], median[name, True]
        case, at_most = f"with the spin-waits of {name}", 2.0 if name == "gwm" else None
        details = rounded(alone_s=alone, beside_s=beside)
        report("neighbour", case, "times the time alone", beside / alone, at_most=at_most, **details)
    ratio = median["gwm", False] / median["libgomp", False]
    report("neighbour", "alone", "times the time with the spin-waits of libgomp", ratio, at_most=1.05)


if __name__ == "__main__":
    run_cases(bucket, steps, neighbour)
