"""How well separate objects of a video are found, against ground truth that numbers them."""

import numpy as np
import numpy.typing as npt
from scipy.optimize import linear_sum_assignment

from gwm.extras.evaluate.metrics import RECALLED, jaccard

Numbers = npt.NDArray[np.integer]


def object_jaccards(numbers: Numbers, truth: Numbers) -> list[float]:
    """J of each true object in a video, from 1 on: the mean over its frames, objects matched one to one for the video.

    As in DAVIS 2017, unsupervised: the matching with the highest sum; an object that is matched with none has 0.

    Args:
        numbers: objects found, [T, H, W], 0 for none.
        truth: true objects, of the same size.
    """
    found, wanted = (range(1, int(labels.max(initial=0)) + 1) for labels in (numbers, truth))
    scores = np.array(
        [
            [np.mean([jaccard(a == n, b == m) for a, b in zip(numbers, truth, strict=True)]) for n in found]
            for m in wanted
        ]
    ).reshape(len(wanted), len(found))
    rows, columns = linear_sum_assignment(scores, maximize=True)
    best = dict(zip(rows.tolist(), scores[rows, columns].tolist(), strict=True))
    return [best.get(row, 0.0) for row in range(len(wanted))]


def identity_switches(numbers: Numbers, truth: Numbers) -> int:
    """How often a true object's number changes, over the frames in which some object covers it with J above 0.5."""
    switches = 0
    for wanted in range(1, int(truth.max(initial=0)) + 1):
        last = 0
        for labels, objects in zip(numbers, truth, strict=True):
            inside = objects == wanted
            number = int(np.bincount(labels[inside]).argmax()) if inside.any() else 0
            if number and jaccard(labels == number, inside) > RECALLED:
                switches += last not in (0, number)
                last = number
    return switches
