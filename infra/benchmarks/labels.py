"""Pseudo-labels a second on the code path of a GPU, with one core and with two.

    python infra/benchmarks/labels.py FLOW

The networks, which a GPU would run, are replaced by stand-ins that take no time. Two processes that work apart show
what the machine's second core can give at all.
"""

import os
import subprocess
import sys
import time
from itertools import islice
from unittest import mock

import cv2
import numpy as np
import torch

from gwm.common.torch_setup import set_up_torch
from gwm.config import TrainConfig
from gwm.formats.flow_reader import open_flow_dataset
from gwm.formats.model import fresh_segmenter
from gwm.training.batches import BatchLoader, Share
from gwm.training.sample_cache import SampleCache, nameless_file
from gwm_model.learning.labeller import FrameLabel
from gwm_model.learning.training import TrainBatch

NUM_BATCHES, NUM_ROUNDS = 8, 3
CORES = (["0"], ["0,1"], ["0", "1"])
"""For each case, the cores of each of its processes."""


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
    label = FrameLabel(np.zeros(loader.mask_size, np.int8), np.zeros(loader.mask_size, np.bool_))
    stand_ins = {
        "device": torch.device("cuda"),
        "backbone_pass": lambda pictures: (torch.zeros(len(pictures), 3, *loader.input_size), []),
        "frame_ids": lambda size, _: (
            [*range(start, start + size)] if start < NUM_BATCHES * size else [0] * size
            for start in range(0, 2**40, size)
        ),
    }
    vars(loader).update(stand_ins)
    with (
        mock.patch("gwm.training.pseudo_labels.label_of_cues", return_value=label),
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
            [sys.executable, __file__, flow, own], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        for own in cores
    ]
    for run in runs:
        assert run.stdout and run.stdout.readline() == "ready\n"  # noqa: PT018
    for run in runs:
        print(file=run.stdin, flush=True)
    return sum(float(run.communicate()[0]) for run in runs)


if __name__ == "__main__":
    if sys.argv[2:]:
        os.sched_setaffinity(0, map(int, sys.argv[2].split(",")))
        print(frames_per_s(sys.argv[1]))
    else:
        rounds = [[summed_rate(sys.argv[1], *cores) for cores in CORES] for _ in range(NUM_ROUNDS)]
        for name, (one, two, apart) in (*enumerate(rounds, 1), ("median", np.median(rounds, 0).tolist())):
            ratios = f"({two / one:.2f} times); two processes {apart / one:.2f} times"
            print(f"{name}: one core {one:.2f}, two {two:.2f} {ratios}")
