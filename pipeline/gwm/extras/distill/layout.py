"""Declares the files in the output of `gwm distill`."""

from dataclasses import replace

from gwm.adaptation.layout import ADAPTATION
from gwm.formats.layouts import CHECKPOINT_FILES, FLOW, MASKS, MODEL_FILES, TRAINING, WEIGHTS
from gwm.formats.model import LABELLED
from gwm.formats.ownership import Layout

_COPY = r"(example-\d{3,}|input-\d{7,}-\d{7,})\.jpg"
COPIES = Layout(folders={"sample": _COPY, "references": _COPY})
"""The copies of the sampled inputs, in the work folder."""
_DETECTOR_TRAINING = Layout(
    files=("pieces.json",),
    folders={"pieces": rf"{_COPY}-\d+\.safetensors", "training": CHECKPOINT_FILES},
    nested={"trained": WEIGHTS, "interim": WEIGHTS},
)
_WORK = Layout(
    files=(*_DETECTOR_TRAINING.files, "sample.json", "references.json"),
    folders={**_DETECTOR_TRAINING.folders, **COPIES.folders, "corrections": r"(input-\d{7,}|stills)\.json"},
    nested={**_DETECTOR_TRAINING.nested, "co-teacher": _DETECTOR_TRAINING, "flow": FLOW, "labels": MASKS},
)
_TEACHER = replace(TRAINING, files=(*TRAINING.files, *ADAPTATION.files), nested=ADAPTATION.nested)
"""The teacher is either trained on the videos, or fitted to the examples."""
DISTILLATION = Layout(
    files=(*MODEL_FILES, LABELLED, "metrics.json", "distillation.json"),
    other_folders=("pictures",),
    nested={"teacher": _TEACHER},
    temporary=Layout(nested={"work": _WORK}),
)
