"""`--dry-run`: estimates a command's work by listing its inputs and opening a few of them. Nothing is written.

It finds the remaining work as the run would, and refuses options that an existing output would refuse. It joins no
cluster and needs no GPU. After a run into the same output, it also has the bytes and the hours (`forecast.py`).
"""

import os
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, TypeVar

from gwm.cli.census import Census, InputSample
from gwm.cli.forecast import Forecast, Rehearsal, in_hours
from gwm.common.console import say
from gwm.common.errors import GwmError
from gwm.common.list_syntax import join_list
from gwm.common.local_ray import is_one_machine
from gwm.common.placement import ClusterPlacement
from gwm.common.torch_setup import usable_gpus
from gwm.config import (
    AdaptConfig,
    DistillConfig,
    EvaluateConfig,
    PrepareConfig,
    SegmentConfig,
    TrackingConfig,
    TrainConfig,
)
from gwm.engine.resources import network_stage, with_devices
from gwm.formats.dataset import Dataset
from gwm.formats.flow_reader import MAX_STEPS, fraction_read, steps_for
from gwm.formats.job_states import read_progress
from gwm.formats.model_folder import has_model
from gwm.formats.record import read_record
from gwm.inputs.kinds import Source
from gwm.inputs.still_images import Found, StillImages
from gwm.io import config_paths, storage
from gwm.resume.shares import parse_part
from gwm.resume.to_do import JobInputs
from gwm.resume.units import Input
from gwm.tracking.registered_model import is_builtin, is_registered, lasting_name

Config = TypeVar("Config", PrepareConfig, SegmentConfig)


class _Inputs(JobInputs):
    """A job's inputs, which are counted while the work left is found, so that they need no listing of their own."""

    def __init__(self, config: PrepareConfig | SegmentConfig) -> None:
        self.counts, self.num_bytes = Counter[str](), 0
        self.rows_done = 0
        """The images and frames of the videos and archives that have their results."""
        super().__init__(config, is_dry=True)

    def found(self) -> Iterator[Found]:
        self.counts, self.num_bytes, self.rows_done = Counter(), 0, 0
        for found in super().found():
            if isinstance(found, StillImages):
                self.counts["image"] += len(found)
                self.num_bytes += sum(found.files.sizes)
            else:
                self.counts[found.kind] += 1
                self.num_bytes += found.size_bytes or 0
                if found.kind != "image":
                    self.rows_done += sum(entry.num_rows for entry in self.manifest().current(found))
            yield found


def describe(config: object) -> dict[str, Any]:
    """Returns a job's plan: the inputs that were found, and how much work is done and how much remains."""
    if isinstance(config, PrepareConfig | AdaptConfig | DistillConfig | SegmentConfig | TrainConfig):
        _check_devices(config)
    match config:
        case PrepareConfig():
            return _prepare(config)
        case AdaptConfig():
            return _adapt(config)
        case DistillConfig():
            return _distill(config)
        case SegmentConfig():
            return _segment(config)
        case TrainConfig():
            return _train(config)
        case EvaluateConfig():
            return _evaluate(config)
    raise TypeError(f"no command has a {type(config).__name__}")


def _check_devices(config: PrepareConfig | SegmentConfig | AdaptConfig | DistillConfig | TrainConfig) -> None:
    """Raises GwmError if the job is to run on this machine, and cannot be placed there."""
    if isinstance(config, PrepareConfig) and not config.estimate_flow.has_network:
        config = replace(config, device="cpu")
    if _runs_here(config):
        with_devices(config)
    elif _names_no_cluster(config):
        say("gwm: this machine has no GPU, so the job itself must run on another.")


def _names_no_cluster(config: Any) -> bool:
    return is_one_machine(ClusterPlacement(address=config.placement.address))


def _runs_here(config: Any) -> bool:
    """Whether a job is meant for this machine: it names no cluster, and asks for GPUs only if there are any."""
    stated = network_stage(config)[1].num_gpus
    needs_gpus = config.device == "cuda" if stated is None else stated > 0
    return _names_no_cluster(config) and (not needs_gpus or usable_gpus() > 0)


