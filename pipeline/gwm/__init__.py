"""What programs use of gwm: the functions below, `AddMasks`, the names of `gwm_model`, and readers of flow and masks.

    import gwm
    gwm.prepare("videos", "flow")                           # as the commands of these names do
    gwm.train("flow", "model")
    gwm.segment("photos", "masks", model="model")
    gwm.read_flow("flow"), gwm.read_masks("masks")          # Ray datasets
    gwm.load("model")("photo.jpg").cutout()                 # an image of Pillow
    gwm.events("watched"), gwm.tracks("watched")            # Arrow tables

Each name is imported when it is first used, because torch takes seconds.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

import gwm_model
from gwm.common import console as _console  # noqa: F401  sets up the logger before a program changes it

if TYPE_CHECKING:
    from gwm.common.errors import GwmError
    from gwm.extras.serve.add_masks import AddMasks
    from gwm.extras.serve.finder import Finder, Found, load
    from gwm.formats.flow_reader import FrameReader
    from gwm.library.commands import evaluate, events, prepare, segment, tracks, train
    from gwm.library.flow import open_flow_dataset, read_flow
    from gwm.library.mask_reader import MaskReader
    from gwm.library.masks import read_masks
    from gwm_model import (
        FlowModule,
        ObjectFinder,
        fit_motion,
        load_flow_estimator,
        load_object_finder,
        motion_loss,
        read_image,
    )

__all__ = [
    "AddMasks",
    "Finder",
    "FlowModule",
    "Found",
    "FrameReader",
    "GwmError",
    "MaskReader",
    "ObjectFinder",
    "evaluate",
    "events",
    "fit_motion",
    "load",
    "load_flow_estimator",
    "load_object_finder",
    "motion_loss",
    "open_flow_dataset",
    "prepare",
    "read_flow",
    "read_image",
    "read_masks",
    "segment",
    "tracks",
    "train",
]

_MODULES = {
    "AddMasks": "gwm.extras.serve.add_masks",
    "Finder": "gwm.extras.serve.finder",
    "Found": "gwm.extras.serve.finder",
    "FrameReader": "gwm.formats.flow_reader",
    "GwmError": "gwm.common.errors",
    "MaskReader": "gwm.library.mask_reader",
    "load": "gwm.extras.serve.finder",
    "open_flow_dataset": "gwm.library.flow",
    "read_flow": "gwm.library.flow",
    "read_masks": "gwm.library.masks",
    **dict.fromkeys(("evaluate", "events", "prepare", "segment", "tracks", "train"), "gwm.library.commands"),
}


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from gwm.common.torch_setup import rare_garbage_collections

    with rare_garbage_collections():
        return getattr(import_module(_MODULES[name]) if name in _MODULES else gwm_model, name)
