"""`gwm train` adds an instance head to the default model: the same one however the training is run or interrupted."""

import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet as pq
import pytest
import torch
from safetensors.torch import load_file

from gwm.cli.main import main
from gwm.commands.train import train
from gwm.common import torch_setup
from gwm.common.placement import TrainPlacement, WorkerPlacement
from gwm.config import TrainConfig
from gwm.extras.demo.scenes import render_scene, write_video
from gwm.formats.record import read_record
from gwm.media.pictures import encode_jpeg
from gwm.training import instances
from gwm_model import Prediction, load_object_finder
from gwm_model.inference.object_finder import ObjectFinder
from gwm_model.networks.instance_head import InstanceHead
from gwm_model.postprocessing.instances import Instance
from tests import default_model
from tests.pipeline.conftest import StagesOfPrepare
from tests.pretended_gpu import pretended_gpu

SIZE = {"height_px": 64, "width_px": 96}
OPTIONS = (
    "num_steps=3",
    "instance_steps=4",
    "report.num_samples=0",
)


@pytest.fixture(scope="module")
def trained(dinov2_weights: str, tmp_path_factory: pytest.TempPathFactory) -> TrainConfig:
    """A finished training on one object that moves before a fixed camera."""
    stages = StagesOfPrepare(tmp_path_factory.mktemp("instances"))
    (stages.folder / "videos").mkdir()
    scene = render_scene(0, num_frames=36, **SIZE)
    frames = render_scene(1, num_frames=1, num_objects=0, height_px=96, width_px=144).frames.repeat(36, 0)
    frames[:, 16:80, 24:120][scene.masks] = scene.frames[scene.masks]
    write_video(stages.folder / "videos/a.mp4", frames[::2])  # only some of them show enough to cut out
    stages.run(prepared := stages.config(decode={"clip_frames": 18}))
    config = default_model.training(prepared.output, stages.folder / "model", *OPTIONS)
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "ray", None)
        assert train(config)["instance_head"]
    return config


def weights(config: TrainConfig, *, of_head: bool) -> dict[str, torch.Tensor]:
    found = load_file(Path(config.output, "segmenter.safetensors"))
    return {name: each for name, each in found.items() if name.startswith("instance_head.") == of_head}


def assert_alike(config: TrainConfig, expected: TrainConfig) -> None:
    """The heads differ far less from each other than from their common start."""
    torch.manual_seed(config.seed)
    start = InstanceHead(768).stem.weight
    one, other = (weights(each, of_head=True)["instance_head.stem.weight"] for each in (config, expected))
    assert (one - other).norm() < 0.1 * (other - start).norm()


def test_without_usable_objects_training_says_so_and_the_foreground_model_is_the_same(
    trained: TrainConfig, tmp_path: Path, without_ray: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(instances, "MIN_CUTOUTS", 1000)
    summary = train(config := replace(trained, output=str(tmp_path / "model")))
    assert not summary["instance_head"]
    assert instances.NO_OBJECTS in summary["warning"]
    assert not weights(config, of_head=True)
    torch.testing.assert_close(
        weights(config, of_head=False), weights(trained, of_head=False), rtol=0, atol=0
    )


def test_an_interrupted_head_resumes_exactly_and_each_round_has_new_composites(
    trained: TrainConfig, tmp_path: Path, without_ray: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(instances, "ROUND_DRAWS", 8)
    monkeypatch.setattr(instances, "MIN_CUTOUTS", 1)
    step, composite, steps, made = instances.InstanceTraining.step, instances.composite, [], []

    def interrupted(self: instances.InstanceTraining, batch: Any) -> None:
        step(self, batch)
        steps.append(self.state.step)
        if len(steps) == 4 + 3:
            raise KeyboardInterrupt

    def noted(*given: Any) -> Any:
        made.append((frame := composite(*given)).image.tobytes())
        return frame

    monkeypatch.setattr(instances.InstanceTraining, "step", interrupted)
    monkeypatch.setattr(instances, "composite", noted)
    train(whole := replace(trained, output=str(tmp_path / "whole")))
    assert len({*made}) == len(made) == 2 * 8
    with pytest.raises(KeyboardInterrupt):
        train(resumed := replace(trained, output=str(tmp_path / "resumed")))
    train(resumed)
    assert steps == [1, 2, 3, 4] * 2
    torch.testing.assert_close(weights(resumed, of_head=True), weights(whole, of_head=True), rtol=0, atol=0)
    assert not Path(resumed.output, instances.FOLDER).exists()


def test_auto_chooses_the_tiles_once_for_an_output(
    trained: TrainConfig, tmp_path: Path, without_ray: None, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    tried = set[int]()

    def segment(self: ObjectFinder, images: Any, sizes_px: Any) -> list[Prediction]:
        """Stands for a scene whose objects are all found from four tiles on."""
        tried.add(self.tiles)
        found = [Instance(np.ones((1, 1), np.bool_), 0, 0, 0.5)] * {1: 0, 2: 2}.get(self.tiles, 10)
        return [Prediction(np.zeros(sizes_px[0], np.bool_), 0.0, instances=found)]

    monkeypatch.setattr(ObjectFinder, "segment", segment)
    (images := tmp_path / "images").mkdir()
    command = ["segment", str(images), str(tmp_path / "masks"), f"model={trained.output}", "tiles=auto"]
    for seed, expected in enumerate([{1, 2, 4, 6}, set()]):
        tried.clear()
        frame = render_scene(seed, num_frames=1, height_px=256, width_px=384).frames[0]
        (images / f"{'ab'[seed]}.jpg").write_bytes(encode_jpeg(frame))
        assert main([*command, "write_objects=true", "min_confidence=0", "report.num_samples=0"]) == 0
        assert tried == expected
        assert "tiles=auto chose tiles=4" in capsys.readouterr().err
    record = read_record(str(tmp_path / "masks"))
    assert (record.number("tiles"), record.number("chunk_images")) == (4, 16)
    rows = pq.read_table(tmp_path / "masks/shards").to_pylist()
    assert [len(row["object_confidences"]) for row in rows] == [len(row["object_boxes"]) for row in rows]
    assert len(rows) == 2


@pytest.mark.slow
def test_two_workers_train_the_head_of_one(trained: TrainConfig, tmp_path: Path, ray_local: None) -> None:
    train(config := replace(trained, output=str(tmp_path / "model"), num_workers=2))
    assert_alike(config, trained)


@pytest.mark.slow
def test_on_the_pretended_gpu(
    trained: TrainConfig, tmp_path: Path, without_ray: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    place = TrainPlacement(train_worker=WorkerPlacement(num_cpus=0.5, num_gpus=1))
    monkeypatch.setattr(torch_setup, "usable_gpus", lambda: 1)
    monkeypatch.setattr("gwm.engine.resources.usable_gpus", lambda: 1)
    with pretended_gpu():
        train(config := replace(trained, output=str(tmp_path / "model"), placement=place))
        finder = replace(load_object_finder(config.output, "cuda"), tiles=2, min_confidence=0)
        (found,) = finder.segment([render_scene(0, **SIZE).frames[0]], [(64, 96)])
    assert found.instances is not None
    assert_alike(config, trained)
