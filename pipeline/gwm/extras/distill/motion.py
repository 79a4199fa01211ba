"""The stage that lets each watched video correct the teacher's labels of its frames."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from gwm.common.console import counted, inform
from gwm.engine.run import Run
from gwm.engine.stage import Stage
from gwm.engine.workload import Workload
from gwm.extras.distill.corrections import CorrectedImage, read_corrections, read_obstacle, write_corrections
from gwm.extras.distill.detector.motion.labels import corrected, without_specks
from gwm.extras.distill.motion_report import obstacles_in_words
from gwm.extras.distill.plan import DistillPlan
from gwm.extras.distill.references import References, input_of
from gwm.extras.distill.teacher import LabelledSample
from gwm.formats.masks import MaskRow
from gwm.io import storage

SHORT_CLIP_S = 30
"""An object may rest for all of a shorter video, so none of the teacher's objects becomes background there."""


class WatchedVideo(NamedTuple):
    """A video's reference frames, the teacher's results for its sampled frames, and the file for their corrections."""

    references: References
    rows: Sequence[MaskRow]
    url: str


class CorrectByMotion(Stage[WatchedVideo, str]):
    """The stage that stores the corrected labels of one video. It reads only copies of frames."""

    def __init__(self, sample: LabelledSample) -> None:
        self._sample = sample

    def work(self, unit: WatchedVideo) -> Iterator[str]:
        """Yields the URL of the corrections. Frames of which motion says nothing have none."""
        camera = unit.references.camera(unit.references.read())
        is_short = unit.references.duration_s < SHORT_CLIP_S
        rows = []
        of_frames = []
        for row in unit.rows:
            if motion := camera.motion_in(self._sample.image(row.source)):
                rows.append(row)
                of_frames.append(corrected(self._sample.objects_of(row), motion, is_short_clip=is_short))
        corrections = {
            row.source: CorrectedImage.of(correction, row.size_px)
            for row, correction in zip(rows, without_specks(of_frames), strict=True)
        }
        write_corrections(unit.url, corrections, None if corrections else camera.obstacle or "changing_light")
        yield unit.url


def correct_by_motion(run: Run, plan: DistillPlan, sample: LabelledSample) -> LabelledSample:
    """Returns the sample with the corrections of its videos. Those of an earlier run are kept."""
    rows_by_video = defaultdict[str, list[MaskRow]](list)
    for row in sample.rows():
        rows_by_video[input_of(row.source)].append(row)
    videos = [
        WatchedVideo(references, rows_by_video[name], plan.work_url("corrections", f"{name}.json"))
        for name, references in sample.references.items()
    ]

    def left() -> list[WatchedVideo]:
        return [video for video in videos if not storage.exists(video.url)]

    workload = Workload.of_images(len(sample.titles))
    with run.start(plan.job, workload, unit="videos", total=len(left()), is_last=False) as running:
        for _ in running.executor.run([CorrectByMotion(sample)], left):
            running.progress.advance()
    corrections = {name: image for video in videos for name, image in read_corrections(video.url).items()}
    obstacles = {
        video.references.input_name: obstacle for video in videos if (obstacle := read_obstacle(video.url))
    }
    # If nothing would be left to learn, the objects may be too slow or too faint for motion.
    if not any(image.confident_boxes() for image in corrections.values()):
        obstacles |= dict.fromkeys(map(input_of, corrections), "no_movers")
        corrections = {}
    sample = replace(sample, corrections=corrections, obstacles=obstacles)
    if corrections:
        inform(f"gwm: {_in_words(corrections)}")
    for sentence in obstacles_in_words(Counter(obstacles.values())):
        inform(f"gwm: {sentence}")
    return sample


def _in_words(corrections: Mapping[str, CorrectedImage]) -> str:
    num_added = sum(len(image.added) for image in corrections.values())
    num_removed = sum(len(image.removed) for image in corrections.values())
    return (
        f"in {counted(len(corrections), 'frame')} of static cameras, motion adds {counted(num_added, 'object')} to "
        f"the teacher's, and removes {num_removed:,}."
    )
