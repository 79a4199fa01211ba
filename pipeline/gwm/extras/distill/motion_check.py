"""Scores a detector against the motion of reference frames that it has not learned from, and warns if it fails."""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np

from gwm.extras.distill.detector.motion.check import MotionCounts, compare_with_motion
from gwm.extras.distill.detector.motion.labels import speck_size
from gwm.extras.distill.detector.predictor import CompactPredictor
from gwm.extras.distill.references import References, input_of
from gwm.extras.distill.teacher import LabelledSample
from gwm_model.images import anchor_positions

MAX_VIDEOS = 4
NUM_FRAMES = 24
"""So many frames of so many videos are scored."""
MIN_COUNT = 8
"""A share of fewer things is no evidence."""
MIN_FOUND_SHARE = 0.5
MAX_STILL_SHARE = 0.5
ADVICE = (
    "Look at the report. If its objects are not those that you mean, draw boxes on three images, and distill anew with "
    "examples=."
)


class MotionCheck(NamedTuple):
    """The summary's `motion_check`: how a detector's objects fit what moves in some held-out frames."""

    frames: int
    movers: int
    found_share: float | None
    """The share of the movers that the detector finds; None without any."""
    objects: int
    still_share: float | None
    """The share of its objects that do not move; None without any."""

    @staticmethod
    def of(summary: Mapping[str, Any]) -> "MotionCheck | None":
        """Returns the check in a distillation's record or summary, if it has one."""
        return MotionCheck(**values) if (values := summary.get("motion_check")) else None


def check_by_motion(finder: CompactPredictor, sample: LabelledSample) -> MotionCheck | None:
    """Checks a calibrated detector. Returns None if no frame can be scored."""
    watched = sample.static_videos() or [*sample.references.values()]
    videos = [watched[position] for position in anchor_positions(len(watched), MAX_VIDEOS)]
    of_frames: list[MotionCounts] = []
    for video in videos:
        of_frames += _counts(finder, video, NUM_FRAMES // len(videos), _speck_size(sample, video))
    if not of_frames:
        return None
    total = MotionCounts(*map(sum, zip(*of_frames, strict=True)))
    return MotionCheck(
        frames=len(of_frames),
        movers=total.movers,
        found_share=round(total.found_movers / total.movers, 4) if total.movers else None,
        objects=total.objects,
        still_share=round(total.still_objects / total.objects, 4) if total.objects else None,
    )


def _speck_size(sample: LabelledSample, video: References) -> float:
    """Returns the size below which a mover is far smaller than the labels of its video."""
    frames = (image for name, image in sample.corrections.items() if input_of(name) == video.input_name)
    return speck_size(np.array([box for image in frames for box in image.confident_boxes()], float))


def _counts(
    finder: CompactPredictor, video: References, num_frames: int, min_size: float
) -> Iterator[MotionCounts]:
    frames = video.read()
    camera = video.camera(frames)
    held_out = [
        frame.picture for frame, is_sampled in zip(frames, video.is_sampled, strict=True) if not is_sampled
    ]
    for picture in (held_out[position] for position in anchor_positions(len(held_out), num_frames)):
        if motion := camera.motion_in(picture):
            yield compare_with_motion(finder.objects_in(picture), motion, min_size)


def motion_warning(check: MotionCheck | None) -> str:
    """Returns a warning if the detector misses most of what moves, or if most of its objects do not move."""
    if check is None:
        return ""
    faults = []
    found_share, still_share = check.found_share or 0.0, check.still_share or 0.0
    if check.movers >= MIN_COUNT and found_share < MIN_FOUND_SHARE:
        faults.append(f"the detector finds only {100 * found_share:.0f} % of the things that move")
    if check.objects >= MIN_COUNT and still_share > MAX_STILL_SHARE:
        faults.append(f"{100 * still_share:.0f} % of the detector's objects do not move")
    return f"In frames that it has not learned from, {', and '.join(faults)}. {ADVICE}" if faults else ""
