"""Carries masks from a video's keyframes to the frames between them, by the optical flow of neighbouring frames.

Chains of such short flows follow fast objects better than one flow to the keyframe, and serve any choice of keyframes.
This module needs no torch, so that the processes that decode frames can choose the keyframes.
"""

from bisect import bisect
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache, reduce
from itertools import pairwise
from typing import Any

import cv2
import numpy as np
import numpy.typing as npt
from jaxtyping import Bool, Float, UInt8

from gwm_model.flow.shots import find_cuts
from gwm_model.images import Image, InputSize, interpolate_map, resize_image
from gwm_model.postprocessing.components import iou, separate_objects

Flow = Float[np.ndarray, "h w 2"]
"""For each pixel of a frame, the way to the same point in another frame: to the right and down, in pixels."""
Probabilities = Mapping[int, Float[np.ndarray, "H W"]]
"""The object's probability in some frames, by their indices."""

MAX_GAP_FRAMES = 16
"""The greatest distance between two keyframes."""
SECTION_FRAMES = 64
"""Nothing is carried from one such section of a video to the next, so that they can be segmented apart."""
SMALLEST_PICTURE = InputSize((126, 224), multiple_px=2)
"""Flow is computed at half of the network's input size, but at no less than this."""
SMOOTHING_STEPS = 2
"""The steps of DIS's variational refinement. They take a third of its time, and add 0.2 to the J of carried masks."""
NEIGHBOURS = np.ones((3, 3), np.uint8)
SQUARE_PX = (5, 5)
"""Colour errors are averaged over squares of this size, which are a little smaller than a patch of the network."""
NOISE_FACTOR = 3.0
"""A plain square may have this many times the colour error of the whole frame, which is the footage's noise."""
PLAIN_TOLERANCE_LEVELS = (1.0, 8.0)
"""The limits of that tolerance, in levels from 0 to 255. Flow is never exact, so a carried square adds its contrast."""
MAX_TOLERANCE_LEVELS = 30
"""The limit of that sum. The smallest pasted objects that the network found on textures had errors of 38 or more."""
BRIGHT_LEVEL = 64
"""In a frame whose mean is darker than this, all contrasts are lower, and that limit falls in proportion."""
QUARTER_WEIGHT_LEVELS = 12.0
"""A carried probability counts a quarter where the carried colour differs by this much from the frame's. Beyond that,
its weight falls so fast that an object that has just left is not carried on from the nearer keyframe."""
SURE = 0.8
"""A component of a mask is surely an object if its probability exceeds this somewhere."""
MIN_KEPT_SHARE = 0.5
"""The share of its area that such an object must keep in every frame to which it is carried."""
MIN_OBJECT_IOU = 0.5
"""The IoU that two masks must have in each such object, because a small one hardly counts beside a large one."""
LOST_ERROR_LEVELS = 8
"""A pixel is lost if the masks of both ends disagree there, and the colours of both have a larger error than this."""
MAX_LOST_SHARE = 0.125
"""The share of a mask that may be lost. Without this limit, the network would see a quarter less of fast footage, but
carried masks would lack a walker's leg or a racket, which the flow cannot follow."""
MEAN_OF_CHANNELS = np.full(3, 1 / 3, np.float32)


