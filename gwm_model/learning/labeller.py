"""The labeller: a small network that segments what moves in a frame, to give the residual head its pseudo-labels.

The motion loss alone fails before a still camera, for two reasons. A quadratic motion can vanish over still scenery, so
scenery joins the object's region at no cost. And small or slow objects move less between two frames than the flow's
error. Pixels tell both: scenery equals the background, and slow motion adds up over a video.

Its two small U-Nets see a frame, its difference from the background, the flow that the camera's motion leaves
unexplained, and the built-in model's logits, called the prior. They also mark overlays such as logos and clocks, which
move against the scenery when the camera turns. The loss uses the camera's flow at their pixels.

The labeller was trained to weigh these cues on synthetic composites alone: `infra/scripts/weights` makes its file.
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

from gwm_model.devices.transfer import download, upload
from gwm_model.learning.pseudo_labels import SURE
from gwm_model.networks.heads import LinearProbe, joined
from gwm_model.networks.small_unet import SmallUNet
from gwm_model.scene.alignment import Picture
from gwm_model.scene.background import Background, Map, exposure_difference, largest

Flow = Float[np.ndarray, "h w 2"]

WEIGHTS_FILE = Path(__file__).with_name("labeller.safetensors")
OUTDOORS_FILE = WEIGHTS_FILE.with_stem("labeller_outdoors")
"""A second labeller, trained with fewer small and resting objects. It is better on water, and worse in a lab dish."""
NUM_CUES = 16
"""The labeller's input channels, which `cues` lists."""
KNOWN_CUE = 8
"""The index of the cue that says where the background is known."""
PRIOR_CUE = 9
"""The index of the cue with the built-in model's logits."""
CHANGE_CUE = 3
"""The index of the cue log(1 + background difference / noise)."""
MIN_CHANGE = 0.9
"""The threshold of that cue; noise alone averages below 0.7."""
CHANGE_WINDOW_PX = (5, 5)
"""The window over which that cue is averaged first."""
SCALE = 2
"""The resolution of the labeller's input cues, as a multiple of the mask grid's."""
OVERLAY_WINDOW_CELLS = (5, 5)
"""A cell is near an overlay if this window around it touches one."""
BIAS = 0.4
"""This is added to the labeller's logits, since it under-segments real videos. With 1.2, waves become objects."""
SHARPNESS = 2.0
"""The factor of the logits before they become probabilities."""
MAX_LOGIT = 7.0
"""The labeller's logits are clipped to this, in both directions."""
PRIOR_WEIGHT = 0.7
"""The weight of the built-in model's added logits: enough to complete an uncertain object, not to choose one."""
PRIOR_RANGE = (-1.0, 2.0)
"""Those logits are first clipped to this range."""
NO_OPINION = -1.0
"""The constant that replaces the built-in model's logits if the backbone does not fit that model."""

# The shipped weights were trained on cues with the following values, so a change of one needs a new training.
FLOW_NOISE_PX = 0.15
"""The unit of the cues of speed."""
TOP_SPEED_QUANTILE = 0.995
"""This quantile of a frame's speeds counts as its top speed, so that a few outliers do not."""
CONTRAST_FLOOR = 10
"""Grey levels that are added to the background's contrast, so that a plain background does not amplify the cues."""
BRIGHTNESS_FLOOR = 8
"""Grey levels that are added to a pixel's brightness before its colour is divided by it."""
TINT_GAIN = 20
"""The factor of a change of tint, before its logarithm is taken."""
PRIOR_UNIT = 3
"""The built-in model's logits reach about this, and are divided by it."""
CAMERA_FIT_STRIDE = 4
"""The camera's motion is fitted to pixels that are this far apart."""
CAMERA_FIT_ROUNDS = 6
"""How often that fit is reweighted."""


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
    rows = np.linspace(-1, 1, flow.shape[0], dtype=np.float32)
    columns = np.linspace(-1, 1, flow.shape[1], dtype=np.float32)
    y, x = np.meshgrid(rows, columns, indexing="ij")
    terms = np.stack([np.ones_like(x), x, y, x * x, x * y, y * y], -1)
    num_terms = terms.shape[-1]
    sample = np.s_[::CAMERA_FIT_STRIDE, ::CAMERA_FIT_STRIDE]
    sampled_terms = terms[sample].reshape(-1, num_terms).astype(np.float64)
    sampled_flow = flow[sample].reshape(-1, 2)
    ridge = 1e-6 * np.eye(num_terms)

    parameters = np.zeros((num_terms, 2))
    parameters[0] = np.median(sampled_flow, 0)  # the fit starts from a translation
    for _ in range(CAMERA_FIT_ROUNDS):
        squared_errors = np.square(sampled_terms @ parameters - sampled_flow).sum(1)
        error_scale = 2 * np.median(squared_errors) + 1e-4
        weighted_terms = sampled_terms.T / (1 + squared_errors / error_scale) ** 2  # Geman-McClure weights
        parameters = np.linalg.solve(weighted_terms @ sampled_terms + ridge, weighted_terms @ sampled_flow)
    return np.asarray(terms @ parameters.astype(np.float32))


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
    maps = [
        *_colour_cues(frame, background, variation),
        background.is_known,  # KNOWN_CUE
        prior / PRIOR_UNIT,  # PRIOR_CUE
        *_flow_cues(flows),
    ]
    return np.stack(maps, dtype=np.float32)


