"""Declares the files in the outputs of the three jobs. An application declares its own, in its folder."""

from gwm.formats.ownership import HASH, RECORD, UUID, Layout
from gwm_model.config import CONFIG_FILE, WEIGHTS_FILE

SHARD = rf"{UUID}\.parquet"
FAILURE_REPORT = rf"{UUID}\.json"
MANIFEST_PART = r"\d{10}\.\d{6}-[0-9a-f]{8}\.parquet"
CHECKPOINT = rf"step_\d{{9}}-{HASH}\.safetensors"
CHECKPOINT_FILES = rf"{CHECKPOINT}|\.validate_storage_marker|checkpoint_manager_snapshot\.json"
"""The checkpoints, and what Ray Train writes beside them."""

SKIPPED_UNITS = Layout(folders={"skipped": SHARD})
_OF_SHARDS = {
    **SKIPPED_UNITS.folders,
    "shards": SHARD,
    "quarantine": FAILURE_REPORT,
    "ledger": rf"{MANIFEST_PART}|checked[-\w]*/{HASH}",
}
FLOW = Layout(files=(RECORD, "regions.json"), folders=_OF_SHARDS, other_folders=("models",))
MASKS = Layout(
    files=(RECORD, "regions.json", "validation.json"),
    folders={
        **_OF_SHARDS,
        "chunk-sizes": r"\d+",
        "object-limit": rf"{UUID}\.\d+\.json",
        "unfamiliar-images": rf"{UUID}\.\d+\.json",
    },
)
WEIGHTS = Layout(files=(CONFIG_FILE, WEIGHTS_FILE))
"""A model's two files, without anything else of the output that it came from."""
MODEL_FILES = (RECORD, *WEIGHTS.files, "validation.json")
"""The files of every command that trains a model."""
TRAINING = Layout(
    files=(
        *MODEL_FILES,
        "metrics.json",
        "flow.json",
        "flow-units.txt",
        "seen-videos.txt",
        "held_out.json",
        "instance_head.json",
        "validation-images.txt",
    ),
    folders={"training": CHECKPOINT_FILES},
    other_folders=("pictures",),
    temporary=Layout(
        folders={
            "labels": rf"{HASH}\.(parquet|bin)",
            "instances": rf"\d+-labels/\d+-{HASH}[-\w]*\.bin|\d+/{CHECKPOINT}",
        },
        nested={"models/initial": WEIGHTS},
    ),
)
OF_JOBS = {"prepare": FLOW, "train": TRAINING, "segment": MASKS}
