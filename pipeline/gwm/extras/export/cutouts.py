"""Writes cut-outs: the objects of still images and videos on a transparent background, or on another one.

| format      | still images | videos           |
|-------------|--------------|------------------|
| cutouts     | PNG          | MOV, ProRes 4444 |
| web_cutouts | WebP         | WebM, VP9        |
"""

from collections import Counter, defaultdict
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import chain

import joblib

from gwm.common.console import Progress, printable, say
from gwm.common.errors import UnitError
from gwm.config import ExportConfig
from gwm.extras.export.shards import each_shard_with_images, mask_dataset, original_inputs, rows_to_export
from gwm.extras.export.written import ExportFolder, name_for
from gwm.extras.render.cutouts import cutout_file, put_before, read_background, read_with_mask
from gwm.extras.render.video_writer import TRANSPARENT
from gwm.extras.render.write_overlay import VideoRenderer, cut_out_frame
from gwm.formats.masks import MaskRow
from gwm.formats.names import namesakes, video_url
from gwm.formats.plain_names import plain_names
from gwm.inputs.sandbox import sandboxed
from gwm.media.video import probe
from gwm_model.images import Image


def write_cutouts(config: ExportConfig) -> Counter[str]:
    """Writes a cut-out of each still image and then of each video, and returns the counts for the summary.

    An input that is gone or has changed is reported and left out.
    """
    folder = ExportFolder(config.output)
    exporter = _CutoutExporter(config, folder)
    counts = each_shard_with_images(config, exporter.inputs, exporter.process_shard)
    if exporter.shards_by_video:
        with Progress("videos", unit="videos", total=len(exporter.shards_by_video)) as progress:
            for source in sorted(exporter.shards_by_video):
                num_failed = exporter.write_video(source)
                counts = _with_failures(counts, num_failed)
                progress.advance()
    return folder.finish(counts)


def _with_failures(counts: Counter[str], num_failed: int) -> Counter[str]:
    """Returns the counts with this many of their exported `images` counted as `errors` instead."""
    return counts + Counter(errors=num_failed) - Counter(images=num_failed)


class _CutoutExporter:
    """Writes the cut-outs of one dataset of masks into an export's folder."""

    def __init__(self, config: ExportConfig, folder: ExportFolder) -> None:
        self._config = config
        self._folder = folder
        masks = mask_dataset(config)
        self._naming = masks.naming
        self._path_of = plain_names(masks).path_of
        self._is_for_web = config.format == "web_cutouts"
        self.inputs = original_inputs(config)
        self._background = (
            None if config.background is None else read_background(config.background, config.decode)
        )
        self.shards_by_video: dict[str, list[tuple[int, str]]] = defaultdict(list)
        """The first frame's index and the URL of each shard of a video, as far as `process_shard` has seen them."""

    def process_shard(self, shard: str) -> Counter[str]:
        """Writes the cut-outs of a shard of still images, or keeps a shard of frames for later; returns its counts."""
        rows, counts = rows_to_export(shard, self._config)
        if rows and rows[0].frame_index is not None:
            self.shards_by_video[rows[0].source].append((rows[0].frame_index, shard))
            return counts
        # Images such as a.jpg and a.png compete for one file name. One thread takes them all, so the first always wins.
        same_stem_groups = namesakes(rows, lambda row: row.source)
        with ThreadPoolExecutor(joblib.cpu_count(only_physical_cores=True)) as threads:
            num_failed = sum(threads.map(self._write_stills, same_stem_groups))
        return _with_failures(counts, num_failed)

    def _write_stills(self, rows: Iterable[MaskRow]) -> int:
        """Writes the cut-outs of still images one after another, and returns how many of them failed."""
        were_written = [self._write_still(row) for row in rows]
        return were_written.count(False)

    def _write_still(self, row: MaskRow) -> bool:
        """Writes the cut-out of a still image and returns True, or reports why it cannot and returns False."""
        suffix = ".webp" if self._is_for_web else ".png"
        try:
            image_url = self.inputs.frame_list([row]).urls[0]
            original, mask = read_with_mask(row, image_url, self._config.decode)
            encoded = cutout_file(original, mask, suffix, crop=self._config.crop, background=self._background)
        except UnitError as error:
            say(f"gwm: {printable(row.source)} is left out: {printable(str(error))}.")
            return False
        if self._is_for_web:
            self._folder.write(name_for(self._path_of(row.source), suffix), encoded)
        else:
            self._folder.write_png(row.source, encoded, self._naming, self._path_of(row.source))
        return True

    def write_video(self, source: str) -> int:
        """Writes the cut-out of a video, and returns the number of failed frames: 0, or all if it cannot be read."""
        suffix = ".webm" if self._is_for_web else ".mov"
        limits = self._config.decode
        shards = [shard for _, shard in sorted(self.shards_by_video[source])]
        rows_by_shard = (rows_to_export(shard, self._config)[0] for shard in shards)
        first_rows = next(rows_by_shard)
        video = self.inputs.video(first_rows[0])
        try:
            video_index = sandboxed(limits, probe, video)
            name = video_url(video, "", self._naming, suffix, path=self._path_of(source)).removeprefix("/")
            with self._folder.open(name) as file:
                renderer = VideoRenderer(file.name, video, video_index, limits, TRANSPARENT[suffix])
                for _ in renderer.write(chain([first_rows], rows_by_shard), self._cut_out):
                    pass
            for loss in renderer.losses:
                say(f"gwm: {printable(source)}: {loss}.")
        except UnitError as error:
            say(f"gwm: {printable(source)} is left out: {printable(str(error))}.")
            return sum(len(rows_to_export(shard, self._config)[0]) for shard in shards)
        return 0

    def _cut_out(self, frame: Image, row: MaskRow) -> Image:
        """Returns a frame's object on the chosen background, or on a transparent one."""
        cutout = cut_out_frame(frame, row)
        return cutout if self._background is None else put_before(cutout, self._background)
