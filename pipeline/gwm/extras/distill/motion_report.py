"""Records and pictures what motion has changed in the teacher's labels, for the summary and report.html."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from gwm.common.console import counted
from gwm.config import DistillConfig
from gwm.extras.distill.corrections import Obstacle
from gwm.extras.distill.differences import picture_with_boxes
from gwm.extras.distill.motion_check import MotionCheck
from gwm.extras.distill.references import input_of
from gwm.extras.distill.teacher import LabelledSample
from gwm.formats import ownership
from gwm.io import storage
from gwm.report.page import Block, Sample

ADDED_COLOUR = (0, 255, 0)
REMOVED_COLOUR = (255, 0, 0)
OBSTACLES: Mapping[Obstacle, str] = {
    "moving_camera": "the camera moves, or most of the watched view changes",
    "changing_light": "too few frames have the same light. Files that each have one light avoid that",
    "few_frames": "there are too few frames for a background",
    "no_movers": "the camera is static, but nothing stands out from the background. If the objects are slow or faint, "
    "give examples=",
}


class MotionChanges(NamedTuple):
    """The summary's `motion`: what motion has changed in the teacher's labels."""

    videos: int
    static_videos: int
    uncorrected_videos: Mapping[Obstacle, int]
    corrected_frames: int
    added_objects: int
    removed_objects: int
    relabelled_stills: int
    most_changed: Sequence[str]
    """The titles of the frames that have a picture."""

    @staticmethod
    def of(summary: Mapping[str, Any]) -> "MotionChanges | None":
        """Returns the changes in a distillation's record or summary, if any video was watched."""
        return MotionChanges(**values) if (values := summary.get("motion")) else None


def obstacles_in_words(num_videos: Mapping[Obstacle, int]) -> list[str]:
    """Returns a sentence for each cause that has kept motion from correcting some videos."""
    return [
        f"In {counted(count, 'video')}, the teacher's labels stay as they are, because {OBSTACLES[obstacle]}."
        for obstacle, count in num_videos.items()
    ]


def record_motion(sample: LabelledSample, config: DistillConfig) -> MotionChanges:
    """Writes pictures of the frames that motion has changed most, and counts all changes."""
    frames = {
        name: image for name, image in sample.corrections.items() if input_of(name) in sample.references
    }
    changes = {name: len(image.added) + len(image.removed) for name, image in frames.items()}
    most_changed = sorted(filter(changes.get, sorted(changes)), key=changes.__getitem__, reverse=True)
    pictured = most_changed[: config.report.num_samples]
    for number, name in enumerate(pictured):
        _, added, removed = frames[name]
        colours = [ADDED_COLOUR] * len(added) + [REMOVED_COLOUR] * len(removed)
        picture = picture_with_boxes(sample.image(name), [*added, *removed], colours)
        ownership.write_by_product(config.output, _picture_path(number), picture)
    return MotionChanges(
        videos=len(sample.references),
        static_videos=len(sample.static_videos()),
        uncorrected_videos=dict(Counter(sample.obstacles.values())),
        corrected_frames=len(frames),
        added_objects=sum(len(image.added) for image in frames.values()),
        removed_objects=sum(len(image.removed) for image in frames.values()),
        relabelled_stills=len(sample.corrections) - len(frames),
        most_changed=[sample.titles[name] for name in pictured],
    )


def motion_block(output: str, motion: MotionChanges, check: MotionCheck | None) -> Block:
    """Returns the report's section on motion."""
    sentences = obstacles_in_words(motion.uncorrected_videos)
    if motion.corrected_frames:
        sentences.insert(
            0,
            f"In {counted(motion.corrected_frames, 'frame')} of {counted(motion.static_videos, 'static video')}, "
            f"motion has added {counted(motion.added_objects, 'object')} to the teacher's (green), and removed "
            f"{motion.removed_objects:,} that rest or never move (red).",
        )
    text = " ".join(sentences) or "Motion has corrected no frame."
    samples = [
        Sample(name=title, pictures={"added and removed": picture})
        for number, title in enumerate(motion.most_changed)
        if (picture := storage.read_if_present(storage.join(output, _picture_path(number))))
    ]
    if check is None:
        return Block(title="Motion", text=text, samples=samples)
    header = [f"in {counted(check.frames, 'held-out frame')}", "per cent", "of"]
    rows = [
        ["moving things that the detector finds", _per_cent(check.found_share), f"{check.movers:,}"],
        ["its objects that do not move", _per_cent(check.still_share), f"{check.objects:,}"],
    ]
    return Block(title="Motion", text=text, header=header, rows=rows, samples=samples)


def _per_cent(share: float | None) -> str:
    return "" if share is None else f"{100 * share:.0f}"


def _picture_path(number: int) -> str:
    return f"pictures/{number}-motion.jpg"
