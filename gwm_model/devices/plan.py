"""What gwm chooses by the kind of device. This module needs no torch, because commands plan without it.

Keyframes, the size of crops and RAFT's updates change results, so an output records them, and keeps them on any
device. Batches and precision change only the rounding, and follow the device on which a run computes.
"""

from dataclasses import dataclass
from typing import Literal

Arithmetic = Literal["float32", "bfloat16", "float16", "int8"]
"""A precision in which a network computes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DevicePlan:
    """The defaults for one kind of device."""

    batch_images: int
    """The images of one forward pass."""
    batch_pairs: int
    """The pairs of frames whose flow is estimated at once."""
    precisions: tuple[Arithmetic, ...]
    """The precisions of inference, the fastest first. The first that suits the hardware and the network is taken."""
    sees_every_frame: bool
    """Whether the network sees every frame of a video, and not only keyframes."""
    crop_scale: float
    """The network sees the crops of a video's frames so many times as wide as the frames; see `MaskNetwork`."""
    flow_updates: int | Literal["auto"]
    """The number of RAFT's updates; `auto` updates each part of a frame until it has settled."""
    channel_multiple: int
    """RAFT's updates pad their channels with zeros to a multiple of this."""


ON_CPU = DevicePlan(
    batch_images=2,  # they fit a core's cache
    batch_pairs=8,
    precisions=("int8", "bfloat16", "float32"),
    sees_every_frame=False,
    crop_scale=1.0,
    flow_updates="auto",
    channel_multiple=1,
)
ON_GPU = DevicePlan(
    batch_images=128,
    batch_pairs=64,
    precisions=("bfloat16", "float16", "float32"),
    sees_every_frame=True,  # the flow that carries masks would take a core far longer than the network takes a GPU
    crop_scale=1.44,  # 1.9 gains little more on DAVIS, and loses on FBMS
    flow_updates=12,  # to choose the unsettled cells, the host would wait for the GPU in every update
    channel_multiple=8,  # tensor cores take eight channels of 16 bits at once
)


def plan_for(device: object) -> DevicePlan:
    """Returns the plan for a device of torch, or for its name."""
    return ON_CPU if str(device).startswith("cpu") else ON_GPU