def _colour_cues(frame: Picture, background: Background, variation: Map) -> list[np.ndarray]:
    """Returns the eight cues that compare a frame with its background, after matching their brightness."""
    known = background.is_known
    pixels = (frame - exposure_difference(frame, background.median, known)).clip(0, 255).astype(np.float32)
    background_pixels = np.where(known[..., None], background.median, pixels)
    grey = cv2.cvtColor(pixels, cv2.COLOR_RGB2GRAY)
    background_grey = cv2.cvtColor(background_pixels, cv2.COLOR_RGB2GRAY)
    change = largest(abs(pixels - background_pixels))  # over the colour channels
    tint_change = largest(abs(_tint(pixels, grey) - _tint(background_pixels, background_grey)))
    median_spread = background.spread[..., 0] * known
    high_spread = background.spread[..., 1] * known

    noise = _noise_level(np.maximum(change, median_spread), known)
    brightness = background_grey.mean()
    contrast = background_grey.std() + CONTRAST_FLOOR
    return [
        (grey - brightness) / contrast,
        (background_grey - brightness) / contrast,
        change / contrast,
        np.log1p(change / noise),  # CHANGE_CUE
        np.log1p(median_spread / noise),
        np.log1p(high_spread / noise),
        np.log1p(variation / noise),
        np.log1p(TINT_GAIN * tint_change),
    ]


def _tint(pixels: np.ndarray, grey: np.ndarray) -> np.ndarray:
    """Returns each pixel's colour relative to its brightness."""
    return np.asarray(pixels / (grey[..., None] + BRIGHTNESS_FLOOR))


def _noise_level(deviation: Map, is_known: Bool[np.ndarray, "h w"]) -> float | np.floating:
    """Returns one grey level plus the median deviation from the known background, in every third row and column."""
    samples = deviation[::3, ::3][is_known[::3, ::3]]
    if not len(samples):
        return 1
    median: np.floating = np.median(samples)
    return 1 + median


def _flow_cues(flows: Float[np.ndarray, "G h w 2"]) -> list[np.ndarray]:
    """Returns the six cues of a frame's flows: three speeds, and the motion against the camera's in top speeds."""
    camera_flows = np.stack([camera_flow(flow) for flow in flows])
    relative_flows = flows - camera_flows
    relative_speed = _mean_speed(relative_flows)
    top_speed = np.quantile(relative_speed[::2, ::2], TOP_SPEED_QUANTILE) + FLOW_NOISE_PX
    speeds = (relative_speed, _mean_speed(camera_flows), _mean_speed(flows))
    relative_motion = (relative_speed, relative_flows[0, ..., 0], relative_flows[0, ..., 1])
    speed_cues = [np.log1p(speed / FLOW_NOISE_PX) / 2 for speed in speeds]
    relative_cues = [(component / top_speed).clip(-2, 2) for component in relative_motion]
    return speed_cues + relative_cues


def _mean_speed(flows: Float[np.ndarray, "G h w 2"]) -> Map:
    """Returns the length of each pixel's flow, averaged over the neighbouring frames."""
    return np.asarray(np.hypot(flows[..., 0], flows[..., 1]).mean(0))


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
    height, width = frame.shape[:2]
    flow_height, flow_width = flows.shape[2:]
    to_frame_px = np.array([width / flow_width, height / flow_height], np.float32)
    resized = [
        cv2.resize(flow.transpose(1, 2, 0), (width, height), interpolation=cv2.INTER_AREA) for flow in flows
    ]
    no_prior = np.zeros((height, width), np.float32)
    return cues(frame, background, variation, np.stack(resized) * to_frame_px, no_prior)


def label_logits(
    frame: Picture,
    background: Background,
    variation: Map,
    flows: Float[np.ndarray, "G 2 H W"],
    prior: Float[np.ndarray, "i j"],
    device: torch.device | str = "cpu",
) -> tuple[Map, Map]:
    """Runs the pseudo-labelling network on a frame; returns logit maps of moving objects and of burnt-in overlays."""
    moving, overlay = _logits([motion_cues(frame, background, variation, flows)], prior[None], device)
    return moving[0], overlay[0]


