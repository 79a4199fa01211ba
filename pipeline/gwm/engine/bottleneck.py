"""Measures how busy each stage of a job was, finds the bottleneck, and gives advice if the GPUs mostly waited."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from gwm.resume.units import WAITING

MOSTLY = 0.5
SATURATED = 0.75
"""The driver or the input listing is the bottleneck if it is busy for this fraction of the time."""
MIN_WAIT_S = 30.0
"""No advice is given if the GPUs waited for fewer seconds than this in total."""
_MORE_CPUS = "add CPU machines, or lower placement.{stage}.num_cpus if the CPUs are reserved but idle"
_MORE_REQUESTS = "lower placement.{stage}.num_cpus, so that more requests to the storage run at once"
_IN_PARTS = "split a job of gwm prepare or gwm segment with part=1/2 and part=2/2"
ADVICE = {
    "driver": f"raise chunk_images of gwm segment or decode.clip_frames of gwm prepare, or {_IN_PARTS}",
    "listing": "pack the inputs into tars",
    "decode_clip": f"{_MORE_CPUS}; smaller videos with more keyframes decode faster",
    "load_chunk": _MORE_CPUS,
    "refine_masks": f"{_MORE_CPUS}; refine.method=none skips this stage's work",
    "write_mask_shard": f"{_MORE_REQUESTS}; it shares its task with refine_masks, whose num_cpus count too",
    "features": "raise placement.train_worker.num_cpus, and cache.max_bytes if frames are read more than once",
    "pseudo_labels": "add CPUs, which compute most of each label",
}
"""The advice for each bottleneck. Any stage that is not listed is assumed to wait for storage."""
STEPS = ("segmenter_steps", "instance_steps")
"""The phases of a training in which a network learns."""


@dataclass(slots=True, kw_only=True)
class Clocks:
    """The driver's wall-clock, CPU and input listing time while a job's stages ran, in seconds."""

    wall_s: float = 0.0
    cpu_s: float = 0.0
    listing_s: float = 0.0


def of_stages(seconds: Mapping[str, float], network: str, clocks: Clocks, *, on_gpu: bool) -> dict[str, Any]:
    """Returns which pipeline stage limited a job's speed, and how busy the workers were, from each stage's seconds.

    `busy_workers` is the mean number of busy workers in each stage. `network_busy` is the fraction of their time in
    which the workers of the `network` stage did not wait for other stages.
    """
    stages = {name: each for name, each in seconds.items() if name != WAITING}
    on_ray = WAITING in seconds
    if not (on_ray or network in stages) or not clocks.wall_s:
        return {}
    stages.setdefault(network, 0.0)
    waited_s = seconds[WAITING] if on_ray else max(0.0, clocks.wall_s - stages[network])
    share = stages[network] / (stages[network] + waited_s) if stages[network] else 0.0
    if share >= MOSTLY:
        bottleneck = network
    elif clocks.listing_s > SATURATED * clocks.wall_s:
        bottleneck = "listing"
    elif on_ray and clocks.cpu_s > SATURATED * clocks.wall_s:
        bottleneck = "driver"
    elif any(stages.values()):
        bottleneck = max(stages.keys() - {network} or {network}, key=stages.__getitem__)
    else:
        return {}
    busy = {name: each / clocks.wall_s for name, each in stages.items()}
    busy |= {"driver": clocks.cpu_s / clocks.wall_s} if on_ray else {}
    return _summary(busy, share, bottleneck, waited_s if on_gpu else 0.0)


def of_training(seconds: Mapping[str, float], *, on_gpu: bool) -> dict[str, Any]:
    """Returns a training's longest phase, and each one's share of the time. `network_busy` is that of the steps."""
    if not (total_s := sum(seconds.values())):
        return {}
    shares = {phase: each / total_s for phase, each in seconds.items()}
    longest = max(shares, key=shares.__getitem__)
    waited_s = seconds[longest] if on_gpu and longest in ADVICE else 0.0
    return _summary(shares, sum(shares.get(phase, 0.0) for phase in STEPS), longest, waited_s)


def _summary(
    busy: Mapping[str, float], share: float, bottleneck: str, gpus_waited_s: float
) -> dict[str, Any]:
    found = {
        "busy_workers": {name: round(each, 3) for name, each in busy.items()},
        "network_busy": round(share, 3),
        "bottleneck": bottleneck,
    }
    if share < MOSTLY and gpus_waited_s >= MIN_WAIT_S:
        remedy = ADVICE.get(bottleneck, _MORE_REQUESTS).format(stage=bottleneck)
        found["advice"] = (
            f"The GPU workers waited {100 * (1 - share):.0f} % of the time, mostly for {bottleneck}: {remedy}."
        )
    return found
