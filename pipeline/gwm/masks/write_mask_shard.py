"""The last stage of segmentation: it atomically writes the masks of a chunk of images as one Parquet file (shard)."""

from collections.abc import Iterator, Sequence

from gwm.common.placement import WAITS_FOR_STORAGE
from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.engine.stage import LastStage
from gwm.formats import ownership
from gwm.formats.manifest import shard_metadata, with_errors
from gwm.formats.masks import (
    mask_table,
    with_input_columns,
    with_times_and_boxes,
)
from gwm.inputs.columns import misfit_notes
from gwm.inputs.kinds import Source
from gwm.inputs.web import SKIPPED_FOR_NOAI
from gwm.masks.chunks import MaskedChunk, VideoChunk
from gwm.masks.image_files import FileWriter, write_image_files
from gwm.resume.units import Outcome


class WriteMaskShard(LastStage[MaskedChunk]):
    """The stage that writes the masks of each chunk of images to Parquet, after per-image files such as PNG masks."""

    resources = WAITS_FOR_STORAGE

    def __init__(self, job: Job[SegmentConfig], writers: Sequence[FileWriter] = ()) -> None:
        super().__init__(job.output)
        self._config, self._writers = job.config, writers
        self._model = job.model

    def work(self, unit: MaskedChunk) -> Iterator[Outcome]:
        """Writes one chunk's per-image files, such as PNG masks, and then its Parquet file of masks."""
        chunk, masks, config = unit.chunk, unit.masks, self._config
        video = chunk if isinstance(chunk, VideoChunk) else None
        if video is None:
            write_image_files(self._writers, zip(masks, chunk.files.urls, strict=True), self.num_threads)
        columns = {
            "objects": config.write_objects,
            "confidences": config.write_objects and self._model is not None and self._model.finds_instances,
            "classes": bool(self.output.record.classes),
            "appearances": config.write_objects
            and self._model is not None
            and self._model.capabilities.describes_objects,
            "alpha": config.write_alpha,
            "scores": self.output.record.settings.writes_object_scores,
        }
        table = mask_table(masks, source=chunk.source, segments=config.write_segments, **columns)
        errors = [mask.error for mask in masks]
        inputs = chunk.inputs or [Source(url="", name=name, kind="image") for name in chunk.names]
        table = with_input_columns(
            table, [*inputs] * (len(masks) if video else 1), chunk.archive, self.output
        )
        misfits = misfit_notes([each.columns for each in inputs], self.output.record.kept_types)
        chunk.notes = [*chunk.notes, *misfits]
        table = with_times_and_boxes(table, video.pts_s if video else (), self.output, masks)
        keys = chunk.keys if video or chunk.archive else with_errors(chunk.keys, list(map(bool, errors)))
        metadata = {**table.schema.metadata, **shard_metadata(keys, chunk.video_units, chunk.versions)}
        if video and video.clock and self.output.record.settings.writes_times:
            metadata |= video.clock.as_metadata()
        for url, content in unit.files.items():
            ownership.write_bytes(url, content, ownership.proven)
        entry = self.output.write_shard(chunk.unit, table.replace_schema_metadata(metadata))
        num_noai = sum(error.endswith(SKIPPED_FOR_NOAI) for error in filter(None, errors))
        yield Outcome.of(chunk, "done", entry, reason=next(filter(None, errors), ""), num_noai=num_noai)
