"""Tests whether flow maps frames onto their neighbours, and finds the likely mistake if it does not.

Flow is never judged by its error alone, which noise, light and occlusions decide. It counts as wrong only if undoing a
common mistake, such as a wrong sign, fits the frames clearly better, or if it misses a motion that DIS explains.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import cv2
import numpy as np
import numpy.typing as npt

from gwm.media.video import Frames
from gwm_model.images import anchor_positions

Values = npt.NDArray[np.float32]
Field = Values
"""Flow [H, W, 2] in pixels."""
Size = tuple[int, int]
"""A height and a width in pixels."""
Correction = tuple[str, Sequence[Field | None]]
"""A mistake in words, and each tested pair's flow without it; None where that is not known."""

NUM_PAIRS = 4
"""So many pairs of frames are tested for each clip and gap."""
TESTED_AREA_PX = 240 * 432
"""Larger frames are shrunk to this area."""
SMALLEST_SIDE_PX = 16
"""Smaller frames are not tested."""
BLUR_PX = 1.0
NOISE = 4.0
"""A difference of so many grey levels counts as none."""
LEAST_ERROR = 200.0
"""A pair's differences count only beyond this sum of grey levels, which a few pixels reach."""
MUCH_BETTER, ALWAYS_BETTER, BETTER_PLACED = 0.5, 0.9, 0.975
"""A correction counts if it leaves at most the first share of the error in most pairs, or the second in all. The third
is enough for a crop, which shifts flow by a few pixels only, if the flow then explains the motion well."""
FEWEST_AGREEING = 3
"""A small gain counts only if so many pairs show it."""
WELL_EXPLAINED, EXPLAINED, UNEXPLAINED = 0.35, 0.75, 0.9
"""The shares of two frames' difference that a flow leaves if it explains their motion well, in part, and not at all."""
HARMFUL = 1.3
"""Flow invents motion if it multiplies two frames' difference by this factor."""
FAR_BETTER = 0.2
"""Flow that explains nothing is wrong if DIS leaves at most this share of its error."""
LEAST_MISSED_PX = 0.5
"""Flow misses the motion of a whole frame if it is so far from that of DIS on average. Unchanged pixels count as no
distance, because DIS spreads the motion of a small object over a plain background."""
LEAST_FACTOR = 1.4
"""Vectors that are too long or too short by less than this factor may be an estimator's inaccuracy."""
LEAST_CROP = 0.02
"""A crop or padding by a smaller share of each side, as to a multiple of 8 pixels, does no harm."""
LEAST_MOTION_PX = 0.5
AXES = {
    "they point in the opposite direction, as those of the opposite gap do": ((-1, 0), (0, -1)),
    "their vertical direction is reversed, since it must point down": ((1, 0), (0, -1)),
    "their horizontal direction is reversed, since it must point right": ((-1, 0), (0, 1)),
    "their two directions are swapped, since the horizontal one must come first": ((0, 1), (1, 0)),
}
"""Mistakes in the direction of vectors, each with the matrix that undoes it."""


class _Pair:
    """Two frames, in grey, that measure how well a flow leads from the first to the second."""

    def __init__(self, first: Frames, second: Frames, size: Size) -> None:
        greys = [_grey(frame, size) for frame in (first, second)]
        self._first, self._second = (
            np.asarray(cv2.GaussianBlur(grey.astype(np.float32), (0, 0), BLUR_PX)) for grey in greys
        )
        self._grid = np.dstack([*np.indices(size, np.float32)[::-1]])
        self._greys = greys
        change = self._differences(self._second)
        self.has_changed = change > 0
        self.error_at_rest = LEAST_ERROR + float(change.sum())

    def error(self, flow: Field) -> float:
        """Returns the sum of the differences that a flow leaves. Where it leaves the frame, it changes nothing."""
        moved, ends = self._second.copy(), self._grid + flow
        cv2.remap(self._second, ends[..., 0], ends[..., 1], cv2.INTER_LINEAR, moved, cv2.BORDER_TRANSPARENT)
        return LEAST_ERROR + float(self._differences(moved).sum())

    def estimate(self) -> Field:
        """Returns the flow that DIS finds."""
        method = cv2.DISOpticalFlow.create(cv2.DISOPTICAL_FLOW_PRESET_MEDIUM)
        return np.asarray(method.calc(self._greys[0], self._greys[1], None), np.float32)

    def _differences(self, moved: Values) -> Values:
        differences = self._first - moved
        exposure = np.median(differences[::8, ::8])
        return np.asarray(np.maximum(np.abs(differences - exposure) - NOISE, 0), np.float32)


