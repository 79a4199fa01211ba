"""Turns a config into a `Job`: absolute paths, devices, and the options that an existing output keeps."""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar

from gwm.common.console import say_once
from gwm.common.fingerprint import Scalar, result_values
from gwm.common.local_ray import is_one_machine
from gwm.config import AdaptConfig, DistillConfig, EvaluateConfig, PrepareConfig, SegmentConfig, TrainConfig
from gwm.engine.job import Job
from gwm.engine.resources import network_stage, torch_device, with_devices
from gwm.formats import layouts, ownership
from gwm.formats.dataset import Dataset
from gwm.formats.model import Model, backbone_sha256, check_precision, with_shared_weights
from gwm.formats.record import BACKBONE_KEY, CROP_SCALE_KEY, GIVEN_RANGE_KEY, DatasetRecord
from gwm.inputs.kinds import Source
from gwm.io import config_paths, storage
from gwm.media.value_range import value_range
from gwm.resume.moves import with_moved_files
from gwm_model.devices.plan import plan_for
from gwm_model.image_io.estimated_range import is_given

if TYPE_CHECKING:  # it imports torch
    from gwm_model.networks.segmenter import Segmenter

Config = TypeVar(
    "Config", PrepareConfig, TrainConfig, AdaptConfig, DistillConfig, SegmentConfig, EvaluateConfig
)
Inference = TypeVar("Inference", SegmentConfig, EvaluateConfig)


def resolve(
    command: str,
    config: Config,
    existing: DatasetRecord | None,
    contents: Mapping[str, Scalar] | None = None,
    *,
    layout: ownership.Layout | None = None,
    has_network: bool = True,
    model: Model | None = None,
    sources: Iterable[Source] = (),
) -> Job[Config]:
    """Builds the job for a config, and writes nothing.

    Raises GwmError if the requested devices are missing, or if a user's file is in the way of the output.
    `existing` is the dataset.json of its output, if there is one. `contents` are digests of the files that the config
    names, such as a model, which also determine the result. An application gives the `layout` of its output.
    """
    ownership.check_output(config.output, layout or layouts.OF_JOBS.get(command, ownership.Layout()))
    config = with_original_decoding(config, sources, existing)
    values = {**result_values(config), **(contents or {})}
    if not isinstance(config, TrainConfig) and is_given((existing or config.decode).value_range):
        values[GIVEN_RANGE_KEY] = True
    if existing is not None:
        values = with_moved_files(values, existing)
    if has_network:
        config = with_devices(config)
        values |= _crop_scale_values(config, existing)
    return Job(
        command=command,
        config=config_paths.with_absolute_paths(config),
        output=Dataset(url=storage.absolute(config.output)),
        values=values,
        model=model,
    )


def _crop_scale_values(config: object, existing: DatasetRecord | None) -> dict[str, Scalar]:
    """Returns what a job records of the size of its crops: as an existing output has it, or else by its device."""
    if not isinstance(config, SegmentConfig | EvaluateConfig) or config.input_scales:
        return {}
    planned = plan_for(torch_device(network_stage(config)[1])).crop_scale
    scale = existing.values.get(CROP_SCALE_KEY, 1.0) if existing else planned
    return {} if scale == 1 else {CROP_SCALE_KEY: scale}


def with_original_decoding(
    config: Config, sources: Iterable[Source], existing: DatasetRecord | None
) -> Config:
    """Fills in the `decode` options that the config leaves open, as an existing output had them in its first run.

    For a new output, it measures which values are black and white in inputs with more than 8 bits.
    """
    if isinstance(config, TrainConfig):  # it reads flow shards, and decodes no input
        return config
    decode: Any = existing.decode_options(config.decode) if existing else config.decode
    if not decode.value_range and (
        found := existing.value_range if existing else value_range(sources, decode)
    ):
        black, white = found
        say_once(
            f"gwm: in images with more than 8 bits, {black:.10g} is black and {white:.10g} is white "
            "(decode.value_range)."
        )
        decode = replace(decode, value_range=found)
    return replace(config, decode=decode)


def with_backbone(job: Job[Config], start: "Segmenter") -> Job[Config]:
    """Returns a training's job with the digest of its pretrained backbone, unless a model has brought that."""
    if job.model is not None or start.backbone is None or start.config.backbone.weights == "none":
        return job
    return job.with_weights(BACKBONE_KEY, backbone_sha256(start.backbone))


def check_job_precision(job: Job[Any]) -> None:
    """Raises a GwmError if the job's model cannot run at its `precision` on its workers' device."""
    if job.model is not None:
        check_precision(job.config.precision, job.model, torch_device(network_stage(job.config)[1]))


def for_workers(job: Job[Inference]) -> Job[Inference]:
    """Returns the job as sent to workers: on a cluster, it points to a shared copy of weights the model lacks."""
    if is_one_machine(job.config.placement) or (job.model is not None and not job.model.needs_anchors):
        return job
    return replace(
        job, config=replace(job.config, merge=with_shared_weights(job.config.merge, job.output.url))
    )
