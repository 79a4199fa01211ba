"""Builds the segmenter that training starts from: a fresh one, or a copy of `initial_model` with its options."""

import copy
from dataclasses import replace
from typing import Any

import torch

from gwm.common.errors import GwmError, as_gwm_error
from gwm.common.fingerprint import flatten
from gwm.config import MAY_DIFFER, TrainConfig
from gwm.formats.model import Model, fresh_segmenter
from gwm_model.config import SegmenterConfig
from gwm_model.networks.residual_maskformer import ResidualMaskFormer
from gwm_model.networks.segmenter import Segmenter, reconfigured
from gwm_model.networks.two_region_head import TwoRegionHead


def initial_segmenter(config: TrainConfig, model: Model | None) -> Segmenter:
    """Returns the segmenter to start from. Raises GwmError if a given option does not fit the model's weights."""
    if model is None:
        with torch.random.fork_rng([]):
            torch.manual_seed(config.seed)
            return fresh_segmenter(config.segmenter)
    segmenter = copy.deepcopy(model.segmenter())
    if isinstance(segmenter.head, TwoRegionHead):
        _replace_head(segmenter, segmenter.head, config.seed)
    changes = _changed_options(config.segmenter, segmenter.config, model.segmenter().config)
    changes |= {key: flatten(config.segmenter)[key] for key in config.given_defaults}
    _check_changes(changes, segmenter.config, model.url)
    if not changes:
        return segmenter
    with as_gwm_error(ValueError, f"initial_model={model.url} does not fit the options under segmenter"):
        return reconfigured(segmenter, _with_changes(segmenter.config, changes))


def _replace_head(segmenter: Segmenter, stored: TwoRegionHead, seed: int) -> None:
    """Gives a segmenter a new default head in place of one that cannot be trained. It keeps that one's linear probe."""
    sizes = SegmenterConfig(architecture="residual").head_sizes()
    with torch.random.fork_rng([]):
        torch.manual_seed(seed)
        head = ResidualMaskFormer(stored.channels, sizes, stored.prior)
    head.probe = stored.probe
    segmenter.head = head
    segmenter.config = segmenter.config.with_sizes(sizes)


def _changed_options(requested: SegmenterConfig, *unchanged: SegmenterConfig) -> dict[str, Any]:
    """Returns the requested options that differ from the `unchanged` configs and the defaults, by dotted name.

    A default value changes nothing, so that nobody has to repeat the model's options: see `given_defaults`.
    """
    known = [flatten(config) for config in (*unchanged, SegmenterConfig())]
    changes = {
        key: value
        for key, value in flatten(requested).items()
        if value != "auto" and all(value != options[key] for options in known)
    }
    changes.pop("backbone.weights", None)  # the model brings its weights
    return changes


def _check_changes(changes: dict[str, Any], stored: SegmenterConfig, model_url: str) -> None:
    """Raises GwmError if an option is changed on which the model's weights depend."""
    conflicts = [key for key in changes if key not in MAY_DIFFER]
    if not conflicts:
        return
    stored_options = flatten(stored)
    values = "; ".join(f"{key}: there {stored_options[key]}, here {changes[key]}" for key in conflicts)
    raise GwmError(
        f"initial_model={model_url} is a different network from the one that the options describe ({values}): "
        "leave these options out."
    )


def _with_changes(config: SegmenterConfig, changes: dict[str, Any]) -> SegmenterConfig:
    """Returns a config with new values for options of the segmenter and of its backbone."""
    segmenter_changes = {}
    backbone_changes = {}
    for key, value in changes.items():
        if key.startswith("backbone."):
            backbone_changes[key.removeprefix("backbone.")] = value
        else:
            segmenter_changes[key] = value
    return replace(config, **segmenter_changes, backbone=replace(config.backbone, **backbone_changes))
