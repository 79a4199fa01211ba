"""Makes the pseudo-labels on which a static camera's own network (the *student*) is trained.

The *labeller*, a small network that ships with gwm, marks what moves, from a frame, its background, its optical flow
and the built-in saliency model's prior. Alone, it takes in shadows and reflections, misses legs that stand still, and
is too wide where it is confident. A linear probe on the backbone's features therefore learns from the labeller what the
camera's objects look like, and corrects it. A *view* is a set of frames with the same scenery and light.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from typing import NamedTuple

import cv2
import numpy as np
import torch
from jaxtyping import Float
from torch import Tensor

from gwm.extras.recordings.algorithms.cameras.student import resize_for_student
from gwm.extras.recordings.algorithms.cameras.views import (
    Thumbnails,
    gain_and_difference,
    nearest_views,
    thumbnail,
)
from gwm_model.cores import Mapper, in_lists
from gwm_model.devices.memory import in_halves
from gwm_model.flow.estimator import DisFlow
from gwm_model.images import (
    Image,
    InputSize,
    anchor_positions,
    decode_image,
    resize_image,
    resize_map,
    scaled_size,
)
from gwm_model.learning.confident_labels import CONFIDENT_PEAK, confident_components
from gwm_model.learning.labeller import PRIOR_RANGE, PRIOR_WEIGHT, SCALE, SHARPNESS, label_logits, prior_of
from gwm_model.networks.heads import joined
from gwm_model.networks.precision import autocast, inference_precision
from gwm_model.networks.segmenter import Segmenter
from gwm_model.scene.alignment import alignment
from gwm_model.scene.background import Background, Map, NumberedFrame, temporal_variation

LABELLER_PX = (144, 256)
"""The labeller's input size at a zoom of 1."""
STUDENT_PX = (176, 320)
"""The student's input size at a zoom of 1."""
MAX_UPSCALING = 1.5
"""The student's input is at most this many times as large as the footage, along each side."""
BACKGROUND_FRAMES = 24
"""A view's background is the median of this many of its frames."""
RIDGE = 1.5
"""The probe's ridge penalty, as a multiple of the features' mean variance."""
MIN_PROBE_RESPONSE = 0.25
"""The probe's output is divided by its mean on objects, but by at least this, in case it has found none."""
MAX_PROBE_OUTPUT = 0.85
"""The probe's output is then clipped to this."""
PROBE_WEIGHT = 4.5
"""The weight with which the probe's output is added to the labeller's logits."""
MIN_CORRECTED_PEAK = 2.5
"""After the probe's correction, a component is kept if its logits exceed this somewhere."""
EDGE_PEAK_SHARE = 0.37
"""An object's edge lies where the logits have fallen to this share of their highest neighbour's, and not at 0."""
COLOUR_WEIGHT = 1.5
"""The weight with which `_colour_evidence` is added to the logits."""
SURROUNDINGS_PX = 25
"""The side of the square by which objects are dilated in order to sample the colours around them."""
GPU_BATCH_FRAMES = 32
"""The backbone's batch size on a GPU. On a CPU, each core takes single frames."""


@dataclass(frozen=True, slots=True)
class Footage:
    """Frames that were sampled from all the clips of one camera, in their order."""

    jpeg_pairs: Sequence[Sequence[bytes]]
    """Each frame and its neighbour, for optical flow. All have the same size."""
    thumbnails: Thumbnails
    sections: Sequence[int]
    """The number of each frame's section: a short clip, or a part of a long one."""
    num_frames: int
    """The length of all the clips together."""
    roi: Map | None = None
    """A map of any size that is 1 in the region of interest."""


class FrameFeatures(NamedTuple):
    """A frame at the backbone's input size, and the backbone's feature maps of it."""

    image: Tensor
    maps: Sequence[Tensor]


class _ViewBackground(NamedTuple):
    """What is known about the background of one view."""

    for_student: Image
    for_labeller: Background
    variation: Map
    """Its `temporal_variation`, at the labeller's size."""


