"""Splits exported images into a training and a validation set, which share no recording.

The hash of a recording's name decides its set, so it stays there while the output grows. Only if that would leave a set
empty does the recording with the nearest hash go there.
"""

import hashlib
import math
from collections.abc import Hashable, Mapping, Sequence
from typing import NamedTuple

from gwm.common.console import say
from gwm.formats.masks import MaskRow
from gwm.inputs.recordings import recordings_of

VALIDATION_SHARE = 0.2
"""The share of the recordings that is held out; or of the frames, if there is only one video."""


class ExportedImage(NamedTuple):
    """An image or a frame of an export."""

    source: str
    frame_index: int | None
    path: str
    content: bytes | None
    """A value that identical still images share; None for a frame."""

    @staticmethod
    def of(row: MaskRow, path: str, jpeg: bytes) -> "ExportedImage":
        """Describes the image of a row, which is exported under this path."""
        content = hashlib.sha256(jpeg).digest() if row.frame_index is None else None
        return ExportedImage(row.source, row.frame_index, path, content)


def split_images(
    images: Sequence[ExportedImage], video_contents: Mapping[str, Hashable]
) -> dict[str, list[str]]:
    """Returns the sorted paths of `train` and of `val`, without a set that is empty."""
    contents = {image.source: image.content or video_contents.get(image.source) for image in images}
    recordings = recordings_of(contents)
    if len({*recordings.values()}) > 1:
        held_out = _held_out_recordings(sorted({*recordings.values()}, key=_lot))
        validation = {image.path for image in images if recordings[image.source] in held_out}
    else:
        validation = _last_frames(images)
    if images and not validation:
        say("gwm: the export shows a single image, so it has no validation set.")
    splits = {"train": {image.path for image in images} - validation, "val": validation}
    return {name: sorted(paths) for name, paths in splits.items() if paths}


def _lot(recording: str) -> float:
    """Returns a number from 0 to 1 that depends only on a recording's name."""
    digest = hashlib.sha256(recording.encode(errors="surrogateescape")).digest()
    return int.from_bytes(digest[:8]) / 2**64


def _held_out_recordings(by_lot: Sequence[str]) -> set[str]:
    first, *others, _ = by_lot
    return {first, *(recording for recording in others if _lot(recording) < VALIDATION_SHARE)}


def _last_frames(images: Sequence[ExportedImage]) -> set[str]:
    """Returns the paths of the end of a single recording, which is as far from the other frames as any can be."""
    frames = sorted({image.frame_index or 0 for image in images})
    held_out = {*frames[max(1, math.floor(len(frames) * (1 - VALIDATION_SHARE))) :]}
    return {image.path for image in images if image.frame_index in held_out}
