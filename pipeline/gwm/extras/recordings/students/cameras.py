"""Groups segments of videos by camera and view, so that each group gets one per-camera network (*student*).

This is for students that are trained on motion pseudo-labels. A *view* is a thumbnail of a camera's scenery, and a
*setup* is a video's size together with its region of interest.
"""

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from gwm.extras.recordings.algorithms.cameras.views import SAME_VIEW_DISTANCE, Thumbnail, view_distance
from gwm.extras.recordings.students.stages import Segment, SegmentGroup
from gwm.formats.side_files import StudentRecord

MAX_GROUP_FRAMES = 24_576
"""One student is trained for at most about this many frames. More groups train in parallel, and follow the daylight."""
MAX_GROUP_SEGMENTS = 48
"""It is also trained for at most about this many segments, however short they are."""
MAX_VIEWS_COMPARED = 1024
"""A segment is compared with only this many views, the latest ones."""


def group_by_view(
    segments: Sequence[Segment], earlier_students: Mapping[str, StudentRecord]
) -> Iterator[SegmentGroup]:
    """Groups the segments that have the same setup and view. Those of a moving camera are left out.

    `earlier_students` has a record for each student's name. A group starts from the student that has its view, if any.
    """
    student_views = defaultdict[str, _ViewIndex](_ViewIndex)  # by setup
    for name, record in sorted(earlier_students.items()):
        view = np.frombuffer(bytes.fromhex(record.view), np.uint8).astype(np.float32)
        student_views[record.setup].add(name, view)

    # A camera is named by the URL of its first segment.
    camera_views = defaultdict[str, _ViewIndex](_ViewIndex)  # by setup
    segments_by_camera = defaultdict[str, list[Segment]](list)
    student_by_camera = {}
    for segment in sorted(segments, key=lambda segment: (segment.video.source.name, segment.edges[0])):
        if segment.view is None:
            continue
        camera = camera_views[segment.setup].find(segment.view)
        if not camera:
            camera = segment.url
            camera_views[segment.setup].add(camera, segment.view)
            student_by_camera[camera] = student_views[segment.setup].find(segment.view)
        segments_by_camera[camera].append(segment)

    for camera, camera_segments in segments_by_camera.items():
        for part in _split_evenly(camera_segments):
            yield SegmentGroup(segments=part, earlier_student=student_by_camera[camera])


def _split_evenly(segments: Sequence[Segment]) -> Iterator[list[Segment]]:
    """Splits a camera's segments into the fewest consecutive parts of similar size that about keep a group's limits."""
    # Each segment's size is the share of one group that it fills.
    sizes = np.array(
        [max(segment.num_frames / MAX_GROUP_FRAMES, 1 / MAX_GROUP_SEGMENTS) for segment in segments]
    )
    midpoints = sizes.cumsum() - sizes / 2
    parts = (midpoints * math.ceil(sizes.sum()) / sizes.sum()).astype(int)
    for part in np.unique(parts):
        yield [segments[index] for index in np.flatnonzero(parts == part).tolist()]


class _ViewIndex:
    """Finds a view among the latest MAX_VIEWS_COMPARED named ones."""

    def __init__(self) -> None:
        self._named_views: list[tuple[str, Thumbnail]] = []
        self._standardised: list[Thumbnail] = []

    def add(self, name: str, view: Thumbnail) -> None:
        """Adds a view, and forgets the oldest one if there are too many."""
        self._named_views.append((name, view))
        self._standardised.append((view - view.mean()) / (view.std() + 1))
        del self._named_views[:-MAX_VIEWS_COMPARED]
        del self._standardised[:-MAX_VIEWS_COMPARED]

    def find(self, view: Thumbnail) -> str:
        """Returns the name of the best correlated view if that is near enough to be the same, and else ""."""
        if not self._named_views:
            return ""
        correlations = (np.stack(self._standardised) * view).sum(1)
        name, nearest = self._named_views[correlations.argmax()]
        return name if view_distance(view[None], nearest)[0] < SAME_VIEW_DISTANCE else ""
