"""gwm segment: images or videos and a segmenter -> mask shards, with Ray Data."""

from dataclasses import replace
from typing import Any

from gwm.common import storage
from gwm.common.console import Progress
from gwm.common.errors import GwmError
from gwm.common.placement import AdaptPlacement
from gwm.config import AdaptConfig, ReportConfig, SegmentConfig
from gwm.datasets.dataset import Dataset
from gwm.datasets.flow_reader import open_flow_dataset
from gwm.datasets.model import Model, check_finder, read_supervision, read_validation
from gwm.datasets.names import CUTOUTS
from gwm.datasets.to_do import JobInputs, lost_files
from gwm.job import Job
from gwm.report.masks import write_segment_report
from gwm.report.overlays import write_overlays
from gwm.runtime.engine import run_stages
from gwm.runtime.registered_model import model_folder
from gwm.runtime.run import for_workers, is_soon_done, resolve, start_run
from gwm.scoring.example_files import examples_digest, read_example_masks
from gwm.stage import Stage
from gwm.stages.write_mask_shard import WriteLostFiles, WriteMaskShard
from gwm_model.config import CONFIG_FILE


def segment(config: SegmentConfig) -> dict[str, Any]:
    """Writes the masks of all images as shards; returns the summary. A rerun does only what is missing."""
    # Whatever cannot work is refused here, before anything is written.
    check_finder(config)
    images = JobInputs(config)
    draws_overlays = config.write_files  # whatever their number, if somebody asks for files
    if config.write_files is None:
        config = replace(config, write_files=storage.is_local(config.output))
    job = open_job(config, images).begin(images.root, images.kept_types())

    soon = is_soon_done(job, images)
    with start_run(job, unit="chunks", place=job.config.placement, is_little=soon) as run:
        if job.model is not None:
            run.tracker.use_model(job.model.sha256)
        for _ in run.units(lambda: stages_of(for_workers(job)), images):
            pass
        if run.totals.units["skipped"]:
            write_lost_files(job, images)
        films: dict[str, Any] = {"overlays": {}}
        if job.config.write_files:
            films["overlays"] = write_overlays(run, images, is_asked=draws_overlays is True)
        if job.config.cutouts:
            films["cutouts"] = write_overlays(run, images, is_asked=True, cut_out=True)
        summary = run.write_summary(
            images=run.totals.num_rows,
            errors=run.totals.num_errors,
            **run.sum_up(),
            **films,
            **read_validation(str(job.config.model)),
            **registration(config),
        )
    if not run.entries and not summary["units"]["quarantined"] and config.part is None:
        raise GwmError(f"There is no image or video in {config.images}.")  # only archives of something else
    write_segment_report(job, summary, run.entries, images)
    if learns(config):
        storage.delete_folder(storage.join(str(job.config.model), "work"))
    return summary


def stages_of(job: Job[SegmentConfig]) -> list[Stage[Any, Any]]:
    """The way of a photograph or a video to its masks. A rerun with nothing to do imports none of them."""
    from gwm.stages.load_chunk import LoadChunk
    from gwm.stages.plan_chunks import PlanChunks
    from gwm.stages.segment_images import RefineMasks, SegmentImages

    refine = [RefineMasks(job)] if job.config.refines_apart else []
    return [
        PlanChunks(job),  # photographs or a video -> chunks, in runs; reads packets
        LoadChunk(job),  # bound by the codec
        SegmentImages(job),  # bound by the network, which every worker of its pool holds
        *refine,  # postprocessing: bound by CPUs, and spread over all of them
        WriteMaskShard(job),  # bound by storage
    ]


def write_lost_files(job: Job[SegmentConfig], images: JobInputs) -> None:
    """Writes the files that are not there of photographs that are done."""
    folders = [job.output.url] if job.config.write_files else []
    folders += [storage.join(job.output.url, CUTOUTS)] if job.config.cutouts else []
    lost = [*lost_files(images, job.output, folders)] if folders else []
    if lost:
        total = sum(len(unit.names) for unit in lost)
        with Progress("files", unit="photographs", total=total) as progress:
            for _ in run_stages([WriteLostFiles(job)], lost):
                progress.advance()


