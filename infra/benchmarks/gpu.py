"""A GPU's speed: a training step, the network of `gwm segment` and one of its workers, and optical flow.

The networks are the default ones. Their weights and the images are random, because speed does not depend on them, and
nothing is downloaded. The pipeline needs the packages of `gwm`, but no Ray; the rest needs those of `gwm_model` alone.
`--try-on-cpu` runs the same with a few small inputs, to see whether it works; its numbers mean nothing.
"""

import argparse
import os
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
from common import report, side_by_side

from gwm_model import save_segmenter
from gwm_model.config import BackboneConfig, ObjectiveConfig, OptimizerConfig, SegmenterConfig
from gwm_model.learning.cuda_graphs import GraphedBackpropagation
from gwm_model.learning.pseudo_labels import NO_LABEL, SURE
from gwm_model.learning.training import (
    Backpropagation,
    SegmenterLoss,
    TrainBatch,
    backpropagate,
    make_optimizer,
    train_step,
)
from gwm_model.networks.precision import autocast
from gwm_model.networks.segmenter import Segmenter

FRAMES, BATCH, ROUNDS, CHUNKS = 24, 64, 20, 48
"""Frames of the clip for flow, images of a batch and of a chunk, repetitions, chunks that pass the pipeline."""
GAPS = (1, -1, 2, -2)


def default_segmenter() -> Segmenter:
    """The default backbone and head with random weights, for which `architecture=auto` would take MaskFormer."""
    return Segmenter(SegmenterConfig(architecture="residual", backbone=BackboneConfig(weights="none")))


def training_steps(device: str, tell: Callable[..., None], rounds: int) -> None:
    """A step of 8 frames whose features are known; half of them have the pseudo-labels of a fixed camera."""
    module = SegmenterLoss(default_segmenter(), ObjectiveConfig())
    module.to(device).train()
    optimizer = make_optimizer(module, OptimizerConfig())
    images = torch.rand(8, 3, *module.segmenter.input_size(), device=device)
    with torch.no_grad():
        features = module.segmenter.features(images)
        size = module.segmenter.logits(features, images).shape[2:]
    coarse = 5 * torch.randn(16, 2, 6, 10, device=device)
    flow = torch.nn.functional.interpolate(coarse, size, mode="bicubic").view(8, 2, 2, *size)
    labels = SURE * (flow[:, 0, 0] > 5).float()
    labels[::2] = NO_LABEL
    batch = TrainBatch(images, features, flow, pseudo_labels=labels)

    def step(backward: Backpropagation) -> None:
        train_step(module, optimizer, batch, learning_rate=1e-4, max_gradient_norm=1.0, backward=backward)

    compared = side_by_side(
        partial(step, backpropagate), partial(step, GraphedBackpropagation()), rounds=rounds, warmup=3
    )
    case = "a training step of 8 frames"
    graphed = "ms, as in gwm train: a CUDA graph, unless it said otherwise"
    tell(case, graphed, 1000 * compared.ours_s, at_most=7)
    tell(case, "ms, launched kernel by kernel", 1000 * compared.reference_s)


def network(device: str, tell: Callable[..., None], rounds: int, batch: int) -> None:
    """The segmenter alone, on images that are on the device."""
    segmenter = default_segmenter().to(device).eval()
    images = torch.randint(0, 256, (batch, 3, *segmenter.input_size()), dtype=torch.uint8, device=device)

    @torch.inference_mode()
    def segment(precision: Any) -> None:
        with autocast(images.device, precision):
            logits, _ = segmenter.segment(images)
        float(logits.sum())  # waits for the GPU

    compared = side_by_side(partial(segment, "float32"), partial(segment, "bfloat16"), rounds=rounds)
    case = f"the network of gwm segment, {batch} images at once"
    tell(case, "images a second, bfloat16", batch / compared.ours_s, at_least=3000)
    tell(case, "images a second, float32", batch / compared.reference_s)


