"""A command that learns first is one run: all is checked before any work, and the user's options hold in every job."""

import json
import logging
import os
import pickle
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import cv2
import numpy as np
import pytest
import torch

import gwm
from gwm.adaptation import motion, steps
from gwm.cli.main import main
from gwm.commands.adapt import adapt
from gwm.common import local_ray
from gwm.common.errors import DONE, FAILED, GwmError
from gwm.common.placement import SegmentPlacement, StagePlacement
from gwm.common.torch_setup import SPIN_COUNT, shorten_spin_waits
from gwm.config import AdaptConfig, DecodeLimits, PrepareConfig, ReportConfig, SegmentConfig, TrainConfig
from gwm.engine.run import SharedOptions
from gwm.extras.demo.scenes import render_scene, write_video
from gwm.formats.flow_reader import FrameReader, open_flow_dataset
from gwm.inputs import sandbox
from gwm.tracking.mlflow_logger import MlflowLogger
from gwm_model.config import BackboneConfig, SegmenterConfig
from tests.helpers.paths import TESTS

SMALL = SegmenterConfig(
    backbone=BackboneConfig(name="resnet18", weights="none", blocks=(0,)),
    height_px=64,
    width_px=96,
    hidden_channels=8,
    decoder_layers=0,
)


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working directory, whose folder `in` has a short video."""
    monkeypatch.chdir(tmp_path)
    Path("in").mkdir()
    write_video("in/clip.mp4", render_scene(5, num_frames=6, height_px=64, width_px=96).frames)
    return tmp_path


def learning(**values: Any) -> AdaptConfig:
    quick = {"estimator": "dis", "num_steps": 2, "segmenter": SMALL, "report": ReportConfig(num_samples=2)}
    return AdaptConfig(images="in", output="model", **quick | values)


def write_deep_frames() -> None:
    """In place of the video, frames of 12 bits whose values reach only 1,020."""
    Path("in/clip.mp4").unlink()
    Path("in/frames").mkdir()
    for number, frame in enumerate(render_scene(5, num_frames=6, height_px=64, width_px=96).frames):
        cv2.imwrite(f"in/frames/{number:05d}.png", frame.astype(np.uint16) * 4)


def stop_before_training(config: AdaptConfig, monkeypatch: pytest.MonkeyPatch) -> int:
    """Computes the flow; returns the brightest value of the first frame that training would see."""

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(motion, "train_segmenter", interrupt)
    with pytest.raises(KeyboardInterrupt):
        adapt(config)
    return int(FrameReader(open_flow_dataset("model/work/flow")).read(0).image.max())


@pytest.mark.slow
def test_every_step_of_learning_decodes_with_the_users_options(
    folder: Path, without_ray: None, dinov2_weights: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All decoding passes the sandbox, which here notes the limits that it gets in each step and in the report."""
    Path("examples").mkdir()
    scene = render_scene(1, num_frames=1, height_px=64, width_px=96)
    for name in ("one", "two"):
        cv2.imwrite(f"in/{name}.png", scene.frames[0])
    cv2.imwrite("examples/one.png", np.pad(np.full((32, 48), 255, np.uint8), ((16, 16), (24, 24))))
    limits = DecodeLimits(timeout_s=123.0, max_bytes=2**30 + 1, url_timeout_s=7.0, value_range=(0, 4095))
    seen, now, timeouts_s = dict[str, set[Any]](), ["plan"], list[float]()

    def noting(name: str) -> Any:
        step = getattr(steps, name)
        return lambda *given: now.append(name) or step(*given)

    names = ("from_motion", "from_photographs", "from_examples", "write_adaptation_report")
    for name in names:
        monkeypatch.setattr(steps, name, noting(name))
    start, answer = sandbox._running_child, sandbox._answer

    def running_child(max_bytes: int, environment: dict[str, str]) -> Any:
        values = (environment[sandbox.VALUES_VARIABLE], environment[sandbox.URL_TIMEOUT_VARIABLE])
        seen.setdefault(now[-1], set()).add((max_bytes, *values))
        return start(max_bytes, environment)

    def answering(child: Any, call: bytes, memory: Any) -> Any:
        timeouts_s.append(pickle.loads(call)[0])
        return answer(child, call, memory)

    monkeypatch.setattr(sandbox, "_running_child", running_child)
    monkeypatch.setattr(sandbox, "_answer", answering)
    adapt(learning(decode=limits, examples="examples"))
    assert seen == {step: {(2**30 + 1, "[[0, 4095], true]", "7.0")} for step in ("plan", *names)}
    assert 123 <= min(timeouts_s) <= max(timeouts_s) < 124  # large files get a little more


