"""Training: the time outside forward, backward and optimiser, what keeping the frozen features saves, and what a bucket
is asked for.

The batches come from flow shards through the loader and the cache of `gwm train`; the network is the default one.
"""

import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import patch

import torch
from common import davis_frames, read_frames, report, rounded, side_by_side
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


def smooth_flow(frames: int) -> Flow:
    """A random field [T, 2, H, W] in px: only its size matters here."""
    coarse = torch.randn(frames, 2, 6, 10) * 5
    flow: Flow = torch.nn.functional.interpolate(coarse, (HEIGHT_PX, WIDTH_PX), mode="bicubic").numpy()
    return flow


def read_from_bucket(flow: FlowDataset) -> None:
    """Reads frames as training does, where each request for a part of a file takes 30 ms."""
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


def main() -> None:
    """Prints a row for each target."""
    torch.manual_seed(0)
    set_up_torch(torch.get_num_threads())  # as training does
    torch.set_flush_denormal(True)
    weights = "pretrained"
    config = SegmenterConfig(num_masks=2, hidden_channels=64, backbone=BackboneConfig(weights=weights))
    module = SegmenterLoss(build_segmenter(config), ObjectiveConfig())
    optimizer = make_optimizer(module, OptimizerConfig())

    def step(batch: TrainBatch) -> None:
        train_step(module, optimizer, batch, learning_rate=1e-4, max_gradient_norm=1.0)

    with tempfile.TemporaryDirectory() as temporary:
        frames = read_frames(davis_frames("blackswan", FRAMES), HEIGHT_PX, WIDTH_PX)
        write_flow_dataset(
            Path(temporary) / "flow", [(frames, {gap: smooth_flow(FRAMES) for gap in (1, -1)})]
        )
        flow = open_flow_dataset(str(Path(temporary) / "flow"))
        read_from_bucket(flow)
        cache = SampleCache(nameless_file(temporary), 2**30)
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


if __name__ == "__main__":
    main()
