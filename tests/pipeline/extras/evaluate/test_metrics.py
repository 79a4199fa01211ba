"""Metrics against scikit-learn, and their conventions. Published J and F are in test_evaluate.py."""

import cv2
import numpy as np
import pytest
from sklearn.metrics import accuracy_score, fbeta_score, jaccard_score, precision_recall_curve

from gwm.extras.evaluate.metrics import (
    THRESHOLDS,
    boundary_f,
    decay,
    f_beta,
    f_beta_curve,
    image_scores,
    jaccard,
    mask_scores,
    pixel_accuracy,
    recall,
)


def box(top, bottom, left, right, shape=(10, 12)):
    mask = np.zeros(shape, bool)
    mask[top:bottom, left:right] = True
    return mask


EMPTY = box(0, 0, 0, 0)


def test_jaccard_counts_pixels_and_two_empty_masks_score_by_convention():
    assert jaccard(box(0, 4, 0, 4), box(0, 4, 2, 6)) == pytest.approx(8 / 24)
    assert jaccard(box(0, 2, 0, 2), box(5, 7, 5, 7)) == jaccard(EMPTY, box(0, 2, 0, 2)) == 0.0
    assert mask_scores(EMPTY, EMPTY)["j"] == jaccard(EMPTY, EMPTY) == 1.0
    assert image_scores(EMPTY, EMPTY)["j"] == 1.0


def test_a_contour_may_be_off_by_less_than_a_hundredth_of_the_diagonal():
    shape = (300, 400)  # 0.8 % of the diagonal of 500 px: 4 px
    truth = box(100, 200, 100, 200, shape)
    assert boundary_f(truth, truth) == boundary_f(box(104, 204, 100, 200, shape), truth) == 1.0
    assert boundary_f(box(112, 212, 100, 200, shape), truth) < 0.6
    assert boundary_f(box(0, 20, 300, 320, shape), truth) == 0.0
    both = box(20, 80, 20, 80, shape) | box(200, 260, 300, 360, shape)
    assert boundary_f(box(20, 80, 20, 80, shape), both) == pytest.approx(2 / 3, abs=1e-6)
    assert boundary_f(EMPTY, EMPTY) == 1.0
    assert boundary_f(EMPTY, box(2, 5, 2, 5)) == boundary_f(box(2, 5, 2, 5), EMPTY) == 0.0


def test_recall_counts_found_frames_and_decay_compares_the_quarters():
    assert recall([0.5, 0.6, 0.7, 0.1]) == 0.5
    assert decay([1.0, 1.0, 0.5, 0.5, 0.5, 0.5, 0.0, 0.0]) == pytest.approx((2.5 / 3) - (0.5 / 3))
    assert decay([0.4]) == 0.0


def agrees_with_scikit_learn(grey, truth):
    """Scores of an 8-bit map. scikit-learn cuts at >= a value that occurs, we at > k/255: that is >= (k + 1)/255."""
    soft = grey / np.float32(255)
    scores, labels, cut = image_scores(soft, truth), truth.ravel(), (soft > 0.5).ravel()
    assert scores["accuracy"] == pytest.approx(accuracy_score(labels, cut), abs=1e-12)
    assert scores["j"] == pytest.approx(jaccard_score(labels, cut), abs=1e-12)
    assert scores["f_beta"] == pytest.approx(fbeta_score(labels, cut, beta=0.3**0.5), abs=1e-12)
    precision, recalled, levels = precision_recall_curve(labels, grey.ravel())
    place = np.searchsorted(levels, np.arange(1, 255) + 1)
    precision, recalled = precision[place], recalled[place]
    expected = 1.3 * precision * recalled / np.maximum(0.3 * precision + recalled, 1e-300)
    assert scores["f_beta_curve"] == pytest.approx(expected, abs=1e-12)


def test_scores_of_maps_are_scikit_learns(test_data):
    """Random maps, and soft and shifted copies of real masks, as a network's answer may be."""
    generator = np.random.default_rng(0)
    truth = generator.random((37, 53)) > 0.7
    grey = np.clip(120 * truth + generator.normal(60, 50, truth.shape), 0, 255).astype(np.uint8)
    agrees_with_scikit_learn(grey, truth)
    for path in sorted((test_data / "ECSSD/masks").iterdir())[::12]:
        mask = cv2.imread(str(path), cv2.IMREAD_GRAYSCALE)
        agrees_with_scikit_learn(np.roll(cv2.GaussianBlur(mask, (0, 0), 9), 11, axis=1), mask > 127)


def test_conventions_of_f_beta():
    full = ~EMPTY
    assert f_beta(EMPTY, EMPTY) == 1.0  # precision and recall are 1
    assert f_beta(EMPTY, full) == f_beta(full, EMPTY) == 0.0
    found, truth = box(0, 5, 0, 5), box(2, 7, 1, 6)
    assert (f_beta_curve(found, truth) == f_beta(found, truth)).all()  # of a binary mask
    levels = np.arange(256, dtype=np.uint8)[None]
    above = np.divide(levels, 255, dtype=np.float32)[0] > THRESHOLDS[:, None]
    assert (above.sum(1) == 255 - np.arange(1, 255)).all()  # a grey value is not above its own threshold


def test_void_pixels_count_neither_for_nor_against():
    """Whatever is found there, the scores are those of an image without these pixels' differences."""
    truth, void = box(0, 6, 0, 6), np.zeros_like(EMPTY)
    void[:, 5:8] = True
    truth &= ~void
    found = box(0, 6, 0, 4)
    for there in (found, found | void, found & ~void):
        assert mask_scores(there, truth, void) == mask_scores(found & ~void, truth)
        scores = image_scores(there, truth, void)
        assert scores["accuracy"] == np.mean(found[~void] == truth[~void])
        assert scores["f_beta"] == f_beta(found & ~void, truth)
    assert mask_scores(truth | void, truth, void) == {"j": 1.0, "f": 1.0}


def test_masks_of_different_sizes_are_refused():
    for score in (jaccard, boundary_f, pixel_accuracy, f_beta, f_beta_curve):
        with pytest.raises(ValueError, match="cannot be compared"):
            score(np.zeros((2, 2), bool), np.zeros((2, 3), bool))
