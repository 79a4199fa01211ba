"""Tells how far chance could move the gain of a trained model over the built-in or the initial one."""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

import numpy as np

T = TypeVar("T")

CONFIDENCE = 0.95
"""The share of all choices of videos or images whose interval holds the true gain."""


def gain_interval(
    gain: float, units: Sequence[T], gain_on: Callable[[Sequence[T]], float]
) -> list[float] | None:
    """Returns the confidence interval around a gain by the jackknife; None with fewer than two units.

    `units` are the independent videos or images on which both models were scored, and `gain_on` computes the gain on
    some of them. For a mean, this is the interval of the paired t-test.
    """
    from scipy.special import stdtrit  # slow to import

    count = len(units)
    if count < 2:
        return None
    without_one = [gain_on([*units[:left_out], *units[left_out + 1 :]]) for left_out in range(count)]
    standard_error = math.sqrt((count - 1) * np.var(without_one))
    margin = float(stdtrit(count - 1, (1 + CONFIDENCE) / 2)) * standard_error
    return [round(max(-1.0, gain - margin), 4), round(min(1.0, gain + margin), 4)]


class Gain(NamedTuple):
    """A trained model's score beside that of the model with which it was compared."""

    trained: float
    baseline: float
    baseline_name: str
    """`built-in` or `initial`."""
    interval: Sequence[float] | None

    @staticmethod
    def of(compared: Mapping[str, Any]) -> "Gain":
        """Reads a summary's `validation`, `held_out` or `over_initial`."""
        key, name = ("initial", "initial") if "initial" in compared else ("builtin", "built-in")
        return Gain(compared["trained"], compared[key], name, compared.get("gain_interval"))

    @property
    def amount(self) -> float:
        """How much higher the trained model scores."""
        return self.trained - self.baseline

    def in_words(self) -> str:
        """Formats the gain as `+3.2 points (95 % interval: +0.4 to +6.0)`."""
        words = f"{100 * self.amount:+.1f} points"
        return f"{words} ({self.interval_in_words()})" if self.interval else words

    def interval_in_words(self) -> str:
        """Formats its interval; empty if it has none."""
        if not self.interval:
            return ""
        low, high = self.interval
        return f"{100 * CONFIDENCE:.0f} % interval: {100 * low:+.1f} to {100 * high:+.1f}"

    def metrics(self, name: str) -> dict[str, float]:
        """Returns the gain and the ends of its interval under names such as `held_out_gain_low`."""
        metrics = {f"{name}_gain": round(self.amount, 4)}
        if self.interval:
            metrics[f"{name}_gain_low"], metrics[f"{name}_gain_high"] = self.interval
        return metrics
