"""What a model stores about its instance head besides the weights: its labels, calibration and decoding."""

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any, Literal, get_args

from gwm_model.config import MAX_TILES, MIN_CONFIDENCE, require

LabelSource = Literal["components", "sam2", "examples"]
"""What a head was trained on: connected components of motion, outlines by SAM 2, or a user's boxes."""


def calibrated_confidence(scores: Any, threshold: float) -> Any:
    """Scales the odds of a score, or of a tensor of them, so that `threshold` becomes the default `min_confidence`."""
    in_favour = scores * MIN_CONFIDENCE * (1 - threshold)
    against = (1 - scores) * (1 - MIN_CONFIDENCE) * threshold
    return in_favour / (in_favour + against)


@dataclass(frozen=True, slots=True, kw_only=True)
class Calibration:
    """What training has measured about a head. The defaults are those of a head that was not calibrated."""

    threshold: float = MIN_CONFIDENCE
    """The score that is reported as the default `min_confidence`."""
    tiles: int = 1
    """The number of tiles along each side of an image with which the model's objects are found by default."""
    tiles_improve_mask: bool = True
    """False if these tiles have not improved the foreground masks of held-out frames, and so serve only the objects."""
    object_px: float = 0.0
    """The size at which the head saw a typical object in training; 0 if it saw all sizes equally often."""
    voted_share: float = 0.0
    """An object's box lies this share of the way from the tight box of its mask to the box that its cells voted for."""

    def __post_init__(self) -> None:
        require(0 < self.threshold < 1, "the calibration's threshold must lie between 0 and 1")
        require(self.tiles in range(1, MAX_TILES + 1), f"the calibration's tiles must be 1 to {MAX_TILES}")
        require(self.object_px >= 0, "the calibration's object_px must not be negative")
        require(0 <= self.voted_share <= 1, "the calibration's voted_share must lie between 0 and 1")

    def default_tiles(self, *, with_objects: bool) -> int:
        """Returns the number of tiles for separate objects, or else for the foreground mask alone."""
        return self.tiles if with_objects or self.tiles_improve_mask else 1

    def confidence(self, score: float) -> float:
        """Returns the confidence that is reported for a score."""
        return float(calibrated_confidence(score, self.threshold))


@dataclass(frozen=True, slots=True, kw_only=True)
class DecodingSettings:
    """The tuned values that turn a head's cells into objects. They were chosen with infra/benchmarks/objects.py.

    A model stores them, so retuning changes only new models. Older models have stored none and use these defaults:
    keep a copy for them in `HeadSettings.of_older_model` when you retune.
    """

    min_score: float = 0.02
    """Votes and boxes with a lower score are dropped."""
    nms_iou: float = 0.33
    """A vote is suppressed if its IoU with a better vote is higher than this."""
    agreement_iou: float = 0.65
    """A vote supports a box, and is averaged into it, if their IoU is higher than this."""
    full_support: float = 0.4
    """The cells of a real object vote alike, so the score falls if its supporters cover less of the box than this."""
    support_power: float = 0.75
    """The exponent with which the score then falls."""
    min_box_likeness: float = 0.46
    """A box has the score 0 if none of its cells is more similar to the trained objects than this."""
    full_box_likeness: float = 0.68
    """It keeps its whole score from this similarity on."""
    min_view_likeness: float = 0.0
    """All boxes of a view have the score 0 if its most similar voting cells are no more similar than this."""
    full_view_likeness: float = 0.1
    """They keep their whole scores from this similarity on."""
    view_likeness_cells: int = 32
    """The number of cells whose mean similarity is that of the view."""
    small_object_cells: float = 5
    """The size of a small object. Margins and mask levels are interpolated between this size and the next."""
    large_object_cells: float = 10
    """The size of a large object."""
    small_margin: float = 0.1
    """The mask of a small object may reach beyond its voted box by this share of the box's sides."""
    large_margin: float = 0.2
    """The same for a large object."""
    small_mask_level: float = 0.47
    """The mask of a small object ends at this share of its peak objectness. It is high because cells blur it."""
    large_mask_level: float = 0.33
    """The same for a large object, which cells cover unevenly."""
    tiny_length_cells: float = 2.5
    """Cells blur a tiny object most. Up to this length of its longer side, its mask level is raised."""
    tiny_level_rise: float = 0.08
    """The amount by which it is raised."""
    regular_length_cells: float = 4.0
    """From this length on, the level is lowered instead. Between the two lengths, the change is interpolated."""
    regular_level_drop: float = 0.02
    """The amount by which it is lowered."""
    claim_power: float = 0.3
    """Boxes compete for a pixel by their IoU with the votes there, times their score to this power."""
    min_part_share: float = 0.1
    """Parts and holes below this share of a mask are removed."""
    max_taken_share: float = 0.4
    """A candidate is a duplicate if more confident objects have taken a larger share of its pixels."""
    small_image_share: float = 0.06
    """Beside tiles, a candidate of the whole image counts little up to this size, as a share of the image's side."""
    small_candidate_weight: float = 0.5
    """The factor of its score at that size."""
    large_image_share: float = 0.25
    """From this size on it counts fully and is placed first, so that tiles cannot cut it into parts."""

    def __post_init__(self) -> None:
        for name, value in asdict(self).items():
            require(0 <= value < math.inf, f"the decoding's {name} must be a number that is not negative")
        for name in ("nms_iou", "agreement_iou"):
            require(0 < getattr(self, name) < 1, f"the decoding's {name} must lie between 0 and 1")


