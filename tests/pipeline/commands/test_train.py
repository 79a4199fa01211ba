"""The page of gwm train: what it refuses before anything is written, and how it trains without Ray."""

import json
import shutil
import sys
from collections.abc import Callable
from dataclasses import replace
from itertools import count
from pathlib import Path

import pytest
import torch

from gwm.cli.command_line import left_to_initial_model, read_command_line
from gwm.commands.train import train
from gwm.common.errors import GwmError
from gwm.common.load_config import as_yaml
from gwm.common.placement import WorkerPlacement
from gwm.config import TrainConfig
from gwm.formats.dataset import Dataset
from gwm.training import initial, loop
from gwm.training.job import begin_training
from gwm_model import load_segmenter, save_segmenter
from gwm_model.config import BackboneConfig, OptimizerConfig, SegmenterConfig
from gwm_model.networks.segmenter import build_segmenter

SMALL = SegmenterConfig(architecture="unet", height_px=48, width_px=80, hidden_channels=8)


@pytest.mark.slow
def test_one_worker_of_this_machine_needs_no_ray(
    train_config: TrainConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Where there is more than this machine, or more than one worker, Ray is asked."""

    def start_ray(*_: object) -> None:
        raise RuntimeError("Ray is asked")

    monkeypatch.setattr("gwm.engine.ray_start.start_ray", start_ray)
    summary = train(train_config)
    assert summary["units"] == {"done": 1, "skipped": 0, "quarantined": 0}
    assert summary == json.loads(Path(train_config.output, "summary.json").read_text())
    assert train(train_config)["units"] == {"done": 0, "skipped": 1, "quarantined": 0}
    elsewhere = replace(train_config.placement, address="127.0.0.1:1")
    for name, changed in {"two": {"num_workers": 2}, "elsewhere": {"placement": elsewhere}}.items():
        with pytest.raises(RuntimeError, match="Ray is asked"):
            train(replace(train_config, output=f"{train_config.output}-{name}", **changed))


def with_wrong_weights(config: TrainConfig, folder: Path) -> TrainConfig:
    (folder / "foreign.safetensors").write_bytes(b"nothing")
    backbone = BackboneConfig(weights=str(folder / "foreign.safetensors"))
    return replace(config, segmenter=SegmenterConfig(backbone=backbone))


def with_a_gpu(config: TrainConfig, folder: Path) -> TrainConfig:
    return replace(config, placement=replace(config.placement, train_worker=WorkerPlacement(num_gpus=1)))


def with_a_model_of_another_size(config: TrainConfig, folder: Path) -> TrainConfig:
    save_segmenter(build_segmenter(replace(SMALL, hidden_channels=16)), folder / "other")
    return replace(config, initial_model=str(folder / "other"))


@pytest.mark.parametrize(
    ("change", "sentence"),
    [
        (with_wrong_weights, "is not a readable safetensors file"),
        pytest.param(
            with_a_gpu,
            r"num_gpus=1, but torch .* finds no GPU on this machine",
            marks=pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU"),
        ),
        (with_a_model_of_another_size, r"a different network .* \(hidden_channels: there 16, here 8\)"),
    ],
)
def test_what_cannot_be_trained_is_refused_before_anything_is_written(
    change: Callable[[TrainConfig, Path], TrainConfig],
    sentence: str,
    train_config: TrainConfig,
    tmp_path: Path,
) -> None:
    with pytest.raises(GwmError, match=sentence):
        train(change(train_config, tmp_path))
    assert not Path(train_config.output).exists()


@pytest.mark.usefixtures("without_ray")
@pytest.mark.parametrize(("words", "height_px"), [([], 48), (["segmenter.height_px=252"], 252)])
def test_an_option_replaces_that_of_the_initial_model_also_if_it_has_its_default_value(
    words: list[str], height_px: int, train_config: TrainConfig, tmp_path: Path
) -> None:
    save_segmenter(build_segmenter(SMALL), tmp_path / "before")
    command = [
        train_config.flow,
        train_config.output,
        f"initial_model={tmp_path}/before",
        "tracking.uri=none",
    ]
    config = read_command_line("train", None, [*command, *words])
    (tmp_path / "submitted.yaml").write_text(as_yaml(config, without=left_to_initial_model(config)))
    assert read_command_line("train", str(tmp_path / "submitted.yaml"), []) == config

    for each_run in (config, read_command_line("train", None, command)):  # a rerun may leave it out
        started = begin_training(each_run).segmenter.config
        assert (started.height_px, started.width_px) == (height_px, SMALL.width_px)


def test_a_run_is_not_continued_with_another_configuration_model_or_flow(
    train_config: TrainConfig, tmp_path: Path
) -> None:
    """Nothing of the run changes."""
    flow, model = tmp_path / "flow", tmp_path / "before"
    shutil.copytree(train_config.flow, flow)
    save_segmenter(build_segmenter(SMALL), model)
    config = replace(train_config, flow=str(flow), initial_model=str(model), num_steps=1)
    train(config)
    (Path(config.output) / "segmenter.json").unlink()  # as if it had not ended
    before = {path: path.read_bytes() for path in Path(config.output).rglob("*") if path.is_file()}

    with pytest.raises(GwmError, match=r"was made with optimizer\.learning_rate=0\.001, not 0\.1"):
        train(replace(config, optimizer=OptimizerConfig(learning_rate=0.1)))
    dataset = Dataset.read(config.flow, kind="flow")
    shard = Path(next(dataset.shards()))
    shard.rename(tmp_path / shard.name)
    with pytest.raises(GwmError, match=r"has changed since training .* began \(4 shards with 20 frames then"):
        train(config)
    (tmp_path / shard.name).rename(shard)
    save_segmenter(build_segmenter(load_segmenter(model).config), model)  # other weights in the same place
    with pytest.raises(GwmError, match="was made from another model"):
        train(config)
    assert before == {path: path.read_bytes() for path in Path(config.output).rglob("*") if path.is_file()}


@pytest.mark.slow
def test_a_run_goes_on_with_its_own_shards_while_the_flow_grows(
    train_config: TrainConfig,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    config = replace(train_config, flow=str(shutil.copytree(train_config.flow, tmp_path / "flow")))
    shard = Path(next(Dataset.read(config.flow, kind="flow").shards()))
    later = shard.rename(tmp_path / shard.name)
    undisturbed = train(replace(config, output=str(tmp_path / "undisturbed")))

    step, calls = loop.run_step, count()
    with monkeypatch.context() as patch:
        patch.setattr(loop, "run_step", lambda *a, **k: step(*a, **k) if next(calls) < 7 else sys.exit())
        with pytest.raises(SystemExit):
            train(config)
    later.rename(shard)
    assert train(config)["loss"] == undisturbed["loss"]
    said = capfd.readouterr().err
    assert "resumes from step 6" in said
    assert "frames were added to the flow after this training began" in said
    shard.unlink()
    assert train(config)["loss"] == undisturbed["loss"]  # with nothing to do


def test_the_driver_alone_builds_the_segmenter(
    train_config: TrainConfig, without_ray: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So pretrained weights are downloaded once for a job."""
    built, build = [], initial.fresh_segmenter
    monkeypatch.setattr(initial, "fresh_segmenter", lambda config: built.append(config) or build(config))
    assert train(replace(train_config, num_steps=1))["steps"] == len(built) == 1
