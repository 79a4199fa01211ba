"""The last stage of segmentation: it atomically writes the masks of a chunk of images as one Parquet file (shard)."""

from collections.abc import Iterator, Sequence

import pyarrow as pa

from gwm.common.console import printable
from gwm.common.errors import UnitError
from gwm.common.placement import WAITS_FOR_STORAGE
from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.engine.stage import LastStage
from gwm.formats import ownership
from gwm.formats.manifest import shard_metadata, with_errors
from gwm.formats.masks import MaskRow, mask_table, with_input_columns, with_times_and_boxes
from gwm.inputs.columns import misfit
from gwm.inputs.kinds import Source
from gwm.inputs.web import SKIPPED_FOR_NOAI
from gwm.masks.chunks import Chunk, MaskedChunk, VideoChunk
from gwm.masks.embeddings import with_embedding_columns
from gwm.masks.image_files import FileWriter, write_image_files
from gwm.resume.units import Outcome


class WriteMaskShard(LastStage[MaskedChunk]):
    """The stage that writes the masks of each chunk of images to Parquet, after per-image files such as PNG masks."""

    resources = WAITS_FOR_STORAGE

    def __init__(self, job: Job[SegmentConfig], writers: Sequence[FileWriter] = ()) -> None:
        super().__init__(job.output)
        self._config = job.config
        self._writers = writers
        self._model = job.model

    def work(self, unit: MaskedChunk) -> Iterator[Outcome]:
        """Writes one chunk's per-image files, such as PNG masks, and then its Parquet file of masks."""
        chunk = unit.chunk
        masks = self._without_misfits(chunk, unit.masks)
        if not isinstance(chunk, VideoChunk):
            write_image_files(self._writers, zip(masks, chunk.files.urls, strict=True), self.num_threads)
        inputs = chunk.inputs or [Source(url="", name=name, kind="image") for name in chunk.names]
        table = self._table(chunk, masks, inputs)
        if self._config.write_embeddings:
            table = with_embedding_columns(table, unit.embeddings, self.output)
        for url, content in unit.files.items():
            ownership.write_bytes(url, content, ownership.proven)
        entry = self.output.write_shard(chunk.unit, table)

        errors = [mask.error for mask in masks if mask.error]
        num_noai = sum(1 for error in errors if error.endswith(SKIPPED_FOR_NOAI))
        yield Outcome.of(chunk, "done", entry, reason=errors[0] if errors else "", num_noai=num_noai)

    def _without_misfits(self, chunk: Chunk, masks: list[MaskRow]) -> list[MaskRow]:
        """Fails each image whose kept value is unreadable or fits no column. Raises UnitError for such a video."""
        reasons = [source.fault or misfit(source, self.output.record.kept_types) for source in chunk.inputs]
        if not any(reasons):
            return masks
        if isinstance(chunk, VideoChunk):
            raise UnitError(reasons[0])
        return [
            MaskRow(source=mask.source, error=printable(reason)) if reason else mask
            for mask, reason in zip(masks, reasons, strict=True)
        ]

    def _table(self, chunk: Chunk, masks: list[MaskRow], inputs: Sequence[Source]) -> pa.Table:
        """Builds the table of a chunk's shard: its masks, the columns of their inputs, and the shard's metadata."""
        table = mask_table(masks, source=chunk.source, **self._optional_columns())
        row_inputs = list(inputs)
        pts_s: Sequence[float] = ()
        if isinstance(chunk, VideoChunk):
            row_inputs *= len(masks)  # all frames have the same input
            pts_s = chunk.pts_s
        table = with_input_columns(table, row_inputs, chunk.archive, self.output)
        table = with_times_and_boxes(table, pts_s, self.output, masks)
        return table.replace_schema_metadata({**table.schema.metadata, **self._metadata(chunk, masks)})

    def _optional_columns(self) -> dict[str, bool]:
        """Returns, for each optional group of columns, whether this job's shards have it."""
        model = self._model
        has_objects = self._config.write_objects
        return {
            "segments": self._config.write_segments,
            "objects": has_objects,
            "confidences": has_objects and model is not None and model.finds_instances,
            "classes": bool(self.output.record.classes),
            "appearances": has_objects and model is not None and model.capabilities.describes_objects,
            "alpha": self._config.write_alpha,
            "scores": True,
        }

    def _metadata(self, chunk: Chunk, masks: Sequence[MaskRow]) -> dict[bytes, bytes]:
        """Returns what a shard records of its inputs: their keys and versions, and a video's clock."""
        keys = chunk.keys
        has_key_per_image = not isinstance(chunk, VideoChunk) and not chunk.archive
        if has_key_per_image:
            keys = with_errors(keys, [bool(mask.error) for mask in masks])
        metadata = shard_metadata(keys, chunk.video_units, chunk.versions)
        if isinstance(chunk, VideoChunk) and chunk.clock:
            metadata |= chunk.clock.as_metadata()
        return metadata
