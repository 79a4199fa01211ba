"""The calibrated threshold gives the true count, and the announced error of a count is not flattered by it."""

from collections.abc import Sequence

import numpy as np
import pytest

from gwm_model.detector.calibration import calibrated_threshold, expected_count_error
from gwm_model.detector.examples import deal_folds, folds_to_leave_out
from gwm_model.detector.labels.boxes import BoxExample
from gwm_model.detector.metrics import ImageComparison
from gwm_model.detector.objects import Instance

NO_BOXES = np.zeros((0, 4))


def image(num_true: int, scores: Sequence[float], ignored: np.ndarray = NO_BOXES) -> ImageComparison:
    """True objects in a row, and found ones in the same places and then beyond them."""
    true = np.reshape([(10 * place, 0, 10 * place + 5, 5) for place in range(num_true)], (-1, 4))
    found = [Instance(np.ones((5, 5), np.bool_), 10 * place, 0, score) for place, score in enumerate(scores)]
    return ImageComparison.of_boxes((5, 200), true, ignored, found)


def test_the_threshold_lies_between_the_last_object_that_is_needed_and_the_next() -> None:
    assert calibrated_threshold([image(2, [0.9, 0.6, 0.2]), image(1, [0.8, 0.3])]) == pytest.approx(0.45)


def test_an_empty_image_raises_the_threshold_and_an_ignored_region_does_not() -> None:
    full = image(2, [0.9, 0.7, 0.1])
    assert calibrated_threshold([full]) == pytest.approx(0.4)
    assert calibrated_threshold([full, image(0, [0.5])]) == pytest.approx(0.6)
    assert calibrated_threshold([full, image(0, [0.5], np.array([[0, 0, 50, 5]]))]) == pytest.approx(0.4)


def test_missed_objects_do_not_lower_the_threshold_without_limit() -> None:
    assert calibrated_threshold([image(9, [0.9, 0.03])]) == 0.2


def test_each_image_is_counted_at_the_threshold_of_the_others() -> None:
    images = [image(1, [0.9, 0.5]), image(1, [0.6, 0.1])]
    assert 0.5 < calibrated_threshold(images) < 0.6  # which would count both rightly
    assert expected_count_error(images) == 1


@pytest.mark.parametrize("num_examples", [3, 4, 5, 40, 199, 200])
def test_the_empty_example_is_always_scored(num_examples: int) -> None:
    counts = [0, *range(1, num_examples)]
    examples = [BoxExample(b"", np.zeros((count, 4)), [], NO_BOXES, NO_BOXES) for count in counts]
    folds = deal_folds(examples)
    scored = [len(example.boxes) for index in folds_to_leave_out(folds) for example in folds[index]]
    assert 0 in scored
    assert len(scored) >= min(num_examples, 24)
