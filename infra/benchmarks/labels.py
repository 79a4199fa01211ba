"""Pseudo-labels a second on the code path of a GPU, with one core and with two; or the CPU time of a whole label.

    python infra/benchmarks/labels.py FLOW
    python infra/benchmarks/labels.py FLOW --against CHECKOUT

In the first form, the networks, which a GPU would run, are replaced by stand-ins that take no time. Two processes that
work apart show what the machine's second core can give at all.

The second form labels all frames in one thread, with this version of gwm and with another one. It
counts the background, the cues and the labeller.
"""

import argparse
import os
import subprocess
import sys
import time
from itertools import islice
from pathlib import Path
from unittest import mock

import cv2
import numpy as np
import torch

from gwm.common.torch_setup import set_up_torch
from gwm.config import TrainConfig
from gwm.formats.flow_reader import FrameReader, open_flow_dataset
from gwm.formats.model import fresh_segmenter
from gwm.training.batches import BatchLoader, Share, without_bars
from gwm.training.device_frames import KeptFrames
from gwm.training.pseudo_labels import FrameToLabel, PseudoLabels
from gwm.training.sample_cache import SampleCache, nameless_file
from gwm_model.learning.labeller import NO_OPINION, FrameLabel
from gwm_model.learning.training import TrainBatch

NUM_BATCHES, NUM_ROUNDS = 8, 3
CORES = (["0"], ["0,1"], ["0", "1"])
"""For each case, the cores of each of its processes."""
MASK_SIZE = 72, 128


def cpu_ms(flow: str) -> float:
    """The CPU time of one pseudo-label, in milliseconds."""
    set_up_torch(1)
    cv2.setNumThreads(1)
    reader, config = FrameReader(open_flow_dataset(flow)), TrainConfig(flow=flow, output="unused")
    labels, seconds = PseudoLabels(reader, MASK_SIZE, torch.device("cpu")), []
    prior = np.full(MASK_SIZE, NO_OPINION, np.float32)
    for frame_id in range(reader.flow.num_frames):
        if (frame := reader.read(frame_id)).has_flow.any():
            given, began = without_bars(frame, config), time.process_time()
            labels.labels([FrameToLabel(frame_id, *given)], prior[None])
            seconds.append(time.process_time() - began)
    return 1000 * float(np.mean(seconds))


def cpu_ms_of(checkout: Path, flow: str) -> float:
    """`cpu_ms` with the version of gwm in that folder."""
    paths = os.pathsep.join(map(str, (checkout, checkout / "pipeline")))
    command = [sys.executable, __file__, flow, "--cpu"]
    return float(subprocess.check_output(command, env=os.environ | {"PYTHONPATH": paths}))


def frames_per_s(flow: str) -> float:
    """The rate at which a loader gives labelled frames that it has not seen before."""
    set_up_torch(1)  # as a training worker does
    cv2.setNumThreads(1)
    config = TrainConfig(flow=flow, output="unused", num_steps=NUM_BATCHES)
    loader = BatchLoader(
        open_flow_dataset(flow),
        fresh_segmenter(config.segmenter),
        SampleCache(nameless_file(None), 0),
        config,
    )
    mask_size = loader.shapes.usual_mask
    label = FrameLabel(np.zeros(mask_size, np.int8), np.zeros(mask_size, np.bool_))
    stand_ins = {
        "device": torch.device("cuda"),
        "backbone_pass": lambda _, sizes: [(range(len(sizes)), torch.zeros(len(sizes), 3, *sizes[0]), [])],
        "frame_ids": lambda size, _: (
            [*range(start, start + size)] if start < NUM_BATCHES * size else [0] * size
            for start in range(0, 2**40, size)
        ),
    }
    vars(loader).update(stand_ins)
    with (
        mock.patch("gwm.training.pseudo_labels.labels_of_cues", lambda cues, *_: [label] * len(cues)),
        mock.patch("gwm.training.batches.KeptFrames", return_value=KeptFrames(torch.device("cpu"))),
        mock.patch.object(TrainBatch, "to", lambda batch, _: batch),
    ):
        print("ready", flush=True)
        sys.stdin.readline()
        began = time.perf_counter()
        num_frames = sum(
            len(each.images) for each in islice(loader.batches(config.batch_size, 0, Share()), NUM_BATCHES)
        )
        return num_frames / (time.perf_counter() - began)


def summed_rate(flow: str, *cores: str) -> float:
    """The sum over processes that run at once, each on these cores."""
    runs = [
        subprocess.Popen(
            [sys.executable, __file__, flow, "--cores", own],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        for own in cores
    ]
    for run in runs:
        assert run.stdout and run.stdout.readline() == "ready\n"  # noqa: PT018
    for run in runs:
        print(file=run.stdin, flush=True)
    return sum(float(run.communicate()[0]) for run in runs)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("flow")
    parser.add_argument("--against", type=Path, help="a checkout of another version that has gwm/formats/")
    parser.add_argument("--cpu", action="store_true", help="print only this version's milliseconds")
    parser.add_argument("--cores", help="print only the rate on these cores")
    given = parser.parse_args()
    if given.cpu:
        print(cpu_ms(given.flow))
    elif given.against:
        own, other = cpu_ms(given.flow), cpu_ms_of(given.against, given.flow)
        print(f"{own:.0f} ms a label, against {other:.0f} ms: {own / other:.2f} times")
    elif given.cores:
        os.sched_setaffinity(0, map(int, given.cores.split(",")))
        print(frames_per_s(given.flow))
    else:
        rounds = [[summed_rate(given.flow, *cores) for cores in CORES] for _ in range(NUM_ROUNDS)]
        for name, (one, two, apart) in (*enumerate(rounds, 1), ("median", np.median(rounds, 0).tolist())):
            ratios = f"({two / one:.2f} times); two processes {apart / one:.2f} times"
            print(f"{name}: one core {one:.2f}, two {two:.2f} {ratios}")
