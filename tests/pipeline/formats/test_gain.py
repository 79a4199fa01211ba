"""A gain comes with its confidence interval."""

from statistics import fmean

import pytest
from scipy.stats import ttest_1samp

from gwm.formats.gain import Gain, gain_interval


def test_the_interval_of_a_mean_is_that_of_the_t_test() -> None:
    gains = [0.05, -0.02, 0.11, 0.03, 0.0]
    expected = ttest_1samp(gains, 0).confidence_interval()
    assert gain_interval(fmean(gains), gains, fmean) == pytest.approx([*expected], abs=1e-4)


def test_a_gain_is_stated_with_its_interval_if_it_has_one() -> None:
    alone = {"builtin": 0.6, "trained": 0.632, "gain_interval": gain_interval(0.032, [0.032], fmean)}
    assert (Gain.of(alone).in_words(), Gain.of(alone).metrics("held_out")) == (
        "+3.2 points",
        {"held_out_gain": 0.032},
    )
    compared = alone | {"gain_interval": [-0.004, 0.068]}
    assert Gain.of(compared).in_words() == "+3.2 points (95 % interval: -0.4 to +6.8)"
    assert Gain.of(compared).metrics("held_out")["held_out_gain_low"] == -0.004
