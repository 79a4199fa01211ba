"""Tells which pretrained weights stored models and flow rest on; `gwm_model/provenance.py` has their terms."""

from collections.abc import Iterable
from contextlib import suppress

from gwm.common.errors import GwmError
from gwm.formats.dataset import Dataset
from gwm.formats.model import Model
from gwm.io import storage
from gwm_model import provenance
from gwm_model.provenance import RestsOn

DISTILLATION_FILE = "distillation.json"
"""The part of a distillation's summary that a rerun cannot compute again. It names the teacher."""


def model_rests_on(model: Model) -> RestsOn:
    """Returns what a model rests on, without loading its weights."""
    names = model.capabilities.rests_on
    if provenance.UNRECORDED in names and _has_teacher(model.url):
        return names | {provenance.DINOV2, provenance.FORMER_BUILTIN}  # as every teacher before 0.3.0 did
    return names


def _has_teacher(url: str) -> bool:
    with suppress(GwmError, ValueError, LookupError, TypeError, RecursionError):
        return bool(storage.read_json(storage.join(url, DISTILLATION_FILE))["teacher"])
    return False


def predictions_rest_on(model: Model) -> RestsOn:
    """Returns what a model's masks and its exported graph rest on. A foreground passes gwm's mask refiner."""
    names = model_rests_on(model)
    return names | {provenance.BUILTIN} if model.capabilities.predicts_foreground else names


def flow_rests_on(datasets: Iterable[Dataset]) -> RestsOn:
    """Returns the weights that estimated the flow of some datasets."""
    names: RestsOn = frozenset()
    for dataset in datasets:
        is_from_files = dataset.record.text("estimate_flow.files")
        names |= provenance.of_flow(None if is_from_files else dataset.record.text("estimate_flow.estimator"))
    return names
