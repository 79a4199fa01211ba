"""gwm adapt: photographs or videos -> a segmenter that has learned from them. `extras/adapt/steps.py` says how.

<output>/segmenter.json, segmenter.safetensors   the segmenter
<output>/report.html                             some masks, before and after
<output>/work                                    the videos' flow and training, while it learns
"""

from typing import Any

from gwm.common.console import say
from gwm.config import AdaptConfig
from gwm.engine.run import SharedOptions, open_run
from gwm.extras.adapt import steps
from gwm.extras.adapt.layout import ADAPTATION
from gwm.extras.adapt.plan import plan_learning
from gwm.formats import ownership
from gwm.formats.validation import read_validation
from gwm.tracking.mlflow_logger import store_again


def adapt(config: AdaptConfig) -> dict[str, Any]:
    """Learns a segmenter from `images`; returns the summary. A rerun leaves a model that is there as it is."""
    if config.classes and not config.examples:
        say("gwm: classes has no effect without examples=.")
    plan = plan_learning(config)
    job = plan.job
    if plan.is_finished:
        # A run that was killed at its very end has left them.
        ownership.delete_temporary_files(job.output.url, ADAPTATION)
        units = {"done": 0, "skipped": 1, "quarantined": 0}
        summary = {"command": "adapt", "output": job.output.url, "units": units, "seconds": {"total": 0.0}}
        return summary | read_validation(job.output.url) | store_again(job, 0)

    with open_run(job, SharedOptions.of(config, job), plan.workload) as run:
        return steps.learn(run, plan)[1]
