"""gwm prepare: videos -> flow shards. Its stages are listed in `flow/job.py`."""

from typing import Any

from gwm.common.errors import GwmError
from gwm.config import PrepareConfig
from gwm.engine.marking import accept_inputs, marks_output
from gwm.engine.run import SharedOptions, open_run
from gwm.engine.workload import Workload
from gwm.flow.estimate_flow import open_flow_source
from gwm.flow.job import begin_flow, compute_flow, with_sampling
from gwm.formats import layouts, ownership
from gwm.resume.to_do import JobInputs
from gwm.roi import RegionsOfInterest


@marks_output
def prepare(config: PrepareConfig) -> dict[str, Any]:
    """Writes the flow of all videos as shards; returns the summary. A rerun does only what is missing."""
    # Whatever cannot work is refused here, before anything is written.
    videos = JobInputs(config)
    next(iter(videos), None)  # raises if the path is mistyped
    config = with_sampling(config, videos)
    videos.config = config
    open_flow_source(config, "cpu")  # the network has its weights; no cluster was joined for this
    roi = RegionsOfInterest.given(config.decode)
    roi.check(videos.of_all_parts(), config.decode, config.output)
    job = begin_flow(config, videos)
    roi.keep_in(job.output)
    accept_inputs(videos)
    if not config.skip_motionless:
        ownership.delete_declared(job.output.url, layouts.SKIPPED_UNITS)
        videos.forget_manifest(job.output)

    workload = Workload.left_of(job, videos)
    with open_run(job, SharedOptions.of(config), workload) as run:
        summary = compute_flow(run, job, videos, workload)
        run.logger.log_result(summary)
    videos.shares.say()
    if config.part is None:  # one part of a job may well be empty
        _check_not_empty(config, summary)
    return summary


def _check_not_empty(config: PrepareConfig, summary: dict[str, Any]) -> None:
    """Raises GwmError if no clip was written or quarantined: there is no video, or nothing moves in any."""
    if summary["dataset"]["num_shards"] or summary["units"]["quarantined"]:
        return
    if summary["motionless_clips"]:
        raise GwmError(
            f"No motion was detected in {config.videos}, so all clips were skipped: skip_motionless=false computes "
            "their flow anyway."
        )
    raise GwmError(f"There is no video in {config.videos}.")
