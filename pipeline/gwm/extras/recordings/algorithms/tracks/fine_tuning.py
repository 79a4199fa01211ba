"""Fine-tunes the separator on one video: its single objects are cut out, and pasted over each other as training data.

An object's *size* is the square root of its box's area.
"""

from collections.abc import Iterable, Iterator, Sequence
from statistics import fmean
from typing import NamedTuple

import cv2
import numpy as np

from gwm.extras.recordings.algorithms.tracks.composites import OBJECT_PX, Cutout, composite
from gwm.extras.recordings.algorithms.tracks.detection import Components, Mask, Pixels, detect, working_size
from gwm.extras.recordings.algorithms.tracks.separator import Separator
from gwm.extras.recordings.algorithms.tracks.singles import Observation, Survey
from gwm_model.postprocessing.boxes import ious, size

NUM_STEPS = 150
LEARNING_RATE = 1e-3
TARGET_FRAMES = 96
"""Objects are cut out of at most about this many frames."""
TARGET_OBJECTS = 500
"""Fewer frames are used if they would give more than about this many objects."""
MIN_OBJECTS = 8
"""With fewer single objects, the separator is not fine-tuned."""
RARE_CROWD_SHARE = 0.05
"""Crowds are rare if a smaller share of the components are crowds. A large component may then be one large object."""
MIN_MEDIAN_AGREEMENT = 0.6
"""Where crowds are rare, a separator is only used if the pretrained one has this median agreement on single objects."""
MIN_MATCH_IOU = 0.6
"""A component is one of the survey's single objects if their boxes have a higher IoU."""
CONVEX_SOLIDITY = 0.95
"""A component is convex if it fills more than this share of its convex hull."""
MIN_RELATIVE_SIZE = 0.4
"""A component that is smaller than this share of the typical size is a fragment."""


class SingleObject(NamedTuple):
    """A component that is probably one whole object."""

    cutout: Cutout
    """Resized so that the object has the size OBJECT_PX."""
    size_px: float
    """Its size before that."""
    chain: int
    """The same for one component in consecutive frames."""
    agreement: float
    """How far the pretrained separator agrees that it is one object, from 0 to 1. A convex one needs no such check."""


