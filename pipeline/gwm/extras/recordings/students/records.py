"""Stores per-camera networks (*students*), and sums up the records of which frames they have segmented."""

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from gwm.formats.dataset import Dataset
from gwm.formats.manifest import ShardEntry
from gwm.formats.side_files import SideFiles, StudentRecord

if TYPE_CHECKING:  # it imports torch, which the stages around the network do without
    from gwm.extras.recordings.algorithms.cameras.student import Student


def serialise_student(student: "Student") -> bytes:
    """Returns a student's weights and backgrounds as safetensors."""
    from safetensors.torch import save

    return bytes(save({name: tensor.cpu().contiguous() for name, tensor in student.state_dict().items()}))


def records_by_video(output: Dataset, entries: Iterable[ShardEntry]) -> dict[str, list[StudentRecord]]:
    """Returns the records of each video that has masks, without damaged ones and those of a file that was replaced."""
    input_keys = {entry.source: entry.keys.hex() for entry in entries if entry.is_video}
    if not input_keys:
        return {}
    records: dict[str, list[StudentRecord]] = {name: [] for name in sorted(input_keys)}
    for record in SideFiles(output).students.values():
        if record and input_keys.get(record.source) == record.keys:
            records[record.source].append(record)
    return records


def segmentation_method(records: Sequence[StudentRecord]) -> Literal["direct", "mixed", "distilled", "full"]:
    """Names what has segmented a video with these records, in the words of the summary's `ways`.

    `direct` is a student that was trained on pseudo-labels, `mixed` such a student with the full model for some frames,
    `distilled` a distilled student, and `full` the full model alone.
    """
    if any(record.student for record in records):
        return "mixed" if any(record.reason for record in records) else "direct"
    return "distilled" if any(record.usable for record in records) else "full"


def pseudo_label_agreement(records: Sequence[StudentRecord]) -> float | None:
    """Returns the mean validation score of a video's students against motion pseudo-labels.

    It is None if anything else has segmented part of the video, or if no validation frame showed an object.
    """
    scores = [score for record in records for score in record.agreements]
    return float(np.mean(scores)) if scores and segmentation_method(records) == "direct" else None


def fast_path_summary(
    videos: Mapping[str, Sequence[StudentRecord]], entries: Iterable[ShardEntry]
) -> dict[str, Any]:
    """Returns the summary's `ways`, by video, and its `fast_path`: the shares of frames of students and full model."""
    if not videos:
        return {}
    ways = {name: segmentation_method(records) for name, records in videos.items()}
    all_records = [record for records in videos.values() for record in records]
    if not all_records:
        return {"ways": ways}
    num_frames = sum(entry.num_rows for entry in entries if entry.is_video)
    num_student_frames = sum(stop - start for record in all_records for start, stop in record.usable)
    share = min(1.0, num_student_frames / num_frames)
    fast_path = {"student": round(share, 3), "full_model": round(1 - share, 3)}
    agreements = [score for record in all_records for score in record.agreements]
    if agreements:
        fast_path["agreement"] = round(float(np.mean(agreements)), 3)
    return {"ways": ways, "fast_path": fast_path}