@dataclass(frozen=True, slots=True)
class FrameMotion:
    """The flow between consecutive frames of a video, and which of them the network must see."""

    pictures: Sequence[Image]
    """The frames at the size of their flow."""
    flows: Mapping[tuple[int, int], Flow]
    """The flow from a frame to the one before or after it, by their indices, unless both must be keyframes."""
    keyframes: Sequence[int]
    """Indices in rising order, from the first frame to the last."""

    @staticmethod
    def of(frames: Sequence[Image], positions: Sequence[int], inputs: InputSize) -> "FrameMotion":
        """Measures the motion of frames for a network with these inputs, and chooses keyframes that explain all others.

        `positions` count the frames from the video's start. Nothing is carried over a cut or over a missing frame.
        """
        size_px = _flow_size(*inputs.for_image(*frames[0].shape[:2]))
        pictures = [resize_image(frame, *size_px) for frame in frames]
        is_cut = find_cuts(pictures)
        estimator = _flow_estimator()
        flows = {}
        last_frames = []
        for index, (position, following) in enumerate(pairwise(positions)):
            if is_cut[index] or following != position + 1 or following % SECTION_FRAMES == 0:
                last_frames.append(index)
            else:
                flows[index, index + 1] = _flow(estimator, pictures[index], pictures[index + 1])
                flows[index + 1, index] = _flow(estimator, pictures[index + 1], pictures[index])
        motion = FrameMotion(pictures, flows, keyframes=())
        keyframes = [0]
        for last in [*last_frames, len(frames) - 1]:
            while keyframes[-1] < last:
                keyframes.append(motion._next_keyframe(keyframes[-1], last))
            keyframes.append(last + 1)
        return replace(motion, keyframes=keyframes[:-1])

    def _next_keyframe(self, keyframe: int, last: int) -> int:
        """Searches, up to `last`, for the farthest frame that together with a keyframe explains those between."""

        def leaves_unexplained(end: int) -> bool:
            return not Span(self, keyframe, end).is_explained()

        farthest = min(keyframe + MAX_GAP_FRAMES, last)
        if not leaves_unexplained(farthest):
            return farthest
        return keyframe + 1 + bisect(range(keyframe + 2, farthest), False, key=leaves_unexplained)

    @property
    def size_px(self) -> tuple[int, int]:
        """The height and width of the pictures and of the flow."""
        height_px, width_px, _ = self.pictures[0].shape
        return height_px, width_px

    def halve_until(self, frames: Iterable[int], is_good: Callable[["Span"], bool]) -> Iterator[list[int]]:
        """Halves the gaps between some frames until all parts are good; yields the middle frames of each round."""
        gaps = gaps_between(frames)
        while failed := [gap for gap in gaps if not is_good(Span(self, *gap))]:
            middles = [(first + last) // 2 for first, last in failed]
            yield middles
            gaps = []
            for (first, last), middle in zip(failed, middles, strict=True):
                gaps += gaps_between([first, middle, last])


def gaps_between(frames: Iterable[int]) -> list[tuple[int, int]]:
    """Returns the pairs of consecutive ones of these frames that have other frames between them."""
    return [(first, last) for first, last in pairwise(sorted(frames)) if last - first > 1]


class Span:
    """The frames between two ends, with the flow from each of them to both ends."""

    def __init__(self, motion: FrameMotion, first: int, last: int) -> None:
        self.frames = range(first + 1, last)
        self._middle = (first + last) // 2
        self.ends = first, last
        self._pictures = motion.pictures
        self._flows_to = {
            first: _chained(motion, range(first, last)),
            last: _chained(motion, range(last, first, -1)),
        }

    def is_explained(self) -> bool:
        """Returns whether every part of every frame is seen at one end or the other, where the flow leads."""
        for frame in sorted(self.frames, key=lambda frame: abs(frame - self._middle)):  # the likeliest first
            carried = [self._carried_picture(end, frame) for end in self.ends]
            if not _shows_nothing_new(self._pictures[frame], carried, are_carried=True):
                return False
        return True

    def is_still(self) -> bool:
        """Returns whether nothing moves, so that both ends show what the frames between them show."""
        return all(
            _shows_nothing_new(self._pictures[frame], [self._pictures[end]], are_carried=False)
            for frame in self.frames
            for end in self.ends
        )

    def agrees(self, probabilities: Probabilities, min_iou: float) -> bool:
        """Returns whether the ends' masks have this IoU in the middle frame, lose little, and keep sure objects."""
        size_px = self._pictures[self._middle].shape[:2]
        of_ends = {end: interpolate_map(probabilities[end], size_px) for end in self.ends}
        first, last = (_warped(of_ends[end], self._flows_to[end][self._middle]) for end in self.ends)
        if iou(first > 0.5, last > 0.5) < min_iou:
            return False
        in_both = np.minimum(first, last) > 0.5
        highest = np.maximum(first, last)
        in_either = highest > 0.5
        least_error = np.minimum(*(self._colour_error(end, self._middle) for end in self._flows_to))
        is_lost = in_either & ~in_both & (least_error > LOST_ERROR_LEVELS)
        if is_lost.sum() > MAX_LOST_SHARE * in_either.sum():
            return False
        if any(in_both[part].mean() < MIN_OBJECT_IOU for part in _sure_objects(highest)):
            return False
        return all(self._keeps(end, part) for end in self.ends for part in _sure_objects(of_ends[end]))

    def carried(self, probabilities: Probabilities, frame: int) -> Float[np.ndarray, "H W"]:
        """Returns a frame's probability: a mean of those of both ends, which must have the same size.

        In each pixel, an end counts the more, the nearer it is and the better its colours agree.
        """
        carried = []
        weights = []
        for end, flows in self._flows_to.items():
            carried.append(_warped(probabilities[end], _resized(flows[frame], probabilities[end].shape)))
            mismatch = (1 + (self._colour_error(end, frame) / QUARTER_WEIGHT_LEVELS) ** 2) ** 2
            weights.append(1 / (abs(frame - end) * mismatch))
        share = cv2.resize(weights[0] / (weights[0] + weights[1]), carried[0].shape[::-1])
        return np.asarray(share * carried[0] + (1 - share) * carried[1], np.float32)

    def _keeps(self, end: int, part: Bool[np.ndarray, "h w"]) -> bool:
        """Returns whether a part of an end's mask neither shrinks nor vanishes, as it does where the flow loses it."""
        min_area = MIN_KEPT_SHARE * np.count_nonzero(part)
        carried = (_warped(part.view(np.uint8), flow) for flow in self._flows_to[end].values())
        return all(np.count_nonzero(each) >= min_area for each in carried)

    def _carried_picture(self, end: int, frame: int) -> Image:
        return _warped(self._pictures[end], self._flows_to[end][frame])

    def _colour_error(self, end: int, frame: int) -> Float[np.ndarray, "h w"]:
        """Returns how much a frame's colours differ from those that are carried there from one end, in levels."""
        difference = cv2.absdiff(self._carried_picture(end, frame), self._pictures[frame])
        return np.asarray(cv2.blur(difference.astype(np.float32) @ MEAN_OF_CHANNELS, NEIGHBOURS.shape))


def _shows_nothing_new(picture: Image, others: Sequence[Image], *, are_carried: bool) -> bool:
    """Returns whether each square of a picture has the colours of some others; each pixel may come from any."""
    errors = []
    contrasts = []
    for other in others:
        # Any colour within the range of a pixel's neighbours is right, so that a shift by one pixel is no error.
        lowest = cv2.erode(other, NEIGHBOURS)
        highest = cv2.dilate(other, NEIGHBOURS)
        errors.append(_largest_channel(cv2.absdiff(picture, cv2.min(cv2.max(picture, lowest), highest))))
        contrasts.append(_largest_channel(highest - lowest))
    error = cv2.boxFilter(reduce(np.minimum, errors), cv2.CV_32F, SQUARE_PX)
    noise = min(cv2.norm(picture, other, cv2.NORM_L1) for other in others) / picture.size
    tolerance: Any = float(np.clip(NOISE_FACTOR * noise, *PLAIN_TOLERANCE_LEVELS))
    if are_carried:
        contrast = cv2.boxFilter(reduce(np.maximum, contrasts), cv2.CV_32F, SQUARE_PX)
        light = min(1.0, cv2.norm(picture, cv2.NORM_L1) / picture.size / BRIGHT_LEVEL)
        tolerance = np.minimum(tolerance + contrast, max(tolerance, light * MAX_TOLERANCE_LEVELS))
    return bool((error <= tolerance).all())


def _sure_objects(probability: Float[np.ndarray, "h w"]) -> list[Bool[np.ndarray, "h w"]]:
    return [part for part in separate_objects(probability > 0.5) if probability[part].max() > SURE]


def _flow_size(height_px: int, width_px: int) -> tuple[int, int]:
    """Returns the size of the flow, given that of the network's input."""
    return max((height_px // 2, width_px // 2), SMALLEST_PICTURE.for_image(height_px, width_px))


def _flow_estimator() -> cv2.DISOpticalFlow:
    """Returns DIS in a fast setting. It keeps its buffers, so one serves many frames, but only in one thread."""
    estimator = cv2.DISOpticalFlow.create(cv2.DISOPTICAL_FLOW_PRESET_ULTRAFAST)
    estimator.setFinestScale(0)
    estimator.setVariationalRefinementIterations(SMOOTHING_STEPS)
    return estimator


def _flow(estimator: cv2.DISOpticalFlow, picture: Image, other: Image) -> Flow:
    greys = [cv2.cvtColor(each, cv2.COLOR_RGB2GRAY) for each in (picture, other)]
    return np.asarray(estimator.calc(greys[0], greys[1], None))


def _chained(motion: FrameMotion, frames: range) -> dict[int, Flow]:
    """Returns the flow from each of some consecutive frames to the first of them."""
    flows: dict[int, Flow] = {}
    for nearer, frame in pairwise(frames):
        step = motion.flows[frame, nearer]
        flows[frame] = step + _warped(flows[nearer], step) if nearer in flows else step
    return flows


def _resized(flow: Flow, size_px: Sequence[int]) -> Flow:
    scales = np.diag([size_px[1] / flow.shape[1], size_px[0] / flow.shape[0]])
    return np.asarray(cv2.resize(cv2.transform(flow, scales), size_px[::-1]))


def _warped(values: npt.NDArray[Any], flow: Flow) -> npt.NDArray[Any]:
    """Moves a map of another frame to the frame from which `flow` leads to it."""
    sources = _pixel_grid(*flow.shape[:2]) + flow
    return np.asarray(cv2.remap(values, sources, None, cv2.INTER_LINEAR, borderMode=cv2.BORDER_REPLICATE))


@lru_cache(maxsize=4)
def _pixel_grid(height_px: int, width_px: int) -> Flow:
    return np.dstack(np.meshgrid(np.arange(width_px), np.arange(height_px))).astype(np.float32)


def _largest_channel(picture: npt.NDArray[Any]) -> UInt8[np.ndarray, "h w"]:
    return np.asarray(reduce(np.maximum, cv2.split(picture)))
