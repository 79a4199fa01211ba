"""Fixtures of the pipeline's tests: videos, the stages of the jobs, and training in the test's process."""

import sys
from collections.abc import Callable, Iterator, Sequence
from fractions import Fraction
from itertools import count
from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np
import pytest
import torch

from gwm.cli.main import main
from gwm.common.placement import TrainPlacement, WorkerPlacement
from gwm.config import (
    CacheConfig,
    TrainConfig,
)
from gwm.extras.demo.scenes import render_scene, write_video
from gwm.formats.flow_reader import open_flow_dataset
from gwm.training import loop
from gwm.training.log import Event, Listener
from gwm_model import save_segmenter
from gwm_model.config import SegmenterConfig
from gwm_model.networks.segmenter import build_segmenter
from tests.helpers.shortcuts import taking_shortcuts
from tests.helpers.spotted import spotted
from tests.helpers.stages import (
    StagesOfPrepare,
    StagesOfSegment,
    moving_texture,
)
from tests.helpers.tour import Tour, take

MakeVideo = Callable[..., Path]


@pytest.fixture(autouse=True, scope="module")
def _shortcuts() -> Iterator[None]:
    with taking_shortcuts():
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
        original, calls = loop.run_step, count(1)

        def dies(*args: Any, **kwargs: Any) -> Any:
            if next(calls) == in_step:
                raise KeyboardInterrupt
            return original(*args, **kwargs)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(loop, "run_step", dies)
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
