"""Divides the foreground mask of one frame into objects, and describes each of them for linking.

Without a network, each connected component is one object. With the separator network, each foreground pixel predicts
("votes for") the box of its object. The votes are clustered into boxes, and each pixel is assigned to one of those.
An object's *size* is the square root of its box's area.
"""

from collections.abc import Callable
from typing import NamedTuple

import cv2
import numpy as np
from jaxtyping import Bool, UInt8

from gwm.extras.recordings.algorithms.tracks.composites import OBJECT_PX, network_input
from gwm_model.detector.appearance import DESCRIPTOR_LENGTH, appearance_descriptors
from gwm_model.postprocessing.boxes import Boxes, ious, padded, size
from gwm_model.postprocessing.components import Labels, nearest_label

Pixels = UInt8[np.ndarray, "h w 3"]
Mask = Bool[np.ndarray, "h w"]
VotingNetwork = Callable[[np.ndarray], np.ndarray]
"""`Separator.votes`: for every second pixel, the distances to the four sides of its object's box, and a confidence."""

DETECTION = np.dtype(
    [
        ("box", "f4", 4),  # of the whole object, also where it is hidden
        ("area", "f4"),  # the number of visible pixels
        ("score", "f4"),
        ("component", "i4"),  # the same for objects that touch; of whole objects, the number of their class
        ("at_border", "?"),
        ("appearance", "u1", DESCRIPTOR_LENGTH),
    ]
)
"""One object in one frame. Outputs store its bytes, so the order and the types of the fields must not change."""

SAME_OBJECT_IOU = 0.5
"""Two votes whose boxes have a higher IoU are for the same object."""
MIN_SUPPORT = 0.2
"""A box needs the votes of this share of the foreground inside it, weighted by their confidence."""
CONTEXT_PX = 6
"""The network sees this margin of background around the foreground."""
MIN_LONGER_SIDE_PX = 384
"""Frames are not shrunk to a smaller longer side, however large their objects are."""
MAX_LONGER_SIDE_PX = 1280
"""Frames are always shrunk to at most this longer side."""
MAX_ZOOM = 3.0
"""Small objects are enlarged by at most this factor for the network."""
SCALES = (1.0, 1.8, 3.2, 6.0)
"""The object sizes for which the network is run, as multiples of the video's typical size."""
SUFFICIENT_CONFIDENCE = 0.88
"""A component whose votes have this mean confidence is not tried at a coarser scale."""
KNOWN_SCALE_PENALTY = 0.03
"""Subtracted from the mean confidence at a coarser scale, if the video has shown single objects of about that size."""
UNKNOWN_SCALE_PENALTY = 0.2
"""Subtracted instead if it has not, because a shrunk crowd looks like one object."""


class Components(NamedTuple):
    """The connected components of a mask. That with the label `n` has the index `n - 1` in `boxes` and `areas`."""

    labels: Labels
    boxes: Boxes
    areas: np.ndarray

    @staticmethod
    def from_mask(mask: Mask, min_area_px: float = 0.0) -> "Components":
        """Finds the components that have at least this area. Smaller ones become background."""
        _, labels, stats, _ = cv2.connectedComponentsWithStats(np.ascontiguousarray(mask).view(np.uint8))
        is_kept = np.r_[False, stats[1:, cv2.CC_STAT_AREA] >= min_area_px]
        if not is_kept[1:].all():
            new_labels = is_kept.cumsum() * is_kept
            labels[mask] = new_labels[labels[mask]]
        top_left = stats[is_kept, :2].astype(float)
        boxes = np.hstack([top_left, top_left + stats[is_kept, 2:4]])
        return Components(np.asarray(labels), boxes, stats[is_kept, cv2.CC_STAT_AREA])


def working_size(size_px: tuple[int, int], object_px: float) -> tuple[tuple[int, int], float]:
    """Returns the frame size at which objects of `object_px` suit the network, and the zoom (at most 1) to reach it."""
    longer_px = max(size_px)
    wanted_px = float(np.clip(longer_px * OBJECT_PX / object_px, MIN_LONGER_SIDE_PX, MAX_LONGER_SIDE_PX))
    zoom = min(1.0, wanted_px / longer_px)
    height = max(1, round(zoom * size_px[0]))
    width = max(1, round(zoom * size_px[1]))
    return (height, width), zoom


