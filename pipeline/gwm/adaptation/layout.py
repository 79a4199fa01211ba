"""Declares the files in the output of `gwm adapt`."""

from gwm.formats.layouts import FLOW, MODEL_FILES, TRAINING, WEIGHTS
from gwm.formats.model import CACHED_LOGITS, FALLBACK_MARK, LABELLED, TYPICAL
from gwm.formats.ownership import HASH, UUID, Layout

VIDEO_LIST = "work/videos.txt"
MOTION_WORK = Layout(
    files=(VIDEO_LIST,), nested={"work/flow": FLOW, "work/model": TRAINING, "work/start": WEIGHTS}
)
"""The files that training on videos writes."""
ADAPTATION = Layout(
    files=(*MODEL_FILES, LABELLED, TYPICAL, FALLBACK_MARK),
    nested={"without-examples": WEIGHTS},
    temporary=Layout(
        files=(*MOTION_WORK.files, CACHED_LOGITS),
        folders={"work/cameras": rf"({UUID}|{HASH})\.safetensors"},
        nested={**MOTION_WORK.nested, "work/general": WEIGHTS},
    ),
)
