"""The built-in model: a linear probe on the published DINOv2, trained on still images without labels.

`infra/scripts/weights` makes its file.
"""

from pathlib import Path

from safetensors import safe_open
from safetensors.torch import load_file, save

from gwm_model.networks.backbone import Backbone, weights_digest
from gwm_model.networks.heads import LinearProbe

PROBE_FILE = Path(__file__).with_name("general_probe.safetensors")


def general_probe(backbone: Backbone | None) -> LinearProbe | None:
    """Returns the built-in linear probe; None unless the backbone has the features to which it was fitted."""
    if backbone is None or next(backbone.parameters()).is_meta:
        return None
    with safe_open(PROBE_FILE, "pt") as file:
        if file.metadata() != _features_of(backbone):
            return None
    probe = LinearProbe(sum(backbone.channels))
    probe.load_state_dict(load_file(PROBE_FILE))
    return probe


def save_general_probe(backbone: Backbone, probe: LinearProbe) -> None:
    """Overwrites the file of the built-in model's linear probe with this probe."""
    PROBE_FILE.write_bytes(save(probe.state_dict(), _features_of(backbone)))


def _features_of(backbone: Backbone) -> dict[str, str]:
    config = backbone.config
    return {
        "features": f"{weights_digest(backbone)} {config.features} {list(config.blocks)} {config.patch_stride_px}"
    }
