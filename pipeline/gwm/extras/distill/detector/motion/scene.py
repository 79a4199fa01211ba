"""Finds the things that move in the frames of a static camera, by background subtraction at the frames' resolution."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import cv2
import numpy as np
from jaxtyping import Bool

from gwm.extras.distill.detector.motion.persistence import Pictures, same_share
from gwm_model.detector.objects import Box, Instance, component_instances
from gwm_model.scene.alignment import Picture, Region, alignment, keeps_view, warped
from gwm_model.scene.background import (
    Background,
    Map,
    NumberedFrame,
    aligned_to_static_view,
    exposure_difference,
    largest,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class MoverSettings:
    """The tuned values of the background subtraction. A ratio is a pixel's difference, divided by its usual one."""

    blur_px: float = 0.8
    """No size in pixels grows with the frame, which may show tiny objects. `without_specks` drops the dust."""
    noise_blur_px: int = 5
    outline_px: int = 2
    least_noise: float = 2.0
    """This many grey levels are added to each pixel's usual difference."""
    moving_ratio: float = 3.0
    clear_ratio: float = 6.0
    """A mover's confidence is the share of its pixels that reach this ratio."""
    min_confidence: float = 0.3
    closing_px: int = 5
    min_area_px: int = 12
    max_moving_share: float = 0.4
    """If more of the watched pixels differ from the background, the light or the view has changed."""
    quiet_levels: float = 20.0
    """A place is quiet if it keeps within so many levels of the background in nine of ten reference frames."""
    min_clear_share: float = 0.25
    min_moving_share: float = 0.6
    """At a quiet place, a moving object reaches one of the two ratios in its share of pixels."""
    still_share: float = 0.8
    """A thing never moves if it looks the same in this share of the reference frames."""
    ghost_factor: float = 1.2
    """If its outline is so much sharper in the background, a region is the place that a resting object has left."""
    empty_levels: int = 12
    max_differing_share: float = 0.2
    """A place is empty in a frame if no more of its pixels differ from the background by more than `empty_levels`."""
    min_empty_share: float = 0.4
    """Leaves, waves and a clock's seconds leave their place empty in fewer of the reference frames."""
    max_same_share: float = 0.2
    """A clock's minutes, and a thing that was put down or taken away, look the same in more of them."""


MOVERS = MoverSettings()


class Mover(NamedTuple):
    """A connected region of a frame that differs from the background."""

    instance: Instance
    passes_by: bool
    """False if it may be something that changes in place."""


class FrameMotion(NamedTuple):
    """What a static camera's video says about one of its frames. All pictures are aligned, and slightly blurred."""

    frame: Picture
    background: Picture
    references: Pictures
    unrest: Map
    ratios: Map
    """Each pixel's difference from the background, in units of its noise."""
    movers: Sequence[Mover] = ()

    def never_moves(self, box: Box) -> bool:
        """Whether a box shows the same thing throughout the video."""
        return same_share(self.frame, self.references, box) >= MOVERS.still_share

    def rests(self, instance: Instance) -> bool:
        """Whether little of an object differs from the background, at a quiet place."""
        if self.unrest[instance.place][instance.mask].mean() > MOVERS.quiet_levels:
            return False
        ratios = self.ratios[instance.place][instance.mask]
        is_faint = np.mean(ratios > MOVERS.clear_ratio) < MOVERS.min_clear_share
        return bool(is_faint and np.mean(ratios > MOVERS.moving_ratio) < MOVERS.min_moving_share)

    def shows_background(self, box: Box) -> bool:
        """Whether a box shows what the background does, in any light."""
        return same_share(self.frame, self.background[None], box) > 0

    def passes_by(self, region: Instance) -> bool:
        """Whether a region is a thing in front of the background, whose place is often empty and seldom shows it."""
        if _outline(region, self.background) > MOVERS.ghost_factor * _outline(region, self.frame):
            return False
        rows, columns = region.place
        pixels = self.references[:, rows, columns][:, region.mask].astype(np.int16)
        differs = largest(abs(pixels - self.background[rows, columns][region.mask])) > MOVERS.empty_levels
        if np.mean(differs.mean(1) < MOVERS.max_differing_share) < MOVERS.min_empty_share:
            return False
        return same_share(self.frame, self.references, region.box) <= MOVERS.max_same_share