@contextmanager
def _on_this_machine(config: Config) -> Iterator[Config]:
    """Yields a config that can be compared with its output here. That keeps all that its first devices decided."""
    if _runs_here(config):
        yield config
        return
    address = os.environ.pop("RAY_ADDRESS", None)
    try:
        yield replace(config, device="cpu", placement=type(config.placement)())
    finally:
        if address is not None:
            os.environ["RAY_ADDRESS"] = address


def _prepare(config: PrepareConfig) -> dict[str, Any]:
    """Returns the plan of `gwm prepare`, with a sampled estimate of its frames and the fraction that training reads."""
    from gwm.flow.changed_files import mark_changed_inputs
    from gwm.flow.job import flow_job, with_sampling  # it imports torch

    videos = _Inputs(config)
    config = videos.config = with_sampling(config, videos)
    if videos.output is not None:
        with _on_this_machine(config) as here:
            flow_job(here, videos).check_output(videos.root)
        mark_changed_inputs(videos.output, config, videos)
    found, census = _work(videos)
    videos.shares.say()
    frames_left = round(census.num_rows * _moving_share(config, videos.output))
    frames_done = videos.rows_done
    if config.max_frames is not None:
        frames_done, budget = videos.shares.num_frames, config.max_frames // parse_part(config.part)[1]
        frames_left = min(frames_left, max(0, budget - frames_done)) if videos.shares.clips else 0
    num_frames = frames_done + frames_left
    batch_size = TrainConfig(flow="", output="").batch_size
    fraction = fraction_read(num_frames, steps_for(num_frames), batch_size)
    if fraction < 1:
        say(
            f"gwm: by default, training reads {100 * fraction:.3g} % of these frames; "
            f"max_frames={MAX_STEPS * batch_size} computes only the flow that training reads."
        )
    return {
        "command": "prepare",
        **found,
        "frames": num_frames,
        "fraction_read": fraction,
        **_forecast(videos, census, frames_left),
    }


def _moving_share(config: PrepareConfig, output: Dataset | None) -> float:
    """Returns the share of an output's clips that were not skipped as motionless, or 1 if it cannot tell."""
    if output is None or not config.skip_motionless:
        return 1.0
    num_shards = sum(1 for _ in output.shards())
    return num_shards / (num_shards + len(output.skipped())) if num_shards else 1.0


def _segment(config: SegmentConfig) -> dict[str, Any]:
    has_own = has_model(storage.join(config.output, "model"))
    own = "learned by an earlier run" if has_own else "learned first"
    model = own if config.model is None else _model(config.model, config.tracking)
    images = _Inputs(config)
    is_model_here = has_own if config.makes_model else not is_registered(str(config.model))
    if images.output is not None and is_model_here:
        from gwm.commands.segment_plan import plan_segment  # it imports torch

        with _on_this_machine(config) as here:
            plan_segment(here, images)
    images.kept_types()
    found, census = _work(images)
    num_left = round(census.num_rows)
    num_images = images.counts["image"] + images.rows_done + num_left - census.num_loose_images
    forecast = _forecast(images, census, num_left)
    return {"command": "segment", "model": model, **found, "images": num_images, **forecast}


def _adapt(config: AdaptConfig) -> dict[str, Any]:
    from gwm.adaptation.plan import check_rerun, inputs_of  # it imports torch

    if read_record(config.output) and not is_registered(config.model or "") and _runs_here(config):
        check_rerun(config, inputs_of(config))
    return _model_plan("adapt", config, inputs_of(config))


def _distill(config: DistillConfig) -> dict[str, Any]:
    from gwm.adaptation.plan import inputs_of  # it imports torch
    from gwm.extras.distill.plan import check_can_learn, checked_examples

    checked_examples(config)
    check_can_learn(config)
    return _model_plan("distill", config, inputs_of(config))


def _model_plan(
    command: str, config: AdaptConfig | DistillConfig, inputs: Iterator[Source]
) -> dict[str, Any]:
    model = {} if config.model is None else {"model": _model(config.model, config.tracking)}
    sources = Counter(source.kind for source in inputs)
    is_done = int(has_model(config.output))
    return {
        "command": command,
        **model,
        "sources": {**sources},
        "output": storage.absolute(config.output),
        "units": {"done": is_done, "left": 1 - is_done},
    }


