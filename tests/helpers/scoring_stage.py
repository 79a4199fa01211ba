"""Runs the stage of `gwm evaluate` in this process."""

from gwm.engine.resolve import resolve
from gwm.extras.evaluate.layouts import read_layout
from gwm.extras.evaluate.plan import ScoredFrames, plan_scores
from gwm.extras.evaluate.predictions import find_predictions
from gwm.extras.evaluate.score_model import model_stage
from gwm.extras.evaluate.score_sequence import ScoreMasks
from gwm.formats.model import Model


def score(config) -> ScoredFrames:
    """What the command's stage makes of the only sequence, or of all images."""
    predictions = model = None
    if config.masks is not None:
        predictions = find_predictions(config.masks, config.decode)
    else:
        model = Model.open(config.model)
    job = resolve("evaluate", config, None, model=model)
    stage = model_stage(job) if predictions is None else ScoreMasks(job, predictions)
    planned = plan_scores(config, read_layout(config.dataset, config.data), predictions)
    stage.load("cpu", 1)
    (unit,) = planned
    return stage.score(unit)
