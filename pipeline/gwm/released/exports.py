"""The objects of an export in their released form. gwm itself uses `ObjectRecord`."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

from gwm.config import DecodeLimits, ExportConfig
from gwm.extras.export.objects import NameImages, Outline, converted_images, find_objects, object_outlines
from gwm.formats.masks import MaskRow, readable_mask
from gwm.inputs.sandbox import sandboxed


@dataclass(frozen=True, slots=True, kw_only=True)
class FoundObject:
    """One object of an image or frame."""

    number: int | None
    """Its number in `object_ids`; none where objects were not told apart, and this is the whole mask."""
    rle: bytes
    """COCO compressed run lengths."""
    area_px: int
    box: list[float]
    """Left, top, width and height in pixels."""
    outlines: list[Outline]
    """Of its parts, the largest first; empty unless asked for."""
    confidence: float | None = None


def labelled_images(
    config: ExportConfig, names_of: NameImages, counts: Counter[str], *, with_outlines: bool = False
) -> Iterator[tuple[MaskRow, str, list[FoundObject]]]:
    """All images one after another, each with its name and its objects; adds to `counts` what was read."""
    return converted_images(config, names_of, counts, partial(_found_objects, with_outlines=with_outlines))


def objects_of(row: MaskRow, limits: DecodeLimits, *, with_outlines: bool = False) -> list[FoundObject]:
    """Returns a row's objects, which are read in the sandbox."""
    with readable_mask(row.source):
        return sandboxed(limits, _found_objects, row, with_outlines=with_outlines)


def _found_objects(row: MaskRow, *, with_outlines: bool) -> list[FoundObject]:
    return [
        FoundObject(
            number=record.id,
            rle=record.rle,
            area_px=record.area_px,
            box=[float(value) for value in record.box.as_xywh()],
            outlines=object_outlines(record) if with_outlines else [],
            confidence=record.confidence,
        )
        for record in find_objects(row)
    ]
