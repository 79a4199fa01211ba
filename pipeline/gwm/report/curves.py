"""Turns series of values into the points of inline SVG line charts."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from gwm.io import storage

Floats = npt.NDArray[np.float64]
History = Sequence[Mapping[str, float]]
"""The values that a training has logged, each with its `step`."""

WIDTH, HEIGHT = 600, 120
"""The size of the SVG coordinate system. The page scales it to fit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Curve:
    """A line chart with one or more lines over a shared horizontal axis."""

    description: str
    """The chart's alternative text, for screen readers."""
    lines: Mapping[str, str]
    """Points of each line by its name: x,y pairs as SVG has them, y down."""
    x_ends: tuple[str, str]
    """Labels at the ends of the horizontal axis."""
    y_ends: tuple[str, str]
    """Labels at the bottom and top of the vertical axis."""


def j_curve(description: str, values: Mapping[str, Floats]) -> Curve:
    """Returns a chart of a sequence's per-frame J (0 to 1), a line per protocol. Unscored frames are omitted."""
    lines = {name: _points(np.arange(len(j)), j, 0.0, 1.0) for name, j in values.items()}
    return Curve(description=description, lines=lines, x_ends=("first", "last"), y_ends=("0", "100"))


def read_losses(model: str) -> Curve | None:
    """Returns a chart of the training loss in a model's metrics.json, or None if there are too few values."""
    entries = storage.read_json(storage.join(model, "metrics.json"))
    return loss_curve([(int(entry["step"]), float(entry["loss"])) for entry in entries if "loss" in entry])


def loss_curve(losses: Sequence[tuple[int, float]]) -> Curve | None:
    """Returns a chart of the loss by step, or None if fewer than two values are finite."""
    return history_curve([{"step": step, "loss": loss} for step, loss in losses], {"loss": "loss"})


def history_curve(history: History, metrics: Mapping[str, str], factor: float = 1.0) -> Curve | None:
    """Charts logged values by step; `metrics` maps line names to keys. None if fewer than two steps have them all."""
    rows = np.array(
        [[entry["step"], *(entry.get(key, np.nan) for key in metrics.values())] for entry in history]
    )
    finite = rows[np.isfinite(rows).all(1)] if len(rows) else rows
    if len(finite) < 2 or not metrics:
        return None
    steps, values = finite[:, 0], factor * finite[:, 1:].T
    low, high = float(values.min()), float(values.max())
    first, last = f"step {steps[0]:.0f}", f"step {steps[-1]:.0f}"
    return Curve(
        description=f"training {next(iter(metrics))} from {first} to {last}: {values[0, 0]:.3g} to {values[0, -1]:.3g}",
        lines={name: _points(steps, own, low, high) for name, own in zip(metrics, values, strict=True)},
        x_ends=(first, last),
        y_ends=(f"{low:.3g}", f"{high:.3g}"),
    )


def _points(x: npt.NDArray[np.generic], y: Floats, low: float, high: float) -> str:
    """Returns SVG points across the full width, with `low` at the bottom and `high` at the top. NaNs are omitted."""
    across = WIDTH * (x - x[0]) / ((x[-1] - x[0]) or 1)
    down = HEIGHT * (1 - (y - low) / ((high - low) or 1.0))
    return " ".join(f"{px:.1f},{py:.1f}" for px, py in zip(across, down, strict=True) if np.isfinite(py))
