"""Tells how far chance could move the gain of a trained model over the built-in or the initial one."""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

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


def baseline_of(compared: Mapping[str, Any]) -> tuple[str, float]:
    """Returns the other model's name and score in a summary's `validation`, `held_out` or `over_initial`."""
    return ("initial", compared["initial"]) if "initial" in compared else ("built-in", compared["builtin"])


def gain_of(compared: Mapping[str, Any]) -> float:
    """Returns the trained model's gain over that baseline."""
    _, baseline = baseline_of(compared)
    return float(compared["trained"] - baseline)


def gain_in_words(compared: Mapping[str, Any]) -> str:
    """Formats that gain as `+3.2 points (95 % interval: +0.4 to +6.0)`."""
    words = f"{100 * gain_of(compared):+.1f} points"
    return f"{words} ({interval})" if (interval := interval_in_words(compared)) else words


def interval_in_words(compared: Mapping[str, Any]) -> str:
    """Formats the interval of that gain; empty if it has none."""
    if not (interval := compared.get("gain_interval")):
        return ""
    low, high = interval
    return f"{100 * CONFIDENCE:.0f} % interval: {100 * low:+.1f} to {100 * high:+.1f}"


def gain_metrics(name: str, compared: Mapping[str, Any]) -> dict[str, float]:
    """Returns that gain and the ends of its interval as MLflow's metrics, such as `held_out_gain_low`."""
    metrics = {f"{name}_gain": round(gain_of(compared), 4)}
    if interval := compared.get("gain_interval"):
        metrics[f"{name}_gain_low"], metrics[f"{name}_gain_high"] = interval
    return metrics
