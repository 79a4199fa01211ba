"""What programs use of gwm: the functions below, `AddMasks`, the names of `gwm_model`, and readers of flow.

    import gwm
    gwm.segment("photos", "masks")                          # as `gwm segment` does
    gwm.load("masks/model")("photo.jpg").cutout()           # an image of Pillow
    gwm.events("watched"), gwm.tracks("watched")            # Arrow tables

Each name is imported when it is first used, because torch takes seconds.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

import gwm_model
from gwm.common import console as _console  # noqa: F401  sets up the logger before a program changes it

if TYPE_CHECKING:
    from gwm.cli.from_python import events, segment, tracks
    from gwm.common.errors import GwmError
    from gwm.extras.serve.add_masks import AddMasks
    from gwm.extras.serve.finder import Finder, Found, load
    from gwm.formats.flow_reader import FrameReader, open_flow_dataset
    from gwm_model import (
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
    "Found",
    "FrameReader",
    "GwmError",
    "ObjectFinder",
    "events",
    "fit_motion",
    "load",
    "load_flow_estimator",
    "load_object_finder",
    "motion_loss",
    "open_flow_dataset",
    "read_image",
    "segment",
    "tracks",
]

_MODULES = {
    "AddMasks": "gwm.extras.serve.add_masks",
    "Finder": "gwm.extras.serve.finder",
    "Found": "gwm.extras.serve.finder",
    "FrameReader": "gwm.formats.flow_reader",
    "GwmError": "gwm.common.errors",
    "events": "gwm.cli.from_python",
    "load": "gwm.extras.serve.finder",
    "open_flow_dataset": "gwm.formats.flow_reader",
    "segment": "gwm.cli.from_python",
    "tracks": "gwm.cli.from_python",
}


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(_MODULES[name]) if name in _MODULES else gwm_model, name)
