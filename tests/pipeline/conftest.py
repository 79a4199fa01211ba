"""Videos made for the tests, the stages of prepare and segment without Ray, and training in the test's process."""

import os
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from itertools import count
from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch

from gwm.cli.main import main
from gwm.commands.segment import file_writers
from gwm.commands.segment_plan import plan_segment
from gwm.common.placement import TrainPlacement, WorkerPlacement
from gwm.config import (
    CacheConfig,
    DecodeConfig,
    EstimateFlowConfig,
    PrepareConfig,
    ReportConfig,
    SegmentConfig,
    TrainConfig,
)
from gwm.engine.job import Job
from gwm.engine.resolve import resolve
from gwm.engine.stage import Stage
from gwm.extras.demo.scenes import render_scene, write_video
from gwm.extras.recordings.tracks.files import videos_with_masks
from gwm.extras.recordings.tracks.stages import DetectObjects, PlanDetection, TeachSeparator, TrackObjects
from gwm.flow.decode_clip import DecodeClip
from gwm.flow.estimate_flow import EstimateFlow
from gwm.flow.plan_clips import PlanClips
from gwm.flow.write_flow_shard import WriteFlowShard
from gwm.formats.dataset import Dataset
from gwm.formats.flow_reader import open_flow_dataset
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
from gwm.training import loop
from gwm.training.log import Event, Listener
from gwm_model import save_segmenter
from gwm_model.config import RefineConfig, SegmenterConfig
from gwm_model.networks.dinov2 import DinoV2
from gwm_model.networks.segmenter import build_segmenter
from tests import few_workers
from tests.pipeline.tour import Tour, take
from tests.shortcuts import remembering
from tests.spotted import spotted

MakeVideo = Callable[..., Path]


