"""A few example masks turn a model to the thing that is meant, and never make it worse where it was right."""

from pathlib import Path

import cv2
import numpy as np
import pytest
import torch

from gwm.adaptation.examples.probe import Example, ExampleLearner, typical_images
from gwm_model import ObjectFinder, load_segmenter, save_segmenter
from gwm_model.config import BackboneConfig, RefineConfig, SegmenterConfig
from gwm_model.networks.heads import PeakedProbe
from gwm_model.networks.segmenter import Segmenter, general_segmenter
from tests.helpers.spotted import spotted


@pytest.fixture(scope="module")
def start(dinov2_weights: str) -> Segmenter:
    """The general model at a small input size."""
    segmenter = general_segmenter()
    segmenter.config = SegmenterConfig(architecture="linear", height_px=112, width_px=154)
    return segmenter


@pytest.fixture(scope="module")
def learner(start: Segmenter) -> ExampleLearner:
    return ExampleLearner(start, [spotted(seed)[0] for seed in range(8)])


def masks_of(segmenter: Segmenter, images: list[np.ndarray]) -> list[np.ndarray]:
    return [
        each.mask
        for each in ObjectFinder(segmenter=segmenter).segment(images, [each.shape[:2] for each in images])
    ]


def j_on_others(segmenter: Segmenter) -> float:
    images, truths = zip(*map(spotted, range(20, 26)), strict=True)
    return np.mean(
        [(a & b).sum() / (a | b).sum() for a, b in zip(masks_of(segmenter, [*images]), truths, strict=True)]
    )


@pytest.mark.slow
def test_examples_turn_the_model_to_the_spot_and_it_stays_so(
    start: Segmenter, learner: ExampleLearner, tmp_path: Path
) -> None:
    save_segmenter(learner.learn([Example(*spotted(seed)) for seed in range(4)]), tmp_path)
    fitted = load_segmenter(tmp_path)
    assert j_on_others(start) < 0.3
    assert (j := j_on_others(fitted)) > 0.7
    assert (fitted.supervision.num_examples, fitted.supervision.is_fitted) == (4, True)
    assert fitted.supervision.j_expected == pytest.approx(j, abs=0.15)
    assert not ObjectFinder(segmenter=fitted).refine.runs("crop_refinement")
    assert ObjectFinder(segmenter=fitted, refine=RefineConfig(crop_refinement=True)).refine.runs(
        "crop_refinement"
    )


def test_an_empty_example_teaches_that_nothing_may_be_there(learner: ExampleLearner) -> None:
    examples = [Example(*spotted(seed, has_spot=seed > 0)) for seed in range(5)]
    (mask,) = masks_of(learner.learn(examples), [spotted(30, has_spot=False)[0]])
    assert not mask.any()


def test_a_model_that_is_right_stays_and_one_example_changes_none(
    start: Segmenter, learner: ExampleLearner
) -> None:
    images = [spotted(seed)[0] for seed in range(3)]
    own = [cv2.dilate(mask.view(np.uint8), None) > 0 for mask in masks_of(start, images)]
    for examples in ([*map(Example, images, own)], [Example(*spotted(0))]):
        kept = learner.learn(examples)
        assert not kept.supervision.is_fitted
        assert np.array_equal(masks_of(kept, images), masks_of(start, images))
    assert start.supervision is None


def test_a_peaked_probe_finds_something_in_every_image(tmp_path: Path) -> None:
    backbone = BackboneConfig(weights="none", blocks=(0,))
    segmenter = Segmenter(
        SegmenterConfig(architecture="linear", height_px=56, width_px=56, backbone=backbone)
    )
    segmenter.head = PeakedProbe(384, 2.0)
    torch.nn.init.constant_(segmenter.head.linear.bias, -50.0)
    save_segmenter(segmenter, tmp_path)
    peaks = load_segmenter(tmp_path)(torch.rand(3, 3, 56, 56))[:, 1].amax((1, 2))
    assert ((peaks > 1) & (peaks < 3)).all()


def test_typical_images_are_one_of_each_kind_and_no_outlier() -> None:
    kinds = [0] * 6 + [1] * 5 + [2] * 4 + [3]
    features = [torch.eye(8)[kind].view(8, 1, 1) + 0.05 * torch.randn(8, 2, 3) for kind in kinds]
    assert {kinds[number] for number in typical_images(features, 3)} == {0, 1, 2}
    assert sorted(typical_images(features, 99)) == [*range(len(kinds))]
