"""Outputs of masks that are written directly, from boxes that a test chooses."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import cv2
import numpy as np

from gwm.commands.export import export
from gwm.common.fingerprint import result_values
from gwm.config import ExportConfig, SegmentConfig
from gwm.formats.dataset import Dataset
from gwm.formats.masks import MaskRow, mask_table, with_times_and_boxes
from gwm.formats.rle import encode_mask

SIZE = 40, 60
NEAR, FAR = (5, 5, 20, 10), (40, 20, 8, 15)


def drawn(*boxes: tuple[int, int, int, int]) -> np.ndarray:
    """Returns a mask with these boxes filled. Each is x, y, width and height."""
    mask = np.zeros(SIZE, bool)
    for x, y, width, height in boxes:
        mask[y : y + height, x : x + width] = True
    return mask


def row_of(source: str, objects: Mapping[int, np.ndarray] | np.ndarray, frame: int | None = None) -> MaskRow:
    """Returns a mask row, from the masks of separate objects by their IDs, or from one foreground mask."""
    is_whole = isinstance(objects, np.ndarray)
    mask = objects if is_whole else np.logical_or.reduce([drawn(), *objects.values()])
    return MaskRow(
        source=source,
        frame_index=frame,
        height_px=SIZE[0],
        width_px=SIZE[1],
        mask_rle=encode_mask(mask),
        area_fraction=float(mask.mean()),
        quality=0.5,
        object_ids=None if is_whole else [*objects],
        objects_rle=None if is_whole else [*map(encode_mask, objects.values())],
    )


class Masks:
    """A dataset as `gwm segment` writes it, with a shard for each list of rows, and the first shard's image files."""

    def __init__(self, folder: Path, *shards: Sequence[MaskRow], **recorded: Any) -> None:
        self.folder, self.images = folder, folder / "my photos"
        has_objects = shards[0][0].object_ids is not None
        config = SegmentConfig(images="i", model="m", output=str(folder / "masks"), write_objects=has_objects)
        dataset = Dataset.open(
            config.output,
            kind="masks",
            values={**result_values(config), **recorded},
        )
        for number, rows in enumerate(shards):
            table = mask_table(
                rows,
                source=rows[0].source,
                segments=False,
                objects=has_objects,
                confidences=rows[0].object_confidences is not None,
                classes=bool(dataset.record.classes),
            )
            dataset.write_shard(f"u{number}", with_times_and_boxes(table, (), dataset, rows))
        for row in shards[0]:
            path = self.images / (
                row.source if row.frame_index is None else f"{row.source}/{row.frame_index}.jpg"
            )
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(cv2.imencode(path.suffix, np.full((*SIZE, 3), 90, np.uint8))[1].tobytes())

    def exported(self, format: str, **values: Any) -> Path:  # noqa: A002
        """Exports twice, checks that a single output file has the same bytes both times, and returns the path."""
        for name in ("first", "second"):
            output = self.folder / format / name
            export(ExportConfig(format=format, masks=f"{self.folder}/masks", output=str(output), **values))
        if output.is_file():
            assert output.read_bytes() == output.with_name("first").read_bytes()
        return output
