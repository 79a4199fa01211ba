"""The default head learns the same wherever it is trained: on a CPU, on the pretended GPU, and by two workers."""

import json
import pickle
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from gwm.commands.train import train
from gwm.common import torch_setup
from gwm.common.placement import TrainPlacement, WorkerPlacement
from gwm.config import TrainConfig
from gwm.engine.executor import Executor
from gwm.extras.demo.scenes import render_scene, write_video
from gwm.formats.flow_reader import open_flow_dataset
from gwm.training import label_job, label_store
from gwm.training.batches import BatchLoader, Share
from gwm.training.log import Listener
from gwm.training.loop import TrainJob
from gwm.training.pseudo_labels import PseudoLabels
from gwm.training.sample_cache import SampleCache, nameless_file
from gwm_model import load_segmenter
from gwm_model.networks.heads import joined
from gwm_model.networks.residual_head import enlarged
from gwm_model.networks.residual_maskformer import moving_logits
from gwm_model.scene.background import Background
from tests.helpers import default_model
from tests.helpers.pretended_gpu import pretended_gpu
from tests.helpers.stages import StagesOfPrepare, pass_stages

SCENE = render_scene(0, height_px=64, width_px=96)


@pytest.fixture(scope="module")
def on_cpu(dinov2_weights: str, tmp_path_factory: pytest.TempPathFactory) -> TrainConfig:
    """A finished training in this process, on a video by a moving camera and one by a fixed camera."""
    stages = StagesOfPrepare(tmp_path_factory.mktemp("default"))
    (stages.folder / "videos").mkdir()
    scenery = render_scene(1, num_frames=1, height_px=64, width_px=96, num_objects=0).frames
    videos = {"fixed": np.where(SCENE.masks[..., None], SCENE.frames, scenery), "moving": SCENE.frames}
    for name, frames in videos.items():
        write_video(stages.folder / f"videos/{name}.mp4", frames[::3])  # fast enough to count as motion
    stages.run(prepared := stages.config(decode={"spread_frames": 4}))
    config = default_model.training(prepared.output, stages.folder / "model", "log_every_steps=1")
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "ray", None)
        train(config)
    return config


def written(config: TrainConfig, name: str) -> Any:
    return json.loads(Path(config.output, name).read_text())


@torch.no_grad()
def assert_learned_alike(config: TrainConfig, expected: TrainConfig) -> None:
    """Each step's values, the validation, the gate, and what the head adds to the general model's logits.

    Single weights differ more: most have a first gradient of zero, whose rounding errors Adam turns into whole steps.
    """
    for step, wanted in zip(written(config, "metrics.json"), written(expected, "metrics.json"), strict=True):
        assert step["loss"] == pytest.approx(wanted["loss"], rel=5e-3)
        assert step["gradient_norm"] == pytest.approx(wanted["gradient_norm"], rel=0.03)
    agreement, wanted = (written(each, "validation.json")["motion_agreement"] for each in (config, expected))
    assert agreement == pytest.approx(wanted, abs=0.02)

    model, reference = load_segmenter(config.output), load_segmenter(expected.output)
    assert reference.residual_head.gate.prototypes.any()
    gates = (each.residual_head.gate.state_dict() for each in (model, reference))
    torch.testing.assert_close(*gates, rtol=0, atol=1e-3)
    assert reference.object_probe.prototypes.any()
    assert written(config, "held_out.json")["trained"] == pytest.approx(
        written(expected, "held_out.json")["trained"], abs=0.03
    )
    images = reference.resize(torch.from_numpy(SCENE.frames[:1]).permute(0, 3, 1, 2))
    logits = moving_logits(reference(images))
    prior = enlarged(reference.general_probe().linear(joined(reference.features(images))))[:, 0]
    assert (moving_logits(model(images)) - logits).norm() < 0.05 * (logits - prior).norm()