def moving_texture(num_frames: int, height_px: int, width_px: int, seed: int = 0) -> npt.NDArray[np.uint8]:
    """Frames [T, H, W, 3] of a smooth texture that moves 2 px left and 1 px up from frame to frame."""
    generator = np.random.default_rng(seed)
    margin = 2 * num_frames
    coarse = generator.integers(0, 255, ((height_px + margin) // 8 + 2, (width_px + margin) // 8 + 2, 3))
    texture = cv2.resize(coarse.astype(np.uint8), None, fx=8, fy=8, interpolation=cv2.INTER_CUBIC)
    return np.stack(
        [texture[t : t + height_px, 2 * t : 2 * t + width_px] for t in range(num_frames)], dtype=np.uint8
    )


@pytest.fixture(autouse=True, scope="module")
def _shortcuts() -> Iterator[None]:
    """No test cuts the power, so none waits for the disk. The backbone computes the same batch only once."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", lambda _: None)
        for method in ("forward", "keys"):
            patch.setattr(DinoV2, method, remembering(getattr(DinoV2, method)))
        yield


@pytest.fixture
def make_video(tmp_path: Path) -> MakeVideo:
    """Writes moving_texture as a video file below tmp_path/videos and returns its path."""

    def make(
        name: str = "video.mp4",
        *,
        num_frames: int = 30,
        height_px: int = 48,
        width_px: int = 64,
        codec: str = "libx264",
        keyframe_every: int = 12,
        b_frames: int = 2,
        times_ms: Sequence[int] | None = None,
        rotation_deg: int | None = None,
        audio: bool = False,
        pixels: str = "yuv420p",
        options: dict[str, str] | None = None,
        container_options: dict[str, str] | None = None,
    ) -> Path:
        path = tmp_path / "videos" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        with av.open(str(path), "w", options=container_options or {}) as container:
            stream: Any = container.add_stream(codec, rate=25 if times_ms is None else 1000)
            stream.width, stream.height, stream.pix_fmt = width_px, height_px, pixels
            stream.codec_context.gop_size = keyframe_every
            stream.codec_context.max_b_frames = b_frames
            stream.options = options or {}
            stream.codec_context.thread_count = 1  # with more, one encoding in some hundred differs
            if rotation_deg is not None:
                stream.set_display_rotation(rotation_deg)
            sound: Any = container.add_stream("aac", rate=16000) if audio else None
            for number, pixels_rgb in enumerate(moving_texture(num_frames, height_px, width_px)):
                frame = av.VideoFrame.from_ndarray(np.ascontiguousarray(pixels_rgb), format="rgb24")
                frame = frame.reformat(format=pixels, threads=1)
                if times_ms is not None:
                    frame.pts, frame.time_base = times_ms[number], Fraction(1, 1000)
                container.mux(stream.encode(frame))
            container.mux(stream.encode())
            if sound is not None:
                _mux_silence(container, sound)
        return path

    return make


@pytest.fixture
def make_audio(tmp_path: Path) -> MakeVideo:
    """Writes a sound file under a video's name."""

    def make(name: str = "sound.mp4") -> Path:
        path = tmp_path / "videos" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        with av.open(str(path), "w") as container:
            _mux_silence(container, container.add_stream("aac", rate=16000))
        return path

    return make


@pytest.fixture
def make_frame_folder(tmp_path: Path) -> MakeVideo:
    """Writes moving_texture as a folder of numbered PNG files."""

    def make(name: str = "sequence", *, num_frames: int = 6, height_px: int = 48, width_px: int = 64) -> Path:
        folder = tmp_path / "videos" / name
        folder.mkdir(parents=True, exist_ok=True)
        for number, pixels in enumerate(moving_texture(num_frames, height_px, width_px)):
            cv2.imwrite(str(folder / f"{number:05d}.png"), np.ascontiguousarray(pixels[..., ::-1]))
        return folder

    return make


def _mux_silence(container: Any, stream: Any) -> None:
    for number in range(20):
        frame = av.AudioFrame.from_ndarray(np.zeros((1, 1024), np.float32), format="fltp", layout="mono")
        frame.sample_rate, frame.pts = 16000, 1024 * number
        container.mux(stream.encode(frame))
    container.mux(stream.encode())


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


@pytest.fixture
def stages(tmp_path: Path) -> StagesOfPrepare:
    return StagesOfPrepare(tmp_path)


@pytest.fixture(scope="session")
def tiny_model(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The folder of an untrained U-Net with 3 regions: its masks mean nothing and are always the same."""
    folder = tmp_path_factory.mktemp("tiny") / "model"
    size = {"num_masks": 3, "height_px": 32, "width_px": 48, "hidden_channels": 8}
    with torch.random.fork_rng():
        torch.manual_seed(3)
        save_segmenter(build_segmenter(SegmenterConfig(architecture="unet", **size)), folder)
    return str(folder)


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


@pytest.fixture
def segment_stages(tmp_path: Path, tiny_model: str) -> StagesOfSegment:
    return StagesOfSegment(tmp_path, tiny_model)


@pytest.fixture(scope="session")
def rendered_flow(tmp_path_factory: pytest.TempPathFactory) -> str:
    """A flow dataset of two rendered scenes of 10 frames, with DIS flow; not to be changed."""
    stages = StagesOfPrepare(tmp_path_factory.mktemp("rendered"))
    (stages.folder / "videos").mkdir()
    for seed in (0, 1):
        scene = render_scene(seed, num_frames=10, height_px=64, width_px=96)
        write_video(str(stages.folder / "videos" / f"{seed}.mp4"), scene.frames)
    config = stages.config()
    stages.run(config)
    return config.output


@pytest.fixture
def use_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., None]]:
    """Changes variables or (None) removes them; no client of before or after knows of it."""
    from gwm.io.s3 import PatientS3  # s3fs takes a second to import

    def use(**environment: str | None) -> None:
        for name, value in environment.items():
            if value is None:
                monkeypatch.delenv(name, raising=False)
            else:
                monkeypatch.setenv(name, value)
        PatientS3.clear_instance_cache()

    yield use
    PatientS3.clear_instance_cache()


@pytest.fixture
def without_ray(monkeypatch: pytest.MonkeyPatch) -> None:
    """Commands do everything in this process, as where Ray is not installed: its workers take seconds to start."""
    monkeypatch.setitem(sys.modules, "ray", None)  # as Python has a module that is not there


@pytest.fixture(scope="session")
def tour(
    make_bucket: Callable[[], Any],
    mlflow_server: str,
    ray_local: None,
    dinov2_weights: str,
    tmp_path_factory: pytest.TempPathFactory,
) -> Tour:
    """What is left after all commands ran once; not to be changed."""
    return take(make_bucket().url, mlflow_server, tmp_path_factory.mktemp("tour"))


@pytest.fixture
def train_config(rendered_flow: str, tmp_path: Path) -> TrainConfig:
    """A short training of a small U-Net."""
    return TrainConfig(
        flow=rendered_flow,
        output=str(tmp_path / "model"),
        segmenter=SegmenterConfig(architecture="unet", height_px=48, width_px=80, hidden_channels=8),
        cache=CacheConfig(directory=str(tmp_path)),
        num_steps=12,
        batch_size=4,
        checkpoint_every_steps=3,
        log_every_steps=1,
        picture_every_steps=6,
        placement=TrainPlacement(train_worker=WorkerPlacement(num_cpus=0.5)),
    )


class OneProcess(loop.Ranks):
    """The only rank, in this process."""

    notice: object = None

    def preemption(self) -> object:
        """The notice that the test sets."""
        return self.notice

    def train(self, config: TrainConfig) -> list[Event]:
        """Trains; the worker's events."""
        events, flow = list[Event](), open_flow_dataset(config.flow)
        loop.train_worker(loop.TrainJob(config=config, flow=flow, events=Listener(events.append)), self)
        return events

    def interrupt(self, config: TrainConfig, in_step: int) -> None:
        """Trains until the process is interrupted within a step."""
        original, calls = loop.train_step, count(1)

        def dies(*args: Any, **kwargs: Any) -> Any:
            if next(calls) == in_step:
                raise KeyboardInterrupt
            return original(*args, **kwargs)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(loop, "train_step", dies)
            with pytest.raises(KeyboardInterrupt):
                self.train(config)


@pytest.fixture
def one_process() -> OneProcess:
    return OneProcess()


@pytest.fixture(scope="session")
def spotted_masks(dinov2_weights: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The masks of twelve `photos` beside them, by a small model that marks the wrong thing; not to be changed."""
    folder = tmp_path_factory.mktemp("spotted")
    (folder / "photos").mkdir()
    for seed in range(12):
        cv2.imwrite(str(folder / f"photos/{seed}.jpg"), spotted(seed)[0][..., ::-1])
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "ray", None)
        small = ["segmenter.height_px=112", "segmenter.width_px=154", "report.num_samples=0"]
        for words in (["adapt", "masks/model", *small], ["segment", "masks"]):
            assert (
                main([words[0], str(folder / "photos"), str(folder / words[1]), *words[2:], "frames=false"])
                == 0
            )
    return folder / "masks"
