"""A scene that a detector has learned within a region of interest is familiar, and another one is not."""

from dataclasses import replace

import numpy as np
import torch

from gwm.extras.distill.detector.familiarity import grey_outside
from gwm.extras.distill.detector.model import CompactDetector
from gwm.extras.distill.detector.network import CompactNetwork
from gwm.extras.distill.detector.predictor import CompactPredictor
from gwm.extras.distill.detector.scale import Pyramid


def test_an_image_is_judged_within_its_region() -> None:
    scene = np.random.default_rng(0).integers(0, 255, (64, 64, 3), np.uint8)
    other = np.full_like(scene, (255, 0, 0))
    region = np.zeros((128, 128), bool)
    region[:, :64] = True
    torch.manual_seed(0)
    detector = CompactDetector(network=CompactNetwork(), pyramid=Pyramid(side_px=64))
    (learned,) = CompactPredictor.of(detector).raw_objects([grey_outside(scene, region)])
    detector = replace(detector, scenes=torch.tensor(learned.embedding)[None], min_resemblance=0.9999)

    outputs = CompactPredictor.of(detector).predict([scene, other, scene], within=[region, region, None])
    assert [output.is_unfamiliar for output in outputs] == [False, True, True]
