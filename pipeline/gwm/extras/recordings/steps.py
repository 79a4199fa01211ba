"""What `gwm segment` does for videos around the masks job: per-camera networks, tracks, overlays and checks."""

from collections.abc import Sequence
from typing import Any

from gwm.config import SegmentConfig
from gwm.engine.job_run import JobRun
from gwm.engine.run import Run
from gwm.extras.recordings.check import check_videos
from gwm.extras.recordings.students.job import StudentTraining
from gwm.extras.recordings.students.records import fast_path_summary, records_by_video
from gwm.extras.recordings.tracks.job import track_videos
from gwm.extras.render.overlays import write_overlays
from gwm.masks.image_files import FileWriter
from gwm.masks.job import write_masks
from gwm.resume.to_do import JobInputs
from gwm.resume.units import InputVideo
from gwm.resume.videos import videos_of


class VideoSteps:
    """The steps for the videos among a command's inputs. Without videos, none of them computes anything."""

    def __init__(self, run: Run, config: SegmentConfig, inputs: JobInputs) -> None:
        """`config` is as the user gave it."""
        self.students = StudentTraining(run, config, inputs)
        self._config = config
        self._inputs = inputs

    def finish(
        self, running: JobRun, deferred: Sequence[InputVideo], writers: Sequence[FileWriter]
    ) -> dict[str, Any]:
        """Segments the videos that waited for a per-camera network, and tracks objects; returns part of the summary."""
        if deferred:
            write_masks(running, self._inputs, writers, self.students.train(running, deferred))
        return track_videos(running, videos_of(self._inputs, running.job.output))

    def render(self, running: JobRun) -> dict[str, Any]:
        """Writes the missing overlay videos and cut-outs; returns their part of the summary."""
        config = running.job.config
        written: dict[str, Any] = {"overlays": {}}
        if config.write_files:  # hours of video are drawn only if the user has set this option
            written["overlays"] = write_overlays(
                running, self._inputs, is_asked=self._config.write_files is True
            )
        if config.cutouts:
            written["cutouts"] = write_overlays(running, self._inputs, is_asked=True, cut_out=True)
        return written

    def check(self, running: JobRun) -> dict[str, Any]:
        """Checks the masks of new videos against their motion; returns what the summary says of per-camera networks."""
        records = records_by_video(running.job.output, running.entries)
        check_videos(running, self._inputs, records)
        return fast_path_summary(records, running.entries)
