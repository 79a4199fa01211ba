"""Optical flow by networks newer than RAFT, whose code and weights come from the package ptlflow."""

import logging
import warnings
from contextlib import redirect_stdout
from pickle import UnpicklingError
from typing import Any

import torch
from jaxtyping import Float, UInt8
from torch import Tensor
from torch.nn import functional as F

from gwm_model.config import NewerEstimator, Precision
from gwm_model.errors import first_line
from gwm_model.flow.batched import BatchedFlow
from gwm_model.flow.raft import MIN_SIDE_PX
from gwm_model.flow.raft_weights import weights_sha256
from gwm_model.networks.precision import autocast
from gwm_model.networks.weights import limited_silence

PRETRAINED: dict[NewerEstimator, str] = {
    "neuflow2": "mixed",
    "rpknet": "sintel",
    "sea_raft_s": "sintel",
    "dpflow": "sintel",
    "waft_dav2_a2": "zero_shot",
}
"""The published weights of each network that were trained on the most diverse scenes."""


class NewerFlow(BatchedFlow):
    """Estimates flow with a network of ptlflow."""

    def __init__(
        self,
        name: NewerEstimator,
        weights: str,
        *,
        device: str = "cpu",
        precision: Precision = "auto",
        pairs_per_batch: int = 8,
    ):
        super().__init__(load_network(name, weights), device, precision, pairs_per_batch)
        self.weights_sha256: str | None = weights_sha256(self.network)

    @torch.no_grad()
    def _flow(self, images: UInt8[Tensor, "P 2 3 H W"]) -> Float[Tensor, "P 2 H W"]:
        height, width = images.shape[-2:]
        blue_first = images.to(self.device).flip(2) / 255.0
        margin = (0, max(0, MIN_SIDE_PX - width), 0, max(0, MIN_SIDE_PX - height), 0, 0)
        with autocast(self.device, self.precision):
            flows: Tensor = self.network({"images": F.pad(blue_first, margin, mode="replicate")})["flows"]
        return flows[:, 0, :, :height, :width].float()


def load_network(name: NewerEstimator, weights: str | None) -> Any:
    """Loads a ptlflow network with its published weights (`pretrained`), a checkpoint, or random weights (None).

    Raises ValueError if the weights cannot be read or do not fit.
    """
    if name not in PRETRAINED:
        raise ValueError(f"there is no flow estimator {name}")
    checkpoint = PRETRAINED[name] if weights == "pretrained" else weights
    ptlflow = _silent_ptlflow()
    try:
        with limited_silence(), warnings.catch_warnings(action="ignore"):  # of old names that it calls
            return ptlflow.get_model(name, ckpt_path=checkpoint)
    except (ValueError, KeyError, TypeError, RuntimeError, UnpicklingError) as error:
        raise ValueError(f"{weights} is no checkpoint of {name} for ptlflow: {first_line(error)}") from error
    except OSError as error:
        url = ptlflow.get_model_reference(name).pretrained_checkpoints.get(checkpoint, checkpoint)
        raise ValueError(
            f"the weights of {name} cannot be downloaded ({first_line(error)}): fetch {url} where there is a "
            "network, and name the file in estimate_flow.weights"
        ) from error


def _silent_ptlflow() -> Any:
    """Imports and returns ptlflow, suppressing its messages about what each of its fifty networks lacks."""
    logging.disable()
    try:
        with warnings.catch_warnings(action="ignore"), redirect_stdout(None):
            import ptlflow
            from loguru import logger
    finally:
        logging.disable(logging.NOTSET)
    logger.disable("ptlflow")
    return ptlflow
