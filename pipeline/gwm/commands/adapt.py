"""Runs `gwm adapt`, which trains a segmenter on photographs or videos. `adaptation/steps.py` describes how.

<output>/segmenter.json, segmenter.safetensors   the segmenter
<output>/report.html                             some masks, before and after
<output>/work                                    the videos' flow and training state, until the run ends
"""

from typing import Any

from gwm.adaptation import steps
from gwm.adaptation.layout import ADAPTATION
from gwm.adaptation.plan import plan_learning
from gwm.common.console import say
from gwm.config import AdaptConfig
from gwm.engine.job import Job
from gwm.engine.marking import marks_output
from gwm.engine.progress import summary_of
from gwm.engine.run import SharedOptions, open_run
from gwm.formats import ownership
from gwm.formats.model import Model
from gwm.formats.validation import read_validation
from gwm.tracking.mlflow_logger import reopened, store_model


@marks_output
def adapt(config: AdaptConfig) -> dict[str, Any]:
    """Trains a segmenter on `images` and returns the summary. A rerun leaves a finished model unchanged."""
    if config.classes and not config.examples:
        say("gwm: classes has no effect without examples=.")
    ownership.check_output(config.output, ADAPTATION)
    plan = plan_learning(config)
    job = plan.job
    if plan.is_finished:
        return _leave_finished(job)
    with open_run(job, SharedOptions.of(config, job), plan.workload) as run:
        _, summary = steps.learn(run, plan)
        run.logger.log_result(summary)
        return summary


def _leave_finished(job: Job[AdaptConfig]) -> dict[str, Any]:
    """Gives MLflow a finished model if it lacks it, and returns a summary. That of the training stays in the output."""
    url = job.output.url
    ownership.delete_temporary_files(url, ADAPTATION)  # a run that was killed at its very end has left them
    validation = read_validation(url)
    with reopened(job) as logger:
        model = Model.open(url, has_served=True)
        warning = validation.get("warning", "")
        stored = store_model(logger, model, job.config.tracking, 0, is_new=False, warning=warning)
        summary = summary_of(job, counts={"skipped": 1}, seconds={"total": 0.0}, **validation, **stored)
        logger.log_result(summary)
    return summary
