"""The teacher of a fixed camera's student: the labeller, and a linear probe that learns from it what objects look like.

The labeller alone takes in shadows and reflections, misses legs that stand still, and is too wide where it is sure.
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

from gwm_model.cores import Mapper, in_lists
from gwm_model.extras.cameras.student import resized
from gwm_model.extras.cameras.views import Thumbnails, compared, nearest_views, thumbnail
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
from gwm_model.learning.labeller import PRIOR_RANGE, PRIOR_WEIGHT, SCALE, SHARPNESS, label_logits, prior_of
from gwm_model.memory import in_halves
from gwm_model.networks.heads import joined
from gwm_model.networks.precision import autocast, inference_precision
from gwm_model.networks.segmenter import Segmenter
from gwm_model.scene.background import Background, Map, NumberedFrame, alignment, temporal_variation

LABELLER_PX, STUDENT_PX = (144, 256), (176, 320)
"""Their inputs at a zoom of 1."""
MOST_ENLARGED = 1.5
BACKGROUND_FRAMES = 24
RIDGE, PROBE_WEIGHT, LEAST_RESPONSE = 1.5, 4.5, 0.25
"""The probe's answer counts relative to its usual one on objects, or to the last value, if it has found none."""
PEAK_WEIGHT = 0.37
"""An edge lies where the logits have fallen to this fraction of their neighbours', and not at 0."""
SURE_PEAK, LEAST_PEAK = 4.0, 2.5
"""The probe learns from pieces whose logits reach the first; with its answer, a piece must reach the second. Leaves,
ripples and reflections rarely reach 3, and most objects 4 to 8."""
MOST_LIKENESS = 0.85
COLOUR_WEIGHT, SURROUNDINGS_PX = 1.5, 25
GPU_FRAMES = 32


@dataclass(frozen=True, slots=True)
class Footage:
    """Frames from all over the clips of one camera, in their order."""

    pictures: Sequence[Sequence[bytes]]
    """JPEGs of each frame and of a neighbour, all of one size."""
    thumbnails: Thumbnails
    sections: Sequence[int]
    """The number of each frame's section: a short clip, or a part of a long one."""
    num_frames: int
    """Of all the clips."""
    watched: Map | None = None
    """1 in the region of interest, at any size."""


class Seen(NamedTuple):
    """A frame at the backbone's input size, and its feature maps."""

    image: Tensor
    maps: Sequence[Tensor]


