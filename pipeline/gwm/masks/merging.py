"""Describes how a job merges a model's regions into object and background, for its summary and for MLflow."""

from typing import Any

from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.engine.job_run import JobRun
from gwm.formats.model import model_description

METHODS = {"exact": "normalised cut", "scikit_learn": "spectral clustering"}
BY_MOTION = "cut between objects and scenery"
"""The name of the default head's method."""


def record_merging(running: JobRun) -> dict[str, Any]:
    """Tags the job's MLflow run with its way of merging; returns the summary's `merging`."""
    merging = _describe_merging(running.job)
    running.logger.set_tags({f"gwm.merging.{key}": str(value) for key, value in merging.items()})
    return {"merging": merging}


def _describe_merging(job: Job[SegmentConfig]) -> dict[str, Any]:
    """Returns the name of the job's merging method, and the features by which it compares regions, if it does.

    It loads no network, since a rerun may need none.
    """
    with model_description(str(job.config.model)) as description:
        segmenter = description.get("segmenter", {})
        has_moving_regions = segmenter.get("architecture") == "residual" and "usual_border" not in description
    if segmenter.get("architecture", "linear") == "linear" or (
        has_moving_regions and segmenter["num_masks"] == 2
    ):
        return {"method": "none"}
    merge = job.config.merge
    own_features = f"{segmenter['backbone']['features']} of {segmenter['backbone']['name']}"
    if has_moving_regions:
        return {
            "method": BY_MOTION,
            "regions": segmenter["num_masks"],
            "features": own_features,
            "affinity": "patches",
        }
    if merge.features == "backbone":
        features = f"{merge.backbone.features} of {merge.backbone.name}"
    elif segmenter["architecture"] != "unet":
        features = own_features
    else:
        return {"method": "contact with the border", "regions": segmenter["num_masks"]}
    by_patches = "reduced_channels" in segmenter and merge.allows_patches
    return {
        "method": METHODS[merge.method],
        "regions": segmenter["num_masks"],
        "features": features,
        "affinity": "patches" if by_patches else "region means",
    }
