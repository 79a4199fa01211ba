"""Scores of masks against ground truth [H, W]; ValueError where their sizes differ."""

import math
from collections.abc import Sequence

import cv2
import numpy as np
import numpy.typing as npt

from gwm.labels.mask_files import Map
from gwm.media.images import Mask
from gwm_model.postprocessing.components import iou

Scores = dict[str, float | npt.NDArray[np.float64]]

BETA_SQUARED = 0.3
"""Weight of precision in F_beta, as usual for salient objects (Achanta et al., CVPR 2009)."""
THRESHOLDS = np.divide(np.arange(1, 255), 255, dtype=np.float32)
"""Thresholds for the maximum of F_beta, in float32 as the probabilities, so that an equal one is not above."""
RECALLED = 0.5
"""A frame with a higher score counts as found."""
CONTOUR_REACH = 0.008
"""Largest error of a contour, as a share of the image's diagonal."""


def jaccard(prediction: Mask, truth: Mask, *, both_empty: float = 1.0) -> float:
    """J: intersection over union, in [0, 1].

    `both_empty` is the score where neither mask has a pixel: 1 in the DAVIS toolkit, 0 in the paper's code.
    """
    _check_size(prediction, truth)
    return iou(prediction, truth, both_empty=both_empty)


def boundary_f(prediction: Mask, truth: Mask) -> float:
    """F: the harmonic mean of precision and recall of the contours' pixels, in [0, 1] (Perazzi, CVPR 2016).

    A pixel is found if the other contour has a pixel within 0.8 % of the image's diagonal.
    """
    _check_size(prediction, truth)
    found, wanted = _contour(prediction), _contour(truth)
    if not found.any() or not wanted.any():
        return float(found.any() == wanted.any())
    reach_px = math.ceil(CONTOUR_REACH * math.hypot(*truth.shape))
    precision = np.count_nonzero(found & _dilated(wanted, reach_px)) / np.count_nonzero(found)
    recall = np.count_nonzero(wanted & _dilated(found, reach_px)) / np.count_nonzero(wanted)
    return 2 * precision * recall / (precision + recall) if precision + recall else 0.0


def pixel_accuracy(prediction: Mask, truth: Mask) -> float:
    """The share of pixels on which two masks agree."""
    _check_size(prediction, truth)
    return float(np.mean(prediction == truth))


def f_beta(prediction: Mask, truth: Mask) -> float:
    """F_beta: the weighted harmonic mean of precision and recall of the pixels, in [0, 1], with beta^2 = 0.3."""
    return float(f_beta_curve(prediction, truth)[0])


def f_beta_curve(probability: Map, truth: Mask) -> npt.NDArray[np.float64]:
    """F_beta of the pixels whose foreground probability is above each of the 254 thresholds.

    The maximum of F_beta over a data set is that of the mean of its images' curves. An empty prediction has precision 1
    and an empty ground truth recall 1.
    """
    _check_size(probability, truth)
    passed = np.searchsorted(THRESHOLDS, probability.ravel(), side="left")  # thresholds that a pixel is above
    both, found = (
        np.bincount(pixels, minlength=len(THRESHOLDS) + 1)[:0:-1].cumsum()[::-1]
        for pixels in (passed[truth.ravel()], passed)
    )
    num_true = np.count_nonzero(truth)
    precision = np.where(found > 0, both / np.maximum(found, 1), 1.0)
    recalled = both / num_true if num_true else np.ones(both.shape)
    weighted = BETA_SQUARED * precision + recalled
    f: npt.NDArray[np.float64] = (
        (1 + BETA_SQUARED) * precision * recalled / np.where(weighted > 0, weighted, 1.0)
    )
    return f


def mask_scores(found: Map, truth: Mask, void: Mask | None = None) -> Scores:
    """`j` and `f` of a mask, or of foreground probabilities cut at one half.

    The ground truth has no object where it is `void`, and what was found there does not count, as in the DAVIS toolkit.
    """
    mask = _without(void, found) > 0.5
    return {"j": jaccard(mask, truth), "f": boundary_f(mask, truth)}


def image_scores(found: Map, truth: Mask, void: Mask | None = None) -> Scores:
    """`j`, `f`, `accuracy`, `f_beta` and `f_beta_curve` of a single image."""
    found = _without(void, found)
    mask, counted = found > 0.5, slice(None) if void is None else ~void
    return {
        **mask_scores(found, truth),
        "accuracy": pixel_accuracy(mask[counted], truth[counted]),
        "f_beta": f_beta(mask, truth),
        "f_beta_curve": f_beta_curve(found, truth),
    }


def truth_checks(mask: Mask, truth: Mask, void: Mask) -> Scores:
    """What tells whether the ground truth was read as it is meant: `truth_area`, and `j_inverted`.

    They are the share of the pixels that are the object, and J of all that the mask leaves out.
    """
    area = truth.sum() / max(1, np.count_nonzero(~void))
    return {"truth_area": float(area), "j_inverted": jaccard(~(mask | void), truth, both_empty=0.0)}


def _without(void: Mask | None, found: Map) -> Map:
    return found if void is None else np.where(void, found.dtype.type(0), found)


def recall(scores: Sequence[float]) -> float:
    """The share of a sequence's frames with a score above 0.5."""
    return float(np.mean(np.asarray(scores) > RECALLED))


def decay(scores: Sequence[float]) -> float:
    """The mean of a sequence's first quarter minus that of its last. As in DAVIS, neighbours share a frame."""
    ends = np.round(np.linspace(1, len(scores), 5) + 1e-10).astype(int) - 1
    first, last = scores[ends[0] : ends[1] + 1], scores[ends[3] : ends[4] + 1]
    return float(np.mean(first) - np.mean(last))


def _check_size(prediction: Map, truth: Mask) -> None:
    if prediction.shape != truth.shape:
        raise ValueError(f"a mask of {prediction.shape} pixels cannot be compared with one of {truth.shape}")


def _contour(mask: Mask) -> Mask:
    """Pixels that differ from their right, lower or lower right neighbour."""
    padded = np.pad(mask, ((0, 1), (0, 1)), mode="edge")
    here = padded[:-1, :-1]
    contour: Mask = (here != padded[:-1, 1:]) | (here != padded[1:, :-1]) | (here != padded[1:, 1:])
    return contour


def _dilated(mask: Mask, radius_px: int) -> Mask:
    """Pixels within a distance of the mask's."""
    offsets = np.arange(-radius_px, radius_px + 1)
    disk = (offsets[:, None] ** 2 + offsets**2 <= radius_px**2).astype(np.uint8)
    dilated: Mask = cv2.dilate(mask.astype(np.uint8), disk).astype(np.bool_)
    return dilated