@pytest.mark.slow
def test_training_sees_deep_frames_in_the_users_value_range(
    folder: Path, without_ray: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So it does where an earlier version, which ignored that range for flow, has begun."""
    write_deep_frames()
    config = learning(decode=DecodeLimits(value_range=(0, 4095)), frames=True)
    with monkeypatch.context() as earlier:
        earlier.setattr(SharedOptions, "applied_to", lambda _, given: given)
        assert stop_before_training(config, monkeypatch) > 200
    assert 40 < stop_before_training(config, monkeypatch) < 70


@pytest.mark.slow
def test_too_low_a_limit_stops_the_flow_and_a_rerun_without_it_goes_on(
    folder: Path, without_ray: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(GwmError, match=r"None of the videos gave optical flow.*decode\.timeout_s"):
        adapt(learning(decode=DecodeLimits(timeout_s=1e-6)))
    assert stop_before_training(learning(), monkeypatch) > 0


def test_jobs_inside_a_command_get_its_device_and_placement() -> None:
    workers = StagePlacement(num_gpus=0.25, num_actors=8)
    placement = SegmentPlacement(address="head:6379", watched_units=7, segment_images=workers)
    options = SharedOptions.of(SegmentConfig(images="in", output="out", device="cuda", placement=placement))
    prepare = options.applied_to(PrepareConfig(videos="in", output="flow"))
    train = options.applied_to(TrainConfig(flow="flow", output="model"))
    assert (prepare.placement.estimate_flow, prepare.placement.watched_units) == (workers, 7)
    assert train.placement.train_worker.num_gpus == 1
    assert {(each.device, each.placement.address) for each in (prepare, train)} == {("cuda", "head:6379")}


MERGING_MODEL = TESTS / "released/fb2ae98/model"


@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        (["keep_columns=[captoin]"], "have no column captoin"),
        (["chunk_imgaes=8"], "chunk_imgaes"),
        (["flow=nowhere", "refine.use_flow=true"], "There is no optical flow in"),
        (["placement.segment_images.num_actors=1000"], "The actors of one stage reserve"),
        (
            [f"model={MERGING_MODEL}", "merge.features=backbone", "merge.backbone.weights=nothing.pth"],
            "merge.backbone cannot be used",
        ),
        (["examples=nowhere"], "no such folder or file"),
    ],
)
def test_a_wrong_option_is_refused_before_anything_is_learned_or_written(
    options: list[str], sentence: str, folder: Path, without_ray: None, capfd: pytest.CaptureFixture[str]
) -> None:
    assert main(["segment", "in", "masks", *options]) == FAILED
    assert sentence in capfd.readouterr().err
    assert not Path("masks").exists()


@pytest.fixture
def photos(folder: Path, dinov2_weights: str) -> None:
    """Two photographs in place of the video."""
    Path("in/clip.mp4").unlink()
    for name in ("apple", "duck"):
        shutil.copy(TESTS / f"released/fb2ae98/photos/{name}.jpg", "in")


def test_an_output_of_another_model_is_refused_before_one_is_learned_for_it(
    photos: None, tiny_model: str, without_ray: None, capfd: pytest.CaptureFixture[str]
) -> None:
    assert main(["segment", "in", "masks", f"model={tiny_model}", "report.num_samples=0"]) == DONE
    assert main(["segment", "in", "masks"]) == FAILED
    assert "was made with another model" in capfd.readouterr().err
    assert not Path("masks/model").exists()


@pytest.mark.slow
def test_learning_and_segmenting_are_one_run_in_mlflow_which_a_rerun_finds(
    photos: None, mlflow_server: str, without_ray: None
) -> None:
    from mlflow import MlflowClient

    tracking = [f"tracking.uri={mlflow_server}", "tracking.experiment=one", "tracking.registered_model=one"]
    for _ in range(2):
        assert main(["segment", "in", "masks", *tracking, "report.num_samples=0"]) == DONE
    client = MlflowClient(mlflow_server)
    (run,) = client.search_runs([client.get_experiment_by_name("one").experiment_id])
    assert (run.info.status, run.data.tags["gwm.command"]) == ("FINISHED", "segment")
    assert (
        run.data.tags["gwm.fingerprint"] == json.loads(Path("masks/summary.json").read_text())["fingerprint"]
    )
    assert [version.run_id for version in client.search_model_versions("name = 'one'")] == [run.info.run_id]


def test_learning_from_asked_frames_says_nothing_of_photographs_or_of_guessing(
    folder: Path, without_ray: None, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    write_deep_frames()
    trackers: list[Any] = []
    monkeypatch.setattr(MlflowLogger, "start", lambda job: trackers.append(job.command) or MlflowLogger(None))
    adapt(learning(frames=True, report=ReportConfig(num_samples=0)))
    said = capfd.readouterr().err
    assert '"unit": "steps"' in said
    assert "photographs" not in said
    assert "counted as a video" not in said
    assert trackers == ["adapt"]
    assert main(["status", "model"]) == DONE
    assert json.loads(capfd.readouterr().out)["state"] == "finished"


@pytest.fixture
def callers_threads() -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(3)
    yield
    torch.set_num_threads(before)


def test_python_callers_keep_their_settings_of_torch_and_their_environment(
    folder: Path, tiny_model: str, without_ray: None, callers_threads: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_ray, "is_own", False)
    for name in local_ray.ENVIRONMENT:
        monkeypatch.delenv(name, raising=False)
    environment, generator = {**os.environ}, torch.get_rng_state()
    assert gwm.segment("in", "masks", model=tiny_model, report={"num_samples": 0})["images"] == 6
    assert (torch.get_num_threads(), {**os.environ}) == (3, environment)
    assert torch.equal(torch.get_rng_state(), generator)


@pytest.mark.slow
def test_python_callers_keep_their_settings_of_ray_data(
    folder: Path, tiny_model: str, ray_local: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    from ray.data import DataContext

    monkeypatch.setattr(logging.getLogger("ray.data"), "handlers", [handler := logging.StreamHandler()])
    with DataContext.current(DataContext()):
        own = DataContext.get_current()
        own.target_max_block_size, own.max_errored_blocks = 12345, 9
        placement = {"segment_images": {"num_cpus": 0.5}}
        options = {"model": tiny_model, "report": {"num_samples": 0}, "write_files": False}
        assert gwm.segment("in", "masks", placement=placement, **options)["images"] == 6
        assert DataContext.get_current() is own
        assert (own.target_max_block_size, own.max_errored_blocks) == (12345, 9)
    assert handler in logging.getLogger("ray.data").handlers


@pytest.mark.parametrize(
    ("own", "spin_count"),
    [({}, str(SPIN_COUNT)), ({"GOMP_SPINCOUNT": "5"}, "5"), ({"OMP_WAIT_POLICY": "ACTIVE"}, None)],
)
def test_threads_spin_shortly_unless_the_user_says_how_they_wait(
    own: dict[str, str], spin_count: str | None
) -> None:
    with mock.patch.dict(os.environ, own, clear=True):
        shorten_spin_waits()
        assert os.environ.get("GOMP_SPINCOUNT") == spin_count