class _Sample(NamedTuple):
    """A tested pair of frames, with the index of its first, the tested flow and that of DIS, and the former's error."""

    place: int
    pair: _Pair
    flow: Field
    estimated: Field
    error: float


def likely_mistake(frames: Frames, flows: Mapping[int, Values], gap: int, source_size: Size) -> str | None:
    """Returns a phrase on what is probably wrong with a clip's flow fields, or None if nothing speaks against them.

    Args:
        frames: the clip's frames [T, 3, H, W].
        flows: each field [2, h, w], by the index of the frame at which it starts. Its target must be in `frames`.
        gap: how many frames later the flow ends.
        source_size: the size of the frames in their video.
    """
    shrink = min(1.0, math.sqrt(TESTED_AREA_PX / math.prod(frames.shape[2:])))
    size = round(shrink * frames.shape[2]), round(shrink * frames.shape[3])
    if not flows or min(size) < SMALLEST_SIDE_PX:
        return None
    places, samples = sorted(flows), []
    for place in (places[number] for number in anchor_positions(len(places), NUM_PAIRS)):
        pair, flow = _Pair(frames[place], frames[place + gap], size), _stretched(flows[place], size)
        error = pair.error(flow)
        if error * MUCH_BETTER > LEAST_ERROR:  # or no other flow could be clearly better
            samples.append(_Sample(place, pair, flow, pair.estimate(), error))
    if 2 * len(samples) < min(len(places), NUM_PAIRS):
        return None
    verdicts = [
        _judge(samples, correction)
        for correction in (*_shifts(samples, flows, gap, size), *_directions(samples), *_scales(samples))
    ]
    crops = _crops([flows[sample.place] for sample in samples], source_size, size)
    verdicts += [_judge(samples, correction, is_crop=True) for correction in crops]
    if found := [verdict for verdict in verdicts if verdict is not None]:
        return min(found)[1]
    if all(map(_is_unrelated, samples)):
        return "they belong to other frames, or are empty"
    return None


def _judge(
    samples: Sequence[_Sample], correction: Correction, *, is_crop: bool = False
) -> tuple[float, str] | None:
    """Returns the median share of the error that a correction leaves, and its mistake; None unless it is convincing."""
    mistake, corrected = correction
    known = [(sample, flow) for sample, flow in zip(samples, corrected, strict=True) if flow is not None]
    if 2 * len(known) < len(samples):
        return None
    errors = np.array([sample.pair.error(flow) for sample, flow in known])
    shares = errors / [sample.error for sample, _ in known]
    unexplained = np.median(errors / [sample.pair.error_at_rest for sample, _ in known])
    enough = BETTER_PLACED if is_crop and unexplained <= WELL_EXPLAINED else ALWAYS_BETTER
    is_always_better = len(known) >= FEWEST_AGREEING and shares.max() <= enough
    share = float(np.median(shares))
    is_convincing = unexplained <= EXPLAINED and (share <= MUCH_BETTER or is_always_better)
    return (share, mistake) if is_convincing else None


def _is_unrelated(sample: _Sample) -> bool:
    """Whether a flow has nothing to do with a motion that DIS explains. Any estimator may miss small objects."""
    dis_share = sample.pair.error(sample.estimated) / sample.error
    if not sample.flow.any():
        return dis_share <= MUCH_BETTER
    unexplained = sample.error / sample.pair.error_at_rest
    distance_px = np.mean(np.linalg.norm(sample.flow - sample.estimated, axis=2) * sample.pair.has_changed)
    misses_whole_frame = unexplained >= UNEXPLAINED and distance_px >= LEAST_MISSED_PX
    return dis_share <= FAR_BETTER and bool(misses_whole_frame or unexplained >= HARMFUL)


def _shifts(
    samples: Sequence[_Sample], flows: Mapping[int, Values], gap: int, size: Size
) -> Iterator[Correction]:
    """Yields the flow of the neighbouring files, for files that are numbered from 1 or by their pair's other frame."""
    for shift in sorted({1, -1, gap}):
        others = (flows.get(sample.place + shift) for sample in samples)
        yield (
            f"they are shifted, with numbers that are too {'high' if shift > 0 else 'low'} by {abs(shift)}",
            [None if flow is None else _stretched(flow, size) for flow in others],
        )