def detect(
    pixels: Pixels, mask: Mask, object_px: float, network: VotingNetwork | None = None, max_scale: float = 1.0
) -> tuple[Labels, np.ndarray]:
    """Divides a mask into objects. Returns a map of their labels, which count from 1, and a DETECTION for each.

    Args:
        pixels: the frame.
        mask: its foreground.
        object_px: the typical size of an object, in this frame's pixels.
        network: the separator. Without it, the objects are the mask's connected components.
        max_scale: the size of the video's largest single objects, as a multiple of `object_px`.
    """
    components = Components.from_mask(mask, min_area_px=min(2e-4 * mask.size, 0.05 * object_px**2))
    if network is not None and len(components.boxes):
        zoom = min(MAX_ZOOM, OBJECT_PX / object_px)
        votes = _votes_at_best_scales(pixels, components, zoom, network, max_scale)
        labels, boxes, scores = _assign_pixels(components, votes)
    else:
        labels = components.labels
        boxes = components.boxes
        scores = np.ones(len(boxes))

    # Boxes that got no pixel are dropped, and the others are numbered without gaps.
    y, x = np.divmod(np.flatnonzero(labels > 0), mask.shape[1])
    used, owners = np.unique(labels[y, x] - 1, return_inverse=True)
    detections = np.zeros(len(used), DETECTION)
    if len(used):
        detections["box"] = boxes[used]
        detections["score"] = scores[used]
        detections["area"] = np.bincount(owners)
        pixel_components = components.labels[y, x]
        for index in range(len(used)):
            detections["component"][index] = np.bincount(pixel_components[owners == index]).argmax()
        is_border_pixel = (np.minimum(x, y) == 0) | (y == mask.shape[0] - 1) | (x == mask.shape[1] - 1)
        detections["at_border"][owners[is_border_pixel]] = True
        detections["appearance"] = appearance_descriptors(pixels[y, x], y, owners, boxes[used])
        labels[y, x] = owners + 1
    return labels, detections


class _Votes(NamedTuple):
    """For each voting pixel: its position, the box that it predicts, its confidence, and its component's label."""

    x: np.ndarray
    y: np.ndarray
    boxes: Boxes
    confidence: np.ndarray
    component: np.ndarray

    def select(self, index: np.ndarray | slice) -> "_Votes":
        """Returns the votes that a NumPy index selects."""
        return _Votes(*(column[index] for column in self))


def _votes_at_best_scales(
    pixels: Pixels, components: Components, zoom: float, network: VotingNetwork, max_scale: float
) -> _Votes:
    """Returns each component's votes from the one of SCALES at which the network is most confident about it.

    A large component is either a crowd or one object near the camera. All components are run at the first scale, and
    only large ones that are still uncertain at the coarser scales.
    """
    votes_by_scale: list[_Votes] = []
    confidences_by_scale: list[np.ndarray] = []
    labels = components.labels
    num_labels = len(components.boxes) + 1
    for scale in SCALES:
        penalty = 0.0
        if votes_by_scale:
            penalty = KNOWN_SCALE_PENALTY if max_scale > 0.8 * scale else UNKNOWN_SCALE_PENALTY
            is_large = np.r_[False, size(components.boxes) * zoom > 0.85 * scale * OBJECT_PX]
            is_uncertain = np.max(confidences_by_scale, 0) < SUFFICIENT_CONFIDENCE - penalty
            is_retried = is_large & is_uncertain
            if not is_retried.any():
                break
            labels = labels * is_retried.take(labels)
        votes = _predict_votes(pixels, labels, zoom / scale, network)
        confidence_sums = np.bincount(votes.component, votes.confidence, num_labels)
        vote_counts = np.bincount(votes.component, minlength=num_labels)
        votes_by_scale.append(votes)
        confidences_by_scale.append(confidence_sums / vote_counts.clip(1) - penalty)
    best_scales = np.argmax(confidences_by_scale, 0)
    chosen = [
        votes.select(best_scales[votes.component] == index) for index, votes in enumerate(votes_by_scale)
    ]
    return _Votes(*map(np.concatenate, zip(*chosen, strict=True)))


def _predict_votes(pixels: Pixels, labels: Labels, zoom: float, network: VotingNetwork) -> _Votes:
    """Runs the network on the frame resized by `zoom`, and returns the foreground's votes in the frame's coordinates.

    To save time, rows and columns that are far from any foreground are cut out of the network's input.
    """
    height, width = labels.shape
    zoomed_xy = max(1, round(zoom * width)), max(1, round(zoom * height))
    interpolation = cv2.INTER_AREA if zoom < 0.5 else cv2.INTER_LINEAR
    zoomed_labels = cv2.resize(labels, zoomed_xy, interpolation=cv2.INTER_NEAREST_EXACT)
    zoomed_pixels = cv2.resize(pixels, zoomed_xy, interpolation=interpolation)

    rows = _indices_with_context(zoomed_labels.any(1))
    columns = _indices_with_context(zoomed_labels.any(0))
    input_labels = zoomed_labels[rows].take(columns, 1)
    input_pixels = zoomed_pixels[rows].take(columns, 1)

    i, j = np.nonzero(input_labels[::2, ::2])  # the network's output has a stride of 2
    outputs = network(network_input(input_pixels, input_labels > 0))[i, j] if len(i) else np.zeros((0, 5))
    x = (columns[2 * j] + 0.5) * width / zoomed_xy[0]
    y = (rows[2 * i] + 0.5) * height / zoomed_xy[1]
    boxes = np.c_[x, y, x, y] + outputs[:, :4] * [-1, -1, 1, 1] / zoom
    return _Votes(x, y, boxes, confidence=outputs[:, 4], component=input_labels[2 * i, 2 * j])