class PseudoLabeller:
    """Labels frames of some footage, given by their indices. Call `set_zoom`, then `fit_probe`, and then `masks`."""

    def __init__(
        self, footage: Footage, segmenter: Segmenter, mapper: Mapper, on_progress: Callable[[], None]
    ) -> None:
        """`segmenter` has the backbone. `on_progress` is called after each background and each batch of features."""
        self._footage = footage
        self._segmenter = segmenter
        self._map = mapper
        self._on_progress = on_progress
        self._footage_px = decode_image(footage.jpeg_pairs[0][0]).shape[:2]
        self.device = next(segmenter.parameters()).device
        self.native_zoom = math.sqrt(math.prod(self._footage_px) / math.prod(STUDENT_PX))
        """The zoom at which the student's input has as many pixels as the footage."""
        self.features: dict[int, FrameFeatures] = {}
        """The features of all frames that were labelled so far. They do not depend on the zoom."""

    def set_zoom(
        self, zoom: float, views: Sequence[np.ndarray], earlier_backgrounds: Sequence[Image | None] = ()
    ) -> None:
        """Sets the resolution, computes each view's background at it, and forgets the labels of the former zoom.

        Args:
            zoom: the factor on STUDENT_PX and LABELLER_PX.
            views: the frames of each view.
            earlier_backgrounds: for each view, a background to update instead of starting anew, or None.
        """
        student_zoom = min(zoom, MAX_UPSCALING * self.native_zoom)
        self.student_px = InputSize(scaled_size(STUDENT_PX, student_zoom, 16), 16).for_image(
            *self._footage_px
        )
        self._labeller_px = InputSize(scaled_size(LABELLER_PX, zoom, 8), 8).for_image(*self._footage_px)
        pairs = zip(views, earlier_backgrounds or [None] * len(views), strict=True)
        self._view_backgrounds = list(self._map(lambda pair: self._estimate_background(*pair), pairs))
        self.backgrounds = np.stack([view.for_student.transpose(2, 0, 1) for view in self._view_backgrounds])
        self._view_thumbnails = np.stack([thumbnail(background) for background in self.backgrounds])
        self._logits_and_priors: dict[int, tuple[Map, Map]] = {}
        self.shaken_frames: set[int] = set()
        """The labelled frames that had to be aligned with their background."""

    def image(self, frame: int) -> Image:
        """Decodes a frame at the student's size."""
        return resize_for_student(decode_image(self._footage.jpeg_pairs[frame][0]), self.student_px)

    def motion_logits(self, frames: Sequence[int]) -> list[Map]:
        """Returns the labeller's uncorrected logits, on its own grid. They are cached, as are the frames' features."""
        without_features = [frame for frame in frames if frame not in self.features]
        batches = in_lists(without_features, 1 if self.device.type == "cpu" else GPU_BATCH_FRAMES)
        features = chain.from_iterable(self._map(self._extract_features, batches))
        self.features |= zip(without_features, features, strict=True)
        unlabelled = [frame for frame in frames if frame not in self._logits_and_priors]
        self._logits_and_priors |= zip(unlabelled, self._map(self._run_labeller, unlabelled), strict=True)
        return [self._logits_and_priors[frame][0] for frame in frames]

    def fit_probe(self, frames: Sequence[int]) -> None:
        """Fits the probe by ridge regression, from these frames' patch features to the labeller's confident objects."""
        all_logits = self.motion_logits(frames)
        patch_grid = self.features[frames[0]].maps[0].shape[2:]
        coverage = [
            resize_map(_soft_mask(confident_components(logits, CONFIDENT_PEAK)), patch_grid)
            for logits in all_logits
        ]
        targets = torch.from_numpy(np.stack(coverage)).flatten().to(self.device)
        patches = torch.cat([self._patch_features(frame).flatten(0, 1) for frame in frames])
        mean_patch = patches.mean(0)
        patches.sub_(mean_patch)
        covariance = patches.T @ patches
        covariance.diagonal().add_(RIDGE * covariance.diagonal().mean())
        weights = torch.linalg.solve(covariance, patches.T @ targets)
        predictions = patches @ weights + targets.mean()
        response = (predictions @ targets / targets.sum()).clamp_min(MIN_PROBE_RESPONSE)
        self._probe_weights = weights / response
        self._probe_bias = (targets.mean() - mean_patch @ weights) / response

    def masks(self, frames: Sequence[int]) -> list[Map]:
        """Returns soft pseudo-labels at the student's size: the labeller's, corrected by the probe and by colours."""
        masks = []
        for frame, motion_logits in zip(frames, self.motion_logits(frames), strict=True):
            by_patch = (self._patch_features(frame) @ self._probe_weights + self._probe_bias).cpu().numpy()
            objectness = cv2.resize(by_patch, motion_logits.shape[::-1], interpolation=cv2.INTER_CUBIC)
            objectness = objectness.clip(0, MAX_PROBE_OUTPUT)
            # The labeller's logits include the built-in model's prior, half of which the probe replaces.
            prior = PRIOR_WEIGHT * self._logits_and_priors[frame][1].clip(*PRIOR_RANGE)
            logits = motion_logits + PROBE_WEIGHT * (objectness - 0.5) - prior / 2
            logits = confident_components(logits, MIN_CORRECTED_PEAK)
            local_peaks = cv2.dilate(logits, np.ones((3, 3), np.uint8)).clip(0)
            logits = cv2.resize(logits - EDGE_PEAK_SHARE * local_peaks, self.student_px[::-1])
            masks.append(_soft_mask(logits + COLOUR_WEIGHT * _colour_evidence(self.image(frame), logits)))
        return masks

    def _patch_features(self, frame: int) -> Float[Tensor, "h w C"]:
        """Concatenates a frame's cached feature maps, with the channels last."""
        return joined([maps.float() for maps in self.features[frame].maps])[0].permute(1, 2, 0)

    def _estimate_background(self, frames: np.ndarray, earlier: Image | None) -> _ViewBackground:
        """Estimates a view's background from some of its frames, after matching their brightness and position."""
        frames = frames[anchor_positions(len(frames), BACKGROUND_FRAMES)]
        thumbnails = self._footage.thumbnails[frames]
        gains, differences = gain_and_difference(thumbnails, np.median(thumbnails, 0))
        images = [
            cv2.convertScaleAbs(self.image(frame), alpha=float(gain))
            for frame, gain in zip(frames, gains, strict=True)
        ]
        others = list(map(NumberedFrame, images, frames))
        most_typical = others.pop(differences.argmin())
        background = Background.around(most_typical, others, [])
        median = (
            np.rint(background.median).astype(np.uint8)
            if earlier is None
            else background.apply_static_changes(earlier)
        )
        for_labeller = Background(
            resize_map(median, self._labeller_px),
            resize_map(background.spread, self._labeller_px),
            np.ones(self._labeller_px, np.bool_),
        )
        variation = resize_map(temporal_variation(np.stack(images)), self._labeller_px)
        self._on_progress()
        return _ViewBackground(median, for_labeller, variation)

    @torch.no_grad()
    def _extract_features(self, frames: Sequence[int]) -> list[FrameFeatures]:
        """Runs the backbone on a batch of frames, in smaller parts if memory runs out. Features are kept as float16."""
        segmenter = self._segmenter
        resized = [segmenter.inputs().resize(self._footage.jpeg_pairs[frame][0]) for frame in frames]
        images = torch.from_numpy(np.stack(resized))
        with autocast(self.device, inference_precision(segmenter, self.device, "auto")):
            parts = list(in_halves(images, lambda part: segmenter.features(part.to(self.device) / 255.0)))
        layers = [torch.cat(parts_of_layer).half() for parts_of_layer in zip(*parts, strict=True)]
        self._on_progress()
        return [
            FrameFeatures(image[None], [layer[index : index + 1] for layer in layers])
            for index, image in enumerate(images)
        ]

    @torch.no_grad()
    def _run_labeller(self, frame: int) -> tuple[Map, Map]:
        """Returns the labeller's logits and the built-in model's prior. It notes a frame that needed aligning."""
        (view,), (gain,) = nearest_views(self._footage.thumbnails[[frame]], self._view_thumbnails)
        _, background, variation = self._view_backgrounds[view]
        pair = [
            cv2.convertScaleAbs(resize_image(decode_image(jpeg), *self._labeller_px), alpha=float(gain))
            for jpeg in self._footage.jpeg_pairs[frame]
        ]
        flow = next(DisFlow()(torch.from_numpy(np.stack(pair)).permute(0, 3, 1, 2), [(0, 1)])).numpy()[None]
        homography = alignment(background.median.astype(np.uint8), pair[0])
        if homography is not None and (homography != np.eye(3)).any():
            background = replace(background.moved(homography), is_known=background.is_known)
            self.shaken_frames.add(frame)
        grid = self._labeller_px[0] // SCALE, self._labeller_px[1] // SCALE
        prior = prior_of(self._segmenter.general_probe(), self.features[frame].maps, grid)
        return label_logits(pair[0], background, variation, flow, prior, self.device)[0], prior


def _colour_evidence(image: Image, logits: Map) -> Map:
    """Returns the log ratio of how common each pixel's colour is inside objects and around them; 0 in clear background.

    It is clipped so that it mostly removes foreground, which opens gaps such as those between legs.
    """
    colour_bins = (image >> 4) @ np.array([256, 16, 1])  # 16 levels for each channel

    def histogram(region: np.ndarray) -> np.ndarray:
        return np.asarray(np.bincount(colour_bins[region], minlength=16**3) / max(1, region.sum()) + 1e-3)

    kernel = np.ones((SURROUNDINGS_PX, SURROUNDINGS_PX), np.uint8)
    is_near_object = cv2.dilate((logits > 0).view(np.uint8), kernel) > 0
    inside = histogram(logits > 1)
    around = histogram(is_near_object & (logits < -1))
    log_ratios = np.log(inside / around).clip(-3, 0.6).astype(np.float32)
    return np.asarray(cv2.blur(log_ratios[colour_bins], (3, 3)) * (logits > -2))


def _soft_mask(logits: Map) -> Map:
    """Converts the labeller's logits to probabilities, by a sigmoid with its sharpness."""
    return np.asarray(1 / (1 + np.exp(-SHARPNESS * logits)), np.float32)
