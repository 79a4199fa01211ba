"""`gwm train` adds an instance head to the default model: the same one however the training is run or interrupted."""

import filecmp
import json
import signal
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import cloudpickle
import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from gwm.commands.train import train
from gwm.common import torch_setup
from gwm.common.errors import GwmError
from gwm.common.placement import TrainPlacement, WorkerPlacement
from gwm.config import ReportConfig, TrainConfig
from gwm.extras.demo.scenes import render_scene, write_video
from gwm.tracking.mlflow_logger import MlflowLogger
from gwm.training import gates, instance_labels, instances
from gwm.training.ranks import Ranks
from gwm_model import load_object_finder
from gwm_model.detector.loss import InstanceLoss
from gwm_model.detector.network import InstanceHead
from gwm_model.postprocessing.sam import Sam
from tests.helpers import default_model, gpu_training
from tests.helpers.pretended_gpu import pretended_gpu
from tests.helpers.stages import StagesOfPrepare
from tests.helpers.trainings import no_sam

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


def test_the_summary_divides_the_time_among_the_phases(trained: TrainConfig) -> None:
    summary = json.loads(Path(trained.output, "summary.json").read_text())
    seconds = summary["seconds"]
    total_s = seconds.pop("total")
    assert {"start", "features", "pseudo_labels", "instance_samples"} <= seconds.keys()
    assert sum(seconds.values()) == pytest.approx(total_s, abs=0.02)
    steps_s = seconds.get("segmenter_steps", 0) + seconds.get("instance_steps", 0)
    assert summary["network_busy"] == pytest.approx(steps_s / total_s, abs=0.01)
    assert seconds[summary["bottleneck"]] == max(seconds.values())