class Teacher:
    """Labels frames of some footage, at the resolution of `set_zoom`."""

    def __init__(
        self, footage: Footage, segmenter: Segmenter, mapper: Mapper, tick: Callable[[], None]
    ) -> None:
        self._footage, self._segmenter, self._map, self._tick = footage, segmenter, mapper, tick
        self.device = next(segmenter.parameters()).device
        self._source_px = decode_image(footage.pictures[0][0]).shape[:2]
        self.native_zoom = math.sqrt(math.prod(self._source_px) / math.prod(STUDENT_PX))
        self.seen: dict[int, Seen] = {}

    def set_zoom(
        self, zoom: float, views: Sequence[np.ndarray], earlier: Sequence[Image | None] = ()
    ) -> None:
        """Computes the backgrounds of these views; each may start from an earlier one."""
        own = min(zoom, MOST_ENLARGED * self.native_zoom)
        self.size_px = InputSize(scaled_size(STUDENT_PX, own, 16), 16).for_image(*self._source_px)
        self._cues_px = InputSize(scaled_size(LABELLER_PX, zoom, 8), 8).for_image(*self._source_px)
        self._scenes = [*self._map(self._scene, zip(views, earlier or [None] * len(views), strict=True))]
        self.backgrounds = np.stack([median.transpose(2, 0, 1) for median, _, _ in self._scenes])
        self._views = np.stack([*map(thumbnail, self.backgrounds)])
        self._logits: dict[int, tuple[Map, Map]] = {}
        self.shaken: set[int] = set()
        """The labelled frames that had to be aligned with their background."""

    def picture(self, frame: int) -> Image:
        """A frame at the student's size."""
        return resized(decode_image(self._footage.pictures[frame][0]), self.size_px)

    def rough(self, frames: Sequence[int]) -> list[Map]:
        """The labeller's own logits, on its grid."""
        unseen = [frame for frame in frames if frame not in self.seen]
        batches = in_lists(unseen, 1 if self.device.type == "cpu" else GPU_FRAMES)
        self.seen |= zip(unseen, chain.from_iterable(self._map(self._see, batches)), strict=True)
        new = [frame for frame in frames if frame not in self._logits]
        self._logits |= zip(new, self._map(self._label, new), strict=True)
        return [self._logits[frame][0] for frame in frames]

    def fit_probe(self, frames: Sequence[int]) -> None:
        """Ridge regression from the features of these frames to the labeller's masks."""
        masks, grid = self.rough(frames), self.seen[frames[0]].maps[0].shape[2:]
        covered = [resize_map(_sigmoid(sure_pieces(each, SURE_PEAK)), grid) for each in masks]
        y = torch.from_numpy(np.stack(covered)).flatten().to(self.device)
        x = torch.cat([self._patches(frame).flatten(0, 1) for frame in frames])
        centre = x.mean(0)
        covariance = x.sub_(centre).T @ x
        covariance.diagonal().add_(RIDGE * covariance.diagonal().mean())
        weights = torch.linalg.solve(covariance, x.T @ y)
        response = ((x @ weights + y.mean()) @ y / y.sum()).clamp_min(LEAST_RESPONSE)
        self._probe = weights / response, (y.mean() - centre @ weights) / response

    def masks(self, frames: Sequence[int]) -> list[Map]:
        """The pseudo-labels of frames, at the student's size; after `fit_probe`."""
        masks = []
        for frame, logits in zip(frames, self.rough(frames), strict=True):
            answer = (self._patches(frame) @ self._probe[0] + self._probe[1]).cpu().numpy()
            likeness = cv2.resize(answer, logits.shape[::-1], interpolation=cv2.INTER_CUBIC).clip(
                0, MOST_LIKENESS
            )
            # The probe takes half of the general model's say.
            prior = PRIOR_WEIGHT * self._logits[frame][1].clip(*PRIOR_RANGE)
            logits = logits + PROBE_WEIGHT * (likeness - 0.5) - prior / 2
            logits = sure_pieces(logits, LEAST_PEAK)
            peaks = cv2.dilate(logits, np.ones((3, 3), np.uint8)).clip(0)
            logits = cv2.resize(logits - PEAK_WEIGHT * peaks, self.size_px[::-1])
            masks.append(_sigmoid(logits + COLOUR_WEIGHT * _colour_evidence(self.picture(frame), logits)))
        return masks

    def _patches(self, frame: int) -> Float[Tensor, "h w C"]:
        return joined([each.float() for each in self.seen[frame].maps])[0].permute(1, 2, 0)

    def _scene(self, view: tuple[np.ndarray, Image | None]) -> tuple[Image, Background, Map]:
        """A view's background for the student, and that for the labeller with its `temporal_variation`."""
        frames, earlier = view
        frames = frames[anchor_positions(len(frames), BACKGROUND_FRAMES)]
        own = self._footage.thumbnails[frames]
        gains, differences = compared(own, np.median(own, 0))
        pictures = [
            cv2.convertScaleAbs(self.picture(f), alpha=float(g)) for f, g in zip(frames, gains, strict=True)
        ]
        others = [*map(NumberedFrame, pictures, frames)]
        background = Background.around(others.pop(differences.argmin()), others, [])
        median = (
            np.rint(background.median).astype(np.uint8) if earlier is None else background.renewing(earlier)
        )
        maps = median, background.spread, temporal_variation(np.stack(pictures))
        small, spread, variation = (resize_map(each, self._cues_px) for each in maps)
        self._tick()
        return median, Background(small, spread, np.ones(self._cues_px, np.bool_)), variation

    @torch.no_grad()
    def _see(self, frames: Sequence[int]) -> list[Seen]:
        segmenter = self._segmenter
        images = torch.from_numpy(
            np.stack([segmenter.inputs().resize(self._footage.pictures[f][0]) for f in frames])
        )
        with autocast(self.device, inference_precision(segmenter, self.device, "auto")):
            parts = [*in_halves(images, lambda some: segmenter.features(some.to(self.device) / 255.0))]
        maps = [torch.cat(each).half() for each in zip(*parts, strict=True)]
        self._tick()
        return [Seen(image[None], [each[n : n + 1] for each in maps]) for n, image in enumerate(images)]

    @torch.no_grad()
    def _label(self, frame: int) -> tuple[Map, Map]:
        """The labeller's logits, and the general model's."""
        (view,), (gain,) = nearest_views(self._footage.thumbnails[[frame]], self._views)
        _, background, variation = self._scenes[view]
        pair = [
            cv2.convertScaleAbs(resize_image(decode_image(each), *self._cues_px), alpha=float(gain))
            for each in self._footage.pictures[frame]
        ]
        flow = next(DisFlow()(torch.from_numpy(np.stack(pair)).permute(0, 3, 1, 2), [(0, 1)])).numpy()[None]
        shift = alignment(background.median.astype(np.uint8), pair[0])
        if shift is not None and (shift != np.eye(3)).any():
            background = replace(background.moved(shift), is_known=background.is_known)
            self.shaken.add(frame)
        grid = self._cues_px[0] // SCALE, self._cues_px[1] // SCALE
        prior = prior_of(self._segmenter.general_probe(), self.seen[frame].maps, grid)
        return label_logits(pair[0], background, variation, flow, prior, self.device)[0], prior


def _colour_evidence(picture: Image, logits: Map) -> Map:
    """Near objects, how much likelier each colour is in them than around them: it opens gaps, as between legs."""
    bins = (picture >> 4) @ np.array([256, 16, 1])
    is_near = cv2.dilate((logits > 0).view(np.uint8), np.ones((SURROUNDINGS_PX,) * 2, np.uint8)) > 0
    inside, around = (
        np.bincount(bins[where], minlength=16**3) / max(1, where.sum()) + 1e-3
        for where in (logits > 1, is_near & (logits < -1))
    )
    return np.asarray(
        cv2.blur(np.log(inside / around).clip(-3, 0.6).astype(np.float32)[bins], (3, 3)) * (logits > -2)
    )


def sure_pieces(logits: Map, peak: float) -> Map:
    """The logits without the pieces that nowhere reach this peak."""
    _, pieces = cv2.connectedComponents((logits > -1).view(np.uint8))
    return np.where(np.isin(pieces, [0, *pieces[logits > peak]]), logits, np.float32(-peak))


def _sigmoid(logits: Map) -> Map:
    return np.asarray(1 / (1 + np.exp(-SHARPNESS * logits)), np.float32)