@dataclass(frozen=True, slots=True, kw_only=True)
class StaticScene:
    """The view of a static camera, as some reference frames from all over its video show it."""

    view: Picture
    """The reference frame to which the rest is aligned."""
    background: Picture
    noise: Map
    """Each pixel's usual difference from the background, which is high on water and leaves."""
    unrest: Map
    """The 90th percentile of that difference, which is also high where things come and go."""
    references: Pictures
    within: Region = None

    @staticmethod
    def of(references: Sequence[NumberedFrame], within: Region = None) -> "StaticScene | None":
        """Returns the scene of some frames in one light; None if they are too few, or do not keep one view."""
        others = [*references]
        view = others.pop(len(others) // 2)
        if (aligned := aligned_to_static_view(view, others, within)) is None:
            return None
        model = Background.of(*aligned)
        background = _blurred(model.median.astype(np.uint8))
        return StaticScene(
            view=view.picture,
            background=background,
            noise=cv2.blur(model.spread[..., 0], (MOVERS.noise_blur_px,) * 2) + MOVERS.least_noise,
            unrest=np.ascontiguousarray(model.spread[..., 1]),
            references=np.stack(
                [_exposed_as(_blurred(frame), background, within) for frame in aligned.frames]
            ),
            within=within,
        )

    def motion_in(self, frame: Picture) -> FrameMotion | None:
        """Returns what moves in a frame; None if it has another view or another light than the scene."""
        homography = alignment(self.view, frame, self.within)
        if homography is None or not keeps_view(homography, frame.shape[:2], self.within):
            return None
        background = warped(self.background, homography)
        exposed = _exposed_as(_blurred(frame), background, self.within)
        ratios = largest(cv2.absdiff(exposed, background)) / warped(self.noise, homography)
        if self.within is not None:
            ratios[~self.within] = 0
        is_moving = _closed(ratios > MOVERS.moving_ratio)
        if _watched_pixels(is_moving, self.within).mean() > MOVERS.max_moving_share:
            return None
        references = np.stack([warped(reference, homography) for reference in self.references])
        motion = FrameMotion(exposed, background, references, warped(self.unrest, homography), ratios)
        regions = _regions(is_moving, _closed(ratios > MOVERS.clear_ratio))
        movers = [
            Mover(each, motion.passes_by(each)) for each in regions if not motion.shows_background(each.box)
        ]
        return motion._replace(movers=movers)


def _watched_pixels(mask: Bool[np.ndarray, "h w"], within: Region) -> np.ndarray:
    return mask if within is None else mask[within]


def _blurred(picture: Picture) -> Picture:
    return np.asarray(cv2.GaussianBlur(picture, (0, 0), MOVERS.blur_px))


def _outline(region: Instance, picture: Picture) -> float:
    """Returns the mean contrast of a picture along the inside of a region's outline."""
    kernel = np.ones((3, 3), np.uint8)
    core = cv2.erode(region.mask.astype(np.uint8), kernel, iterations=MOVERS.outline_px, borderValue=0)
    contrast = largest(cv2.morphologyEx(picture[region.place], cv2.MORPH_GRADIENT, kernel))
    return float(contrast[region.mask & (core == 0)].mean())


def _exposed_as(frame: Picture, background: Picture, within: Region) -> Picture:
    offset = exposure_difference(
        background, frame, np.ones(frame.shape[:2], np.bool_) if within is None else within
    )
    return np.asarray(cv2.add(frame, (*offset.tolist(), 0)))


def _closed(mask: Bool[np.ndarray, "h w"]) -> Bool[np.ndarray, "h w"]:
    kernel = np.ones((MOVERS.closing_px,) * 2, np.uint8)
    return np.asarray(cv2.morphologyEx(mask.view(np.uint8), cv2.MORPH_CLOSE, kernel) > 0)


def _regions(is_moving: Bool[np.ndarray, "h w"], is_clear: Bool[np.ndarray, "h w"]) -> Iterator[Instance]:
    for region in component_instances(is_moving, MOVERS.min_area_px / is_moving.size, confidence=0.0):
        clear_share = float(is_clear[region.place][region.mask].mean())
        if clear_share >= MOVERS.min_confidence:
            yield Instance(region.mask, region.left, region.top, clear_share)
