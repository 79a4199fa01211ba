"""Names an export's model, pretrained weights and thresholds, under the same keys in all formats with metadata."""

import posixpath

from gwm.common.console import printable
from gwm.config import ExportConfig
from gwm.extras.export.shards import mask_dataset
from gwm.tracking.registered_model import COPIES
from gwm_model.provenance import RestsOn, in_one_line

NAME_KEY = "gwm_model"
"""The key of `builtin`, of NAME/VERSION in MLflow's registry, or of the name of the model's folder without its path."""
SHA256_KEY = "gwm_model_sha256"
"""The key of the hash of the model's files, which a logged model has as its tag `gwm.sha256` in MLflow."""
RESTS_ON_KEY = "gwm_rests_on"
"""The key of the pretrained weights behind the export, with their terms."""
THRESHOLDS = ("min_quality", "min_object_score", "min_confidence")
"""The options that leave results out. Each one's key is its name after `gwm_`."""


def model_fields(url: str, sha256: str, rests_on: RestsOn) -> dict[str, str]:
    """Returns the name and the hash of the model in a folder, as far as they are known, and its pretrained weights."""
    _, is_copy, copied_name = url.rpartition(f"/{COPIES}/")
    fields = {
        NAME_KEY: copied_name if is_copy else posixpath.basename(url),
        SHA256_KEY: sha256,
        RESTS_ON_KEY: in_one_line(rests_on),
    }
    return {key: printable(value) for key, value in fields.items() if value}


def thresholds_of(config: ExportConfig) -> dict[str, float]:
    """Returns the thresholds by which an export is filtered."""
    return {name: getattr(config, name) for name in THRESHOLDS if getattr(config, name)}


def metadata_of_masks(config: ExportConfig) -> dict[str, str]:
    """Returns the `model_fields` of the model that made the masks, and the export's thresholds."""
    record = mask_dataset(config).record
    model = model_fields(record.text("model") or "", record.text("model_sha256") or "", record.rests_on)
    return model | {f"gwm_{name}": str(value) for name, value in thresholds_of(config).items()}
