"""The real SAM 2, and a user's boxes, teach the instance head what an object is: on a CPU, and on any GPU."""

from collections.abc import Iterator
from contextlib import nullcontext
from copy import deepcopy
from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
import pytest
import torch

from gwm.extras.distill.detector.separation import separation_in
from gwm_model import load_object_finder, save_segmenter
from gwm_model.config import MIN_CONFIDENCE, RefineConfig
from gwm_model.detector import examples
from gwm_model.detector.examples import fit_to_boxes
from gwm_model.detector.labels.boxes import BoxExample
from gwm_model.detector.labels.sam import Crop, CropLabeller, agreement
from gwm_model.detector.objects import Instance
from gwm_model.inference.object_finder import default_finder
from gwm_model.networks.segmenter import general_segmenter
from gwm_model.postprocessing.boxes import ious
from gwm_model.postprocessing.components import iou
from gwm_model.postprocessing.sam import QUICK_SIDE_PX, Sam
from tests.helpers.discs import discs_and_squares
from tests.helpers.pretended_gpu import pretended_gpu

pytestmark = pytest.mark.slow
REAL_GPU = pytest.param("cuda", marks=pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU"))
NONE = np.zeros((0, 4))


@pytest.fixture(params=["cpu", "pretended", REAL_GPU])
def device(request: pytest.FixtureRequest) -> Iterator[str]:
    with pretended_gpu() if request.param == "pretended" else nullcontext():
        yield "cpu" if request.param == "cpu" else "cuda"


def test_sam_divides_a_group_and_adds_an_object_at_rest(device: str) -> None:
    truth = np.zeros((200, 200), np.int32)
    for number, centre in enumerate([(40, 50), (76, 56), (110, 46), (140, 150)], 1):
        cv2.circle(truth, centre, 20, number, -1)
    colours = np.array([(90, 110, 90), (240, 60, 60), (60, 60, 240), (240, 240, 60), (240, 60, 60)], np.uint8)
    crop = Crop(colours[truth], np.isin(truth, [1, 2, 3]).astype(np.float32), 200)
    labeller = CropLabeller(Sam("cpu", QUICK_SIDE_PX).to(device), crop)
    moving = labeller.moving_objects()
    assert len(moving.scores) == 3
    assert agreement(crop, moving.objects).matching == 0
    found = labeller.with_resting_objects(
        moving, [Instance.of(truth == each, 0.6) for each in (1, 4)]
    ).objects
    assert found.max() == 4
    for number in range(1, 5):
        assert iou(found == np.median(found[truth == number]), truth == number) > 0.85


def boxed_discs(seed: int) -> BoxExample:
    image, discs, squares = discs_and_squares(seed, side_px=180, radius_px=15)
    return BoxExample(image, discs, [None] * len(discs), NONE, squares)


def test_boxes_teach_which_objects_are_meant(
    device: str, dinov2_weights: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(examples, "FIT", replace(examples.FIT, num_composites=90, num_steps=100))
    start, new = general_segmenter().to(device), boxed_discs(9)
    start.config = replace(start.config, height_px=140, width_px=140)
    empty = BoxExample(np.full((90, 200, 3), 110, np.uint8), NONE, [], NONE, NONE)
    given = [empty, *map(boxed_discs, range(2))]
    fitted, expected = fit_to_boxes(
        default_finder(start).extractor,
        given,
        default_finder,
        sam=deepcopy(examples.outliner_for(given)).to(device),
    )
    assert start.instance_head is expected.ap50_before is None
    assert expected.ap50_after > 0.7
    assert not expected.seems_partial
    save_segmenter(fitted, tmp_path)
    # After so short a fit, one disc may have only about the default confidence. The discs still rank first.
    finder = replace(load_object_finder(tmp_path, device), min_confidence=MIN_CONFIDENCE / 2)
    assert finder.segmenter.calibration == fitted.calibration
    (found,) = finder.segment([finder.downscaler(new.image)], [(180, 180)])
    assert (found.confidences >= MIN_CONFIDENCE).sum() in (4, 5)
    assert ious(new.boxes, found.boxes[:5]).max(1).min() > 0.5
    (redrawn,) = replace(finder, refine=RefineConfig(method="sam2")).segment([new.image], [(180, 180)])
    assert iou(redrawn.masks[:5].any(0), new.image[..., 0] > 200) > 0.9


@pytest.mark.parametrize("is_merged", [True, False])
def test_sam_notices_a_detector_that_takes_neighbours_for_one(is_merged: bool) -> None:
    truth = np.zeros((200, 200), np.int32)
    for number, centre in enumerate([(40, 50), (82, 56), (140, 150)], 1):
        cv2.circle(truth, centre, 20, number, -1)
    colours = np.array([(90, 110, 90), (240, 60, 60), (60, 60, 240), (240, 240, 60)], np.uint8)
    groups = [[1, 2], [3]] if is_merged else [[1], [2], [3]]
    found = [Instance.of(np.isin(truth, group), 0.9) for group in groups]
    counts = separation_in(colours[truth], found, Sam("cpu", QUICK_SIDE_PX), np.random.default_rng(0))
    assert counts == (3, 2 * is_merged)
