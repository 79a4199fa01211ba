"""Reads and writes instance_head.json: which labels a model's instance head learns from, and how well it fits them."""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any, Literal

from gwm.common.errors import parsing
from gwm.formats import ownership
from gwm.formats.validation import GUIDE
from gwm.io import storage

FILE = "instance_head.json"
PICTURES = ("instance labels", "objects")
MIN_AP50 = 0.25
"""A head that scores lower on the labels of held-out frames gets a warning."""
MIN_STATED_SHARE = 0.1
"""Components that were not compared are mentioned from this share of the moving area on."""
SHARE_DECIMALS = 3
UNCHECKED = (
    "This model's objects have not been checked against true ones: draw boxes around all objects of three images, and "
    f"run gwm evaluate MODEL boxes.json ({GUIDE})."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class InstanceRecord:
    """What a training has settled about its instance head. A rerun keeps to it."""

    labels: Literal["auto", "components", "sam2"] = "components"
    """`auto` until the two kinds have been compared."""
    agreement: float | None = None
    """Of the components that were compared with SAM 2's objects, the share by area that matches one; else None."""
    too_small: float = 0.0
    """The share of the moving area whose components are too small to be compared."""
    merged_share: float | None = None
    """The share of SAM 2's objects that lie in one component with another; None if none was compared."""
    scale: tuple[int, float, int] | None = None
    """The `Scale` at which the head learns SAM 2's labels."""
    ap50: float | None = None
    """The head's box AP50 against the labels of held-out frames."""
    frames: Sequence[tuple[str, int]] = ()
    """The video and the frame index of each held-out frame that has pictures."""
    tile_scores: Sequence[tuple[int, float]] = ()
    """The numbers of tiles that were tried on held-out frames, each with its AP50 there."""
    mask_gain_of_tiles: float | None = None
    """How much the chosen tiles raise the J of held-out frames against their pseudo-labels; None without tiles."""

    @staticmethod
    def of_comparison(
        matching: float, differing: float, too_small: float, objects: float = 0, merged: float = 0
    ) -> "InstanceRecord":
        """Returns the record of labels from components, given the fields of their `Agreement` with SAM's objects."""
        compared = matching + differing
        return InstanceRecord(
            agreement=round(matching / compared, SHARE_DECIMALS) if compared else None,
            too_small=round(too_small / (compared + too_small), SHARE_DECIMALS) if too_small else 0.0,
            merged_share=round(merged / objects, SHARE_DECIMALS) if objects else None,
        )

    def summary(self) -> dict[str, Any]:
        """Returns the fields that the training's summary shows."""
        return {"labels": self.labels, "agreement": self.agreement, "held_out_ap50": self.ap50}

    def choice(self) -> str:
        """Returns sentences that say which labels the head learns from, and how the two kinds compare."""
        kind = (
            "the objects that SAM 2 outlines"
            if self.labels == "sam2"
            else "the connected components of motion"
        )
        sentences = [f"The instance head learns from {kind}."]
        if self.too_small >= MIN_STATED_SHARE:
            sentences.append(
                f"In {100 * self.too_small:.0f} % of the moving area, the components are too small to be compared with "
                "SAM 2's objects."
            )
        if self.agreement is not None:
            sentences.append(
                f"Of the compared components, {100 * self.agreement:.0f} % by area match one of SAM 2's objects."
            )
        if self.merged_share:
            sentences.append(
                f"{100 * self.merged_share:.0f} % of these objects share a component with another."
            )
        return " ".join(sentences)

    def warning(self) -> str:
        """Returns a warning if the head disagrees with the labels of held-out frames, else ""."""
        if self.ap50 is None or self.ap50 >= MIN_AP50:
            return ""
        return (
            f"The instance head disagrees with its labels on held-out frames (box AP50 {100 * self.ap50:.0f}), so do "
            "not trust its objects and counts. report.html shows both. A few images with boxes, as examples= of gwm "
            f"segment, correct it ({GUIDE})."
        )

    def write(self, model: str) -> None:
        """Saves the record in a training's output."""
        ownership.write_by_product(model, FILE, storage.encode_json(asdict(self)))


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
