"""Students in an output: small networks that make the masks of fixed cameras, each for some segments of videos.

Their teacher is the labeller (`camera_teacher.py`) or the job's model (`model_teacher.py`).
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, Any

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

FEWEST_FRAMES = 512
"""Distilling takes as long as the full model does for some 150 frames, and may be in vain."""
SEGMENT_FRAMES, SECTION_FRAMES = 12_288, 256
"""A student serves at most the first number of frames, and is checked once for each of the second."""
INPUT_SCALE = 0.7
"""Relative to the model's input. With half of its pixels a student is as close to it, and twice as fast."""


def has_students(job: Job[SegmentConfig]) -> bool:
    """Whether the job's model is distilled for long videos."""
    return bool(job.config.fast_path) and job.model is not None and not job.model.needs_anchors


def segments_of(output: Dataset, video: str, num_frames: int) -> dict[str, list[int]]:
    """Where the sections of each segment begin and end, by its student's URL; `video` is as in `VideoChunk`."""
    every = section_edges(num_frames, SECTION_FRAMES) if num_frames >= FEWEST_FRAMES else []
    return {storage.join(output.url, STUDENTS, unit_id(video, "lesson", edges[0])): edges for edges in every}


def section_edges(num_frames: int, section_frames: int) -> list[list[int]]:
    """For each segment of a video, where its sections begin, and where the last one ends."""
    edges = [*range(0, max(1, num_frames - section_frames // 2), section_frames), num_frames]
    parts = np.linspace(0, len(edges) - 1, math.ceil(num_frames / SEGMENT_FRAMES) + 1).round().astype(int)
    return [edges[first : last + 1] for first, last in pairwise(parts.tolist())]


def read_student(url: str) -> StudentRecord | None:
    """The record of a segment; None until it has been distilled."""
    return StudentRecord.read(f"{url}.json") if storage.exists(f"{url}.json") else None


def student_inputs(inputs: InputSize, size_px: tuple[int, int]) -> InputSize:
    """The size at which a student sees a video; never larger than that."""
    scale = min(INPUT_SCALE, math.sqrt(math.prod(size_px) / math.prod(inputs.size)))
    return InputSize(scaled_size(inputs.size, scale, 16), 16)


def student_file(student: "Student") -> bytes:
    """A student as safetensors."""
    from safetensors.torch import save

    return bytes(save({name: each.cpu().contiguous() for name, each in student.state_dict().items()}))


def load_student(url: str, device: str) -> "Student":
    """The student of a segment; GwmError if its file is damaged."""
    from safetensors import SafetensorError
    from safetensors.torch import load

    from gwm_model.extras.cameras.student import Student

    try:
        return Student.of(load(storage.read_bytes(f"{url}.safetensors"))).to(device)
    except (SafetensorError, KeyError) as error:
        raise GwmError(
            f"{url}.safetensors is damaged: run gwm verify --repair, and then the command again."
        ) from error


def records_by_video(output: Dataset, entries: Iterable[ShardEntry]) -> dict[str, list[StudentRecord]]:
    """The records of each video that has masks."""
    keys = {entry.source: entry.keys.hex() for entry in entries if entry.is_video}
    records: dict[str, list[StudentRecord]] = {name: [] for name in sorted(keys)}
    for each in SideFiles(output).students.values() if keys else ():
        if each and keys.get(each.source) == each.keys:
            records[each.source].append(each)
    return records


def way_of(records: Sequence[StudentRecord]) -> str:
    """How a video got its masks: `direct`, `distilled`, `full`, or `mixed` of the first and the last."""
    if any(each.student for each in records):
        return "mixed" if any(each.reason for each in records) else "direct"
    return "distilled" if any(each.usable for each in records) else "full"


def known_agreement(records: Sequence[StudentRecord]) -> float | None:
    """The agreement of a video's students, if the direct way has found something to check in it."""
    scores = [score for each in records for score in each.agreements]
    return float(np.mean(scores)) if scores and way_of(records) == "direct" else None


def fast_path_summary(
    videos: Mapping[str, Sequence[StudentRecord]], entries: Iterable[ShardEntry]
) -> dict[str, Any]:
    """The summary's `ways`, and its `fast_path`: which fractions of all frames students and the full model did."""
    ways = {"ways": {name: way_of(own) for name, own in videos.items()}} if videos else {}
    if not (records := [each for own in videos.values() for each in own]):
        return ways
    num_frames = sum(entry.num_rows for entry in entries if entry.is_video)
    share = min(1.0, sum(stop - start for each in records for start, stop in each.usable) / num_frames)
    agreements = [score for each in records for score in each.agreements]
    checked = {"agreement": round(float(np.mean(agreements)), 3)} if agreements else {}
    return {**ways, "fast_path": {"student": round(share, 3), "full_model": round(1 - share, 3), **checked}}
