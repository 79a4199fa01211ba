"""Composites that teach the labeller: cut-outs move over photographs, among things that change and are no objects.

Frames are drawn as they lie after alignment. A camera's motion leaves what it would there: parallax, parts that a frame
does not show, and overlays that slide over the scenery. Flow is the true one, blurred and disturbed as an estimator's.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import cv2
import numpy as np

from gwm_model.learning.labeller import OUTDOORS_FILE, WEIGHTS_FILE, cues
from gwm_model.scene.background import (
    FEWEST_FRAMES,
    Background,
    _quantile,
    exposure_difference,
    largest,
    temporal_variation,
)

SIDE, FRAMES, PATCH = 112, 10, 8
Y, X = np.mgrid[:SIDE, :SIDE].astype(np.float32)
LARGE_PX = 40
ANY_WAY, SLOW_WAY, FAST_WAY = (0.05, 5.0), (0.05, 0.3), (1.5, 5.0)
"""How far a thing travels in the whole video, as a multiple of its size."""


@dataclass(frozen=True)
class Photograph:
    """A photograph with the general model's logits, at the same size."""

    image: np.ndarray
    logits: np.ndarray


@dataclass(frozen=True, kw_only=True)
class Photographs:
    """What composites are made of."""

    objects: Sequence[Photograph]
    scenes: Sequence[Photograph]
    """Photographs without any object."""


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """What differs between the two labellers. A triple is a probability and a range, as `Scene.sometimes` takes."""

    file: Path
    scenes: int
    steps: int
    labelled_frames: int
    has_laboratories: bool
    """Dark fields; plain, slim and shimmering things; a misled general model; the scenery behind what rests."""
    empty_scenes: float
    """How often the scenery is a photograph without any object."""
    close_ups: float
    """How often the first thing is larger than the frame."""
    mixed_speeds: float
    """How often the last thing is fast, and those behind it are slow."""
    partly_resting: float
    """How often a large thing that moves has a part that does not, as the shoulders of somebody who talks.

    The labeller for outdoors alone judges what equals the background. With these three, it took furniture for objects.
    """
    moving_cameras: float
    crowds: float
    largest_in_crowd_px: float
    moving_in_crowd: float
    pauses: tuple[float, float, float]
    small_px: int
    missed_flow: tuple[float, float]
    """How often the flow misses a thing that is not small, and one that is."""
    fog: tuple[float, float, float]
    least_noise: float
    least_flow_noise: float
    wild_flow: float
    """How often all flow of a fixed camera is wrong; by so many pixels, and in cells of so many."""
    wild_flow_px: tuple[float, float]
    wild_cell_px: tuple[float, float]


RECIPES = {
    "laboratory": Recipe(
        file=WEIGHTS_FILE,
        scenes=3400,
        steps=4500,
        labelled_frames=3,
        has_laboratories=True,
        empty_scenes=0.4,
        close_ups=0.1,
        mixed_speeds=0.25,
        partly_resting=0.25,
        moving_cameras=0.4,
        crowds=0.3,
        largest_in_crowd_px=40,
        moving_in_crowd=0.95,
        pauses=(0.35, 0.3, 1.2),
        small_px=16,
        missed_flow=(0.2, 0.6),
        fog=(0.35, 0.3, 0.93),
        least_noise=0.15,
        least_flow_noise=0.003,
        wild_flow=0.2,
        wild_flow_px=(0.3, 8),
        wild_cell_px=(8, 40),
    ),
    "outdoors": Recipe(
        file=OUTDOORS_FILE,
        scenes=4000,
        steps=4000,
        labelled_frames=2,
        has_laboratories=False,
        empty_scenes=0.25,
        close_ups=0,
        mixed_speeds=0,
        partly_resting=0,
        moving_cameras=0.45,
        crowds=0.2,
        largest_in_crowd_px=20,
        moving_in_crowd=0.9,
        pauses=(0.3, 0.3, 0.9),
        small_px=12,
        missed_flow=(0.15, 0.5),
        fog=(0.3, 0.3, 0.88),
        least_noise=0.5,
        least_flow_noise=0.01,
        wild_flow=0.06,
        wild_flow_px=(0.5, 5),
        wild_cell_px=(10, 40),
    ),
}


