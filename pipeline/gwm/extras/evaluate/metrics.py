"""Metrics that compare masks with ground truth [H, W]. They raise ValueError if the two sizes differ."""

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
"""The weight of precision in F_beta, as is usual for salient objects (Achanta et al., CVPR 2009)."""
THRESHOLDS = np.divide(np.arange(1, 255), 255, dtype=np.float32)
"""The thresholds for the maximum F_beta, in float32 like the probabilities, so that equal values compare equal."""
RECALLED = 0.5
"""A frame whose score is above this threshold counts towards its sequence's recall."""
CONTOUR_REACH = 0.008
"""The distance within which two contours match, as a share of the image's diagonal."""


def jaccard(prediction: Mask, truth: Mask, *, both_empty: float = 1.0) -> float:
    """Returns J, the intersection over union of two masks, in [0, 1].

    `both_empty` is the score where neither mask has a pixel: 1 in the DAVIS toolkit, 0 in the paper's code.
    """
    _check_size(prediction, truth)
    return iou(prediction, truth, both_empty=both_empty)


def boundary_f(prediction: Mask, truth: Mask) -> float:
    """Returns F, the harmonic mean of the contour pixels' precision and recall, in [0, 1] (Perazzi, CVPR 2016).

    A contour pixel matches if the other contour has a pixel within 0.8 % of the image's diagonal.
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
    """Returns the share of pixels on which two masks agree."""
    _check_size(prediction, truth)
    return float(np.mean(prediction == truth))


def f_beta(prediction: Mask, truth: Mask) -> float:
    """Returns F_beta, the weighted harmonic mean of pixel precision and recall, in [0, 1], with beta^2 = 0.3."""
    return float(f_beta_curve(prediction, truth)[0])


def f_beta_curve(probability: Map, truth: Mask) -> npt.NDArray[np.float64]:
    """Returns the F_beta of a foreground probability map at each of the 254 THRESHOLDS.

    A pixel is foreground if its probability is above the threshold. A data set's maximum F_beta is the maximum of its
    images' mean curve. An empty prediction has precision 1, and an empty ground truth has recall 1.
    """
    _check_size(probability, truth)
    passed = np.searchsorted(THRESHOLDS, probability.ravel(), side="left")  # how many each pixel is above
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
    """Returns the scores `j` and `f` of a mask, or of foreground probabilities thresholded at 0.5.

    In `void` pixels the ground truth has no object and the prediction is ignored, as in the DAVIS toolkit.
    """
    mask = _without(void, found) > 0.5
    return {"j": jaccard(mask, truth), "f": boundary_f(mask, truth)}


def image_scores(found: Map, truth: Mask, void: Mask | None = None) -> Scores:
    """Returns the scores `j`, `f`, `accuracy`, `f_beta` and `f_beta_curve` of a single image."""
    found = _without(void, found)
    mask, counted = found > 0.5, slice(None) if void is None else ~void
    return {
        **mask_scores(found, truth),
        "accuracy": pixel_accuracy(mask[counted], truth[counted]),
        "f_beta": f_beta(mask, truth),
        "f_beta_curve": f_beta_curve(found, truth),
    }


def truth_checks(mask: Mask, truth: Mask, void: Mask) -> Scores:
    """Returns `truth_area` and `j_inverted`, which show whether the ground truth was read as intended.

    `truth_area` is the share of the non-void pixels that belong to the object. `j_inverted` is the inverted mask's J.
    """
    area = truth.sum() / max(1, np.count_nonzero(~void))
    return {"truth_area": float(area), "j_inverted": jaccard(~(mask | void), truth, both_empty=0.0)}


def _without(void: Mask | None, found: Map) -> Map:
    return found if void is None else np.where(void, found.dtype.type(0), found)


def recall(scores: Sequence[float]) -> float:
    """Returns the share of a sequence's frames that have a score above 0.5."""
    return float(np.mean(np.asarray(scores) > RECALLED))


def decay(scores: Sequence[float]) -> float:
    """Returns the mean score of a sequence's first quarter minus that of its last quarter.

    As in DAVIS, neighbouring quarters share a frame.
    """
    ends = np.round(np.linspace(1, len(scores), 5) + 1e-10).astype(int) - 1
    first, last = scores[ends[0] : ends[1] + 1], scores[ends[3] : ends[4] + 1]
    return float(np.mean(first) - np.mean(last))


def _check_size(prediction: Map, truth: Mask) -> None:
    if prediction.shape != truth.shape:
        raise ValueError(f"a mask of {prediction.shape} pixels cannot be compared with one of {truth.shape}")


def _contour(mask: Mask) -> Mask:
    """Returns a mask's contour: the pixels that differ from their right, lower or lower right neighbour."""
    padded = np.pad(mask, ((0, 1), (0, 1)), mode="edge")
    here = padded[:-1, :-1]
    contour: Mask = (here != padded[:-1, 1:]) | (here != padded[1:, :-1]) | (here != padded[1:, 1:])
    return contour


def _dilated(mask: Mask, radius_px: int) -> Mask:
    """Dilates a mask with a disk of radius `radius_px`."""
    offsets = np.arange(-radius_px, radius_px + 1)
    disk = (offsets[:, None] ** 2 + offsets**2 <= radius_px**2).astype(np.uint8)
    dilated: Mask = cv2.dilate(mask.astype(np.uint8), disk).astype(np.bool_)
    return dilated