def optical_flow(device: str, tell: Callable[..., None], rounds: int, num_frames: int) -> None:
    """Both RAFT networks on a clip, with 12 iterations, in the precision that suits the device."""
    from torchvision.models import get_model

    from gwm_model.flow.estimator import FlowEstimator
    from gwm_model.flow.raft import Raft

    frames = torch.randint(0, 256, (num_frames, 3, 240, 432), dtype=torch.uint8)

    def estimator(name: str) -> Callable[[], object]:
        raft = Raft(get_model(name, weights=None), iterations=12, device=device, pairs_per_batch=BATCH)
        return partial(FlowEstimator(raft), frames, GAPS)  # its results come to the CPU

    compared = side_by_side(estimator("raft_small"), estimator("raft_large"), rounds=rounds)
    pairs = sum(max(0, num_frames - abs(gap)) for gap in GAPS)
    for name, seconds in (("raft_small", compared.reference_s), ("raft_large", compared.ours_s)):
        tell(f"flow by {name}, 240 x 432", "pairs of frames a second", pairs / seconds, at_least=1000)


def pipeline(device: str, tell: Callable[..., None], num_chunks: int, batch: int) -> None:
    """One GPU worker of `gwm segment`; processes of joblib's read in the place of Ray's workers."""
    from joblib import Parallel, delayed

    from gwm.commands.segment_plan import plan_segment
    from gwm.config import SegmentConfig
    from gwm.extras.demo.scenes import render_scene
    from gwm.formats.input_index import Manifest
    from gwm.masks.job import stages_of
    from gwm.media.pictures import encode_jpeg
    from gwm.resume.to_do import JobInputs

    cores = os.cpu_count() or 1
    num_threads = 1  # as gwm gives a worker with a GPU
    num_readers = max(1, cores - num_threads)
    with tempfile.TemporaryDirectory() as temporary:
        folder, model, output = (Path(temporary) / name for name in ("images", "model", "masks"))
        folder.mkdir()
        pictures = [
            encode_jpeg(frame) for frame in render_scene(0, num_frames=4, height_px=480, width_px=854).frames
        ]
        for number in range(num_chunks * batch):
            (folder / f"{number:05d}-image.jpg").write_bytes(pictures[number % len(pictures)])
        save_segmenter(default_segmenter(), model)
        config = SegmentConfig(images=str(folder), model=str(model), output=str(output), chunk_images=batch)
        inputs = JobInputs(config)
        job = plan_segment(config, inputs).job.begin(inputs.root)
        plan, load, segment, *_ = stages_of(job)
        segment.load(device, num_threads)
        chunks = [
            chunk for some in inputs.to_do(job.output, Manifest([])) for run in plan(some) for chunk in run
        ]
        loaded = delayed(lambda chunk: next(iter(load(chunk))))
        with Parallel(num_readers, return_as="generator") as readers:
            for chunk in readers(map(loaded, chunks[:num_readers])):  # every process has started
                list(segment(chunk))
            began, images = time.perf_counter(), 0
            for chunk in readers(map(loaded, chunks)):
                images += sum(len(made.chunk.names) for made in segment(chunk))
            seconds = time.perf_counter() - began
    assert images == num_chunks * batch
    case = f"gwm segment, {images} JPEG files of 480 x 854, {cores} cores"
    tell(case, "images a second that one GPU worker passes", images / seconds, at_least=200)


def main() -> None:
    """Prints a row for each speed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--try-on-cpu", action="store_true")
    is_trial = parser.parse_args().try_on_cpu
    if not is_trial and not torch.cuda.is_available():
        raise SystemExit("torch finds no GPU here, and this measures one.")
    torch.manual_seed(0)
    device = "cpu" if is_trial else "cuda"
    machine = f"{'a trial on a CPU' if is_trial else torch.cuda.get_device_name()}, torch {torch.__version__}"
    tell = partial(report, "gpu", machine=machine)
    training_steps(device, tell, rounds=1 if is_trial else ROUNDS)
    network(device, tell, rounds=1 if is_trial else ROUNDS, batch=2 if is_trial else BATCH)
    optical_flow(device, tell, rounds=1 if is_trial else 5, num_frames=2 if is_trial else FRAMES)
    pipeline(device, tell, num_chunks=2 if is_trial else CHUNKS, batch=2 if is_trial else BATCH)


if __name__ == "__main__":
    main()