@pytest.mark.slow
def test_on_the_pretended_gpu(on_cpu: TrainConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    place = TrainPlacement(train_worker=WorkerPlacement(num_cpus=0.5, num_gpus=1))
    config = replace(on_cpu, output=str(tmp_path / "model"), placement=place)
    pseudo_labels, labels = PseudoLabels.labels, []

    def noted(*args: Any) -> Any:
        labels.extend(found := pseudo_labels(*args))
        return found

    monkeypatch.setattr(PseudoLabels, "labels", noted)
    monkeypatch.setattr(torch_setup, "usable_gpus", lambda: 1)
    monkeypatch.setattr("gwm.engine.resources.usable_gpus", lambda: 1)
    monkeypatch.setitem(sys.modules, "ray", None)
    with pretended_gpu() as waits:
        train(config)
    assert any(line.startswith("motion_agreement.py") for line in waits)  # the validation ran there
    assert any((each.label > 90).any() for each in labels)
    assert_learned_alike(config, on_cpu)


@pytest.mark.slow
def test_by_two_workers(on_cpu: TrainConfig, tmp_path: Path, ray_local: None) -> None:
    config = replace(on_cpu, output=str(tmp_path / "model"), num_workers=2)
    train(config)
    assert_learned_alike(config, on_cpu)


@pytest.mark.parametrize("decode", [{}, {"spread_frames": 4}], ids=["clips", "single frames"])
def test_the_label_stages_compute_each_background_once_and_give_the_ranks_their_own_labels(
    on_cpu: TrainConfig, decode: dict[str, int], stages: StagesOfPrepare, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also after a kill while labelling. The stages run in this process, where backgrounds can be counted."""
    videos = str(Path(on_cpu.flow).with_name("videos"))
    stages.run(prepared := stages.config(videos=videos, decode={"clip_frames": 4, "max_clips": 1, **decode}))
    config = replace(on_cpu, flow=prepared.output, output=str(stages.folder / "model"))
    flow, segmenter = open_flow_dataset(config.flow), load_segmenter(on_cpu.output)
    counted = Mock(wraps=Background.of)
    monkeypatch.setattr(Background, "of", counted)

    def labels(**named: bool) -> list[np.ndarray]:
        with nameless_file(None) as file:
            loader = BatchLoader(flow, segmenter, SampleCache(file, 0), config, **named)
            ids = [*range(flow.num_frames)]
            return [
                loader.batch(ids, 0, Share(rank=rank, world_size=2)).pseudo_labels.numpy() for rank in (0, 1)
            ]

    expected, alone = labels(), counted.call_count
    assert alone == (1 + flow.num_frames // 2 if decode else len(flow.shards))  # one of the cameras is fixed
    counted.reset_mock()
    monkeypatch.setattr(label_job, "UNIT_FRAMES", 1)
    monkeypatch.setattr(label_job, "Executor", lambda placement, **_: Executor(placement))
    events = Mock(side_effect=[None, KeyboardInterrupt, None, None])
    job = TrainJob(config=config, flow=flow, events=Listener(events))
    with pytest.raises(KeyboardInterrupt):
        label_job.compute_labels(job, segmenter)
    assert 0 < counted.call_count < alone
    label_job.compute_labels(job, segmenter)
    events.assert_called_with({"prepared": flow.num_frames // 2, "total": flow.num_frames // 2})
    assert np.array_equal(labels(stores_labels=True), expected)
    assert counted.call_count == alone


def test_the_two_label_stages_of_a_gpu_cluster_give_the_labels_of_one_stage(
    on_cpu: TrainConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They run on CPUs here. Stages and units travel as pickles, as they do on Ray."""
    flow, segmenter, passed = open_flow_dataset(on_cpu.flow), load_segmenter(on_cpu.output), list[Any]()

    class OnCpus(Executor):
        def run(self, stages: Any, pending: Any) -> Any:
            units = pending()
            for stage in stages:
                passed.append((type(stage), getattr(self._resources_of(stage), "num_gpus", 0)))
                stage, units = pickle.loads(pickle.dumps((stage, [*units])))
                units = pass_stages([stage], units)
                assert all(bool(unit.cues) == (type(stage) is label_job.ComputeCues) for unit in units)
            return units

    def labels(num_gpus: int) -> dict[str, bytes]:
        place = TrainPlacement(train_worker=WorkerPlacement(num_gpus=num_gpus))
        config = replace(on_cpu, output=str(tmp_path / str(num_gpus)), placement=place, num_steps=1)
        label_job.compute_labels(TrainJob(config=config, flow=flow, events=Listener(print)), segmenter)
        return {file.name: file.read_bytes() for file in Path(config.output, label_store.FOLDER).iterdir()}

    monkeypatch.setattr(label_job, "Executor", OnCpus)
    assert labels(num_gpus=1) == labels(num_gpus=0) != {}
    assert passed == [(label_job.ComputeCues, 0), (label_job.LabelFrames, 1), (label_job.LabelFrames, 0)]
