"""The released stages that write masks and files, which took the files to write from the job's config."""

from collections.abc import Iterable

from gwm.commands.segment import file_writers
from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.formats.masks import MaskRow
from gwm.masks import image_files, write_mask_shard
from gwm.released import read_cutout as read_cutout


class WriteMaskShard(write_mask_shard.WriteMaskShard):
    """Writes shards, PNGs and cut-outs."""

    def __init__(self, job: Job[SegmentConfig]) -> None:
        super().__init__(job, file_writers(job))


class WriteLostFiles(image_files.WriteLostFiles):
    """Writes missing PNGs and cut-outs."""

    def __init__(self, job: Job[SegmentConfig]) -> None:
        super().__init__(job, file_writers(job))


class PhotographFiles:
    """Writes the PNGs and cut-outs of still images."""

    def __init__(self, job: Job[SegmentConfig]) -> None:
        self._writers = file_writers(job)

    def write(self, masks: Iterable[tuple[MaskRow, str]], num_threads: int) -> None:
        """Writes those of each row and its image's URL."""
        image_files.write_image_files(self._writers, masks, num_threads)
