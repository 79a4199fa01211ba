"""The built-in general model: a linear probe on the published DINOv2, learned from photographs without labels.

`infra/scripts/general-model` makes its file.
"""

from pathlib import Path

from safetensors import safe_open
from safetensors.torch import load_file, save

from gwm_model.config import BACKBONE_VARIABLE, SegmenterConfig
from gwm_model.networks.backbone import Backbone, weights_digest
from gwm_model.networks.heads import LinearProbe
from gwm_model.networks.segmenter import Segmenter

PROBE_FILE = Path(__file__).with_name("general_probe.safetensors")


def general_probe(backbone: Backbone | None) -> LinearProbe | None:
    """The built-in linear probe; None unless the backbone has the features to which it was fitted."""
    with safe_open(PROBE_FILE, "pt") as file:
        if backbone is None or file.metadata() != _features_of(backbone):
            return None
    probe = LinearProbe(sum(backbone.channels))
    probe.load_state_dict(load_file(PROBE_FILE))
    return probe


def general_segmenter() -> Segmenter:
    """The built-in model, for which DINOv2 is downloaded; ValueError if that fails or other weights are named."""
    segmenter = Segmenter(SegmenterConfig(architecture="linear"))
    probe = general_probe(segmenter.backbone)
    if probe is None:
        raise ValueError(
            f"The built-in model needs the published DINOv2, and {BACKBONE_VARIABLE} names other weights: unset it, or "
            "give a model."
        )
    segmenter.head = probe
    return segmenter.eval()


def save_general_probe(segmenter: Segmenter) -> None:
    """Replaces the built-in probe by that of a model which has learned from photographs alone."""
    if segmenter.backbone is None or not isinstance(segmenter.head, LinearProbe):
        raise ValueError("The general model is learned from photographs alone.")
    PROBE_FILE.write_bytes(save(segmenter.head.state_dict(), _features_of(segmenter.backbone)))


def _features_of(backbone: Backbone) -> dict[str, str]:
    config = backbone.config
    return {
        "features": f"{weights_digest(backbone)} {config.features} {list(config.blocks)} {config.patch_stride_px}"
    }
