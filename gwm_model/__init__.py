"""Guess What Moves: trains on video to find regions whose flow fits a simple motion, and segments single images.

Tensors in, tensors out, on one device. The names below are the public interface; they are imported when first
used, so that reading the configuration classes of `gwm_model.config` needs no torch.

These conventions hold in the whole project. Tensors have the axes B images, K regions, C channels, H rows, W columns;
P = H * W pixels. Images are RGB, `[..., 3, H, W]`. Flow is `[..., 2, H, W]`: component 0 is dx, positive to the
right; component 1 is dy, positive downwards; both in pixels of the array that holds them, from a frame to the frame
`gap` later.
"""

import os
from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from gwm_model.detector.decoding.merging import objects_from_graph
    from gwm_model.flow.estimator import load_flow_estimator
    from gwm_model.flow.motion import fit_motion
    from gwm_model.flow.own_network import FlowModule
    from gwm_model.inference.merge import choose_foreground, merge_regions
    from gwm_model.inference.object_finder import ObjectFinder, load_object_finder, read_image
    from gwm_model.inference.postprocess import Prediction, postprocess
    from gwm_model.learning.objective import motion_loss
    from gwm_model.networks.segmenter import Segmenter, load_segmenter, save_segmenter

# These libraries send telemetry unless a variable is set when they are imported. Every process that runs any code of
# gwm imports this package first.
os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")  # ONNX Runtime
os.environ.setdefault("HF_HUB_DISABLE_TELEMETRY", "1")  # the client of the Hugging Face hub

IMPORTED_BY_PID = os.getpid()
"""The id of the process that imported this package; a process with another id inherited it through a fork."""

__all__ = [
    "FlowModule",
    "ObjectFinder",
    "Prediction",
    "Segmenter",
    "choose_foreground",
    "fit_motion",
    "load_flow_estimator",
    "load_object_finder",
    "load_segmenter",
    "merge_regions",
    "motion_loss",
    "objects_from_graph",
    "postprocess",
    "read_image",
    "save_segmenter",
]

_MODULES = {
    "detector.decoding.merging": ("objects_from_graph",),
    "inference.merge": ("choose_foreground", "merge_regions"),
    "flow.motion": ("fit_motion",),
    "flow.own_network": ("FlowModule",),
    "inference.object_finder": ("ObjectFinder", "load_object_finder", "read_image"),
    "learning.objective": ("motion_loss",),
    "flow.estimator": ("load_flow_estimator",),
    "networks.segmenter": ("Segmenter", "load_segmenter", "save_segmenter"),
    "inference.postprocess": ("Prediction", "postprocess"),
}


def __getattr__(name: str) -> Any:
    for module, names in _MODULES.items():
        if name in names:
            return getattr(import_module(f"{__name__}.{module}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