def labels_of_cues(
    cues_by_frame: Sequence[Float[np.ndarray, "C h w"]],
    priors: Float[np.ndarray, "B i j"],
    device: torch.device | str = "cpu",
) -> list[FrameLabel]:
    """Returns the pseudo-labels and overlay masks of frames of one size, from their `motion_cues` and `priors_of`."""
    window = np.ones(OVERLAY_WINDOW_CELLS, np.uint8)
    labels = []
    for moving, overlay in zip(*_logits(cues_by_frame, priors, device), strict=True):
        is_near_overlay = cv2.dilate((overlay > 0).astype(np.uint8), window) > 0
        labels.append(FrameLabel(as_label(moving), is_near_overlay & (moving < 0)))
    return labels


@torch.no_grad()
def _logits(
    cues_by_frame: Sequence[np.ndarray], priors: Float[np.ndarray, "B i j"], device: torch.device | str
) -> tuple[Float[np.ndarray, "B i j"], Float[np.ndarray, "B i j"]]:
    """Returns the logits of moving objects and of overlays, from `motion_cues` and the built-in model's logits.

    The prior counts twice: as a cue, and added to the result, where it fills in what the labeller is uncertain about.
    """
    height, width = cues_by_frame[0].shape[1:]
    maps = upload(cues_by_frame, torch.device(device))
    maps[:, PRIOR_CUE] = upload(
        [cv2.resize(prior, (width, height)) / PRIOR_UNIT for prior in priors], maps.device
    )
    moving, overlay = _run_labellers(maps, [*map(_differs_from_background, cues_by_frame)]).swapaxes(0, 1)
    moving = moving.clip(-MAX_LOGIT, MAX_LOGIT) + BIAS + PRIOR_WEIGHT * priors.clip(*PRIOR_RANGE)
    return moving, overlay


def as_label(logits: Map) -> Int8[np.ndarray, "i j"]:
    """Converts logits to a pseudo-label: each pixel's probability of moving, as an integer from 0 to SURE."""
    return np.asarray(np.rint(SURE / (1 + np.exp(-SHARPNESS * logits))), np.int8)


def _run_labellers(
    maps: Float[Tensor, "B C h w"], differs: Sequence[Bool[np.ndarray, "i j"]]
) -> Float[np.ndarray, "B 2 i j"]:
    """Runs both pseudo-labelling networks and returns the larger logits, as each misses objects that the other finds.

    The first expects resting objects in the background, so it is ignored where the frame equals that, as on a table.
    """
    maps = maps.contiguous(memory_format=torch.channels_last)
    both = [load_labeller(maps.device, file)(maps) for file in (WEIGHTS_FILE, OUTDOORS_FILE)]
    first, outdoors = (logits.numpy() for logits in download(both))
    return np.asarray(np.where(np.stack(differs)[:, None], np.maximum(first, outdoors), outdoors))


def _differs_from_background(frame_cues: Float[np.ndarray, "C h w"]) -> Bool[np.ndarray, "i j"]:
    is_known = frame_cues[KNOWN_CUE] > 0
    differs = (cv2.blur(frame_cues[CHANGE_CUE], CHANGE_WINDOW_PX) > MIN_CHANGE) | ~is_known
    return np.asarray(differs[::SCALE, ::SCALE])


def priors_of(
    probe: LinearProbe | None, maps: Sequence[Tensor], size: tuple[int, int], num_frames: int
) -> Float[np.ndarray, "B i j"]:
    """Returns the built-in saliency model's object logits at `size`, from a batch's backbone feature maps."""
    if probe is None or not maps:
        return np.full((num_frames, *size), NO_OPINION, np.float32)
    logits = probe.linear(joined([feature_map.float() for feature_map in maps]))
    return np.asarray(F.interpolate(logits, size, mode="bicubic")[:, 0].detach().cpu().numpy())


def prior_of(probe: LinearProbe | None, maps: Sequence[Tensor], size: tuple[int, int]) -> Map:
    """Does what `priors_of` does, for a batch of one frame."""
    return np.asarray(priors_of(probe, maps, size, 1)[0])


def without_overlays(
    flow: Float[np.ndarray, "2 h w"], is_overlay: Bool[np.ndarray, "h w"]
) -> Float[np.ndarray, "2 h w"]:
    """Replaces the flow under overlays with the camera's; they move against the scene, and would train as objects."""
    if not is_overlay.any():
        return flow
    return np.where(is_overlay, camera_flow(flow.transpose(1, 2, 0)).transpose(2, 0, 1), flow)
