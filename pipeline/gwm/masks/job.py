"""The masks job segments images and videos with a model, and writes mask shards and the files that people open."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, cast

from gwm.common import storage
from gwm.common.console import Progress
from gwm.common.fingerprint import Scalar
from gwm.config import SegmentConfig
from gwm.datasets.flow_reader import open_flow_dataset
from gwm.datasets.lost_files import lost_files
from gwm.datasets.model import Model, refinement_for
from gwm.datasets.names import CUTOUTS
from gwm.datasets.to_do import JobInputs
from gwm.datasets.units import InputVideo
from gwm.job import Job
from gwm.masks.load_chunk import LoadChunk
from gwm.masks.overlays import write_overlays
from gwm.masks.plan_chunks import PlanChunks
from gwm.masks.routing import Router
from gwm.masks.segment_images import RefineMasks, SegmentImages
from gwm.masks.write_mask_shard import WriteLostFiles, WriteMaskShard
from gwm.runtime.executor import Executor
from gwm.runtime.job_run import JobRun, for_workers, refinement_as_begun, resolve
from gwm.stage import Stage


def masks_job(
    config: SegmentConfig, images: JobInputs, model: Model | None, contents: Mapping[str, Scalar]
) -> Job[SegmentConfig]:
    """Resolves the job, and writes nothing. `contents` are further values that decide its result.

    Without a `model`, which is then still to be trained, the job is only complete enough to be checked.
    """
    contents = {"model_sha256": model.sha256 if model else None, "flow_content": None, **contents}
    if config.write_files is None:
        config = replace(config, write_files=storage.is_local(config.output))
    if config.flow is not None:
        flow = open_flow_dataset(storage.absolute(config.flow))
        config, contents["flow_content"] = replace(config, flow=flow.dataset.url), flow.content_digest()
    if config.examples is not None:
        config = replace(config, examples=storage.absolute(config.examples))
    refine = refinement_as_begun(config)
    config = replace(config, refine=refinement_for(model.url, refine) if model else refine.resolved())
    config = replace(config, model=model.url if model else own_model(config))
    return resolve("segment", config, contents, model=model, sources=images)


def own_model(config: SegmentConfig) -> str:
    """The folder in the output for a model that the command makes itself."""
    return storage.join(storage.absolute(config.output), "model")


def stages_of(job: Job[SegmentConfig], router: Router | None = None) -> list[Stage[Any, Any]]:
    """The stages from an image or a video to its shard of masks."""
    refine = [RefineMasks(job)] if job.config.refines_apart else []
    return [
        PlanChunks(job, router),  # images or a video -> chunks; reads packets
        LoadChunk(job),  # bound by the codec
        SegmentImages(job, router),  # bound by the network, which every worker of its pool holds
        *refine,  # postprocessing: bound by CPUs, and spread over all of them
        WriteMaskShard(job),  # bound by storage
    ]


def write_masks(
    running: JobRun, images: JobInputs, router: Router, prepare: Callable[[Sequence[InputVideo]], Router]
) -> None:
    """Writes the missing shards. Videos that the router defers go to `prepare`, whose router then segments them."""
    running.logger.use_model(cast("Model", running.job.model).sha256)

    def run(router: Router) -> list[InputVideo]:
        outcomes = running.units(lambda: stages_of(for_workers(running.job), router), images)
        return [*{video.source.name: video for each in outcomes for video in each.waiting}.values()]

    if deferred := run(router):
        run(prepare(deferred))


def write_files(running: JobRun, images: JobInputs, *, is_asked: bool) -> dict[str, Any]:
    """Writes the missing PNGs, overlay videos and cut-outs; returns their part of the summary.

    Hours of video are drawn only if that `is_asked` for, by write_files=true.
    """
    job: Job[SegmentConfig] = running.job
    if job.config.prune and job.part is None:
        images.sweep(job.output)
    if running.totals.units["skipped"]:
        write_lost_files(job, images, running.executor)
    written: dict[str, Any] = {"overlays": {}}
    if job.config.write_files:
        written["overlays"] = write_overlays(running, images, is_asked=is_asked)
    if job.config.cutouts:
        written["cutouts"] = write_overlays(running, images, is_asked=True, cut_out=True)
    return written


def write_lost_files(job: Job[SegmentConfig], images: JobInputs, executor: Executor | None = None) -> None:
    """Writes the files that are not there of photographs that are done."""
    folders = [job.output.url] if job.config.write_files else []
    folders += [storage.join(job.output.url, CUTOUTS)] if job.config.cutouts else []
    lost = [*lost_files(images, job.output, folders)] if folders else []
    if lost:
        total = sum(len(unit.names) for unit in lost)
        with Progress("files", unit="photographs", total=total) as progress:
            for _ in (executor or Executor()).run([WriteLostFiles(job)], lost):
                progress.advance()
