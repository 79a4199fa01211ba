"""Divides a video's reference frames by their light, so that day and night each get a background of their own."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

import cv2
import numpy as np

from gwm.extras.distill.detector.motion.scene import FrameMotion, StaticScene
from gwm_model.scene.alignment import Picture, Region
from gwm_model.scene.background import MIN_SHARED_FRAMES, NumberedFrame

Obstacle = Literal["few_frames", "changing_light", "moving_camera"]
"""Why a video has no static scene."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LightSettings:
    """The tuned values that say which frames have the same light."""

    max_brightness_ratio: float = 1.5
    """Up to this ratio, an offset of the levels makes up for the exposure."""
    dark_levels: float = 10.0
    """This is added to each brightness, so that noise does not divide the frames of a night."""
    max_grey_saturation: float = 2.0
    """In infrared frames, which can be as bright as the day's, a pixel's channels differ by no more on average."""
    min_static_share: float = 0.5
    """Static scenes must hold this share of the frames in a usual light. A moving camera may pause for fewer."""
    margin_px: int = 8
    """So close to the border of a region of interest, compression and tracked patches mix in the grey outside."""


LIGHTS = LightSettings()


class Light(NamedTuple):
    """How a frame is lit."""

    brightness: float
    is_grey: bool

    @staticmethod
    def of(picture: Picture, within: Region) -> "Light":
        """Measures the light of a frame's watched pixels."""
        pixels = picture[::4, ::4].reshape(-1, 3) if within is None else picture[within][::16]
        brightness = float(np.median(pixels.mean(1))) + LIGHTS.dark_levels
        return Light(brightness, bool(np.ptp(pixels, 1).mean() <= LIGHTS.max_grey_saturation))

    def distance(self, other: "Light") -> tuple[bool, float]:
        """Returns a key that sorts the most similar light first."""
        return self.is_grey != other.is_grey, abs(math.log(self.brightness / other.brightness))

    def is_slightly_darker_than(self, other: "Light") -> bool:
        """Whether the other light is of the same kind, and no darker, and not much brighter."""
        ratio = other.brightness / self.brightness
        return self.is_grey == other.is_grey and 1 <= ratio <= LIGHTS.max_brightness_ratio


@dataclass(frozen=True, slots=True)
class StaticCamera:
    """The static scenes of one video, one for each light. If there is none, `obstacle` says why."""

    scenes: Sequence[StaticScene] = ()
    obstacle: Obstacle | None = None

    @staticmethod
    def of(references: Sequence[NumberedFrame], region: Region = None) -> "StaticCamera":
        """Builds the scenes from a video's reference frames. Only the pixels in a region of interest count."""
        if len(references) < MIN_SHARED_FRAMES:
            return StaticCamera(obstacle="few_frames")
        within = None if region is None else _without_margin(region)
        groups = [*_by_light(references, within)]
        if not groups:
            return StaticCamera(obstacle="changing_light")
        scenes = [scene for group in groups if (scene := StaticScene.of(group, within))]
        num_static = sum(len(scene.references) for scene in scenes)
        if num_static < LIGHTS.min_static_share * sum(map(len, groups)):
            return StaticCamera(obstacle="moving_camera")
        return StaticCamera(scenes)

    def motion_in(self, frame: Picture) -> FrameMotion | None:
        """Returns what moves in a frame, against the scene in the nearest light; None if the frame does not fit it."""
        if not self.scenes:
            return None
        within = self.scenes[0].within
        light = Light.of(frame, within)
        nearest = min(self.scenes, key=lambda scene: light.distance(Light.of(scene.view, within)))
        return nearest.motion_in(frame)


def _without_margin(region: np.ndarray) -> np.ndarray:
    """Returns a region without its margin, unless it is too thin for that."""
    kernel = np.ones((2 * LIGHTS.margin_px + 1,) * 2, np.uint8)
    core = cv2.erode(region.astype(np.uint8), kernel) > 0
    return core if core.sum() > region.sum() / 2 else region


def _by_light(frames: Sequence[NumberedFrame], within: Region) -> Iterator[list[NumberedFrame]]:
    """Yields the largest group of frames in one light, then that of the rest, while they suffice for a background."""
    lights = {number: Light.of(frame.picture, within) for number, frame in enumerate(frames)}
    while lights:
        groups = [
            [number for number, light in lights.items() if darkest.is_slightly_darker_than(light)]
            for darkest in lights.values()
        ]
        largest = max(groups, key=len)
        if len(largest) < MIN_SHARED_FRAMES:
            return
        yield [frames[number] for number in largest]
        lights = {number: light for number, light in lights.items() if number not in largest}
