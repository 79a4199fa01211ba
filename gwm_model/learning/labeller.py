"""The labeller: a small network that segments what moves in a frame, to give the residual head its pseudo-labels.

The motion loss alone fails before a still camera, for two reasons. A quadratic motion can vanish over still scenery, so
scenery joins the object's region at no cost. And small or slow objects move less between two frames than the flow's
error. Pixels tell both: scenery equals the background, and slow motion adds up over a video.

The labeller was trained to weigh these cues on synthetic composites alone: `infra/scripts/labeller` makes its file.
"""

from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import NamedTuple

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float, Int8
from safetensors.torch import load_file
from torch import Tensor
from torch.nn import functional as F

from gwm_model.learning.pseudo_labels import SURE
from gwm_model.networks.heads import LinearProbe, joined
from gwm_model.networks.small_unet import SmallUNet
from gwm_model.scene.background import Background, Map, Picture, brightening, largest

Flow = Float[np.ndarray, "h w 2"]

WEIGHTS_FILE = Path(__file__).with_name("labeller.safetensors")
OUTDOORS_FILE = WEIGHTS_FILE.with_stem("labeller_outdoors")
"""A second labeller, trained with fewer small and resting objects. It is better on water, and worse in a lab dish."""
NUM_CUES = 16
KNOWN_CUE = 8
"""The index of the cue that says where the background is known."""
PRIOR_CUE = 9
"""The index of the cue with the built-in model's logits."""
CHANGE_CUE = 3
"""The index of the cue log(1 + background difference / noise)."""
LEAST_CHANGE = 0.9
"""The threshold of that cue; noise alone averages below 0.7."""
SCALE = 2
"""The resolution of the labeller's input cues, as a multiple of the mask grid's."""
FLOW_NOISE_PX = 0.15
BIAS = 0.8
"""This is added to the labeller's logits, since it under-segments real videos. With 1.2, waves become objects."""
SHARPNESS = 2.0
"""The factor of the logits before they become probabilities."""
MOST_LOGIT = 7.0
"""The labeller's logits are clipped to this, in both directions."""
PRIOR_WEIGHT = 0.7
"""The weight of the built-in model's added logits: enough to complete an uncertain object, not to choose one."""
PRIOR_RANGE = (-1.0, 2.0)
"""Those logits are first clipped to this range."""
NO_OPINION = -1.0
"""The constant that replaces the built-in model's logits if the backbone does not fit that model."""


@cache
def load_labeller(device: torch.device | str, file: Path) -> SmallUNet:
    """Loads the pseudo-labelling network, which maps motion and colour evidence to object and overlay logits."""
    with torch.random.fork_rng([]):  # its first weights draw no numbers from a seeded training
        network = SmallUNet(NUM_CUES, 2)
    network.load_state_dict(load_file(file))
    network.eval().fuse()
    return network.requires_grad_(False).to(device, memory_format=torch.channels_last)  # type: ignore[call-overload,no-any-return]


def camera_flow(flow: Flow) -> Flow:
    """Estimates the camera's flow: the quadratic motion that most pixels follow, by reweighted least squares."""
    y, x = np.meshgrid(
        *(np.linspace(-1, 1, side, dtype=np.float32) for side in flow.shape[:2]), indexing="ij"
    )
    terms = np.stack([np.ones_like(x), x, y, x * x, x * y, y * y], -1)
    some, wanted = terms[::4, ::4].reshape(-1, 6).astype(np.float64), flow[::4, ::4].reshape(-1, 2)
    fitted = np.zeros((6, 2))
    fitted[0] = np.median(wanted, 0)
    for _ in range(6):
        squares = np.square(some @ fitted - wanted).sum(1)
        weighted = some.T / (1 + squares / (2 * np.median(squares) + 1e-4)) ** 2
        fitted = np.linalg.solve(weighted @ some + 1e-6 * np.eye(6), weighted @ wanted)
    return np.asarray(terms @ fitted.astype(np.float32))


def cues(
    frame: Picture, background: Background, variation: Map, flows: Float[np.ndarray, "G h w 2"], prior: Map
) -> Float[np.ndarray, "C h w"]:
    """Computes the pseudo-labelling network's input channels, each normalised by the frame's noise or contrast.

    Args:
        frame: one frame of a video.
        background: the background, aligned to the frame.
        variation: the video's `temporal_variation`.
        flows: the frame's flow to one or more neighbours, in its own pixels.
        prior: the built-in model's logits.
    """
    known = background.is_known
    pixels = (frame - brightening(frame, background.median, known)).clip(0, 255).astype(np.float32)
    median = np.where(known[..., None], background.median, pixels)
    grey, usual = (cv2.cvtColor(each, cv2.COLOR_RGB2GRAY) for each in (pixels, median))
    change, spread = largest(abs(pixels - median)), background.spread * known[..., None]
    some = np.maximum(change, spread[..., 0])[::3, ::3][known[::3, ::3]]
    noise, contrast = 1 + (np.median(some) if len(some) else 0), usual.std() + 10
    tint = largest(abs(pixels / (grey[..., None] + 8) - median / (usual[..., None] + 8)))

    cameras = np.stack([*map(camera_flow, flows)])
    relative = flows - cameras
    speed, camera_speed, whole = (
        np.hypot(each[..., 0], each[..., 1]).mean(0) for each in (relative, cameras, flows)
    )
    fastest = np.quantile(speed[::2, ::2], 0.995) + FLOW_NOISE_PX
    maps = [
        *((each - usual.mean()) / contrast for each in (grey, usual)),
        change / contrast,
        *(np.log1p(each / noise) for each in (change, spread[..., 0], spread[..., 1], variation)),
        np.log1p(20 * tint),
        known,
        prior / 3,
        *(np.log1p(each / FLOW_NOISE_PX) / 2 for each in (speed, camera_speed, whole)),
        *((each / fastest).clip(-2, 2) for each in (speed, relative[0, ..., 0], relative[0, ..., 1])),
    ]
    return np.stack(maps, dtype=np.float32)