def _indices_with_context(has_foreground: Bool[np.ndarray, " N"]) -> np.ndarray:
    """Returns the indices of the rows, or columns, that are within CONTEXT_PX of one with foreground."""
    kernel = np.ones((2 * CONTEXT_PX + 1, 1), np.uint8)
    return np.flatnonzero(cv2.dilate(has_foreground[:, None].view(np.uint8), kernel))


def _cluster_votes(votes: _Votes) -> tuple[Boxes, np.ndarray]:
    """Clusters the votes greedily, the most confident first. Returns the boxes with enough support, and that support.

    A cluster's box is the weighted mean of the votes that overlap its first one. The instance head's plain non-maximum
    suppression did as well on four videos, but lost 7.6 of HOTA on TUD-Campus.
    """
    boxes = []
    supports = []
    votes = votes.select(np.argsort(votes.x, kind="stable"))
    is_unused = np.ones(len(votes.x), bool)
    for seed in np.argsort(-votes.confidence, kind="stable"):
        if not is_unused[seed]:
            continue
        seed_box = votes.boxes[seed]
        left, _, right, _ = seed_box
        # Only pixels within one width of the box can agree with it.
        strip = slice(*np.searchsorted(votes.x, [2 * left - right - 1, 2 * right - left + 1]))
        near = votes.select(strip)
        excess_ious = (ious(seed_box[None], near.boxes)[0] - SAME_OBJECT_IOU).clip(0)
        weights = excess_ious * near.confidence**2 * is_unused[strip]
        box = (weights[:, None] * near.boxes).sum(0) / (weights.sum() + 1e-12)
        agrees = (ious(box[None], near.boxes)[0] > SAME_OBJECT_IOU) & is_unused[strip]
        is_inside = (near.x > box[0]) & (near.y > box[1]) & (near.x < box[2]) & (near.y < box[3])
        support = near.confidence[agrees].sum() / (is_inside.sum() + 4)
        if support > MIN_SUPPORT:
            boxes.append(box)
            supports.append(support)
        is_unused[strip] &= ~agrees
    return np.reshape(boxes, (-1, 4)), np.array(supports)


def _assign_pixels(components: Components, votes: _Votes) -> tuple[Labels, Boxes, np.ndarray]:
    """Assigns each pixel to the clustered box that best matches its vote. Returns the label map, boxes and scores.

    A component whose votes match no box stays one object. The result therefore lists the components' own boxes first,
    and then the clustered ones; many of them end up without a pixel.
    """
    boxes, supports = _cluster_votes(votes)
    labels = components.labels.copy()
    num_components = len(components.boxes)
    is_in_reach = ious(components.boxes, padded(boxes, 0.5)) > 0
    for label, (left, top, right, bottom) in enumerate(components.boxes.astype(int), 1):
        voters = votes.select(votes.component == label)
        candidates = np.flatnonzero(is_in_reach[label - 1])
        positions = np.c_[voters.x, voters.y][:, None]
        outside_px = np.maximum(boxes[candidates, :2] - positions, positions - boxes[candidates, 2:])
        outside_px = outside_px.max(2).clip(0)
        matches = ious(voters.boxes, boxes[candidates]) - 2 * outside_px / size(boxes[candidates])
        if matches.size and matches.max(1).mean() > 0:
            # Pixels that have not voted take the label of the nearest one that has.
            seeds = np.zeros((bottom - top, right - left), np.int32)
            y = voters.y.astype(int).clip(top, bottom - 1)
            x = voters.x.astype(int).clip(left, right - 1)
            seeds[y - top, x - left] = 1 + num_components + candidates[matches.argmax(1)]
            window = labels[top:bottom, left:right]
            np.copyto(window, nearest_label(seeds), where=window == label)
    scores = np.r_[np.full(num_components, MIN_SUPPORT), supports]
    return labels, np.r_[components.boxes, boxes], scores
