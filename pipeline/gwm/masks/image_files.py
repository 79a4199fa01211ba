"""Writes the files that users open for each still image, such as its mask as a PNG."""

from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property

from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.engine.stage import Stage
from gwm.formats.manifest import name_hash
from gwm.formats.masks import MaskRow, mask_rows
from gwm.formats.names import file_url, namesakes, write_png
from gwm.formats.originals import Inputs
from gwm.formats.plain_names import PlainNames, plain_names
from gwm.formats.rle import decode_mask
from gwm.io import storage
from gwm.media.pictures import encode_mask_png
from gwm.resume.lost_files import LostFiles


class FileWriter:
    """Writes one PNG for each image into `folder`. This base class writes the mask."""

    def __init__(self, job: Job[SegmentConfig]) -> None:
        self.output = job.output
        self.folder = job.output.url

    @cached_property
    def _names(self) -> PlainNames:
        return plain_names(self.output)

    def encode(self, row: MaskRow, url: str) -> bytes | None:  # noqa: ARG002
        """Returns the PNG of the image at `url`, whose mask is in `row`; None if it gets none."""
        return encode_mask_png(decode_mask(row.mask_rle or b"", row.height_px or 0, row.width_px or 0))

    def write(self, images: Sequence[tuple[MaskRow, str]], num_threads: int) -> None:
        """Writes the files of these images. One listing shows which names are free, so a new file takes one request."""
        naming = self.output.naming
        paths = {row.source: self._names.path_of(row.source) for row, _ in images}
        urls = {source: file_url(path, self.folder, ".png", naming) for source, path in paths.items()}
        taken = storage.existing_by_listing(urls.values())

        def write_in_order(group: Iterable[tuple[MaskRow, str]]) -> None:
            for row, image_url in group:
                if png := self.encode(row, image_url):
                    is_free = urls[row.source] not in taken
                    taken.add(urls[row.source])
                    write_png(
                        row.source,
                        png,
                        self.output.url,
                        naming,
                        folder=self.folder,
                        named_after=paths[row.source],
                        is_free=is_free,
                    )

        # Images whose files could get the same name go to one thread.
        groups = namesakes(images, lambda row_and_url: row_and_url[0].source)
        with ThreadPoolExecutor(num_threads) as threads:
            list(threads.map(write_in_order, groups))


def write_image_files(
    writers: Sequence[FileWriter], images: Iterable[tuple[MaskRow, str]], num_threads: int
) -> None:
    """Gives every writer the row and the URL of each still image that has a mask."""
    stills = [(row, url) for row, url in images if row.frame_index is None and row.mask_rle is not None]
    for writer in writers:
        writer.write(stills, num_threads)


class WriteLostFiles(Stage[LostFiles, str]):
    """The stage that restores missing per-image files, such as PNG masks, from masks already stored in Parquet."""

    def __init__(self, job: Job[SegmentConfig], writers: Sequence[FileWriter]) -> None:
        self._job = job
        self._writers = writers

    @cached_property
    def _inputs(self) -> Inputs:
        """The images and videos given to the job, cached because a list of inputs has to be read in full."""
        return Inputs(self._job.config.images, self._job.config.decode, self._job.output.root)

    def work(self, unit: LostFiles) -> Iterator[str]:
        """Writes the missing per-image files for one Parquet file of masks, and yields the names of their images."""
        rows = mask_rows(self._job.output.read_shard(unit.unit))
        lost = [row for row in rows if name_hash(row.source) in unit.names and not row.error]
        urls = [self._inputs.frame_list([row]).urls[0] for row in lost]
        write_image_files(self._writers, zip(lost, urls, strict=True), self.num_threads)
        yield from (row.source for row in lost)
