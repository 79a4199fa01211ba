"""The stages of prepare and segment without Ray, and the frames that tests give them."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.parquet as pq

from gwm.commands.segment import file_writers
from gwm.commands.segment_plan import plan_segment
from gwm.config import DecodeConfig, EstimateFlowConfig, PrepareConfig, ReportConfig, SegmentConfig
from gwm.engine.job import Job
from gwm.engine.resolve import resolve
from gwm.engine.stage import Stage
from gwm.extras.recordings.tracks.files import videos_with_masks
from gwm.extras.recordings.tracks.stages import DetectObjects, PlanDetection, TeachSeparator, TrackObjects
from gwm.flow.decode_clip import DecodeClip
from gwm.flow.estimate_flow import EstimateFlow
from gwm.flow.plan_clips import PlanClips
from gwm.flow.write_flow_shard import WriteFlowShard
from gwm.formats.dataset import Dataset
from gwm.formats.masks import MaskRow, mask_rows
from gwm.formats.record import read_record
from gwm.masks.chunks import Chunk
from gwm.masks.load_chunk import LoadChunk
from gwm.masks.plan_chunks import PlanChunks
from gwm.masks.segment_images import RefineMasks, SegmentImages
from gwm.masks.write_mask_shard import WriteMaskShard
from gwm.resume.to_do import JobInputs
from gwm.resume.units import Clip, Failure, Input, Outcome
from gwm.resume.videos import videos_of
from gwm_model.config import RefineConfig
from tests.helpers import few_workers


def moving_texture(num_frames: int, height_px: int, width_px: int, seed: int = 0) -> npt.NDArray[np.uint8]:
    """Frames [T, H, W, 3] of a smooth texture that moves 2 px left and 1 px up from frame to frame."""
    generator = np.random.default_rng(seed)
    margin = 2 * num_frames
    coarse = generator.integers(0, 255, ((height_px + margin) // 8 + 2, (width_px + margin) // 8 + 2, 3))
    texture = cv2.resize(coarse.astype(np.uint8), None, fx=8, fy=8, interpolation=cv2.INTER_CUBIC)
    return np.stack(
        [texture[t : t + height_px, 2 * t : 2 * t + width_px] for t in range(num_frames)], dtype=np.uint8
    )


def inputs_left(job: Job[Any]) -> list[Input | Outcome]:
    """What a command lists for its first stage."""
    inputs, retry = JobInputs(job.config), job.config.retry_quarantined
    output = replace(job.output, root=inputs.root)
    return list(inputs.to_do(output, output.take_up(retry=retry), retry=retry, tidy=True))


def pass_stages(stages: Sequence[Stage[Any, Any]], units: Iterable[Any]) -> list[Any]:
    """What the last stage makes of the units, in this process."""
    for stage in stages:
        stage.load("cpu", 1)
    for stage in stages:
        units = [made for unit in units for made in stage(unit)]
        units = [each for some in units for each in (some if isinstance(some, list) else [some])]
    return list(units)


class StagesOfCommand:
    """The stages of a command in one process, one unit after another."""

    def pass_on(
        self, config: Any, *stages: Callable[[Any], Stage[Any, Any]], planned: Sequence[Any] | None = None
    ) -> Any:
        """What these stages make of all that is planned, or of what was planned before."""
        job = self.job(config)
        return pass_stages(
            [stage(job) for stage in stages], self.plan(config) if planned is None else planned
        )


@dataclass(frozen=True)
class StagesOfPrepare(StagesOfCommand):
    """The stages of prepare."""

    folder: Path

    def config(self, **values: Any) -> PrepareConfig:
        """DIS flow of small frames in clips of 8 by few workers, unless said otherwise."""
        decode = {"clip_frames": 8, "short_side_px": None} | values.pop("decode", {})
        flow = {"estimator": "dis"} | values.pop("estimate_flow", {})
        defaults = {"videos": str(self.folder / "videos"), "output": str(self.folder / "flow")}
        values = {"placement": few_workers.PREPARE} | values
        return PrepareConfig(
            **{**defaults, **values},
            decode=DecodeConfig(**decode),
            estimate_flow=EstimateFlowConfig(**flow),
        )

    def job(self, config: PrepareConfig) -> Job[PrepareConfig]:
        """The command as its stages get it."""
        job = resolve("prepare", config, read_record(config.output)).without("max_frames")
        return job.begin(JobInputs(config).root)

    def plan(self, config: PrepareConfig) -> list[Clip | Failure | Outcome]:
        """What is planned for all videos."""
        job = self.job(config)
        return pass_stages([PlanClips(job)], inputs_left(job))

    def run(self, config: PrepareConfig) -> list[Outcome]:
        """The outcomes of a whole run."""
        return self.pass_on(config, DecodeClip, EstimateFlow, WriteFlowShard)

    def table(self, config: PrepareConfig) -> pa.Table:
        """The rows of all shards, by video and frame."""
        tables = [pq.read_table(url) for url in Dataset(url=config.output).shards()]
        return pa.concat_tables(tables).sort_by([("video", "ascending"), ("frame_index", "ascending")])


@dataclass(frozen=True)
class StagesOfSegment(StagesOfCommand):
    """The stages of segment."""

    folder: Path
    model: str

    def config(self, **values: Any) -> SegmentConfig:
        """Chunks of 8 images by few workers, masks as the network has them, nothing drawn, unless said otherwise."""
        places = {"images": self.folder / "videos", "model": self.model, "output": self.folder / "masks"}
        plain = {
            "refine": RefineConfig(method="none"),
            "write_files": False,
            "report": ReportConfig(num_samples=0),
        }
        defaults = {"chunk_images": 8, "placement": few_workers.SEGMENT, **plain}
        return SegmentConfig(**{**defaults, **{key: str(url) for key, url in places.items()}, **values})

    def job(self, config: SegmentConfig) -> Job[SegmentConfig]:
        """The command as its stages get it."""
        images = JobInputs(config)
        return plan_segment(config, images).job.begin(images.root)

    def plan(self, config: SegmentConfig) -> list[Chunk | Failure | Outcome]:
        """What is planned for all inputs."""
        job = self.job(config)
        return pass_stages([PlanChunks(job)], inputs_left(job))

    def run(
        self, config: SegmentConfig, planned: Sequence[Chunk | Failure | Outcome] | None = None
    ) -> list[Outcome]:
        """The outcomes of a whole run, or of what another one has planned."""
        refine = [RefineMasks] if config.refines_apart else []
        stages = LoadChunk, SegmentImages, *refine, lambda job: WriteMaskShard(job, file_writers(job))
        outcomes = self.pass_on(config, *stages, planned=planned)
        if config.write_objects:
            job = self.job(config)
            videos = [*videos_with_masks(job.output, videos_of(JobInputs(config), job.output))]
            for stages in ([TeachSeparator], [PlanDetection, DetectObjects], [TrackObjects]):
                pass_stages([stage(job) for stage in stages], videos)
        return outcomes

    def masks(self, config: SegmentConfig) -> dict[tuple[str, int | None], MaskRow]:
        """The rows of all shards, by source and frame."""
        tables = [pq.read_table(url) for url in Dataset(url=config.output).shards()]
        rows = [row for table in tables for row in mask_rows(table)]
        found = {(row.source, row.frame_index): row for row in rows}
        assert len(found) == len(rows)
        return found
