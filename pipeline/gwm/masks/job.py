"""The masks job segments images and videos with a model, and writes mask shards and per-image files such as PNGs."""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from typing import Any, cast

from gwm.common.console import Progress
from gwm.common.fingerprint import WORK_SIZES, Scalar
from gwm.config import SegmentConfig
from gwm.engine.executor import Executor
from gwm.engine.job import Job
from gwm.engine.job_run import JobRun
from gwm.engine.resolve import check_job_precision, for_workers, resolve
from gwm.engine.resources import torch_device, with_devices
from gwm.engine.stage import Stage
from gwm.formats.dataset import Dataset
from gwm.formats.flow_reader import open_flow_dataset
from gwm.formats.model import Model, model_description, refinement_for
from gwm.formats.provenance import flow_rests_on, predictions_rest_on
from gwm.formats.record import DatasetRecord, read_record
from gwm.inputs.file_kinds import READ_AT_ONCE
from gwm.io import storage
from gwm.masks.chunks import StandIns
from gwm.masks.image_files import FileWriter, WriteLostFiles
from gwm.masks.load_chunk import LoadChunk
from gwm.masks.plan_chunks import PlanChunks
from gwm.masks.segment_images import RefineMasks, SegmentImages
from gwm.masks.write_mask_shard import WriteMaskShard
from gwm.resume.lost_files import lost_files
from gwm.resume.to_do import JobInputs
from gwm_model import provenance
from gwm_model.config import RefineConfig
from gwm_model.devices.plan import plan_for


def masks_job(
    config: SegmentConfig, images: JobInputs, model: Model | None, contents: Mapping[str, Scalar]
) -> Job[SegmentConfig]:
    """Returns the segmentation job with its options resolved; `contents` are extra values that identify its result.

    Without a `model`, which is then still to be trained, the job is only complete enough to be checked.
    """
    contents = {"model_sha256": model.sha256 if model else None, "flow_content": None, **contents}
    if config.write_files is None:
        config = replace(config, write_files=storage.is_local(config.output))
    if config.flow is not None:
        flow = open_flow_dataset(storage.absolute(config.flow))
        config = replace(config, flow=flow.dataset.url)
        contents["flow_content"] = flow.content_digest()
    if config.examples is not None:
        config = replace(config, examples=storage.absolute(config.examples))
    existing = read_record(config.output)
    config = replace(config, tiles=config.tiles or 1)
    begins_with_stand_ins = "direct" in contents  # these see the frames, whatever head the model gets
    head_values = _head_values(config, images, None if begins_with_stand_ins else model, existing)
    contents = {**contents, **head_values}
    if "frames_as_stills" in contents and config.fast_path is None:
        config = replace(config, fast_path=False)
    refine = with_original_refinement(config.refine, existing)
    config = replace(config, refine=refinement_for(model.url, refine) if model else refine.resolved())
    config = replace(config, model=model.url if model else own_model(config))
    config = with_every_frame(with_fast_path(config, existing), existing)
    job = resolve("segment", config, existing, contents, model=model, sources=images)
    check_job_precision(job)
    return with_recorded_values(job, existing)


def _head_values(
    config: SegmentConfig, images: JobInputs, model: Model | None, existing: DatasetRecord | None
) -> dict[str, Scalar]:
    """Returns what an output records of its model's instance head: whether it sees video frames, and its classes.

    An existing output keeps its values. Those that are false or empty are left out.
    """
    values: dict[str, Scalar] = {}
    if existing is not None:
        values["frames_as_stills"] = existing.frames_as_stills
        values["class_name"] = existing.class_name
        values["class_id"] = existing.text("class_id")
        values["model_classes"] = existing.text("model_classes")
    elif model is not None and model.finds_instances:
        needs_objects = config.write_objects or config.tiles != 1 or not model.capabilities.has_video_mode
        values["frames_as_stills"] = needs_objects and config.allows_head_on_frames
        # The foreground mask, and the parts into which it falls, are not of the head's class.
        if config.write_objects and (config.allows_head_on_frames or not begins_with_video(images)):
            with model_description(model.url) as description:
                values["class_name"] = str(description.get("class_name") or "")
                # As text, or the class 0 would be left out.
                values["class_id"] = str(description.get("class_id", ""))
        if config.write_objects and model.classes:
            values["model_classes"] = json.dumps(model.classes)
    return {key: value for key, value in values.items() if value}


