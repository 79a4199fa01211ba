"""Which pretrained weights a model rests on, and their terms. gwm states these terms, and gives no legal verdict.

A model rests on the weights that it contains, and on those that made its training's targets or its starting point.
segmenter.json lists their names under `rests_on`. A name may have a detail after a colon, such as a backbone's name.
Under `trained_on`, it lists marks of the videos that the model and its ancestors have trained on.
"""

from collections.abc import Iterable, Mapping
from typing import Any, get_args

from gwm_model.config import NewerEstimator, require

RestsOn = frozenset[str]
VideoMarks = frozenset[str]
"""A hash for each of some videos, and UNRECORDED if there may be others."""

KEY = "rests_on"
"""The key of the list in segmenter.json, in dataset.json and in summaries."""
VIDEOS_KEY = "trained_on"
MAX_VIDEOS = 1_000_000
"""segmenter.json lists no more videos, so that it stays below the size that gwm opens."""
BUILTIN = "gwm-builtin"
FORMER_BUILTIN = "gwm-builtin-ecssd"
DINOV2 = "dinov2"
SAM2 = "sam2"
RAFT = "raft"
IMAGENET = "imagenet-backbone"
OTHER_BACKBONE = "other-backbone"
PTLFLOW = "ptlflow"
OWN_FLOW = "own-flow"
UNRECORDED = "unrecorded"

TERMS = {
    BUILTIN: "Apache-2.0; learned from photographs in the public domain or under CC BY, which gwm's NOTICE credits",
    FORMER_BUILTIN: "gwm's weights before 0.3.0, which learned from ECSSD's photographs, offered for research only",
    DINOV2: "Apache-2.0 (Meta)",
    SAM2: "Apache-2.0 (Meta)",
    RAFT: "its published weights learned from FlyingChairs among other data, whose terms forbid commercial use",
    IMAGENET: "its model card states its licence; it learned from ImageNet, offered for non-commercial research",
    OTHER_BACKBONE: "gwm does not know the terms of these weights; their model card or their maker states them",
    PTLFLOW: "its authors state its licence; it learned from flow data sets, most of which are for research only",
    OWN_FLOW: "gwm does not know the terms of the network that made this flow",
    UNRECORDED: (
        "no record was kept, so this list is incomplete; before 0.3.0, gwm by default also used RAFT, SAM 2 and "
        "weights that learned from ECSSD"
    ),
}
UNKNOWN_TERMS = "a later version of gwm knows the terms"
IMAGENET_TAGS = ("in1k", "in12k", "in21k", "in22k", ".dino", ".mae")
"""Parts of timm's names for weights that learned from ImageNet."""


def with_terms(names: Iterable[str]) -> dict[str, str]:
    """Returns the terms of each name, in the order of the names."""
    return {name: TERMS.get(name.partition(":")[0], UNKNOWN_TERMS) for name in sorted(names)}


def in_one_line(names: Iterable[str]) -> str:
    """Returns the names with their terms, for a tag or a file's metadata."""
    return (
        " | ".join(f"{name}: {terms}" for name, terms in with_terms(names).items()) or "no pretrained weights"
    )


def of_backbone(name: str, *, is_published: bool = True) -> RestsOn:
    """Returns the entry of a backbone by its name in timm. Weights from a user's file are not the published ones."""
    if is_published and any(tag in name for tag in IMAGENET_TAGS):
        return frozenset({f"{IMAGENET}:{name}"})
    if is_published and "dinov2" in name:
        return frozenset({DINOV2})
    return frozenset({f"{OTHER_BACKBONE}:{name}"})


def of_flow(estimator: str | None) -> RestsOn:
    """Returns the entry of a flow estimator, or of flow from files if it is None. DIS has no weights."""
    if estimator == "dis":
        return frozenset()
    if estimator in ("raft_large", "raft_small"):
        return frozenset({RAFT})
    if estimator in get_args(NewerEstimator):
        return frozenset({f"{PTLFLOW}:{estimator}"})
    return frozenset({f"{OWN_FLOW}:{estimator or 'files'}"})


def recorded_in(content: Mapping[str, Any]) -> RestsOn | None:
    """Returns the list in a segmenter.json or dataset.json, or None before 0.3.0. ValueError if it is damaged."""
    if KEY not in content:
        return None
    names = content[KEY]
    require(
        isinstance(names, list) and all(isinstance(name, str) for name in names), f"{KEY} must list names"
    )
    return frozenset(names)


def of_segmenter(description: Mapping[str, Any], instance_labels: str) -> RestsOn:
    """Returns the list in a segmenter's segmenter.json. Without one, its parts and its labels tell some names."""
    if (recorded := recorded_in(description)) is not None:
        return recorded
    config = description["segmenter"]
    backbone = config["backbone"]
    names = {UNRECORDED}
    if config["architecture"] != "unet" and backbone["weights"] != "none":
        names |= of_backbone(backbone["name"], is_published=backbone["weights"] == "pretrained")
    if config["architecture"] in ("residual", "linear") or config.get("photo_layer"):
        names.add(FORMER_BUILTIN)
    if instance_labels == "sam2":
        names.add(SAM2)
    return frozenset(names)


def videos_in(description: Mapping[str, Any]) -> VideoMarks:
    """Returns the videos that a segmenter.json lists. Without a list, only a linear probe has surely seen none."""
    if VIDEOS_KEY in description:
        return frozenset(description[VIDEOS_KEY].split())
    is_linear = description.get("segmenter", {}).get("architecture") == "linear"
    return frozenset(() if is_linear else {UNRECORDED})


def with_videos(description: Mapping[str, Any], videos: VideoMarks) -> dict[str, Any]:
    """Returns a segmenter.json that lists these videos. If it says so already, it keeps its bytes and hash."""
    if videos == videos_in(description):
        return {**description}
    marks = sorted(videos)
    if len(marks) > MAX_VIDEOS:
        marks = [*marks[:MAX_VIDEOS], UNRECORDED]
    return {**description, VIDEOS_KEY: " ".join(marks)}