def _train(config: TrainConfig) -> dict[str, Any]:
    from gwm.training.job import planned_training  # it imports torch

    flow, num_steps = planned_training(config)
    earlier = read_progress(config.output)
    steps_left = max(0, num_steps - earlier.get("done", 0))
    rate = earlier.get("per_s")
    return {
        "command": "train",
        "flow": flow.dataset.url,
        "shards": len(flow.shards),
        "frames": flow.num_frames,
        "fraction_read": fraction_read(flow.num_frames, num_steps, config.batch_size),
        "output": storage.absolute(config.output),
        "steps": {"done": num_steps - steps_left, "left": steps_left},
        **({"hours": in_hours(steps_left / rate)} if rate else {}),
    }


def _evaluate(config: EvaluateConfig) -> dict[str, Any]:
    places = [_needed(url, "data") for url in config_paths.listed_places(config.data)]
    found = {"data": join_list(places) if places[1:] else places[0]}
    if config.masks is not None:
        found["masks"] = _needed(config.masks, "masks")
    if config.model is not None:
        found["model"] = _model(config.model, config.tracking)
    return {
        "command": "evaluate",
        "dataset": config.dataset,
        **found,
        "output": storage.absolute(config.output),
    }


def _work(inputs: _Inputs) -> tuple[dict[str, Any], Census]:
    """Counts input files by kind, their bytes and finished shards, and finds the work left as the run itself would."""
    dataset = inputs.output or Dataset(url=storage.absolute(inputs.config.output))
    units = {"done": sum(1 for _ in dataset.shards()), "quarantined": len(dataset.quarantine_urls())}
    earlier = read_progress(dataset.url)
    sample = InputSample(
        inputs.config, inputs.output.record.number("even_sampling_px") if inputs.output else 0
    )
    to_do, left = _left(inputs, dataset, earlier, sample)
    if earlier.get("inputs"):
        units["left"] = left
    found = {"sources": dict(sorted(inputs.counts.items())), "bytes": inputs.num_bytes, "output": dataset.url}
    return {**found, "inputs": to_do, "units": units}, sample.census()


def _left(
    inputs: JobInputs, dataset: Dataset, earlier: Mapping[str, Any], sample: InputSample
) -> tuple[dict[str, int], int]:
    """Counts and samples the inputs that have work left, counts those that are gone, and estimates the units left."""
    usual = max(1.0, earlier["input_units"] / earlier["inputs"]) if earlier.get("inputs") else 1.0
    counts, num_units = {"left": 0, "gone": 0}, 0.0
    for each in inputs.to_do(dataset, inputs.manifest(), retry=inputs.config.retry_quarantined):
        if not isinstance(each, Input):
            counts["gone"] += each.num_gone
            continue
        in_all = max((entry.video_units for entry in each.begun), default=usual)
        own = in_all - len(each.settled) if each.is_video else each.num_chunks
        own = own if each.max_units is None else min(own, each.max_units)
        if own > 0:
            counts["left"] += len(each.sources)
            sample.add(each)
        num_units += own
    return counts, round(num_units)


def _forecast(inputs: JobInputs, census: Census, num_rows: int) -> dict[str, Any]:
    """Returns what the output's earlier runs tell of the bytes and the time of `num_rows` more images or frames."""
    if inputs.output is None:
        return {}
    forecast = Forecast(config=inputs.config, output=inputs.output, census=census, num_rows=num_rows)
    plan: dict[str, Any] = {"output_bytes": num_bytes} if (num_bytes := forecast.output_bytes()) else {}
    if rehearsal := Rehearsal.latest(inputs.output.url):
        rows = {"frames" if isinstance(inputs.config, PrepareConfig) else "images": rehearsal.num_rows}
        plan |= {**forecast.time_and_cores(rehearsal), "rehearsal": rows | rehearsal.described}
    return plan


def _model(model: str, tracking: TrackingConfig) -> str:
    if is_builtin(model):
        return model
    return lasting_name(model, tracking) if is_registered(model) else _needed(model, "model")


def _needed(url: str, name: str) -> str:
    if not storage.exists(url):
        raise GwmError(f"{name}={url}: there is nothing.")
    return storage.absolute(url)