@dataclass
class Thing:
    """A cut-out, and its way through a scene."""

    rgba: np.ndarray
    poses: np.ndarray
    """[FRAMES, 2, 3]: from its pixels to the scene's."""
    flow_poses: np.ndarray
    """The same a moment later."""
    rest_poses: np.ndarray
    """The poses of its part that rests, which only the camera's parallax moves."""
    resting_share: float
    """The share of its height, from below, that rests. The part above bends away from it."""
    moves: bool
    salience: float
    """How sure the general model is of it, 0 to 1."""
    softness: float
    """By how many pixels it bends."""
    shimmer: float
    """By which fraction its brightness varies from place to place and from frame to frame, as in a living cell."""

    def coordinates(self, t: int) -> tuple[np.ndarray, np.ndarray]:
        """Returns its own x and y at each pixel of a frame, and how much of its motion that pixel shares, 0 to 1."""
        own = _coordinates_in(self.poses[t])
        if not self.resting_share:
            return own, np.ones_like(X)
        at_rest = _coordinates_in(self.rest_poses[t])
        above_rest = 1 - self.resting_share - at_rest[1] / len(self.rgba)
        mobility = (above_rest / (1 - self.resting_share) * 2).clip(0, 1)
        return at_rest + (own - at_rest) * mobility, mobility


