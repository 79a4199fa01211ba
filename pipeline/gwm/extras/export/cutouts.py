"""Writes the objects of photographs and videos on a transparent background, or on another one.

| format      | photographs | videos           |
|-------------|-------------|------------------|
| cutouts     | PNG         | MOV, ProRes 4444 |
| web_cutouts | WebP        | WebM, VP9        |
"""

from collections import Counter, defaultdict
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import chain

import joblib

from gwm.common.console import Progress, printable, say
from gwm.common.errors import UnitError
from gwm.config import ExportConfig
from gwm.extras.export.shards import each_shard_with_images, inputs_of, mask_dataset, rows_to_export
from gwm.extras.export.written import ExportFolder, name_for
from gwm.extras.render.cutouts import cutout_file, put_before, read_background, read_with_mask
from gwm.extras.render.video_writer import TRANSPARENT
from gwm.extras.render.write_overlay import VideoRenderer, cut_out_frame
from gwm.formats.masks import MaskRow
from gwm.formats.names import namesakes, video_url
from gwm.inputs.sandbox import sandboxed
from gwm.media.video import probe
from gwm_model.images import Image


def write_cutouts(config: ExportConfig) -> Counter[str]:
    """A file for each photograph and each video. One that is there no more, or was changed, is named and left out."""
    folder = ExportFolder(config.output)
    cutouts = _Cutouts(config, folder)
    counts = each_shard_with_images(config, cutouts.inputs, cutouts.write_photographs)
    if cutouts.videos:
        with Progress("videos", unit="videos", total=len(cutouts.videos)) as progress:
            for source in sorted(cutouts.videos):
                num_failed = cutouts.write_video(source)
                counts = counts + Counter(errors=num_failed) - Counter(images=num_failed)
                progress.advance()
    return folder.finish(counts)


class _Cutouts:
    """The cut-outs of a dataset of masks."""

    def __init__(self, config: ExportConfig, folder: ExportFolder) -> None:
        self._config, self._folder, self._naming = config, folder, mask_dataset(config).naming
        self.inputs = inputs_of(config)
        self._behind = (
            None if config.background is None else read_background(config.background, config.decode)
        )
        self._is_for_web = config.format == "web_cutouts"
        self.videos: dict[str, list[tuple[int, str]]] = defaultdict(list)
        """The shards of each video, with the numbers of their first frames."""

    def write_photographs(self, shard: str) -> Counter[str]:
        """Those of a shard; one with frames is kept for its video."""
        rows, counts = rows_to_export(shard, self._config)
        if rows and rows[0].frame_index is not None:
            self.videos[rows[0].source].append((rows[0].frame_index, shard))
            return counts
        with ThreadPoolExecutor(joblib.cpu_count(only_physical_cores=True)) as threads:
            num_failed = sum(threads.map(self._write_in_order, namesakes(rows, lambda row: row.source)))
        return counts + Counter(errors=num_failed) - Counter(images=num_failed)

    def _write_in_order(self, rows: Iterable[MaskRow]) -> int:
        """Returns how many failed."""
        return sum(map(self._write_photograph, rows))

    def _write_photograph(self, row: MaskRow) -> bool:
        """Returns whether it failed."""
        suffix = ".webp" if self._is_for_web else ".png"
        try:
            original, mask = read_with_mask(row, self.inputs.frame_list([row]).urls[0], self._config.decode)
            encoded = cutout_file(original, mask, suffix, crop=self._config.crop, background=self._behind)
        except UnitError as error:
            say(f"gwm: {printable(row.source)} is left out: {printable(str(error))}.")
            return True
        if self._is_for_web:
            self._folder.write(name_for(row.source, suffix), encoded)
        else:
            self._folder.write_png(row.source, encoded, self._naming)
        return False

    def write_video(self, source: str) -> int:
        """The cut-out of a video; returns how many of its frames are left out."""
        suffix, limits = ".webm" if self._is_for_web else ".mov", self._config.decode
        shards = [shard for _, shard in sorted(self.videos[source])]
        masks = (rows_to_export(shard, self._config)[0] for shard in shards)
        first = next(masks)
        video = self.inputs.video(first[0])
        try:
            index = sandboxed(limits, probe, video)
            with self._folder.open(video_url(video, "", self._naming, suffix).removeprefix("/")) as file:
                renderer = VideoRenderer(file.name, video, index, limits, TRANSPARENT[suffix])
                for _ in renderer.write(chain([first], masks), self._draw):
                    pass
            for loss in renderer.losses:
                say(f"gwm: {printable(source)}: {loss}.")
        except UnitError as error:
            say(f"gwm: {printable(source)} is left out: {printable(str(error))}.")
            return sum(len(rows_to_export(shard, self._config)[0]) for shard in shards)
        return 0

    def _draw(self, image: Image, mask: MaskRow) -> Image:
        found = cut_out_frame(image, mask)
        return found if self._behind is None else put_before(found, self._behind)
