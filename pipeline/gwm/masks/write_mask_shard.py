"""A chunk's shard of masks, written whole or not at all, and what people open of its photographs."""

from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property

from gwm.common import storage
from gwm.common.console import printable, say
from gwm.common.errors import UnitError
from gwm.config import DecodeLimits, SegmentConfig
from gwm.datasets.ledger import name_hash, shard_metadata, with_errors
from gwm.datasets.lost_files import LostFiles
from gwm.datasets.masks import (
    Inputs,
    MaskRow,
    decode_mask,
    mask_table,
    with_input_columns,
    with_times_and_boxes,
)
from gwm.datasets.names import CUTOUTS, namesakes, write_mask, write_png
from gwm.datasets.units import Outcome
from gwm.inputs.columns import misfit_notes
from gwm.inputs.kinds import Source
from gwm.inputs.web import SKIPPED_FOR_NOAI
from gwm.job import Job
from gwm.masks.chunks import MaskedChunk, VideoChunk
from gwm.masks.write_overlay import part_url, read_masks
from gwm.media.cutouts import cutout_file
from gwm.media.images import Mask, read_original
from gwm.media.sandbox import sandboxed
from gwm.media.video_writer import small_size
from gwm.stage import LastStage, Stage
from gwm_model.originals import Original


class WriteMaskShard(LastStage[MaskedChunk]):
    """Writes the shards of chunks, and the files."""

    def __init__(self, job: Job[SegmentConfig]) -> None:
        super().__init__(job.output)
        self._config, self._files, self._num_threads = job.config, PhotographFiles(job), 1

    def load(self, device: str, num_threads: int) -> None:  # noqa: ARG002
        """Nothing; with a machine of its own, it writes files on all cores."""
        self._num_threads = num_threads

    def work(self, unit: MaskedChunk) -> Iterator[Outcome]:
        """Writes one shard, after the files of its images."""
        chunk, masks, config = unit.chunk, unit.masks, self._config
        video = chunk if isinstance(chunk, VideoChunk) else None
        if video is None:
            self._files.write(zip(masks, chunk.files.urls, strict=True), self._num_threads)
        columns = {
            "objects": config.write_objects,
            "alpha": config.write_alpha,
            "scores": self.output.record.has_object_scores,
        }
        table = mask_table(masks, source=chunk.source, segments=config.write_segments, **columns)
        errors = [mask.error for mask in masks]
        inputs = chunk.inputs or [Source(url="", name=name, kind="image") for name in chunk.names]
        table = with_input_columns(
            table, [*inputs] * (len(masks) if video else 1), chunk.archive, self.output
        )
        chunk.notes = [
            *chunk.notes,
            *misfit_notes([each.columns for each in inputs], self.output.record.kept_types),
        ]
        table = with_times_and_boxes(table, video.pts_s if video else (), self.output)
        keys = chunk.keys if video or chunk.archive else with_errors(chunk.keys, list(map(bool, errors)))
        metadata = {**table.schema.metadata, **shard_metadata(keys, chunk.video_units, chunk.versions)}
        if video and video.clock and self.output.record.has_times:
            metadata |= video.clock.as_metadata()
        if video and unit.overlay:
            size_px = small_size(video.height_px, video.width_px)
            storage.write_bytes(part_url(self.output, chunk.source, chunk.unit, masks, size_px), unit.overlay)
        entry = self.output.write_shard(chunk.unit, table.replace_schema_metadata(metadata))
        num_noai = sum(error.endswith(SKIPPED_FOR_NOAI) for error in filter(None, errors))
        yield Outcome.of(chunk, "done", entry, reason=next(filter(None, errors), ""), num_noai=num_noai)


class PhotographFiles:
    """Writes the masks of photographs as PNGs, and their objects cut out."""

    def __init__(self, job: Job[SegmentConfig]) -> None:
        self._config, self._output = job.config, job.output

    def write(self, masks: Iterable[tuple[MaskRow, str]], num_threads: int) -> None:
        """Those of photographs at these URLs; frames are in overlays instead."""
        if self._config.write_files or self._config.cutouts:
            with ThreadPoolExecutor(num_threads) as threads:
                for _ in threads.map(self._write_in_order, namesakes(masks, lambda each: each[0].source)):
                    pass

    def _write_in_order(self, photographs: Iterable[tuple[MaskRow, str]]) -> None:
        for photograph in photographs:
            self._write(photograph)

    def _write(self, photograph: tuple[MaskRow, str]) -> None:
        mask, url = photograph
        if mask.frame_index is not None or mask.mask_rle is None:
            return
        naming = self._output.naming
        if self._config.write_files:
            pixels = decode_mask(mask.mask_rle, mask.height_px or 0, mask.width_px or 0)
            write_mask(mask.source, pixels, self._output.url, naming)
        if self._config.cutouts:
            try:
                png = cutout_file(*read_with_mask(mask, url, self._config.decode))
            except UnitError as error:  # the photograph has gone or changed since it got its mask
                say(f"gwm: no cut-out was written for {printable(mask.source)}: {printable(str(error))}.")
            else:
                write_png(mask.source, png, storage.join(self._output.url, CUTOUTS), naming)


class WriteLostFiles(Stage[LostFiles, str]):
    """Writes files of photographs that are not there, from their shard."""

    def __init__(self, job: Job[SegmentConfig]) -> None:
        self._job, self._num_threads = job, 1

    def load(self, device: str, num_threads: int) -> None:  # noqa: ARG002
        """Nothing; with a machine of its own, it works on all cores."""
        self._num_threads = num_threads

    @cached_property
    def _inputs(self) -> Inputs:
        """Once for all units: a list of photographs is read whole."""
        return Inputs(self._job.config.images, self._job.config.decode, self._job.output.root)

    def work(self, unit: LostFiles) -> Iterator[str]:
        """The photographs whose files were written."""
        for masks in read_masks(self._job.output.shard_url(unit.unit)):
            lost = [mask for mask in masks if name_hash(mask.source) in unit.names and not mask.error]
            urls = [self._inputs.frame_list([mask]).urls[0] for mask in lost]
            PhotographFiles(self._job).write(zip(lost, urls, strict=True), self._num_threads)
            yield from (mask.source for mask in lost)


def read_with_mask(mask: MaskRow, url: str, limits: DecodeLimits) -> tuple[Original, Mask]:
    """A photograph and its mask; UnitError where the two do not fit."""
    original = sandboxed(limits, read_original, url)
    height_px, width_px = original.pixels.shape[:2]
    if (height_px, width_px) != (mask.height_px, mask.width_px):
        raise UnitError("it is no longer the size of its mask")
    return original, decode_mask(mask.mask_rle or b"", height_px, width_px)