SAM_DECODING = DecodingSettings(
    nms_iou=0.3,
    full_support=0.55,
    min_box_likeness=0.5,
    full_box_likeness=0.8,
    min_view_likeness=0.6,
    full_view_likeness=0.78,
    small_margin=0.06,
    small_mask_level=0.31,
    large_mask_level=0.26,
)
"""A head that was trained on SAM's labels has seen tight outlines that can lack limbs, and little background."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HeadSettings:
    """All that is needed, besides its weights, to get the same objects from an instance head everywhere."""

    labels: LabelSource = "components"
    calibration: Calibration = Calibration()
    decoding: DecodingSettings = DecodingSettings()

    def __post_init__(self) -> None:
        require(self.labels in get_args(LabelSource), f"the instance head's labels cannot be {self.labels!r}")

    @staticmethod
    def for_labels(labels: LabelSource, calibration: Calibration) -> "HeadSettings":
        """Returns the settings of a head that was trained on these labels, with the decoding that suits them."""
        decoding = SAM_DECODING if labels == "sam2" else DecodingSettings()
        return HeadSettings(labels=labels, calibration=calibration, decoding=decoding)

    def calibrated(self, **values: Any) -> "HeadSettings":
        """Returns these settings with other values in their calibration."""
        return replace(self, calibration=replace(self.calibration, **values))

    def description(self) -> dict[str, Any]:
        """Returns the entries of segmenter.json, and of an exported graph's metadata, that hold these settings."""
        return {
            "calibration": asdict(self.calibration),
            "detector": {"labels": self.labels, "decoding": asdict(self.decoding)},
        }

    @staticmethod
    def from_description(description: Mapping[str, Any]) -> "HeadSettings":
        """Reads what `description` has written. Raises KeyError, TypeError or ValueError if it is damaged."""
        calibration = Calibration(**description.get("calibration", {}))
        if "detector" not in description:
            return HeadSettings.of_older_model(calibration)
        detector = description["detector"]
        decoding = DecodingSettings(**detector["decoding"])
        return HeadSettings(labels=detector["labels"], calibration=calibration, decoding=decoding)

    @staticmethod
    def of_older_model(calibration: Calibration) -> "HeadSettings":
        """Returns the settings of a model that has stored only its calibration, from which its labels follow."""
        if calibration.voted_share > 0:
            return HeadSettings.for_labels("examples", calibration)
        return HeadSettings.for_labels("sam2" if calibration.object_px > 0 else "components", calibration)
