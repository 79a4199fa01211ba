"""Carries the built-in model over to another frozen backbone, so that the default head can start from it there too.

The built-in model is a linear probe on the features of the default backbone. A ridge regression finds the probe on the
other features that gives the same logits in the training frames. The head and the pseudo-labels then use that probe.
"""

from collections.abc import Callable
from typing import cast

import torch
from torch import Tensor
from torch.nn import functional as F

from gwm.common.errors import GwmError
from gwm.config import TrainConfig
from gwm.formats.flow_reader import FlowDataset, FrameReader
from gwm.formats.model import builtin_segmenter
from gwm.training.backbone_pass import BackbonePass
from gwm.training.log import Event
from gwm.training.shapes import content_to_keep
from gwm_model.images import Image, anchor_positions
from gwm_model.learning.ridge import moments_of, solve_ridge
from gwm_model.networks.general import general_probe
from gwm_model.networks.heads import LinearProbe, joined
from gwm_model.networks.segmenter import Segmenter

NUM_FRAMES = 64
"""The probe is fitted to so many evenly spaced frames."""
RIDGE = 0.01
"""Chosen with DINOv2-base on fish. From 0.1 on, the logits of objects shrink below zero."""


def builtin_beside(segmenter: Segmenter) -> Segmenter | None:
    """Returns the built-in model if a segmenter has the default head on other features, and else None."""
    if segmenter.residual_head is None or general_probe(segmenter.backbone) is not None:
        return None
    try:
        return builtin_segmenter()
    except GwmError as error:
        raise GwmError(
            f"{error} The default head learns from the built-in model with any backbone, and "
            "segmenter.architecture=maskformer does without it."
        ) from error


def fit_prior(
    segmenter: Segmenter,
    builtin: Segmenter,
    flow: FlowDataset,
    config: TrainConfig,
    tell: Callable[[Event], None],
) -> None:
    """Fits the `prior` of a new default head to the built-in model's logits. Both networks are on one device."""
    reader = FrameReader(flow)
    own_pass, builtin_pass = BackbonePass(segmenter, config), BackbonePass(builtin, config)
    ids = anchor_positions(flow.num_frames, NUM_FRAMES)
    moments = torch.zeros((), dtype=torch.float64)
    for done, frame_id in enumerate(ids, 1):
        image, _ = reader.read_image(frame_id)
        picture = content_to_keep(image, config.objective).crop(image)
        features = _features(own_pass, picture)
        with torch.no_grad():
            logits = cast("LinearProbe", builtin.head).linear(_features(builtin_pass, picture))
        target = F.interpolate(logits, features.shape[2:], mode="bicubic")[0].flatten(1)
        weights = target.sigmoid()  # or the many patches of background would decide the fit
        moments = moments + moments_of(features[0].flatten(1), target, weights).cpu()
        tell({"carried": done, "total": len(ids)})

    slope, bias = solve_ridge(moments, RIDGE)
    prior = cast("LinearProbe", segmenter.general_probe())
    prior.linear.load_state_dict({"weight": slope.view(1, -1, 1, 1), "bias": bias.view(1)})


def _features(backbone_pass: BackbonePass, picture: Image) -> Tensor:
    """Returns a picture's joined feature maps as a batch of one."""
    size = backbone_pass.segmenter.inputs().for_image(*picture.shape[:2])
    (passed,) = backbone_pass([picture], [size])
    return joined(passed.maps).float()
