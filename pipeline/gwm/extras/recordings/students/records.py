"""Stores and reads an output's per-camera networks (*students*), and the records of which frames they segment.

A video is cut into *segments*, each of which has one JSON record and at most one student. A segment is cut into
*sections*, in each of which the student is validated. A student is trained on motion pseudo-labels
(`camera_teacher.py`), or distilled from the job's model (`model_teacher.py`).
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from gwm.common.errors import GwmError
from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.formats.dataset import Dataset, unit_id
from gwm.formats.manifest import ShardEntry
from gwm.formats.side_files import STUDENTS, SideFiles, StudentRecord
from gwm.io import storage
from gwm_model.images import InputSize, scaled_size

if TYPE_CHECKING:  # it imports torch, which the stages around the network do without
    from gwm_model.extras.cameras.student import Student

MAX_SEGMENT_FRAMES = 12_288
"""A segment has at most about this many frames."""
MIN_DISTILLED_FRAMES = 512
"""A shorter video is not distilled: that takes as long as the full model needs for some 150 frames, and may fail."""
DISTILLED_SECTION_FRAMES = 256
"""A distilled student is validated once for this many frames."""
DISTILLED_INPUT_SCALE = 0.7
"""A distilled student's input size relative to the model's. With half the pixels it agrees as well, twice as fast."""


def distils_model(job: Job[SegmentConfig]) -> bool:
    """Tells whether the job's model is distilled into students for long videos."""
    return bool(job.config.fast_path) and job.model is not None and not job.model.needs_anchors


def distilled_segments(output: Dataset, video: str, num_frames: int) -> dict[str, list[int]]:
    """Returns the section edges of each segment that is distilled, by the URL of its record without the suffix.

    `video` identifies the video and the job's options, as in `VideoChunk`. A short video has no segments.
    """
    if num_frames < MIN_DISTILLED_FRAMES:
        return {}
    return {
        storage.join(output.url, STUDENTS, unit_id(video, "lesson", edges[0])): edges
        for edges in section_edges(num_frames, DISTILLED_SECTION_FRAMES)
    }


def section_edges(num_frames: int, section_frames: int) -> list[list[int]]:
    """Cuts a video into segments. For each, returns the first frame of every section, and then the last one's end.

    A rest of up to half a section joins the section before it.
    """
    edges = [*range(0, max(1, num_frames - section_frames // 2), section_frames), num_frames]
    num_segments = math.ceil(num_frames / MAX_SEGMENT_FRAMES)
    cuts = np.linspace(0, len(edges) - 1, num_segments + 1).round().astype(int)
    return [edges[first : last + 1] for first, last in pairwise(cuts.tolist())]


def read_segment_record(url: str) -> StudentRecord | None:
    """Reads the record at a URL that lacks its suffix. Returns None if the segment has none yet."""
    return StudentRecord.read(f"{url}.json") if storage.exists(f"{url}.json") else None


def distilled_input_size(model_inputs: InputSize, video_px: tuple[int, int]) -> InputSize:
    """Returns a distilled student's input size: smaller than the model's, and with no more pixels than the video."""
    scale = min(DISTILLED_INPUT_SCALE, math.sqrt(math.prod(video_px) / math.prod(model_inputs.size)))
    return InputSize(scaled_size(model_inputs.size, scale, 16), 16)


def serialise_student(student: "Student") -> bytes:
    """Returns a student's weights and backgrounds as safetensors."""
    from safetensors.torch import save

    return bytes(save({name: tensor.cpu().contiguous() for name, tensor in student.state_dict().items()}))


def load_student(url: str, device: str) -> "Student":
    """Loads the student at a URL that lacks its suffix; GwmError if the file is damaged."""
    from safetensors import SafetensorError
    from safetensors.torch import load

    from gwm_model.extras.cameras.student import Student

    try:
        return Student.from_state_dict(load(storage.read_bytes(f"{url}.safetensors"))).to(device)
    except (SafetensorError, KeyError) as error:
        raise GwmError(
            f"{url}.safetensors is damaged: run gwm verify --repair, and then the command again."
        ) from error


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
