"""Deletes outdated results from an output: their rows in the shards, and the files that were made from them."""

from gwm.formats.dataset import Dataset
from gwm.formats.input_index import Manifest
from gwm.formats.manifest import ShardEntry, name_hash
from gwm.formats.names import delete_image_files
from gwm.formats.side_files import SideFiles


class Removals:
    """Collects the results to delete, so that a shard is rewritten once for all its outdated images."""

    def __init__(self, output: Dataset, manifest: Manifest) -> None:
        self._output = output
        self._manifest = manifest
        self._side_files = SideFiles(output)
        self._whole_units: list[ShardEntry] = []
        """The scheduled units of videos and archives."""
        self._image_rows: dict[str, set[int]] = {}
        """The name hashes of the images whose rows are scheduled, by unit."""
        self._image_files: list[str] = []
        """The names of the images whose PNG files are scheduled."""

    def schedule_result(self, name: str, entry: ShardEntry) -> None:
        """Schedules the deletion of an image's row, or of a whole unit of a video or archive with its files."""
        if entry.video_units:
            self._whole_units.append(entry)
        else:
            self._image_rows.setdefault(entry.unit, set()).add(name_hash(name))

    def schedule_image_files(self, name: str) -> None:
        """Schedules the deletion of the PNG mask and the cut-out of an image whose row is scheduled too."""
        self._image_files.append(name)

    @property
    def has_any(self) -> bool:
        """Whether anything is scheduled."""
        return bool(self._whole_units or self._image_rows)

    def delete_scheduled(self) -> None:
        """Deletes the scheduled results. Files go before rows, so that a rerun finds what a kill has left."""
        self._delete_files()
        self._delete_rows()

    def clear_schedule(self) -> None:
        """Forgets what was scheduled, and deletes nothing."""
        self._whole_units = []
        self._image_rows = {}
        self._image_files = []

    def _delete_files(self) -> None:
        """Deletes the files of the scheduled videos, loose images, and images in archives."""
        video_clips = [entry for entry in self._whole_units if entry.is_video]
        archive_chunks = [entry for entry in self._whole_units if not entry.is_video]
        if video_clips:
            self._side_files.remove(video_clips)
        delete_image_files(self._image_files, self._output)
        for entry in archive_chunks:
            delete_image_files(self._output.photographs_in(entry), self._output)

    def _delete_rows(self) -> None:
        """Deletes the scheduled units, and rewrites the shards of images without the scheduled rows."""
        rows_by_unit: dict[str, set[int] | None] = dict(self._image_rows)
        for entry in self._whole_units:
            rows_by_unit[entry.unit] = None  # stands for all its rows
        self._output.remove(rows_by_unit, self._manifest)
