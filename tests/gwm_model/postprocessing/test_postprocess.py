"""Each switch turns its own step on and off, and no other."""

from itertools import product

import numpy as np
import pytest
import torch

from gwm_model import postprocess
from gwm_model.config import RefineConfig
from gwm_model.detector.interface import NetworkOutput


@pytest.mark.parametrize(("cut", "specks", "faint"), [*product([False, True], repeat=3)])
def test_switches(cut: bool, specks: bool, faint: bool) -> None:
    image, probability = np.zeros((100, 160, 3), np.uint8), torch.full((100, 160), 0.01)
    probability[15:85, 15:85] = 0.6  # a halo of the background's colour
    for part, value in (
        (np.s_[20:80, 20:80], 0.99),
        (np.s_[5:8, 120:123], 0.99),
        (np.s_[50:70, 110:130], 0.7),
    ):
        image[part], probability[part] = (250, 20, 20), value
    config = RefineConfig(method="none", colour_cut=cut, remove_specks=specks, remove_faint_components=faint)
    prediction = postprocess(
        NetworkOutput(torch.empty(0), torch.empty(0), probability), (100, 160), image, config
    )
    mask = prediction.mask
    assert (mask[50, 50], mask[17, 50], mask[6, 121], mask[60, 120]) == (True, not cut, not specks, not faint)
    assert np.array_equal(prediction.probability > 0.5, mask)


def test_switches_follow_the_method_unless_they_are_set() -> None:
    configs = [RefineConfig(method=method) for method in ("guided_filter", "crf", "none")]
    assert [config.runs("crop_refinement") for config in configs] == [True, True, False]
    assert [config.runs("colour_cut") for config in configs] == [True, False, False]
    assert not RefineConfig(crop_refinement=False).runs("crop_refinement")
