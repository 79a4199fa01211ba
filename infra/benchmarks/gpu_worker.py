"""The CPU time of `gwm segment` beside a GPU: in the GPU's worker, and in the stages before and after it.

    python infra/benchmarks/gpu_worker.py [costs] [objects] [passes]

It needs no GPU. The worker's stage runs on one CPU thread, from a pickled chunk to a pickled chunk, and the time inside
the network and other calls of torch is left out: on a GPU those only launch kernels. `network_python_ms` is the Python
between the network's calls, which remains too; it is an upper bound, as it includes the cost of timing each call.
"""

import pickle
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import cv2
import psutil
import torch
from common import DATA, davis_frames, mosaics, report, rounded, run_cases
from torch.overrides import TorchFunctionMode

import gwm
from gwm.commands.segment_plan import plan_segment
from gwm.common.placement import SegmentPlacement, StagePlacement
from gwm.config import SegmentConfig
from gwm.formats.input_index import Manifest
from gwm.masks.job import stages_of
from gwm.media.images import read_image
from gwm.resume.to_do import JobInputs
from gwm_model import Segmenter
from gwm_model.config import RefineConfig, SegmenterConfig
from gwm_model.detector.tiles import FeatureExtractor
from gwm_model.detector.training import new_head
from gwm_model.postprocessing.decoder import MaskRefiner


class TimeInTorch(TorchFunctionMode):
    """Adds up the calls of torch and their CPU time."""

    spent_s, network_python_s, num_calls = 0.0, 0.0, 0

    def around(self, forward: Callable[..., object]) -> Callable[..., object]:
        """Wraps the network, to add up its time outside of torch."""

        def timed(*args: object, **kwargs: object) -> object:
            began = time.thread_time() - self.spent_s
            result = forward(*args, **kwargs)
            self.network_python_s += time.thread_time() - self.spent_s - began
            return result

        return timed

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        began = time.thread_time()
        result = func(*args, **(kwargs or {}))
        self.spent_s += time.thread_time() - began
        self.num_calls += 1
        return result


def cpu_seconds() -> float:
    """The CPU time of this process, and of those that decode for it."""
    return time.process_time() + sum(sum(each.cpu_times()[:2]) for each in psutil.Process().children())


def measure(
    case: str, images: Path, output: Path, method: Any, model: str = "builtin", tiles: int = 1
) -> None:
    """Prints the row of the first chunk of these images."""
    config = SegmentConfig(
        images=str(images),
        model=model,
        write_objects=model != "builtin",
        tiles=tiles,
        output=str(output),
        batch_size=64,
        precision="float32",
        refine=RefineConfig(method=method),
    )
    inputs = JobInputs(config)
    job = plan_segment(config, inputs).job.begin(inputs.root)
    on_gpu = replace(job.config, placement=SegmentPlacement(segment_images=StagePlacement(num_gpus=1)))
    plan, load, network, refine, _ = stages_of(replace(job, config=on_gpu))
    network.load("cpu", 1)
    (chunk, *_), *_ = (run for some in inputs.to_do(job.output, Manifest([])) for run in plan(some))
    next(load(replace(chunk)))  # starts the decoding process
    began = cpu_seconds()
    arrived = pickle.dumps(next(load(chunk)), protocol=5)
    load_s = cpu_seconds() - began
    next(network(pickle.loads(arrived)))  # a worker's first chunk also pays for mapping its memory
    began = time.thread_time()
    with (
        TimeInTorch() as in_torch,
        mock.patch.object(Segmenter, "forward_scales", in_torch.around(Segmenter.forward_scales)),
        mock.patch.object(FeatureExtractor, "__call__", in_torch.around(FeatureExtractor.__call__)),
    ):
        sent = pickle.dumps(next(network(pickle.loads(arrived))), protocol=5)
    between = time.thread_time()
    count = len(chunk.files)
    if not config.write_objects:
        next(refine(pickle.loads(sent)))
        after_ms = 1000 * (time.thread_time() - between) / count
        report("gpu_worker", case, "CPU ms an image after the network", after_ms, at_most=10)
    details = rounded(
        load_ms=1000 * load_s / count,
        network_python_ms=1000 * in_torch.network_python_s / count,
        torch_calls=in_torch.num_calls / count,
        kb_in=len(arrived) / 1000 / count,
        kb_out=len(sent) / 1000 / count,
    )
    remaining_ms = 1000 * (between - began - in_torch.spent_s - in_torch.network_python_s) / count
    report(
        "gpu_worker",
        case,
        "CPU ms an image outside the network",
        remaining_ms,
        at_most=5 * tiles**2,
        **details,
    )


def costs(folder: Path) -> None:
    """Prints rows for JPEGs of two sizes, and for the worst case: a video whose crops have many shapes."""
    cv2.setNumThreads(1)
    small, large = mosaics(folder / "854", 64, (854, 480)), mosaics(folder / "1920", 64, (1920, 1080))
    measure("Full HD, decoder", large, folder / "large", "decoder")
    for method in ("decoder", "guided_filter"):
        measure(f"854 px, {method}", small, folder / f"a-{method}", method)
        measure(f"frames, {method}", davis_frames("parkour")[0].parent, folder / f"b-{method}", method)


def objects(folder: Path) -> None:
    """Prints rows for an instance head, with and without tiles. crowds.py times the work after it."""
    cv2.setNumThreads(1)
    segmenter = Segmenter(SegmenterConfig(architecture="residual"))
    assert segmenter.residual_head is not None
    segmenter.residual_head.add_probe()
    segmenter.instance_head = new_head(segmenter.residual_head.channels, 0)
    segmenter.save_pretrained(model := folder / "model")
    for tiles, count in ((1, 64), (2, 16), (8, 2)):
        images = mosaics(folder / f"images-{tiles}", count, (1920, 1080))
        measure(f"Full HD, objects, tiles={tiles}", images, folder / str(tiles), "decoder", str(model), tiles)


def passes(_: Path) -> None:
    """Counts the passes of the network and of the mask refiner for a chunk of 256 photographs, in batches of 64."""
    finder = gwm.load("builtin", precision="float32", batch_size=64).object_finder
    assert isinstance(finder, gwm.ObjectFinder)
    images = [read_image(str(path)) for path in sorted((DATA / "ECSSD/corpus").iterdir())[:256]]
    with (
        mock.patch.object(
            finder.segmenter, "forward_scales", wraps=finder.segmenter.forward_scales
        ) as network,
        mock.patch.object(MaskRefiner, "logits", autospec=True, side_effect=MaskRefiner.logits) as refiner,
        TimeInTorch() as in_torch,
    ):
        torch.set_num_threads(1)
        finder.predict([*map(finder.downscaler, images)])
    details: dict[str, Any] = {
        "refiner": refiner.call_count,
        "torch_calls_an_image": round(in_torch.num_calls / len(images)),
    }
    report(
        "gpu_worker", "256 photographs", "passes of the network", network.call_count, at_most=12, **details
    )


if __name__ == "__main__":
    run_cases(costs, objects, passes)