class Scene:
    """One random scene."""

    def __init__(self, photographs: Photographs, generator: np.random.Generator, recipe: Recipe) -> None:
        self.photographs, self.random, self.recipe = photographs, generator, recipe
        self.stride = self.between(1, 20)
        """Frames of the video between two that are drawn."""
        self.camera_moves = self.chance(recipe.moving_cameras)
        self.pan = self.direction() * self.between(0.2, 8) * self.camera_moves
        """The camera's flow."""
        self.travel = self.pan * min(self.stride, 12 / (np.hypot(*self.pan) + 1e-6))
        self.parallax = self.between(0.03, 0.6) * (self.camera_moves and self.chance(0.7))
        self.depth = self.parallax * (
            0.3 * self.smooth(48)
            + self.random.normal() * (Y / SIDE - self.random.random() + 0.1 * self.smooth(32)).clip(0) * 2
            + (self.smooth(40) > self.random.uniform(0.3, 2)) * self.random.normal(0, 0.6)
        ).astype(np.float32)
        outwards = np.dstack([X, Y]) - self.random.uniform(0, SIDE, 2).astype(np.float32)
        self.forward = outwards * self.depth[..., None] * self.sometimes(0.3, 0.02, 0.15)
        """The parallax of a camera that drives into the scene."""
        self.ground, self.ground_prior = self.scenery()
        self.water = (self.smooth(64) > self.random.uniform(-2, 1)) * self.sometimes(0.35, 0.2, 1.3)
        self.ground_prior *= np.where(self.water > 0, 0.4, 1) * (
            0.45 if self.parallax and self.chance(0.75) else 1
        )
        self.things = self.cast()
        self.shade, self.sun = self.sometimes(0.5, 0.1, 0.6), self.random.normal(0, 0.25, 2)
        self.smoke = self.sometimes(0.25, 0.3, 0.9)
        self.overlays = [self.overlay() for _ in range(self.random.integers(1, 3) * self.chance(0.25))]

    def chance(self, probability: float) -> bool:
        """True with this probability."""
        return bool(self.random.random() < probability)

    def in_laboratory(self, probability: float) -> bool:
        """True with this probability, if the recipe has laboratories."""
        return self.recipe.has_laboratories and self.chance(probability)

    def between(self, low: float, high: float) -> float:
        """A number whose logarithm is uniform."""
        return float(np.exp(self.random.uniform(np.log(low), np.log(high))))

    def sometimes(self, probability: float, low: float, high: float) -> float:
        """A uniform number with this probability, else 0."""
        return float(self.random.uniform(low, high)) * self.chance(probability)

    def direction(self) -> np.ndarray:
        """A unit vector."""
        angle = self.random.uniform(0, 2 * np.pi)
        return np.array([np.cos(angle), np.sin(angle)], np.float32)

    def smooth(self, cell: float, *channels: int) -> np.ndarray:
        """Normal noise that is smooth within a cell."""
        count = max(2, int(SIDE / cell))
        noise = self.random.standard_normal((count, count, *channels), np.float32)
        return cv2.resize(noise, (SIDE, SIDE), interpolation=cv2.INTER_CUBIC)

    def photograph(self, *, is_empty: bool = False) -> Photograph:
        """Any photograph of an object, or any without one."""
        some = self.photographs.scenes if is_empty else self.photographs.objects
        return some[int(self.random.integers(len(some)))]

    def scenery(self) -> tuple[np.ndarray, np.ndarray]:
        """A crop of a photograph, whose own object stands still; and the general model's logits of it."""
        photograph = self.photograph(is_empty=self.chance(self.recipe.empty_scenes))
        height, width = photograph.logits.shape
        side = int(min(height, width) * self.random.uniform(0.25, 1))
        for _ in range(4 if self.chance(0.7) else 1):  # mostly beside the object
            top, left = self.random.integers(height - side + 1), self.random.integers(width - side + 1)
            if (photograph.logits[top : top + side, left : left + side] > 0).mean() < 0.1:
                break
        image, logits = (
            cv2.resize(
                each[top : top + side, left : left + side], (SIDE, SIDE), interpolation=cv2.INTER_AREA
            ).astype(np.float32)
            for each in (photograph.image, photograph.logits)
        )
        if self.chance(0.25):
            image = image.mean((0, 1)) + (image - image.mean((0, 1))) * self.random.uniform(0, 0.4)
        if self.in_laboratory(0.1):  # a dark field
            image = image * self.random.uniform(0, 0.3)
        return image, (logits / 5 + 0.5).clip(0, 1) * self.random.uniform(0, 1.1)

    def cast(self) -> list[Thing]:
        """None, a few, or a crowd of small things that are alike."""
        if self.chance(self.recipe.crowds):
            photograph, size = self.photograph(), self.between(4, self.recipe.largest_in_crowd_px)
            salience = self.sometimes(0.6, 0, 1)
            fewest, too_many = (3, 4 + int(60 // size)) if self.recipe.has_laboratories else (4, 14)
            count = self.random.integers(fewest, too_many)
            return [
                self.thing(photograph, size * self.between(0.7, 1.4), salience, self.recipe.moving_in_crowd)
                for _ in range(count)
            ]
        count = self.random.choice([0, 1, 1, 1, 1, 2, 2, 3, 4])
        sizes = [self.between(30 if self.chance(0.6) else 5, 130) for _ in range(count)]
        if count and self.chance(self.recipe.close_ups):
            sizes[0] = self.between(SIDE, 1.8 * SIDE)
        ways = [ANY_WAY] * count
        if count > 1 and self.chance(self.recipe.mixed_speeds):
            ways = [*[SLOW_WAY] * (count - 1), FAST_WAY]
        return [
            self.thing(self.photograph(), size, min(1, self.sometimes(0.85, 0.3, 2)), 0.8, way)
            for size, way in zip(sizes, ways, strict=True)
        ]

    def thing(
        self,
        photograph: Photograph,
        size: float,
        salience: float,
        share_moving: float,
        way_in_sizes: tuple[float, float] = ANY_WAY,
    ) -> Thing:
        """A cut-out that travels, perhaps with pauses; that turns and bends where it is; or that stands."""
        rows, columns = np.nonzero(photograph.logits[::2, ::2] > 0)
        box = slice(2 * rows.min(), 2 * rows.max() + 2), slice(2 * columns.min(), 2 * columns.max() + 2)
        rgba = np.dstack(
            [photograph.image[box] * self.random.choice([1, 1, 1, 0.5, 0.2]), photograph.logits[box] > 0]
        )
        if self.in_laboratory(0.2):  # of one colour, so that it differs from itself only at its ends
            rgba[..., :3] = 0.8 * rgba[rgba[..., 3] > 0, :3].mean(0) + 0.2 * rgba[..., :3]
        scale = size / max(rgba.shape[:2])
        slimness = self.between(0.12, 0.4) if self.in_laboratory(0.2) else None
        shape = (
            max(2, round(rgba.shape[1] * scale * (slimness or self.random.uniform(0.4, 1)))),
            max(2, round(rgba.shape[0] * scale)),
        )
        rgba = cv2.resize(rgba.astype(np.float32), shape, interpolation=cv2.INTER_AREA)
        moves, travels = self.chance(share_moving), self.chance(0.8)
        if not moves and self.parallax and self.chance(0.7):
            salience *= 0.5  # a camera that travels follows what stands out
        is_going = (self.random.random(FRAMES) > self.sometimes(*self.recipe.pauses)) | (
            np.arange(FRAMES) == self.random.integers(1, FRAMES)
        )
        along = np.cumsum(is_going) / is_going.sum()
        resting_share = self.sometimes(self.recipe.partly_resting, 0.2, 0.6) * (moves and size > LARGE_PX)
        if resting_share:
            way_in_sizes = SLOW_WAY
        way = self.direction() * max(2.5, size * self.between(*way_in_sizes)) * (moves and travels)
        turn = (
            self.random.choice([-1, 1])
            * (self.between(0.02, 0.3) if travels else self.between(0.1, 1.2))
            * moves
        )
        sway = 0 if moves else self.sometimes(0.3, 0, 0.006)
        nearness = self.parallax * self.random.normal(0, 0.7)
        centre, angle = self.random.uniform(8, SIDE - 8, 2), self.sometimes(0.9 if slimness else 0.3, 0, 6.3)
        pivot = np.array(shape) * (0.5, self.random.uniform(0.5, 1))

        def pose(done: float, camera: np.ndarray) -> np.ndarray:
            own = angle + turn * (done - 0.5) + sway * self.random.normal()
            rotation = np.array([[np.cos(own), -np.sin(own)], [np.sin(own), np.cos(own)]])
            return np.c_[rotation, centre + way * (done - 0.5) + nearness * camera - rotation @ pivot]

        step = min(1 / is_going.sum() / self.stride, 10 / (np.hypot(*way) + 1e-6))
        cameras = [self.travel * (t - FRAMES / 2) for t in range(FRAMES)]
        poses = np.array([*map(pose, along, cameras)])
        later = np.array([*map(pose, along + step * is_going, [each + self.pan for each in cameras])])
        rest_poses = np.array([pose(0.5, camera) for camera in cameras])
        may_be_followed = moves and travels and self.camera_moves and not resting_share
        if may_be_followed and self.chance(0.4):
            later[..., 2] += (self.direction() * self.between(0.1, 1) - self.pan - way * step) * is_going[
                :, None
            ]
        softness = size * self.sometimes(0.6, 0.005, 0.04)
        shimmer = self.sometimes(0.25, 0.03, 0.25) if self.recipe.has_laboratories else 0
        return Thing(
            rgba, poses, later, rest_poses, resting_share, moves, salience, softness * moves, shimmer * moves
        )

    def overlay(self) -> tuple[np.ndarray, np.ndarray, bool, float, float]:
        """A logo, a caption or a clock: its place, its colour, whether it runs, its size, and its box."""
        place = self.random.uniform((0, 8), (SIDE - 25, SIDE - 2))
        colour = np.full(3, 255.0) if self.chance(0.6) else self.random.uniform(0, 255, 3)
        return place, colour, self.chance(0.6), self.between(0.2, 0.7), self.sometimes(0.4, 0.4, 1)

    def frame(self, t: int, *, is_labelled: bool, origin: int) -> tuple[np.ndarray, dict[str, np.ndarray]]:
        """One frame; if it `is_labelled`, also what moves in it, its overlays, its flow and what stands out."""
        camera = self.travel * (t - FRAMES / 2)
        shift = (
            self.depth[..., None] * camera
            + self.forward * (t - FRAMES / 2)
            + self.water[..., None] * 2.5 * self.smooth(8, 2)
        )
        shift = (shift + self.jitter * self.random.normal(size=2)).astype(np.float32)
        image = cv2.remap(
            self.ground, X - shift[..., 0], Y - shift[..., 1], cv2.INTER_LINEAR, borderMode=cv2.BORDER_REFLECT
        )
        image += (25 * self.water * self.smooth(self.ripple))[..., None]
        maps = {"moving": np.zeros_like(X), "overlay": np.zeros_like(X), "salient": self.ground_prior.copy()}
        if is_labelled:
            drift = self.between(0.05, 1.5) * (self.direction() + self.smooth(self.between(8, 40), 2))
            maps["flow"] = (
                self.depth[..., None] * self.pan + self.forward + self.water[..., None] * drift
            ).astype(np.float32)
        for number, thing in enumerate(self.things):
            image = self.draw(image, maps, thing, t, with_smoke=number == 0 and thing.moves)
        image = image * (1 + self.flicker * (self.random.normal() + 0.5 * self.smooth(80)))[..., None]
        for number, (place, colour, runs, size, box) in enumerate(self.overlays):
            text = "GW5 08:1"[number : 4 + 3 * runs] + (f"{self.random.integers(100):02d}" if runs else "")
            at = (place - self.travel * (t - origin)).round().astype(int)
            (width, height), _ = cv2.getTextSize(text, cv2.FONT_HERSHEY_SIMPLEX, size, 1)
            letters, area = np.zeros((2, SIDE, SIDE), np.uint8)
            cv2.putText(
                letters,
                text,
                at.tolist(),
                cv2.FONT_HERSHEY_SIMPLEX,
                size,
                255,
                1 + (size > 0.45),
                cv2.LINE_AA,
            )
            cv2.rectangle(area, (at - (1, height + 1)).tolist(), (at + np.array([width, 2])).tolist(), 1, -1)
            image = _over(_over(image, 255 - colour, box * area), colour, letters / np.float32(255))
            maps["overlay"] = np.maximum(maps["overlay"], area)
            maps["moving"] *= 1 - area * (box > 0)
            if is_labelled:
                maps["flow"] = _over(maps["flow"], -self.pan, area * self.chance(0.85))
                maps["salient"] = np.maximum(maps["salient"], area * self.sometimes(0.5, 0, 1))
        return self.recorded(image), maps

    def draw(
        self, image: np.ndarray, maps: dict[str, np.ndarray], thing: Thing, t: int, *, with_smoke: bool
    ) -> np.ndarray:
        """The image with a thing, its shadow and its smoke; `maps` get its part."""
        own, mobility = thing.coordinates(t)
        bend = thing.softness * mobility[..., None] * self.smooth(max(4, len(thing.rgba) / 2), 2)
        placed = cv2.remap(thing.rgba, own[0] + bend[..., 0], own[1] + bend[..., 1], cv2.INTER_LINEAR)
        alpha, size = placed[..., 3], len(thing.rgba)
        if self.recipe.has_laboratories:
            placed[..., :3] *= (1 + thing.shimmer * self.smooth(max(4, size / 3)))[..., None]
        shadow = cv2.blur(_shifted(alpha, self.sun * size), (3, 3)) if self.shade else 0 * alpha
        image = image * (1 - self.shade * shadow)[..., None]
        plume = 0 * alpha
        if with_smoke and self.smoke:
            trail = cv2.GaussianBlur(_shifted(alpha, self.wind * size), (0, 0), 1 + size / 10)
            plume = (1.5 * trail * (1 + 0.5 * self.smooth(max(3, size / 5)))).clip(0, 1)
            image = _over(image, np.full(3, 225.0), self.smoke * plume)
        if "flow" in maps:
            moved = (thing.flow_poses[t] - thing.poses[t]).astype(np.float32)
            flow = np.dstack(
                [moved[axis, 0] * own[0] + moved[axis, 1] * own[1] + moved[axis, 2] for axis in (0, 1)]
            )
            flow *= mobility[..., None]
            flow += bend * (np.abs(moved).max() > 1e-4) / self.stride
            flow *= 1 - self.sometimes(self.recipe.missed_flow[size < self.recipe.small_px], 0.6, 1)
            maps["flow"] = _over(maps["flow"], flow, shadow * self.sometimes(0.6, 0.3, 1))
            maps["flow"] = _over(
                maps["flow"], flow * self.random.random() + self.smooth(16, 2) * self.between(0.2, 2), plume
            )
            reach = 1 + 2 * self.random.integers(3)
            maps["flow"] = _over(maps["flow"], flow, cv2.dilate(alpha, np.ones((reach, reach))))
            maps["moving"] = maps["moving"] * (1 - alpha) + alpha * thing.moves
            parts = (1 - self.sometimes(0.4, 0, 0.6) * self.smooth(max(8, size / 2)).clip(0, 1.5)).clip(0, 1)
            maps["salient"] = np.maximum(maps["salient"] * (1 - alpha), alpha * thing.salience * parts)
        return _over(image, placed[..., :3] * self.opacity + image * (1 - self.opacity), alpha)

    def recorded(self, image: np.ndarray) -> np.ndarray:
        """The image through fog, a lens and a sensor."""
        image = (
            128
            + (image - 128) * self.fog
            + self.noise * self.random.standard_normal((SIDE, SIDE, 1), np.float32)
        )
        pixels = (
            cv2.GaussianBlur(image.astype(np.float32), (0, 0), self.blur)
            .clip(0, 255)
            .round()
            .astype(np.uint8)
        )
        return (
            cv2.cvtColor(cv2.cvtColor(pixels, cv2.COLOR_RGB2GRAY), cv2.COLOR_GRAY2RGB)
            if self.is_grey
            else pixels
        )

    def samples(self) -> list[np.ndarray]:
        """Some of its frames, each as float16 [cues, what moves, overlays]."""
        self.jitter, self.ripple = (
            self.between(0.03, 0.6 if self.camera_moves or self.chance(0.25) else 0.06),
            self.between(2, 10),
        )
        self.flicker, self.wind = (
            self.sometimes(0.3, 0, 0.06),
            self.direction() * self.random.uniform(0.3, 0.9),
        )
        self.fog, self.noise = 1 - self.sometimes(*self.recipe.fog), self.between(self.recipe.least_noise, 10)
        self.blur, self.is_grey, self.opacity = (
            self.between(0.4, 1.1),
            self.chance(0.3),
            1 - self.sometimes(0.15, 0.3, 0.8),
        )
        labelled = self.random.choice(
            FRAMES, 1 if self.overlays and self.camera_moves else self.recipe.labelled_frames, replace=False
        ).tolist()
        drawn = [self.frame(t, is_labelled=t in labelled, origin=labelled[0]) for t in range(FRAMES)]
        frames = np.stack([frame for frame, _ in drawn])
        offsets = [self.travel * (t - labelled[0]) for t in range(FRAMES)]
        is_seen = np.stack([_shifted(np.ones_like(X), -offset / 2) > 0.99 for offset in offsets])
        is_seen &= (self.random.random(FRAMES) >= self.camera_moves * self.sometimes(0.4, 0, 1.1))[
            :, None, None
        ]
        if self.recipe.has_laboratories:
            background = Background.of(frames, is_seen, np.arange(FRAMES))
        else:
            background = _plain_median(frames, is_seen)
        variation = temporal_variation(
            np.stack(
                [
                    np.roll(f, o[::-1].round().astype(int), (0, 1))
                    for f, o in zip(frames, offsets, strict=True)
                ]
            )
        )
        return [self.sample(drawn[t][0], drawn[t][1], background, variation) for t in labelled]

    def sample(
        self, frame: np.ndarray, maps: dict[str, np.ndarray], background: Background, variation: np.ndarray
    ) -> np.ndarray:
        """Cues and targets of one frame."""
        flow = cv2.GaussianBlur(maps["flow"].astype(np.float32), (0, 0), self.between(0.5, 3)) + self.pan
        flow += (
            self.between(self.recipe.least_flow_noise, 0.15)
            * (1 + 0.3 * np.hypot(*self.pan))
            * self.smooth(self.between(8, 50), 2)
        )
        if self.chance(0.2):  # where there is no texture, an estimator may find anything
            flow += (self.smooth(30) - 1).clip(0)[..., None] * self.direction() * self.between(0.2, 4)
        if self.chance(0.06 if self.camera_moves else self.recipe.wild_flow):
            strength = self.between(*self.recipe.wild_flow_px)
            flow += strength * self.smooth(self.between(*self.recipe.wild_cell_px), 2)
        patches = cv2.resize(
            maps["salient"].astype(np.float32), (SIDE // PATCH,) * 2, interpolation=cv2.INTER_AREA
        )
        patches = (patches * self.between(1, 2)).clip(0, 1)
        prior = cv2.resize(patches, (SIDE, SIDE), interpolation=cv2.INTER_CUBIC) * self.random.uniform(4, 6.5)
        prior += self.random.uniform(-3.2, -1.8) + self.between(0.2, 0.7) * self.smooth(self.between(8, 30))
        if self.in_laboratory(0.12):  # the general model may take a dish or a pattern for the object
            prior = self.random.uniform(-1, 2.5) + self.between(0.3, 1.2) * self.smooth(self.between(8, 60))
        given = cues(frame, background, variation, flow[None].astype(np.float32), prior)
        return np.concatenate([given, [maps["moving"], maps["overlay"]]]).astype(np.float16)


def _plain_median(frames: np.ndarray, is_seen: np.ndarray) -> Background:
    """A background of all frames alike, in which whatever rests for long remains."""
    levels = frames.astype(np.int16)
    for frame, seen in zip(levels, is_seen, strict=True):
        frame -= exposure_difference(frame, frames[0], seen & is_seen[0]).astype(np.int16)
    median = _quantile(levels, is_seen[..., None], 0.5)
    change = largest(abs(levels - median))
    spread = np.stack([_quantile(change, is_seen, share) for share in (0.5, 0.9)], -1)
    median, spread = (each.clip(0, 255).astype(np.float32) for each in (median, spread))
    return Background(median, spread, is_seen.sum(0) >= FEWEST_FRAMES)


def _coordinates_in(pose: np.ndarray) -> np.ndarray:
    """Returns x and y of the frame's pixels in the image of a thing with this pose, as [2, SIDE, SIDE]."""
    back = cv2.invertAffineTransform(pose).astype(np.float32)
    return np.stack([back[axis, 0] * X + back[axis, 1] * Y + back[axis, 2] for axis in (0, 1)])


def _over(image: np.ndarray, other: np.ndarray, alpha: np.ndarray) -> np.ndarray:
    return np.asarray(image + (other - image) * alpha[..., None], np.float32)


def _shifted(values: np.ndarray, by: np.ndarray) -> np.ndarray:
    return cv2.warpAffine(values, np.array([[1, 0, by[0]], [0, 1, by[1]]], np.float32), (SIDE, SIDE))
