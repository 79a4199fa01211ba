"""`--dry-run`: estimates a command's work by listing its inputs and opening a few videos. Nothing is written.

It finds the remaining work as the run would, and refuses options that an existing output would refuse. The estimate
includes a duration if an earlier run into the same output recorded its rate.
"""

import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from gwm.common.console import say
from gwm.common.errors import GwmError, UnitError
from gwm.common.list_syntax import join_list
from gwm.common.local_ray import is_one_machine
from gwm.common.placement import ClusterPlacement
from gwm.config import (
    AdaptConfig,
    DecodeConfig,
    DistillConfig,
    EvaluateConfig,
    PrepareConfig,
    SegmentConfig,
    TrackingConfig,
    TrainConfig,
)
from gwm.engine.resources import with_devices
from gwm.formats.dataset import Dataset
from gwm.formats.flow_reader import MAX_STEPS, fraction_read, steps_for
from gwm.formats.job_states import read_progress
from gwm.formats.model_folder import has_model
from gwm.formats.record import read_record
from gwm.inputs.kinds import Source
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.sources import Spread, unpacked
from gwm.inputs.still_images import Found, StillImages
from gwm.io import config_paths, storage
from gwm.media.video import probe
from gwm.resume.to_do import JobInputs
from gwm.resume.units import Input
from gwm.tracking.registered_model import is_builtin, is_registered, lasting_name
from gwm_model.images import anchor_positions

VIDEOS_OPENED = 8


class _Inputs(JobInputs):
    """A job's inputs, which are counted while the work left is found, so that they need no listing of their own."""

    def __init__(self, config: PrepareConfig | SegmentConfig) -> None:
        self.counts, self.num_bytes = Counter[str](), 0
        super().__init__(config, is_dry=True)

    def found(self) -> Iterator[Found]:
        self.counts, self.num_bytes = Counter(), 0
        for found in super().found():
            if isinstance(found, StillImages):
                self.counts["image"] += len(found)
                self.num_bytes += sum(found.files.sizes)
            else:
                self.counts[found.kind] += 1
                self.num_bytes += found.size_bytes or 0
            yield found


def describe(config: object) -> dict[str, Any]:
    """Returns a job's plan: the inputs that were found, and how much work is done and how much remains."""
    if isinstance(config, PrepareConfig | AdaptConfig | DistillConfig | SegmentConfig | TrainConfig):
        needs_no_gpu = isinstance(config, PrepareConfig) and not config.estimate_flow.has_network
        if _runs_here(config):
            # Raises GwmError if the job cannot be placed.
            with_devices(replace(config, device="cpu") if needs_no_gpu else config)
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


def _prepare(config: PrepareConfig) -> dict[str, Any]:
    """Returns the plan of `gwm prepare`, with a sampled estimate of its frames and the fraction that training reads."""
    from gwm.flow.changed_files import mark_changed_inputs
    from gwm.flow.job import flow_job, with_sampling  # it imports torch

    videos = _Inputs(config)
    config = videos.config = with_sampling(config, videos)
    if videos.output is not None and _runs_here(config):
        flow_job(config, videos).check_output(videos.root)
    if videos.output is not None:
        mark_changed_inputs(videos.output, config, videos)
    found, some = _shards(videos), Spread[Source](VIDEOS_OPENED)
    videos.shares.say()
    num_bytes = num_videos = 0
    for source in (each for each in videos if each.name not in videos.shares.copies):
        some.add(source)
        num_bytes, num_videos = num_bytes + (source.size_bytes or 0), num_videos + 1
    sizes = [source.size_bytes or 0 for source in some.chosen()]
    times = num_bytes / sum(sizes) if sizes and all(sizes) else num_videos / max(1, len(sizes))
    num_frames = round(times * sum(_num_frames(source, config.decode) for source in some.chosen()))
    if config.max_frames is not None:
        have = videos.shares.num_frames
        budget = config.max_frames // int((config.part or "1/1").partition("/")[2])
        num_frames = max(have, min(num_frames, budget)) if videos.shares.clips else have
    batch_size = TrainConfig(flow="", output="").batch_size
    fraction = fraction_read(num_frames, steps_for(num_frames), batch_size)
    if fraction < 1:
        say(
            f"gwm: by default, training reads {100 * fraction:.3g} % of these frames; "
            f"max_frames={MAX_STEPS * batch_size} computes only the flow that training reads."
        )
    return {"command": "prepare", **found, "frames": num_frames, "fraction_read": fraction}


