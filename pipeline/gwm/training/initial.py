"""Builds the segmenter that training starts from: a fresh one, or a copy of `initial_model` with its options."""

import copy
from dataclasses import replace
from typing import Any

import torch

from gwm.common.errors import GwmError, as_gwm_error
from gwm.common.fingerprint import flatten
from gwm.config import TrainConfig
from gwm.formats.model import Model, fresh_segmenter
from gwm_model.config import SegmenterConfig
from gwm_model.networks.segmenter import Segmenter, reconfigured

MAY_DIFFER = ("height_px", "width_px", "backbone.frozen", "backbone.patch_stride_px")
"""Segmenter options that may differ from `initial_model`, as its weights' shapes and meaning do not depend on them."""


def initial_segmenter(config: TrainConfig, model: Model | None) -> Segmenter:
    """Returns the segmenter to start from. Raises GwmError if a given option does not fit the model's weights."""
    if model is None:
        with torch.random.fork_rng([]):
            torch.manual_seed(config.seed)
            return fresh_segmenter(config.segmenter)
    segmenter = copy.deepcopy(model.segmenter())
    found, wanted, usual = map(flatten, (segmenter.config, config.segmenter, SegmenterConfig()))
    given: dict[str, Any] = {
        key: wanted[key] for key in wanted if wanted[key] not in (found[key], usual[key])
    }
    given.pop("backbone.weights", None)
    if differing := [key for key in given if key not in MAY_DIFFER]:
        values = "; ".join(f"{key}: there {found[key]}, here {wanted[key]}" for key in differing)
        raise GwmError(
            f"initial_model={model.url} is a different network from the one that the options describe ({values}): "
            "leave these options out."
        )
    if not given:
        return segmenter
    of_backbone = {key.partition(".")[2]: given.pop(key) for key in [*given] if "." in key}
    with as_gwm_error(ValueError, f"initial_model={model.url} does not fit the options under segmenter"):
        backbone = replace(segmenter.config.backbone, **of_backbone)
        return reconfigured(segmenter, replace(segmenter.config, **given, backbone=backbone))