def open_job(config: SegmentConfig, images: JobInputs) -> Job[SegmentConfig]:
    """The job with its model, and with the contents of this and of the flow by which masks are refined."""
    begun = Dataset.found(config.output)
    has_served, examples = begun is not None, same_examples(config, begun)
    if learns(config):
        model = replace(learned_model(config, images, has_served=has_served), scale=max(config.input_scales))
    else:
        url = model_folder(str(config.model), config.tracking, config.output)
        model = Model.open(url, config.input_scales, has_served=has_served)
    flow_content = None
    if config.flow is not None:
        flow = open_flow_dataset(storage.absolute(config.flow))
        config, flow_content = replace(config, flow=flow.dataset.url), flow.content_digest()
    config = replace(config, model=model.url, examples=config.examples and storage.absolute(config.examples))
    if supervision := read_supervision(model.url):
        config = replace(config, refine=supervision.applied_to(config.refine))
    contents = {"model_sha256": model.sha256, "flow_content": flow_content, **examples}
    return resolve("segment", config, contents, model=model, sources=images)


def learns(config: SegmentConfig) -> bool:
    """Whether the command makes a model of its own, in the output's folder `model`."""
    return config.model is None or config.examples is not None


def same_examples(config: SegmentConfig, begun: Dataset | None) -> dict[str, str]:
    """The digest of the examples, if there are any; GwmError if the output or its model was begun with others."""
    masks = [] if config.examples is None else read_example_masks(config.examples, config.decode)
    digest = examples_digest(masks) if masks else None
    begun = begun or Dataset.found(storage.join(config.output, "model"))
    if (
        learns(config)
        and begun
        and (before := begun.description()["config"].get("examples_sha256")) != digest
    ):
        made = "without examples" if before is None else "with other examples" if masks else "with examples"
        start = (
            f", and add model={config.output}/model to start from its model"
            if masks and config.model is None
            else ""
        )
        raise GwmError(
            f"{config.output} was made {made}, and no output mixes two models: choose another output{start}."
        )
    return {"examples_sha256": digest} if digest else {}


def learned_model(config: SegmentConfig, images: JobInputs, *, has_served: bool) -> Model:
    """The model in the output's folder `model`, which the first run learns from the images themselves."""
    output = learning(config).output
    if storage.exists(storage.join(output, CONFIG_FILE)):
        learned_from = Dataset.read(output, kind="model").description()["config"].get("images")
        if learned_from != storage.absolute(config.images):
            raise GwmError(
                f"{config.output}/model has learned from {learned_from}: add model={config.output}/model to use it for "
                f"{config.images}, or choose another output."
            )
        if config.model is None:
            return Model.open(output, has_served=has_served)
    from gwm.commands.adapt import learn  # with all that trains; a model at hand needs none of it

    return learn(learning(config), images)[1]


def learning(config: SegmentConfig) -> AdaptConfig:
    """How a command without a model, or with examples, learns one."""
    at = config.placement
    return AdaptConfig(
        images=config.images,
        model=config.model,
        examples=config.examples,
        frames=config.frames,
        output=storage.join(storage.absolute(config.output), "model"),
        device=config.device,
        precision=config.precision,
        decode=config.decode,
        tracking=config.tracking,
        report=ReportConfig(num_samples=0),  # that of the masks shows the same
        placement=AdaptPlacement(
            address=at.address,
            no_progress_timeout_s=at.no_progress_timeout_s,
            watched_units=at.watched_units,
            see_photographs=at.segment_images,
        ),
    )


def registration(config: SegmentConfig) -> dict[str, Any]:
    """Registers the learned model, if that was asked for and is missing; returns the summary's `registration_error`."""
    if not learns(config) or not config.tracking.registered_model:
        return {}
    from gwm.commands.adapt import adapt

    return {key: value for key, value in adapt(learning(config)).items() if key == "registration_error"}
