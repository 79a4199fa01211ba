"""Per-camera training: segments of videos are grouped into cohorts, each of which gets one student.

A cohort has clips of one view. Each of its segments gets a record before its masks, and that never changes. The method
is `gwm_model/extras/cameras/teaching.py`.
"""

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.extras.recordings.students.records import read_student
from gwm.extras.recordings.students.stages import Cohort, Segment
from gwm.formats.dataset import unit_id
from gwm.formats.side_files import STUDENTS, StudentRecord
from gwm.io import storage
from gwm.resume.units import InputVideo
from gwm_model.extras.cameras.views import SAME_VIEW, Thumbnail, distance

COHORT_FRAMES, COHORT_SEGMENTS = 24_576, 48
"""About the most that one student is taught for. More cohorts learn side by side, and follow the day's light."""
CAMERAS_COMPARED = 1024


def is_direct(job: Job[SegmentConfig]) -> bool:
    """Whether the output was begun with the direct way."""
    return bool(job.values.get("direct"))


def record_url(job: Job[SegmentConfig], video: InputVideo, segment: int) -> str:
    """That of a segment's record, without the suffix. It does not depend on the model, which is learned later."""
    decode = (f"{key}={value}" for key, value in sorted(job.values.items()) if key.startswith("decode."))
    return storage.join(
        job.output.url, STUDENTS, unit_id(video.source.name, video.keys.hex(), segment, *decode)
    )


def camera_records(job: Job[SegmentConfig], video: InputVideo) -> list[StudentRecord]:
    """Those of all segments of a video; none while one is missing."""
    records: list[StudentRecord] = []
    while record := read_student(record_url(job, video, len(records))):
        records.append(record)
        if record.is_last:
            return records
    return []


def cohorts_of(segments: Sequence[Segment], earlier: Mapping[str, StudentRecord]) -> Iterator[Cohort]:
    """Groups those that have a view; `earlier` has a record for each student that they may start from."""
    students, cameras = defaultdict[str, _Views](_Views), defaultdict[str, _Views](_Views)
    for name, record in sorted(earlier.items()):
        students[record.setup].add(
            name, np.frombuffer(bytes.fromhex(record.view), np.uint8).astype(np.float32)
        )
    groups, starts = defaultdict[str, list[Segment]](list), dict[str, str]()
    for each in sorted(segments, key=lambda each: (each.video.source.name, each.edges[0])):
        if each.view is not None:
            if not (camera := cameras[each.setup].find(each.view)):
                cameras[each.setup].add(camera := each.url, each.view)
                starts[camera] = students[each.setup].find(each.view)
            groups[camera].append(each)
    for camera, group in groups.items():
        sizes = np.array([max(each.num_frames / COHORT_FRAMES, 1 / COHORT_SEGMENTS) for each in group])
        parts = ((sizes.cumsum() - sizes / 2) * math.ceil(sizes.sum()) / sizes.sum()).astype(int)
        for part in np.unique(parts):
            yield Cohort(segments=[group[at] for at in np.flatnonzero(parts == part)], earlier=starts[camera])


class _Views:
    """Named views, of which the latest are searched."""

    def __init__(self) -> None:
        self._named, self._unit = list[tuple[str, Thumbnail]](), list[Thumbnail]()

    def add(self, name: str, view: Thumbnail) -> None:
        self._named.append((name, view))
        self._unit.append((view - view.mean()) / (view.std() + 1))
        del self._named[:-CAMERAS_COMPARED], self._unit[:-CAMERAS_COMPARED]

    def find(self, view: Thumbnail) -> str:
        if not self._named:
            return ""
        name, nearest = self._named[(np.stack(self._unit) * view).sum(1).argmax()]
        return name if distance(view[None], nearest)[0] < SAME_VIEW else ""
