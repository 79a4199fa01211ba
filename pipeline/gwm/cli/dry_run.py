"""`--dry-run`: estimates a command's work by listing its inputs and opening a few videos. Nothing is written.

The estimate includes a duration if an earlier run into the same output recorded its rate.
"""

import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from math import ceil
from typing import Any

from gwm.cli.status import read_progress
from gwm.common.console import say
from gwm.common.errors import GwmError, UnitError
from gwm.common.local_ray import is_one_machine
from gwm.common.placement import ClusterPlacement
from gwm.config import (
    AdaptConfig,
    DecodeConfig,
    EvaluateConfig,
    PrepareConfig,
    SegmentConfig,
    TrackingConfig,
    TrainConfig,
)
from gwm.engine.progress import units_in_all
from gwm.engine.resources import with_devices
from gwm.formats.dataset import Dataset
from gwm.formats.flow_reader import MAX_STEPS, fraction_read, open_training_flow, steps_for
from gwm.formats.record import read_record
from gwm.inputs.kinds import Source
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.sources import Spread, find_images, find_videos, unpacked
from gwm.io import storage
from gwm.media.video import probe
from gwm.tracking.registered_model import is_builtin, is_registered, lasting_name
from gwm_model.images import anchor_positions

VIDEOS_OPENED = 8


def describe(config: object) -> dict[str, Any]:
    """Returns a job's plan: the inputs that were found, and how much work is done and how much remains."""
    if isinstance(config, PrepareConfig | AdaptConfig | SegmentConfig | TrainConfig):
        needs_no_gpu = isinstance(config, PrepareConfig) and not config.estimate_flow.has_network
        if is_one_machine(ClusterPlacement(address=config.placement.address)):
            # Raises GwmError if the job cannot be placed.
            with_devices(replace(config, device="cpu") if needs_no_gpu else config)
    match config:
        case PrepareConfig():
            return _prepare(config)
        case AdaptConfig():
            return _adapt(config)
        case SegmentConfig():
            return _segment(config)
        case TrainConfig():
            return _train(config)
        case EvaluateConfig():
            return _evaluate(config)
    raise TypeError(f"no command has a {type(config).__name__}")


def _prepare(config: PrepareConfig) -> dict[str, Any]:
    """Returns the plan of `gwm prepare`, with a sampled estimate of its frames and the fraction that training reads."""
    some = Spread[Source](VIDEOS_OPENED)

    def noted() -> Iterator[Source]:
        for source in find_videos(config.videos, frames=config.frames, archives=True, limits=config.decode):
            some.add(source)
            yield source

    found, opened = _shards(config.output, noted()), some.chosen()
    sizes = [source.size_bytes or 0 for source in opened]
    times = found["bytes"] / sum(sizes) if all(sizes) else sum(found["sources"].values()) / len(opened)
    in_all = round(times * sum(_num_frames(source, config.decode) for source in opened))
    num_frames = min(in_all, config.max_frames or in_all)
    batch_size = TrainConfig(flow="", output="").batch_size
    fraction = fraction_read(num_frames, steps_for(num_frames), batch_size)
    if fraction < 1:
        say(
            f"gwm: by default, training reads {100 * fraction:.3g} % of these frames; "
            f"max_frames={MAX_STEPS * batch_size} computes only the flow that training reads."
        )
    return {"command": "prepare", **found, "frames": num_frames, "fraction_read": fraction}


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
    model = "learned first" if config.model is None else _model(config.model, config.tracking)
    found = _shards(config.output, _inputs(config), config.chunk_images)
    return {"command": "segment", "model": model, **found}


def _adapt(config: AdaptConfig) -> dict[str, Any]:
    model = {} if config.model is None else {"model": _model(config.model, config.tracking)}
    sources = Counter(source.kind for source in _inputs(config))
    return {"command": "adapt", **model, "sources": {**sources}, "output": storage.absolute(config.output)}


def _inputs(config: SegmentConfig | AdaptConfig) -> Iterator[Source]:
    return find_images(config.images, frames=config.frames, archives=True, limits=config.decode)


def _train(config: TrainConfig) -> dict[str, Any]:
    from gwm.training.job import default_steps  # it imports torch

    flow = open_training_flow(config.flow)
    num_steps = config.num_steps or default_steps(config, flow, read_record(config.output))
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
    given = {"data": config.data, "masks": config.masks}
    found = {name: _needed(url, name) for name, url in given.items() if url is not None}
    if config.model is not None:
        found["model"] = _model(config.model, config.tracking)
    return {
        "command": "evaluate",
        "dataset": config.dataset,
        **found,
        "output": storage.absolute(config.output),
    }


def _shards(output: str, sources: Iterable[Source], chunk_images: int = 1) -> dict[str, Any]:
    """Counts input files by kind, their bytes and finished shards; estimates the work left from an earlier run."""
    kinds: Counter[str] = Counter()
    num_bytes = 0
    for source in sources:
        kinds[source.kind] += 1
        num_bytes += source.size_bytes or 0
    dataset = Dataset(url=storage.absolute(output))
    quarantine = storage.list_files(storage.join(dataset.url, "quarantine"))
    units = {"done": sum(1 for _ in dataset.shards()), "quarantined": sum(1 for _ in quarantine)}
    found = {"sources": dict(sorted(kinds.items())), "bytes": num_bytes, "output": dataset.url}
    earlier = read_progress(output)
    if not earlier.get("inputs"):
        return {**found, "units": units}
    num_inputs = kinds["video"] + kinds["frames"] + kinds["archive"] + ceil(kinds["image"] / chunk_images)
    in_all = units_in_all(earlier["input_units"], earlier["inputs"], num_inputs)
    left = max(0, in_all - sum(units.values()))
    new, seconds = earlier["units_done"], earlier["seconds"]
    return {
        **found,
        "units": {**units, "left": left},
        **({"seconds": round(left * seconds / new)} if new else {}),
    }


def _model(model: str, tracking: TrackingConfig) -> str:
    if is_builtin(model):
        return model
    return lasting_name(model, tracking) if is_registered(model) else _needed(model, "model")


def _needed(url: str, name: str) -> str:
    if not storage.exists(url):
        raise GwmError(f"{name}={url}: there is nothing.")
    return storage.absolute(url)