class FrameLabel(NamedTuple):
    """One frame's pseudo-label of moving objects, and its mask of burnt-in overlays such as logos and clocks."""

    label: Int8[np.ndarray, "i j"]
    """The probability that each cell shows a moving object, from 0 to SURE."""
    is_overlay: Bool[np.ndarray, "i j"]
    """True for cells on or near a burnt-in overlay, such as a logo, a caption or a clock."""


def motion_cues(
    frame: Picture, background: Background, variation: Map, flows: Float[np.ndarray, "G 2 H W"]
) -> Float[np.ndarray, "C h w"]:
    """Computes the pseudo-labelling network's input channels, leaving that for the built-in model's logits at 0."""
    size = frame.shape[1::-1]
    factors = (np.array(size) / flows.shape[:1:-1]).astype(np.float32)
    resized = [cv2.resize(flow.transpose(1, 2, 0), size, interpolation=cv2.INTER_AREA) for flow in flows]
    return cues(frame, background, variation, np.stack(resized) * factors, np.zeros(size[::-1], np.float32))


def label_logits(
    frame: Picture,
    background: Background,
    variation: Map,
    flows: Float[np.ndarray, "G 2 H W"],
    prior: Float[np.ndarray, "i j"],
    device: torch.device | str = "cpu",
) -> tuple[Map, Map]:
    """Runs the pseudo-labelling network on a frame; returns logit maps of moving objects and of burnt-in overlays."""
    return _completed(motion_cues(frame, background, variation, flows), prior, device)


def label_of_cues(
    given: Float[np.ndarray, "C h w"], prior: Float[np.ndarray, "i j"], device: torch.device | str = "cpu"
) -> FrameLabel:
    """Returns a frame's pseudo-label and overlay mask, from its `motion_cues` and the saliency logits `prior`."""
    completed, overlay = _completed(given, prior, device)
    is_overlay = cv2.dilate((overlay > 0).astype(np.uint8), np.ones((5, 5), np.uint8)) > 0
    return FrameLabel(as_label(completed), is_overlay & (completed < 0))


@torch.no_grad()
def _completed(given: np.ndarray, prior: np.ndarray, device: torch.device | str) -> tuple[Map, Map]:
    given = given.copy()
    given[PRIOR_CUE] = cv2.resize(prior, given.shape[:0:-1]) / 3
    moving, overlay = _logits(given, given[KNOWN_CUE] > 0, device)
    return moving.clip(-MOST_LOGIT, MOST_LOGIT) + BIAS + PRIOR_WEIGHT * prior.clip(*PRIOR_RANGE), overlay


def as_label(logits: Map) -> Int8[np.ndarray, "i j"]:
    """Converts logits to a pseudo-label: each pixel's probability of moving, as an integer from 0 to SURE."""
    return np.asarray(np.rint(SURE / (1 + np.exp(-SHARPNESS * logits))), np.int8)


def _logits(given: np.ndarray, is_known: Bool[np.ndarray, "h w"], device: torch.device | str) -> np.ndarray:
    """Runs both pseudo-labelling networks and returns the larger logits, as each misses objects that the other finds.

    The first expects resting objects in the background, so it is ignored where the frame equals that, as on a table.
    """
    maps = torch.from_numpy(given)[None].to(device).contiguous(memory_format=torch.channels_last)
    first, outdoors = (
        load_labeller(device, file)(maps)[0].cpu().numpy() for file in (WEIGHTS_FILE, OUTDOORS_FILE)
    )
    differs = (cv2.blur(given[CHANGE_CUE], (5, 5)) > LEAST_CHANGE) | ~is_known
    return np.asarray(np.where(differs[::SCALE, ::SCALE], np.maximum(first, outdoors), outdoors))


def prior_of(probe: LinearProbe | None, maps: Sequence[Tensor], size: tuple[int, int]) -> Map:
    """Returns the built-in saliency model's object logits at `size`, from one frame's backbone feature maps."""
    if probe is None or not maps:
        return np.full(size, NO_OPINION, np.float32)
    logits = probe.linear(joined([each.float() for each in maps]))
    return np.asarray(F.interpolate(logits, size, mode="bicubic")[0, 0].detach().cpu().numpy())


def without_overlays(
    flow: Float[np.ndarray, "2 h w"], is_overlay: Bool[np.ndarray, "h w"]
) -> Float[np.ndarray, "2 h w"]:
    """Replaces the flow under overlays with the camera's; they move against the scene, and would train as objects."""
    if not is_overlay.any():
        return flow
    return np.where(is_overlay, camera_flow(flow.transpose(1, 2, 0)).transpose(2, 0, 1), flow)
