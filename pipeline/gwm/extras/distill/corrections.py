"""Stores the labels that replace the teacher's in some images of the sample, until the detector is finished."""

from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple

from gwm.common.errors import parsing
from gwm.extras.distill.detector.motion import camera
from gwm.extras.distill.detector.motion.labels import Correction
from gwm.formats import ownership
from gwm.formats.objects import ObjectRecord
from gwm.formats.rle import encode_box
from gwm.io import storage
from gwm_model.config import MIN_CONFIDENCE
from gwm_model.detector.objects import Box

Obstacle = camera.Obstacle | Literal["no_movers"]
"""Why motion has corrected no frame of a video."""


class CorrectedImage(NamedTuple):
    """An image's new objects. Motion has `added` some boxes, and `removed` some that the teacher was confident of."""

    objects: Sequence[ObjectRecord]
    added: Sequence[Box]
    removed: Sequence[Box]

    @staticmethod
    def of(correction: Correction, size_px: tuple[int, int]) -> "CorrectedImage":
        """Encodes the masks of a correction."""
        objects = [
            ObjectRecord(
                encode_box(each.mask, each.left, each.top, size_px), size_px, each.box, each.confidence
            )
            for each in correction.objects
        ]
        added = [instance.box for instance in correction.added]
        removed = [instance.box for instance in correction.removed if instance.confidence >= MIN_CONFIDENCE]
        return CorrectedImage(objects, added, removed)

    def confident_boxes(self) -> list[Box]:
        """Returns the boxes of the objects that reach the default confidence."""
        return [record.box for record in self.objects if (record.confidence or 0.0) >= MIN_CONFIDENCE]


def write_corrections(
    url: str, images: Mapping[str, CorrectedImage], obstacle: Obstacle | None = None
) -> None:
    """Writes the corrections of some images, by the names of their copies, or why their video has none."""
    content = {
        name: {
            "objects": [(each.rle.hex(), each.size_px, each.box, each.confidence) for each in image.objects],
            "added": image.added,
            "removed": image.removed,
        }
        for name, image in images.items()
    }
    ownership.write_bytes(
        url, storage.encode_json({"corrected_images": content, "obstacle": obstacle}), ownership.proven
    )


def read_obstacle(url: str) -> Obstacle | None:
    """Reads why a video has no corrections, if its file says so."""
    with parsing(url):
        obstacle: Obstacle | None = storage.read_json(url).get("obstacle")
    return obstacle


def read_corrections(url: str) -> dict[str, CorrectedImage]:
    """Reads what `write_corrections` has written."""
    with parsing(url):
        return {
            name: CorrectedImage(
                objects=[
                    ObjectRecord(bytes.fromhex(rle), (height_px, width_px), Box(*box), confidence)
                    for rle, (height_px, width_px), box, confidence in image["objects"]
                ],
                added=[Box(*box) for box in image["added"]],
                removed=[Box(*box) for box in image["removed"]],
            )
            for name, image in storage.read_json(url)["corrected_images"].items()
        }