def _runs_here(config: PrepareConfig | SegmentConfig | AdaptConfig | DistillConfig | TrainConfig) -> bool:
    """Whether a job's devices are known without joining a cluster, as checking its options needs them."""
    return is_one_machine(ClusterPlacement(address=config.placement.address))


def _num_frames(source: Source, decode: DecodeConfig) -> float:
    """Returns the number of frames of an input that get flow. For an archive, it is estimated from a few videos."""
    if source.kind == "archive":
        videos = [
            member
            for member in unpacked([source], decode, sys.maxsize, frames=None)
            if member.kind != "image"
        ]
        some = [videos[place] for place in anchor_positions(len(videos), VIDEOS_OPENED)]
        return sum(_num_frames(video, decode) for video in some) * len(videos) / max(1, len(some))
    with suppress(UnitError):
        num_kept = len(sandboxed(decode, probe, source).selected(decode))
        return min(num_kept, (decode.max_clips or num_kept) * decode.clip_frames)
    return 0


def _segment(config: SegmentConfig) -> dict[str, Any]:
    has_own = has_model(storage.join(config.output, "model"))
    own = "learned by an earlier run" if has_own else "learned first"
    model = own if config.model is None else _model(config.model, config.tracking)
    images = _Inputs(config)
    is_model_here = has_own if config.makes_model else not is_registered(str(config.model))
    if images.output is not None and is_model_here and _runs_here(config):
        from gwm.commands.segment_plan import plan_segment  # it imports torch

        plan_segment(config, images)
    images.kept_types()
    return {"command": "segment", "model": model, **_shards(images)}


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
        **({"seconds": round(steps_left / rate)} if rate else {}),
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


def _shards(inputs: _Inputs) -> dict[str, Any]:
    """Counts input files by kind, their bytes and finished shards, and finds the work left as the run itself would."""
    dataset = inputs.output or Dataset(url=storage.absolute(inputs.config.output))
    units = {"done": sum(1 for _ in dataset.shards()), "quarantined": len(dataset.quarantine_urls())}
    earlier = read_progress(dataset.url)
    to_do, left = _left(inputs, dataset, earlier)
    found = {"sources": dict(sorted(inputs.counts.items())), "bytes": inputs.num_bytes, "output": dataset.url}
    time_left = {}
    if earlier.get("inputs"):
        units["left"] = left
        if earlier["units_done"]:
            time_left["seconds"] = round(left * earlier["seconds"] / earlier["units_done"])
    return {**found, "inputs": to_do, "units": units, **time_left}


def _left(inputs: JobInputs, dataset: Dataset, earlier: Mapping[str, Any]) -> tuple[dict[str, int], int]:
    """Counts the inputs that have work left and those that are gone, and estimates the units of that work."""
    usual = max(1.0, earlier["input_units"] / earlier["inputs"]) if earlier.get("inputs") else 1.0
    counts, num_units = {"left": 0, "gone": 0}, 0.0
    for each in inputs.to_do(dataset, inputs.manifest(), retry=inputs.config.retry_quarantined):
        if not isinstance(each, Input):
            counts["gone"] += each.num_gone
            continue
        in_all = max((entry.video_units for entry in each.begun), default=usual)
        own = in_all - len(each.settled) if each.is_video else each.num_chunks
        own = own if each.max_units is None else min(own, each.max_units)
        counts["left"] += len(each.sources) * (own > 0)
        num_units += own
    return counts, round(num_units)


def _model(model: str, tracking: TrackingConfig) -> str:
    if is_builtin(model):
        return model
    return lasting_name(model, tracking) if is_registered(model) else _needed(model, "model")


def _needed(url: str, name: str) -> str:
    if not storage.exists(url):
        raise GwmError(f"{name}={url}: there is nothing.")
    return storage.absolute(url)