def _directions(samples: Sequence[_Sample]) -> Iterator[Correction]:
    """Yields the flow with other signs or another order of its components, and with its rows from the bottom up."""
    for mistake, matrix in AXES.items():
        yield mistake, [_transformed(sample.flow, matrix) for sample in samples]
    yield "their rows run from the bottom up", [sample.flow[::-1] for sample in samples]


def _scales(samples: Sequence[_Sample]) -> Iterator[Correction]:
    """Yields the flow with vectors as long as those of DIS: by one factor, and by one for each direction."""
    given = np.concatenate([sample.flow[sample.pair.has_changed] for sample in samples])
    estimated = np.concatenate([sample.estimated[sample.pair.has_changed] for sample in samples])
    both = _length_ratio(np.hypot(*given.T), np.hypot(*estimated.T))
    across, down = (_length_ratio(np.abs(given[:, axis]), np.abs(estimated[:, axis])) for axis in (0, 1))
    for ratios in ((both, both), (across, down)):
        ratio = max(ratios, key=lambda ratio: abs(math.log(ratio)))
        if not 1 / LEAST_FACTOR < ratio < LEAST_FACTOR:
            yield (
                f"their scale is wrong, with vectors about {ratio:.2g} times as long as the motion in their pixels",
                [_transformed(sample.flow, np.diag(np.reciprocal(ratios))) for sample in samples],
            )


def _length_ratio(given: Values, estimated: Values) -> float:
    """Returns the median ratio of two lengths of vectors where both show motion; 1 if they do so nowhere."""
    moves = (estimated > LEAST_MOTION_PX) & (given > 0)
    return float(np.median(given[moves] / estimated[moves])) if moves.any() else 1.0


def _crops(flows: Sequence[Values], source_size: Size, size: Size) -> Iterator[Correction]:
    """Yields the flow as a part of the frame, or as more than the frame, with square pixels of each plausible size."""
    height, width = flows[0].shape[1:]
    mistake = (
        f"they are cropped or padded, since their shape is {width} x {height} and that of the frames "
        f"{source_size[1]} x {source_size[0]}"
    )
    for source_px in sorted({1.0, source_size[0] / height, source_size[1] / width}):  # in one pixel of a file
        covered = np.array([width / source_size[1], height / source_size[0]]) * source_px
        if LEAST_CROP <= np.abs(covered - 1).max() < 1:
            for corner in ((1 - covered) / 2, np.zeros(2)):
                yield mistake, [_placed(flow, size, covered, corner) for flow in flows]


def _placed(flow: Values, size: Size, covered: npt.ArrayLike, corner: npt.ArrayLike) -> Field:
    """Places flow [2, h, w] on a frame, and repeats its edges. Its extent and corner are (x, y) shares of the frame."""
    width, height = np.maximum(1, np.rint(np.multiply(covered, size[::-1]))).astype(int)
    left, top = np.multiply(corner, size[::-1])
    move = np.array([[1, 0, left], [0, 1, top]])
    placed = cv2.warpAffine(
        _stretched(flow, (height, width)), move, size[::-1], borderMode=cv2.BORDER_REPLICATE
    )
    return np.asarray(placed, np.float32)


def _stretched(flow: Values, size: Size) -> Field:
    """Resizes flow [2, h, w] and its vectors to a whole frame."""
    factors = np.divide(size, flow.shape[1:])[::-1]
    resized = cv2.merge(
        [cv2.resize(component, size[::-1], interpolation=cv2.INTER_AREA) for component in flow]
    )
    return _transformed(np.asarray(resized, np.float32), np.diag(factors))


def _transformed(flow: Field, matrix: npt.ArrayLike) -> Field:
    """Multiplies each vector by a 2 x 2 matrix."""
    return np.asarray(cv2.transform(flow, np.asarray(matrix, np.float32)), np.float32)


def _grey(frame: Frames, size: Size) -> npt.NDArray[np.uint8]:
    grey = cv2.cvtColor(cv2.merge([*frame]), cv2.COLOR_RGB2GRAY)
    return np.asarray(cv2.resize(grey, size[::-1], interpolation=cv2.INTER_AREA), np.uint8)
