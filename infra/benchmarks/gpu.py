"""The plain commands on a GPU and a real Ray, beside the script that a user of Ray Data would write.

    python infra/benchmarks/gpu.py [CASE ...] [--model MODEL]

It first runs the README's `gwm prepare` and `gwm train`, unless `--model` names such a model. Each case then runs until
its rate is steady; `flow` is that of `gwm prepare`, and has torchvision's RAFT beside it. With GWM_EARLIER, that
checkout's commands run too. Without a GPU, it gives the CPU time that is left when the network is free, and so the
cores that a GPU needs; objects are then timed only with `--model`.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import corpora
from common import CHECKOUTS, EARLIER, environment_of, measured, report, rounded
from corpora import Corpus
from steady_rate import Steady, steady_rate

from gwm.common.torch_setup import usable_gpus

PEER = Path(__file__).with_name("ray_data_way_on_gpu.py")
FLOW_PEER = Path(__file__).with_name("flow_on_gpu.py")
HOST_IMAGES = 32
"""The images of the chunk that is timed without a GPU."""


class Case(NamedTuple):
    corpus: Corpus
    is_trained: bool = False
    """Whether the trained model segments it, and not the built-in one."""
    has_objects: bool = False


CASES = {
    "photographs": Case(corpora.PHOTOGRAPHS),
    "full_hd": Case(corpora.FULL_HD),
    "phone": Case(corpora.PHONE),
    "tars": Case(corpora.TARS),
    "objects": Case(corpora.PHOTOGRAPHS, is_trained=True, has_objects=True),
    "frames": Case(corpora.FRAMES, is_trained=True),
    "full_hd_frames": Case(corpora.FULL_HD_FRAMES, is_trained=True),
}


def trained_model(work: Path, checkout: str | None = None) -> str:
    """Runs and times the README's first two commands."""
    folder = Path(tempfile.mkdtemp(dir=work))
    flow, model = folder / "flow", folder / "model"
    for words in (("prepare", corpora.VIDEOS, flow, "max_frames=160"), ("train", flow, model)):
        seconds, _ = measured("-m", "gwm", *words, checkout=checkout)
        report(
            "gpu",
            f"gwm {words[0]}, 160 frames",
            "seconds of the earlier gwm" if checkout else "seconds",
            seconds,
        )
    return str(model)


def inputs_of(corpus: Corpus, count: int, work: Path) -> Path:
    folder = work / corpus.write.__name__
    if not folder.exists():
        corpus.write(folder, count)
    return folder


def gwm_rate(
    case: Case, model: str, work: Path, checkout: str | None = None, options: Sequence[str] = ()
) -> Steady:
    """Measures `gwm segment` as it runs into a bucket, where it writes no file for each image."""
    inputs, output = inputs_of(case.corpus, case.corpus.num_images, work), Path(tempfile.mkdtemp(dir=work))
    words = [f"model={model}", "write_files=false", *options]
    if case.has_objects:
        words += ["write_objects=true", "tiles=1"]
    command = [sys.executable, "-P", "-m", "gwm", "segment", str(inputs), str(output), *words]
    return steady_rate(command, output / "shards", environment_of(checkout))


def peer_rate(case: Case, model: str, work: Path) -> Steady:
    inputs, output = inputs_of(case.corpus, case.corpus.num_images, work), Path(tempfile.mkdtemp(dir=work))
    command = [sys.executable, str(PEER), model, str(inputs), str(output), *map(str, case.corpus.size_px)]
    return steady_rate(command, output, os.environ)


def tell(name: str, who: str, steady: Steady) -> None:
    use: dict[str, Any] = rounded(
        gpu_percent=steady.gpu_percent, busy_cores=steady.busy_cores, first_result_s=steady.first_result_s
    )
    report("gpu", name, f"images a second, {who}", round(steady.rows_per_s), **use)


def on_gpu(name: str, case: Case, model: str, work: Path) -> None:
    ours = gwm_rate(case, model, work)
    tell(name, "gwm", ours)
    peer = peer_rate(case, model, work)
    tell(name, "the plain script", peer)
    report("gpu", name, "times the plain script", ours.rows_per_s / peer.rows_per_s, at_least=2)
    if EARLIER:
        tell(name, "the earlier gwm", gwm_rate(case, model, work, EARLIER))


def flow_on_gpu(work: Path) -> None:
    subprocess.run([sys.executable, FLOW_PEER], check=True)  # in a process of its own, which frees the GPU
    videos = inputs_of(corpora.FRAMES, corpora.FRAMES.num_images, work)
    for checkout in CHECKOUTS:
        output = Path(tempfile.mkdtemp(dir=work))
        command = [sys.executable, "-P", "-m", "gwm", "prepare", str(videos), str(output)]
        steady = steady_rate(command, output / "shards", environment_of(checkout))
        tell("flow", "the earlier gwm" if checkout else "gwm", steady)


def flow_without_gpu(work: Path) -> None:
    from host_time import flow_host_ms  # it imports torch

    tell_host_time("flow", flow_host_ms(corpora.VIDEOS / "hike.mp4", work / "flow"))


def without_gpu(name: str, case: Case, model: str, work: Path) -> None:
    from host_time import host_ms  # it imports torch

    inputs = inputs_of(case.corpus, HOST_IMAGES, work)
    by_stage = host_ms(
        inputs,
        work / f"masks-{name}",
        model=model,
        write_objects=case.has_objects,
        tiles=1,
        chunk_images=HOST_IMAGES,
    )
    tell_host_time(name, by_stage)


def tell_host_time(name: str, by_stage: dict[str, float]) -> None:
    details: dict[str, Any] = rounded(**by_stage)
    report("gpu", name, "CPU ms an image beside a free network", sum(by_stage.values()), **details)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    names = [*CASES, "flow"]
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"by default all: {', '.join(names)}")
    parser.add_argument("--model", help="a model of gwm train")
    given = parser.parse_args()
    if unknown := [name for name in given.cases if name not in names]:
        parser.error(f"there is no case {unknown[0]}")
    names = given.cases or names
    cases = {name: CASES[name] for name in names if name in CASES}
    with tempfile.TemporaryDirectory() as folder:
        work, model = Path(folder), given.model
        if usable_gpus() and not model and any(case.is_trained for case in cases.values()):
            model = trained_model(work)
            if EARLIER:
                trained_model(work, EARLIER)
        if "flow" in names:
            (flow_on_gpu if usable_gpus() else flow_without_gpu)(work)
        measure = on_gpu if usable_gpus() else without_gpu
        for name, case in cases.items():
            if model or not case.has_objects:
                measure(name, case, model if model and case.is_trained else "builtin", work)


if __name__ == "__main__":
    main()
