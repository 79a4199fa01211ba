"""Lets the masks job write a cut-out of each still image."""

from gwm.common.console import printable, say
from gwm.common.errors import UnitError
from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.extras.render.cutouts import cutout_file, read_with_mask
from gwm.formats.masks import MaskRow
from gwm.formats.names import CUTOUTS
from gwm.io import storage
from gwm.masks.image_files import FileWriter


class CutoutWriter(FileWriter):
    """Writes the object of each image on a transparent background."""

    def __init__(self, job: Job[SegmentConfig]) -> None:
        super().__init__(job)
        self.folder, self._limits = storage.join(job.output.url, CUTOUTS), job.config.decode

    def encode(self, row: MaskRow, url: str) -> bytes | None:
        """Reads the image again, and returns its cut-out; warns if the image has gone or changed."""
        try:
            return cutout_file(*read_with_mask(row, url, self._limits))
        except UnitError as error:
            say(f"gwm: no cut-out was written for {printable(row.source)}: {printable(str(error))}.")
            return None
