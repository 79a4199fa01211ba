"""The training step for the fallback model, which is enough if per-camera networks segment all of the inputs."""

from collections.abc import Sequence
from typing import cast

import torch
from safetensors.torch import load

from gwm.adaptation.plan import LearningPlan
from gwm.adaptation.steps import Learned
from gwm.common.console import Progress
from gwm.engine.run import Run
from gwm.extras.recordings.algorithms.cameras.fallback_model import fit_head, num_steps
from gwm.formats import ownership
from gwm.formats.model import FALLBACK_MARK, Model, fresh_segmenter
from gwm.io import storage
from gwm_model.networks.residual_maskformer import ResidualMaskFormer
from gwm_model.provenance import UNRECORDED


def train_fallback_model(
    example_files: Sequence[str], _run: Run, plan: LearningPlan, _before: Learned
) -> Learned:
    """Fits a fresh head to the frames and masks in these files, and marks the model's folder as a fallback model's.

    With `example_files` bound, it is a step of `gwm adapt`.
    """
    with torch.random.fork_rng([]):
        torch.default_generator.manual_seed(0)
        segmenter = fresh_segmenter(plan.job.config.segmenter).eval()
    segmenter.trained_on = frozenset({UNRECORDED})  # the files do not identify their videos
    cameras = [load(storage.read_bytes(url)) for url in example_files]
    with Progress("fallback model", unit="steps", total=num_steps(len(cameras))) as progress:
        fit_head(cast("ResidualMaskFormer", segmenter.head), cameras, progress.advance)
    ownership.write_file(plan.job.output.url, FALLBACK_MARK, b"gwm adapt learns a better model.\n")
    return Learned(model=Model.of(segmenter, "", ""))
