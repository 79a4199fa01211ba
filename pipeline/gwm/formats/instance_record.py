"""Reads and writes instance_head.json: which labels a model's instance head learns from, and how well it fits them."""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any, Literal

from gwm.common.errors import parsing
from gwm.formats.validation import GUIDE
from gwm.io import storage

FILE = "instance_head.json"
PICTURES = ("instance labels", "objects")
LEAST_AP50 = 0.25


@dataclass(frozen=True, slots=True, kw_only=True)
class InstanceRecord:
    """What a training has settled about its instance head. A rerun keeps to it."""

    labels: Literal["auto", "components", "sam2"] = "components"
    """`auto` until the two kinds have been compared."""
    agreement: float | None = None
    """The share of the moving area whose component is one of SAM 2's objects, if that was measured."""
    scale: tuple[int, float, int] | None = None
    """The `Scale` at which the head learns SAM 2's labels."""
    ap50: float | None = None
    """The head's box AP50 against the labels of held-out frames."""
    frames: Sequence[tuple[str, int]] = ()
    """The video and the frame index of each held-out frame that has pictures."""

    def summary(self) -> dict[str, Any]:
        """Returns the fields that the training's summary shows."""
        return {"labels": self.labels, "agreement": self.agreement, "held_out_ap50": self.ap50}

    def choice(self) -> str:
        """Returns a sentence that says which labels the head learns from, and why."""
        kind = (
            "the objects that SAM 2 outlines"
            if self.labels == "sam2"
            else "the connected components of motion"
        )
        why = f": in {100 * (self.agreement or 0):.0f} % of the moving area, a component is one of SAM 2's objects"
        return f"The instance head learns from {kind}{why * (self.agreement is not None)}."

    def warning(self) -> str:
        """Returns a warning if the head disagrees with the labels of held-out frames, else ""."""
        if self.ap50 is None or self.ap50 >= LEAST_AP50:
            return ""
        return (
            f"The instance head disagrees with its labels on held-out frames (box AP50 {100 * self.ap50:.0f}), so do "
            "not trust its objects and counts. report.html shows both. A few images with boxes, as examples= of gwm "
            f"segment, correct it ({GUIDE})."
        )

    def write(self, model: str) -> None:
        """Saves the record in a training's output."""
        storage.write_json(storage.join(model, FILE), asdict(self))


def read_instance_record(model: str) -> InstanceRecord | None:
    """Returns the record beside a model, or None if it has none. Raises GwmError if it is damaged."""
    if (encoded := storage.read_if_present(path := storage.join(model, FILE))) is None:
        return None
    with parsing(path, "delete it; the model works without it"):
        return InstanceRecord(**json.loads(encoded))


def picture_urls(model: str, number: int) -> list[str]:
    """Returns where the PICTURES of a held-out frame are stored."""
    return [
        storage.join(model, "pictures", f"{name.replace(' ', '_')}_{number:02d}.jpg") for name in PICTURES
    ]