def test_without_usable_objects_training_says_so_and_the_foreground_model_is_the_same(
    trained: TrainConfig, tmp_path: Path, without_ray: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(instances, "ROUNDS", replace(instances.ROUNDS, min_cutouts=1000))
    summary = train(config := replace(trained, output=str(tmp_path / "model")))
    assert not summary["instance_head"]
    assert instances.NO_OBJECTS in summary["warning"]
    assert instances.NO_OBJECTS in train(config)["warning"]
    assert not weights(config, of_head=True)
    torch.testing.assert_close(
        weights(config, of_head=False), weights(trained, of_head=False), rtol=0, atol=0
    )


@pytest.mark.slow
def test_an_interrupted_head_resumes_exactly_and_each_round_has_new_composites(
    trained: TrainConfig, tmp_path: Path, without_ray: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(instances, "ROUNDS", replace(instances.ROUNDS, samples_drawn=8, min_cutouts=1))
    step, composite, steps, made = instances.InstanceTraining.update, instances.composite, [], []

    def interrupted(self: instances.InstanceTraining, batch: Any) -> Any:
        steps.append(self.state.step + 1)
        if len(steps) == 4 + 3:
            signal.raise_signal(signal.SIGINT)
        return step(self, batch)

    def noted(*given: Any) -> Any:
        made.append((frame := composite(*given)).image.tobytes())
        return frame

    monkeypatch.setattr(instances.InstanceTraining, "update", interrupted)
    monkeypatch.setattr(instances, "composite", noted)
    train(whole := replace(trained, output=str(tmp_path / "whole")))
    assert len({*made}) == len(made) == 2 * 8
    with pytest.raises(KeyboardInterrupt):
        train(resumed := replace(trained, output=str(tmp_path / "resumed")))
    train(resumed)
    assert steps == [1, 2, 3, 4] * 2
    torch.testing.assert_close(weights(resumed, of_head=True), weights(whole, of_head=True), rtol=0, atol=0)
    assert not Path(resumed.output, instances.FOLDER).exists()


class DiscSam(Sam):
    """Stands for a SAM that sees a small object at each prompt, and so a crowd in every component."""

    def __init__(self, fails_at: int = 0) -> None:
        self.side_px, self._device, self.fails_at, self.num_embedded = 128, "cpu", fails_at, 0

    def to(self, device: str) -> Sam:
        return self

    def embed(self, images: list[np.ndarray]) -> list[list[torch.Tensor]]:
        self.num_embedded += 1
        if self.num_embedded == self.fails_at:
            raise KeyboardInterrupt
        return [[torch.zeros(1)] for _ in images]

    def decode(self, embedding: Any, prompts: np.ndarray) -> Any:
        x, y = 32 * prompts.reshape(len(prompts), -1, 2).mean(1).T[..., None, None, None]
        logits = 20 * (2.2 - np.hypot(np.arange(32) + 0.5 - x, np.arange(32)[:, None] + 0.5 - y))
        return logits.repeat(3, 1).astype(np.float32), np.full((len(prompts), 3), 0.9)


def test_sam_teaches_a_crowd_and_a_rerun_keeps_to_its_labels(
    trained: TrainConfig, tmp_path: Path, without_ray: None, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    def run(name: str, sam: Sam | None) -> dict[str, Any]:
        monkeypatch.setattr(instance_labels, "load_sam", (lambda *_: sam) if sam else no_sam)
        return train(
            replace(trained, output=str(tmp_path / name), instance_labels="auto", report=ReportConfig())
        )

    logged = dict[str, float]()
    monkeypatch.setattr(MlflowLogger, "log_metrics", lambda _, values, **__: logged.update(values))
    monkeypatch.setattr(instances, "ROUNDS", replace(instances.ROUNDS, min_sam_objects=4))
    summary = run("whole", DiscSam())
    assert summary["instances"]["labels"] == "sam2"
    assert "sam2" in summary["rests_on"]
    assert "learns from the objects that SAM 2 outlines" in capsys.readouterr().err
    assert "disagrees with its labels" in summary["warning"]  # after four steps
    assert ': instance labels"' in (tmp_path / "whole/report.html").read_text()
    assert logged["instance_loss"] > 0
    with pytest.raises(KeyboardInterrupt):
        run("resumed", DiscSam(fails_at=5))
    assert len([*(tmp_path / "resumed").rglob("*-moving.bin")]) >= 4
    next((tmp_path / "resumed").rglob("*-moving.bin")).write_bytes(b"damaged")
    with pytest.raises(GwmError, match="needs SAM 2"):
        run("resumed", None)
    run("resumed", DiscSam())
    for file in ("segmenter.safetensors", "segmenter.json"):
        assert filecmp.cmp(tmp_path / "resumed" / file, tmp_path / "whole" / file, shallow=False)
    whole = replace(trained, output=str(tmp_path / "whole"))
    torch.testing.assert_close(weights(whole, of_head=False), weights(trained, of_head=False), rtol=0, atol=0)


def test_a_training_that_asks_for_sam_is_warned_if_sam_outlines_nothing(
    trained: TrainConfig, tmp_path: Path, without_ray: None, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    class BlindSam(DiscSam):
        def decode(self, embedding: Any, prompts: np.ndarray) -> Any:
            logits, scores = super().decode(embedding, prompts)
            return -abs(logits), scores

    monkeypatch.setattr(instance_labels, "load_sam", lambda *_: BlindSam())
    summary = train(replace(trained, output=str(tmp_path / "model"), instance_labels="sam2"))
    assert summary["instances"]["labels"] == "components"
    assert instances.NO_OUTLINES in capsys.readouterr().err


def test_without_sam_a_new_training_stops_and_settles_on_no_other_labels(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = TrainConfig(flow="flow", output=str(tmp_path / "auto"))
    monkeypatch.setattr(instance_labels, "load_sam", no_sam)
    for labels in ("auto", "sam2"):
        with pytest.raises(GwmError, match="needs SAM 2"):
            instance_labels.load_sam_for_labels(replace(config, instance_labels=labels))
    without = replace(config, output=str(tmp_path / "components"), instance_labels="components")
    assert instance_labels.load_sam_for_labels(without) is None
    monkeypatch.setattr(instance_labels, "load_sam", lambda *_: DiscSam())
    assert isinstance(instance_labels.load_sam_for_labels(config), DiscSam)


def test_bad_batches_of_the_head_end_the_training(
    trained: TrainConfig, tmp_path: Path, without_ray: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        InstanceLoss, "forward", lambda self, batch: self.head(batch.features).distances.sum() * torch.nan
    )
    with pytest.raises(GwmError, match=r"max_bad_batches=2 .* instance head"):
        train(replace(trained, output=str(tmp_path / "model"), max_bad_batches=2))
    assert not (tmp_path / "model/segmenter.json").exists()


def test_an_initial_model_keeps_its_head(trained: TrainConfig, tmp_path: Path, without_ray: None) -> None:
    config = replace(
        trained, output=str(tmp_path / "model"), initial_model=trained.output, instance_steps=0, num_steps=1
    )
    assert train(config)["instance_head"]
    torch.testing.assert_close(weights(config, of_head=True), weights(trained, of_head=True), rtol=0, atol=0)


@pytest.mark.parametrize(("budget", "sampled"), [(96, 96), (1000, 192), (16_000, 1000), (160_000, 4096)])
def test_the_frames_of_the_prototypes_follow_the_budget(budget: int, sampled: int) -> None:
    config = TrainConfig(flow="flow", output="model", num_steps=min(budget, 20_000))
    assert (
        len(gates.gate_frames(SimpleNamespace(config=config, flow=SimpleNamespace(num_frames=budget))))
        == sampled
    )


@pytest.fixture(scope="module", params=["components", "sam2"])
def taught(trained: TrainConfig, request: pytest.FixtureRequest) -> TrainConfig:
    """A finished training with either kind of labels, the second by the real SAM 2."""
    if request.param == "components":
        return trained
    config = replace(trained, output=f"{trained.output}-sam2", instance_labels="sam2", num_steps=2)
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "ray", None)
        assert train(config)["instances"]["labels"] == "sam2"
    return config


@pytest.mark.slow
def test_a_kill_while_sam_labels_changes_no_weight(trained: TrainConfig, tmp_path: Path) -> None:
    def started(name: str) -> subprocess.Popen[bytes]:
        options = *default_model.OPTIONS, *OPTIONS, "num_steps=2", "instance_labels=sam2", "tracking.uri=none"
        return subprocess.Popen(
            [sys.executable, "-m", "gwm", "train", trained.flow, tmp_path / name, *options]
        )

    for sign in ("*-moving.bin", "*-round-1.bin"):
        with started("killed") as process:
            while not any((tmp_path / "killed").rglob(sign)):
                assert process.poll() is None
                time.sleep(0.05)
            process.kill()
    assert started("killed").wait() == started("whole").wait() == 0
    assert filecmp.cmp(*tmp_path.glob("*/segmenter.safetensors"), shallow=False)


@pytest.mark.slow
def test_two_workers_train_the_head_of_one(taught: TrainConfig, tmp_path: Path, ray_local: None) -> None:
    train(config := replace(taught, output=str(tmp_path / "model"), num_workers=2))
    assert_alike(config, taught)


@pytest.mark.slow
def test_on_the_pretended_gpu(
    taught: TrainConfig, tmp_path: Path, without_ray: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    place = TrainPlacement(train_worker=WorkerPlacement(num_cpus=0.5, num_gpus=1))
    monkeypatch.setattr(torch_setup, "usable_gpus", lambda: 1)
    monkeypatch.setattr("gwm.engine.resources.usable_gpus", lambda: 1)
    monkeypatch.setattr(instance_labels, "load_sam", Sam)  # other tests need the cached one on the CPU
    with pretended_gpu():
        train(config := replace(taught, output=str(tmp_path / "model"), placement=place))
        finder = replace(load_object_finder(config.output, "cuda"), tiles=2, min_confidence=0)
        (found,) = finder.segment([render_scene(0, **SIZE).frames[0]], [(64, 96)])
    assert found.instances is not None
    assert_alike(config, taught)


@pytest.mark.slow
def test_two_gpus_replay_the_steps_of_both_heads_and_learn_the_weights_of_one(
    trained: TrainConfig, tmp_path: Path, without_ray: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    alone, together = (replace(trained, output=str(tmp_path / name)) for name in ("alone", "together"))
    gpu_training.train_on_gpu(gpu_training.job_of(alone), Ranks())
    job = cloudpickle.dumps(gpu_training.job_of(together))
    torch.multiprocessing.spawn(gpu_training.as_worker, (job, tmp_path), nprocs=2)
    for rank in range(2):
        steps = json.loads((tmp_path / f"{rank}.json").read_text())
        assert {step["is_head"] for step in steps} == {False, True}
        gpu_training.assert_replayed_without_waits(steps)
    torch.testing.assert_close(
        *(weights(each, of_head=True) for each in (together, alone)), rtol=0, atol=1e-3
    )
    # Adam turns the rounding of the segmenter's gradients of zero into whole steps, so its losses are compared.
    found, expected = (
        json.loads(Path(each.output, "metrics.json").read_text())[-1] for each in (together, alone)
    )
    assert found["loss"] == pytest.approx(expected["loss"], rel=5e-3)