def masks_rest_on(job: Job[SegmentConfig]) -> provenance.RestsOn:
    """Returns the pretrained weights behind a job's masks: its model's, and those that merge and refine its regions."""
    config = job.config
    model = cast("Model", job.model)
    names = predictions_rest_on(model)
    if config.refine.method == "sam2":
        names |= {provenance.SAM2}
    if config.merge.features == "backbone" and model.needs_anchors:
        merger = config.merge.backbone
        names |= provenance.of_backbone(merger.name, is_published=merger.weights == "pretrained")
    if config.flow is not None:
        names |= flow_rests_on([Dataset.read(config.flow, kind="flow")])
    return names


def begins_with_video(images: JobInputs) -> bool:
    """Returns whether there is a video among the first inputs."""
    return any(source.kind in ("video", "frames") for source in islice(images, READ_AT_ONCE))


def with_fast_path(config: SegmentConfig, existing: DatasetRecord | None) -> SegmentConfig:
    """Sets `fast_path` (whether videos may get stand-ins) if it is unset; reruns keep the first choice."""
    if config.fast_path is not None:
        return config
    is_fast = existing.number("fast_path") if existing else not config.cutouts
    return replace(config, fast_path=bool(is_fast) and not config.needs_full_model)


def with_every_frame(config: SegmentConfig, existing: DatasetRecord | None) -> SegmentConfig:
    """Sets `every_frame` if it is unset: as an existing output has it, or else by the plan for the job's device."""
    if config.every_frame is not None:
        return config
    if existing:
        return replace(config, every_frame=bool(existing.number("every_frame")))
    config = with_devices(config)
    return replace(
        config, every_frame=plan_for(torch_device(config.placement.segment_images)).sees_every_frame
    )


def with_recorded_values(job: Job[SegmentConfig], existing: DatasetRecord | None) -> Job[SegmentConfig]:
    """Returns the job with the option values to record: the first run's chunk sizes, and `fast_path` only if on."""
    values = dict(job.without("fast_path").values)
    if existing:
        values |= {key: value for key, value in existing.values.items() if key in WORK_SIZES}
    if job.config.fast_path:
        values["fast_path"] = True
    return replace(job, values=values)


def with_original_refinement(refine: RefineConfig, existing: DatasetRecord | None) -> RefineConfig:
    """Replaces `refine.method=auto` by the mask refinement method that the first run into this output used."""
    if existing is None or refine.method != "auto":
        return refine
    method: Any = existing.text("refine.method")
    return replace(refine, method=method) if method in ("photo_decoder", "guided_filter") else refine


def own_model(config: SegmentConfig) -> str:
    """Returns the folder inside the output where `gwm segment` saves a model that it trains itself."""
    return storage.join(storage.absolute(config.output), "model")


def stages_of(
    job: Job[SegmentConfig], writers: Sequence[FileWriter] = (), stand_ins: StandIns | None = None
) -> list[Stage[Any, Any]]:
    """Returns the pipeline stages that plan, decode and segment images and videos, and write their masks."""
    refine = [RefineMasks(job)] if job.config.refines_apart else []
    network = SegmentImages(job, loads_model_late=stand_ins is not None and stand_ins.may_replace_model)
    return [
        PlanChunks(job, stand_ins),  # images or a video -> chunks, each with its predictor; reads packets
        LoadChunk(job),  # bound by the codec
        network,  # bound by the network, which every worker of its pool holds
        *refine,  # postprocessing: bound by CPUs, and spread over all of them
        WriteMaskShard(job, writers),  # bound by storage
    ]


def write_masks(
    running: JobRun,
    images: JobInputs,
    writers: Sequence[FileWriter] = (),
    stand_ins: StandIns | None = None,
    after_unit: Callable[[JobRun], None] | None = None,
) -> None:
    """Segments the inputs that have no masks yet, with the job's model or its stand-ins."""
    for _ in running.units(lambda: stages_of(for_workers(running.job), writers, stand_ins), images):
        if after_unit:
            after_unit(running)


def tidy_output(running: JobRun, images: JobInputs, writers: Sequence[FileWriter]) -> None:
    """Removes the masks of deleted inputs if `prune` asks for it, and restores missing files of earlier runs."""
    job: Job[SegmentConfig] = running.job
    if job.config.prune and job.part is None:
        images.sweep(job.output)
    if running.totals.units["skipped"]:
        write_lost_files(job, images, writers, running.executor)


def write_lost_files(
    job: Job[SegmentConfig], images: JobInputs, writers: Sequence[FileWriter], executor: Executor
) -> None:
    """Writes the missing files of images that have their masks already."""
    if not writers:
        return
    folders = [writer.folder for writer in writers]
    lost = list(lost_files(images, job.output, folders))
    if not lost:
        return
    total = sum(len(unit.names) for unit in lost)
    with Progress("files", unit="photographs", total=total) as progress:
        for _ in executor.run([WriteLostFiles(job, writers)], lost):
            progress.advance()
