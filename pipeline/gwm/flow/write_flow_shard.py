"""The last stage of the flow job: it writes a clip's shard atomically and deterministically."""

from collections.abc import Iterator

import pyarrow as pa

from gwm.common.placement import WAITS_FOR_STORAGE
from gwm.config import EstimateFlowConfig, PrepareConfig
from gwm.engine.job import Job
from gwm.engine.stage import LastStage
from gwm.formats.flow_record import (
    BACKGROUND,
    CONTEXT_TYPE,
    NEARBY,
    ContextFrame,
    flow_array,
    flow_parquet_options,
    flow_schema,
)
from gwm.formats.manifest import shard_metadata
from gwm.media.frames import channels_last
from gwm.resume.units import Clip, ClipFlow, Outcome, SampledClip
from gwm_model.images import encode_image, resize_image


class WriteFlowShard(LastStage[Clip]):
    """The stage that writes each clip's frames and flow as one Parquet shard."""

    resources = WAITS_FOR_STORAGE

    def __init__(self, job: Job[PrepareConfig]) -> None:
        super().__init__(job.output)
        self._config = job.config.estimate_flow

    def work(self, unit: Clip) -> Iterator[Outcome]:
        """Writes the shard of a clip whose flow has been computed, and yields its outcome."""
        parquet_options = flow_parquet_options(self._config.gaps)
        entry = self.output.write_shard(unit.unit, flow_shard(unit, self._config), **parquet_options)
        num_pairs = 0
        if unit.flow is not None:
            num_pairs = sum(int(has_flow.sum()) for has_flow in unit.flow.exists.values())
        yield Outcome.of(unit, "done", entry, num_pairs=num_pairs)


def flow_shard(clip: Clip, config: EstimateFlowConfig) -> pa.Table:
    """Builds the shard's table (see `formats/flow_record.py`) from a clip whose flow has been computed."""
    flow = clip.flow
    frames = clip.frames
    if flow is None or frames is None:
        raise ValueError("a clip must have its flow first")
    provenance = {"source": clip.source, "video_digest": clip.video_digest.hex(), **_provenance(flow, config)}
    schema = flow_schema(config.gaps, flow.height_px, flow.width_px, provenance)
    schema = schema.with_metadata(
        {**schema.metadata, **shard_metadata(clip.keys, clip.video_units, clip.versions)}
    )
    resized = (resize_image(channels_last(frame), flow.height_px, flow.width_px) for frame in frames)
    images = [encode_image(frame) for frame in resized]
    sizes = (flow.height_px, flow.width_px, clip.source_height_px, clip.source_width_px)
    columns = [
        pa.array([clip.source] * len(frames), pa.string()),
        pa.array(clip.frame_index, pa.int32()),
        pa.array(clip.pts_s, pa.float64()),
        pa.array(clip.shot, pa.int32()),
        pa.array(images, pa.binary()),
        *(flow_array(flow.vectors[gap]) for gap in config.gaps),
        *(pa.array(flow.exists[gap], pa.bool_()) for gap in config.gaps),
        *(pa.array([side_px] * len(frames), pa.int32()) for side_px in sizes),
    ]
    table = pa.Table.from_arrays(columns, schema=schema)
    if isinstance(clip, SampledClip):
        nearby = [list(row) for row in clip.nearby]
        table = table.append_column(NEARBY, pa.array(nearby, CONTEXT_TYPE))
        background: list[list[ContextFrame]] = [[] for _ in frames]
        background[0] = list(clip.background)  # the first row holds them for the whole clip
        table = table.append_column(BACKGROUND, pa.array(background, CONTEXT_TYPE))
    return table


def _provenance(flow: ClipFlow, config: EstimateFlowConfig) -> dict[str, str | int]:
    """Returns the flow's provenance for the shard's metadata: the estimator's settings, or that it came from files."""
    if config.files is not None:
        return {"estimator": "files"}
    return {
        "estimator": config.estimator,
        "iterations": config.iterations,
        "precision": flow.precision,
        "weights_sha256": flow.weights_sha256,
    }
