"""Fingerprints: short hashes of the options that determine a job's result."""

import dataclasses
import hashlib
import json
from collections.abc import Mapping
from typing import Any, get_args

from gwm.common.console import without_secrets
from gwm_model.config import RefineStep

Scalar = str | int | float | bool | None

NOT_PART_OF_A_RESULT = (
    "output",
    "device",
    "initial_model",
    "placement",
    "tracking",
    "report",
    "validation",
    "events",
    "tracks",
    "clock",
    "frames",
    "part",
    "prune",
    "allow_unfinished",
    "retry_quarantined",
    "max_failed_share",
    "write_files",
    "cutouts",
    "decode.timeout_s",
    "decode.max_bytes",
    "decode.url_timeout_s",
    "decode.trust_lists",
    "decode.skip_noai",
    "decode.read_annotations",
    "decode.roi",
    "decode.ignore",
    "skip_motionless",
    "cache",
    "int8_features",
    "num_workers",
    "max_bad_batches",
    "checkpoint_every_steps",
    "log_every_steps",
    "picture_every_steps",
)
"""Options that a fingerprint omits. They say where and how a job runs, what is drawn from its result, or which model
it uses: a model is identified by its content, not by its path."""
WORK_SIZES = ("chunk_images", "batch_size")
"""Options of `gwm segment` that an output records, but that a rerun may still change."""
NEUTRAL: Mapping[str, Scalar] = {
    "decode.value_range": "[]",
    "decode.tiff_axes": None,
    "decode.tar_field": None,
    "decode.url_column": None,
    "decode.clip_column": None,
    "decode.frame_rate": None,
    "decode.start_s": 0.0,
    "decode.end_s": None,
    "fast_path": None,
    "every_frame": False,
    "names": None,
    "keep_columns": "[]",
    "max_frames": None,
    "decode.spread_frames": None,
    "examples": None,
    "min_object_score": None,
    "write_alpha": False,
    "write_embeddings": False,
    "min_confidence": 0.3,
    "tiles": 1,
    "given_defaults": "[]",
    "instance_steps": None,
    "instance_labels": "auto",
    "classes": "[]",
    "use_teacher": True,
    "keep_empty": False,
    "objective.frame_loss_scale": None,
    "objective.pseudo_label_weight": 0.5,
    "segmenter.reduced_channels": None,
    "merge.drop_full_masks": True,
    "refine.remove_bars": True,
    **{f"refine.{step}": None for step in get_args(RefineStep)},
}
"""Options that records and the names of shards omit while they have these values. So a new option changes no name."""
NEUTRAL_BESIDE_FLOW: Mapping[str, Scalar] = {"decode.stride": 1, "decode.fps": None}
"""Like NEUTRAL, for the options that only `gwm prepare` always records."""


def flatten(config: Any) -> dict[str, Scalar]:
    """Returns a config's values under dotted keys, without secrets in URLs. Sequences are encoded as JSON."""
    flat: dict[str, Scalar] = {}
    for field in dataclasses.fields(config):
        match getattr(config, field.name):
            case str(text):
                flat[field.name] = without_secrets(text)
            case int() | float() | None as value:
                flat[field.name] = value
            case list() | tuple() as values:
                flat[field.name] = json.dumps(values)
            case section:
                flat |= {f"{field.name}.{key}": value for key, value in flatten(section).items()}
    return flat


def fingerprint(config: object) -> str:
    """Returns a hex digest of the options that determine a result; it is stable across machines and Python versions."""
    return digest(result_values(config))


def result_values(config: object) -> dict[str, Scalar]:
    """Returns the flattened options that determine a result."""
    values = flatten(config)
    if values.get("input_scales") == "[]":
        values["input_scales"] = "[1.0]"  # what a GPU adds to this default is recorded beside it
    kept = values.items() - {**NEUTRAL, **({} if "videos" in values else NEUTRAL_BESIDE_FLOW)}.items()
    kept -= {("tiles", None), ("every_frame", None)}
    if values.get("decode.roi") or values.get("decode.ignore"):
        kept.add(("regions", True))  # their content is compared input by input
    return {
        key: value
        for key, value in sorted(kept)
        if key not in NOT_PART_OF_A_RESULT and key.split(".")[0] not in NOT_PART_OF_A_RESULT
    }


def digest(values: Mapping[str, Scalar]) -> str:
    """The first 128 bits of the SHA-256 of sorted JSON, in hex."""
    return hashlib.sha256(json.dumps(values, sort_keys=True).encode()).hexdigest()[:32]
