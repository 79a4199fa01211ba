"""What a segmenter keeps of its training besides its weights, and how segmenter.json stores that."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields
from typing import Any

from gwm_model import provenance
from gwm_model.config import Supervision, require


@dataclass(eq=False, repr=False, kw_only=True)
class TrainingRecord:
    """The attributes of a `Segmenter` that its trainings set. Only this class lists them."""

    class_name: str | None = None
    """What the user's examples call the objects, if they are of one class."""
    class_id: int | None = None
    """The number of that class, if the user has chosen it among several."""
    example_images: dict[str, str] = field(default_factory=dict)
    """The names of the images to which the model was fitted as examples, by a checksum of each."""
    supervision: Supervision | None = None
    """The record of the example masks that the model has seen, if any."""
    usual_border: tuple[float, ...] | None = None
    """Each region's share of the training frames' border, which tells the background. Only a head on principal
    components has it, and only if it was trained without pseudo-labels."""
    rests_on: provenance.RestsOn = frozenset()
    """The pretrained weights that it contains or has learned from. Whatever trains it adds to these."""
    trained_on: provenance.VideoMarks = frozenset()
    """The videos that it has trained on, also as the model that a training started from."""

    def take_record_of(self, other: "TrainingRecord") -> None:
        """Copies all of these attributes."""
        for attribute in fields(TrainingRecord):
            setattr(self, attribute.name, getattr(other, attribute.name))


def record_in(description: Mapping[str, Any], instance_labels: str) -> TrainingRecord:
    """Reads the record in a parsed segmenter.json, whose instance head has learned from `instance_labels`."""
    return TrainingRecord(
        class_name=description.get("class_name"),
        class_id=description.get("class_id"),
        example_images=dict(description.get("example_images", {})),
        supervision=Supervision.of(description),
        usual_border=_usual_border(description),
        rests_on=provenance.of_segmenter(description, instance_labels),
        trained_on=provenance.videos_in(description),
    )


def with_record(description: Mapping[str, Any], record: TrainingRecord) -> dict[str, Any]:
    """Adds a record's entries to the content of segmenter.json. Those without a value are left out."""
    entries = {
        "class_name": record.class_name or None,
        "class_id": record.class_id,
        "example_images": record.example_images or None,
        "examples": record.supervision and asdict(record.supervision),
        "usual_border": record.usual_border,
        provenance.KEY: sorted(record.rests_on),
    }
    given = {key: value for key, value in entries.items() if value is not None}
    return provenance.with_videos({**description, **given}, record.trained_on)


def _usual_border(description: Mapping[str, Any]) -> tuple[float, ...] | None:
    """Parses `usual_border` from segmenter.json, which older models lack. Raises TypeError or ValueError if damaged."""
    if description.get("usual_border") is None:
        return None
    shares = tuple(map(float, description["usual_border"]))
    is_complete = len(shares) == description["segmenter"]["num_masks"]
    require(
        is_complete and all(0 <= share <= 1 for share in shares), "usual_border needs a share for each region"
    )
    return shares
