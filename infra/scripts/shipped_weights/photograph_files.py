"""Finds the photographs from which gwm's own weights learn: see infra/scripts/weights."""

from pathlib import Path
from typing import Literal


def files_of(photographs: Path, kind: Literal["objects", "scenes"], at_most: int | None = None) -> list[Path]:
    """Returns the first photographs with a clear subject, or without any. Their names should mix their sources."""
    return sorted((photographs / kind).iterdir())[:at_most]
