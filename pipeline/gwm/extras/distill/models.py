"""Converts between a compact detector and the `Model` through which jobs and scoring run models of every kind."""

from typing import cast

from gwm.extras.distill.detector.kind import capabilities
from gwm.extras.distill.detector.model import CompactDetector
from gwm.extras.distill.detector.predictor import CompactPredictor
from gwm.formats.model import Model


def detector_of(model: Model) -> CompactDetector:
    """Returns the detector of a model that `gwm distill` has trained."""
    return cast("CompactPredictor", model.predictor).detector


def unsaved_model(detector: CompactDetector) -> Model:
    """Wraps a detector that is only in memory, and so cannot go to workers."""
    predictor = CompactPredictor(detector=detector, network=detector.network)
    return Model.of_predictor(predictor, capabilities(detector.description()), "", "")
