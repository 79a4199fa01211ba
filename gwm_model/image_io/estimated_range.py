"""Tells a value range that gwm has estimated from one that a user has given."""

from collections.abc import Sequence
from typing import NamedTuple


class EstimatedRange(NamedTuple):
    """Black and white as gwm has estimated them for many inputs. Unlike a user's, they hold only where they fit."""

    black: float
    white: float


def is_given(value_range: Sequence[float]) -> bool:
    """Whether a user has set black and white."""
    return bool(value_range) and not isinstance(value_range, EstimatedRange)