class SeparatorFineTuning:
    """Fine-tunes the separator for one video.

    Call `add_frame` for each of `frames`, decoded at `size_px`, and then exhaust `train`. The results are `weights`,
    `object_px` and `max_scale`.
    """

    def __init__(self, survey: Survey, video_size_px: tuple[int, int]) -> None:
        self._survey = survey
        self._separator = Separator.of()
        self._objects: list[SingleObject] = []
        frames = sorted({single.frame for single in survey.singles})
        stride = 1 + max(len(frames) // TARGET_FRAMES, len(survey.singles) // TARGET_OBJECTS)
        self.frames = frames[::stride]
        self.size_px, self._zoom = working_size(video_size_px, survey.object_px / 1.5)
        self.weights: dict[str, np.ndarray] = {}
        """Empty if the video is better off without a separator."""
        self.object_px = survey.object_px
        """The typical size of an object, in the video's pixels."""
        self.max_scale = 1.0
        """The size of the largest single objects, as a multiple of `object_px`."""

    def add_frame(self, frame: int, pixels: Pixels, mask: Mask) -> None:
        """Cuts out the single objects that the survey has found in this frame."""
        singles = [single for single in self._survey.singles if single.frame == frame]
        zoomed = [single._replace(box=self._zoom * single.box) for single in singles]
        self._objects += _cut_out_objects(pixels, mask, zoomed, self._zoom * self.object_px, self._separator)

    def train(self) -> Iterator[float]:
        """Trains on the collected objects, and yields each step's loss. If they are unsuitable, it does nothing."""
        objects = _reliable_objects(self._objects, self._zoom * self.object_px)
        are_crowds_rare = self._survey.crowd_share < RARE_CROWD_SHARE
        median_agreement = np.median([single.agreement for single in objects] or [0])
        if are_crowds_rare and median_agreement < MIN_MEDIAN_AGREEMENT:
            return  # the separator would split such unfamiliar objects more often than they touch
        if len(objects) < MIN_OBJECTS:
            return
        sizes_px = [single.size_px for single in objects]
        typical_px = float(np.median(sizes_px))
        yield from _train_on_composites(self._separator, objects, typical_px)
        self.max_scale = np.inf if are_crowds_rare else float(np.quantile(sizes_px, 0.98)) / typical_px
        self.object_px = typical_px / self._zoom
        self.weights = self._separator.weights()


def _cut_out_objects(
    pixels: Pixels, mask: Mask, singles: Sequence[Observation], object_px: float, separator: Separator
) -> Iterator[SingleObject]:
    """Yields the components of a frame that match one of `singles`, each with the separator's agreement on it."""
    components = Components.from_mask(mask)
    labels, detections = detect(pixels, mask, object_px, separator.votes)
    overlaps = ious(components.boxes, np.array([single.box for single in singles]))
    for index in np.flatnonzero(overlaps.max(1) > MIN_MATCH_IOU):
        box = components.boxes[index]
        window = np.s_[int(box[1]) : int(box[3]), int(box[0]) : int(box[2])]
        component = components.labels[window] == index + 1
        pixels_by_label = np.bincount(labels[window][component])
        main_label = pixels_by_label.argmax()
        if not main_label:  # too small to be detected
            continue
        detection = detections[main_label - 1]
        if _is_convex(component):
            agreement = 1.0
        else:
            box_iou = ious(box[None], detection["box"][None]).item()
            agreement = box_iou * pixels_by_label[main_label] / pixels_by_label.sum()
        agreement *= 1 - 0.2 * detection["at_border"]
        cutout_xy = np.ceil((box[2:] - box[:2]) * OBJECT_PX / size(box)).astype(int).tolist()
        rgba = np.dstack([pixels[window], component * np.uint8(255)])
        yield SingleObject(
            cutout=cv2.resize(rgba, cutout_xy, interpolation=cv2.INTER_AREA),
            size_px=float(size(box)),
            chain=singles[overlaps[index].argmax()].chain,
            agreement=float(agreement),
        )


def _is_convex(mask: Mask) -> bool:
    """Tells whether a mask nearly fills its convex hull."""
    corners = cv2.convexHull(cv2.findNonZero(mask.view(np.uint8)))
    hull = cv2.fillConvexPoly(np.zeros(mask.shape, np.uint8), corners, 1)
    return bool(mask.sum() > CONVEX_SOLIDITY * hull.sum())


def _reliable_objects(objects: Iterable[SingleObject], object_px: float) -> list[SingleObject]:
    """Drops fragments, and the chains whose mean agreement is well below that of the others.

    Such a chain is usually two objects that never part, which the pretrained separator often divides.
    """
    large = [single for single in objects if single.size_px > MIN_RELATIVE_SIZE * object_px]
    chain_agreements = {}
    for chain in {single.chain for single in large}:
        chain_agreements[chain] = fmean([single.agreement for single in large if single.chain == chain])
    upper_quartile = np.quantile([chain_agreements[single.chain] for single in large] or [0], 0.75)
    threshold = 0.85 * min(0.85, upper_quartile)
    return [single for single in large if chain_agreements[single.chain] >= threshold]


def _train_on_composites(
    separator: Separator, objects: Sequence[SingleObject], typical_px: float
) -> Iterator[float]:
    """Trains the separator on random composites of objects whose typical size is given; yields each step's loss."""
    random = np.random.default_rng(0)
    any_orientation = _are_orientations_isotropic(objects)

    def draw_composite() -> tuple[np.ndarray, np.ndarray]:
        drawn = [objects[index] for index in random.integers(len(objects), size=8)]
        zoom = float(np.clip(drawn[0].size_px / typical_px * np.exp(random.normal(0, 0.1)), 0.6, 1.7))
        num_objects = round(random.uniform(1.6, 4.6) / zoom)  # fewer large ones fit on the canvas
        cutouts = [single.cutout for single in drawn[:num_objects]]
        closing_px = max(0, int(random.integers(-2, 6)))
        return composite(
            cutouts, random, zoom=zoom, any_orientation=any_orientation, roughness=0.4, closing_px=closing_px
        )

    return separator.fit(draw_composite, NUM_STEPS, LEARNING_RATE)


def _are_orientations_isotropic(objects: Sequence[SingleObject]) -> bool:
    """Tells whether the objects' long axes are neither mostly vertical nor mostly horizontal."""
    doubled_angles = []  # doubled, because an axis is the same after half a turn
    for single in objects:
        moments = cv2.moments(single.cutout[..., 3].copy())
        doubled_angles.append(np.arctan2(2 * moments["mu11"], moments["mu20"] - moments["mu02"]))
    return bool(abs(np.cos(doubled_angles).mean()) < 0.75)
