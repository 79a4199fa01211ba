"""What people do with a training: stop it, use it unfinished, train on, start from it, and give it several flows."""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

import gwm
from gwm.cli.dry_run import describe
from gwm.cli.main import main
from gwm.commands.train import train
from gwm.common.errors import GwmError
from gwm.config import TrainConfig
from gwm.extras.demo.scenes import render_scene, write_video
from gwm.formats.checkpoints import step_of
from gwm.formats.flow_reader import FrameReader, open_training_flow
from gwm.formats.model import Model
from gwm.training import loop
from gwm.training.job import begin_training
from gwm.training.log import divergence_warning
from gwm_model import load_segmenter
from gwm_model.config import SegmenterConfig
from tests.helpers.few_workers import words_of
from tests.helpers.paths import TESTS
from tests.helpers.stages import StagesOfPrepare

pytestmark = pytest.mark.usefixtures("without_ray")
PHOTO = str(TESTS / "released/fb2ae98/photos/duck.jpg")


@pytest.fixture
def config(train_config: TrainConfig) -> TrainConfig:
    return replace(train_config, num_steps=4, checkpoint_every_steps=100, picture_every_steps=100)


def weights(model: str | Path) -> bytes:
    return Path(model, "segmenter.safetensors").read_bytes()


def steps_saved(config: TrainConfig) -> list[int]:
    return sorted(step_of(path.name) for path in Path(config.output, "training").glob("step_*"))


def terminate_in_step(config: TrainConfig, step: int) -> None:
    """Sends this process SIGTERM in the middle of a step."""
    original, calls = loop.run_step, []

    def terminated(*args: Any, **kwargs: Any) -> Any:
        calls.append(0)
        if len(calls) == step:
            signal.raise_signal(signal.SIGTERM)
        return original(*args, **kwargs)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop, "run_step", terminated)
        assert main(["train", *words_of(config)]) == 130


def test_sigterm_leaves_the_current_step_which_can_segment_and_go_on(
    config: TrainConfig, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    terminate_in_step(config, 2)
    assert steps_saved(config) == [2]
    segment = ["segment", PHOTO, str(tmp_path / "masks"), f"model={config.output}", "report.num_samples=0"]
    assert main(segment) == 1
    assert "run its gwm train command again to finish it" in capsys.readouterr().err
    assert main([*segment, "allow_unfinished=true"]) == 0
    assert "is unfinished, so its checkpoint of step 2 is used" in capsys.readouterr().err
    assert gwm.load(config.output, allow_unfinished=True)(PHOTO).mask.ndim == 2
    terminate_in_step(config, 1)
    assert (steps_saved(config), main(segment)) == ([2, 3], 0)
    assert json.loads((tmp_path / "masks/summary.json").read_text())["unfinished_inputs"] == [config.output]
    assert [path.name[-6:] for path in (tmp_path / "masks/models").iterdir()] == ["step-2"]
    summary = train(config)
    train(whole := replace(config, output=str(tmp_path / "whole")))
    assert weights(config.output) == weights(whole.output)
    assert summary["bottleneck"] in summary["busy_workers"]
    assert main(segment) == 1
    assert "was made with another model" in capsys.readouterr().err


@pytest.mark.slow
def test_sigterm_to_the_driver_lets_two_ranks_save_their_step(config: TrainConfig) -> None:
    endless = replace(
        config, num_steps=100_000, checkpoint_every_steps=100_000, picture_every_steps=5, num_workers=2
    )
    command = [sys.executable, "-m", "gwm", "train", *words_of(endless)]
    with subprocess.Popen(
        command, stderr=subprocess.PIPE, text=True, env=os.environ | {"LOKY_MAX_CPU_COUNT": "2"}
    ) as run:
        while run.poll() is None and not [*Path(config.output, "pictures").glob("*.jpg")]:
            time.sleep(0.2)
        run.terminate()
        said = run.communicate(timeout=120)[1]
    (step,) = steps_saved(config)
    assert (run.returncode, step >= 5) == (130, True), said
    assert f"saved a checkpoint at step {step}" in said


def test_more_steps_continue_a_finished_training_and_keep_its_model(config: TrainConfig) -> None:
    train(config)
    before, opened = weights(config.output), Model.open(config.output, has_served=True)
    with pytest.raises(GwmError, match="seed=0, not 1"):
        train(replace(config, num_steps=6, seed=1))
    assert weights(config.output) == before
    assert train(longer := replace(config, num_steps=6))["steps"] == 6
    history = json.loads(Path(config.output, "metrics.json").read_text())
    assert [entry["step"] for entry in history] == [1, 2, 3, 4, 5, 6]
    assert weights(config.output) != before == weights(Path(config.output, "step-4"))
    assert train(longer)["units"]["skipped"] == 1
    with pytest.raises(GwmError, match="was replaced while this job ran"):
        opened.segmenter()
    with pytest.raises(GwmError, match="num_steps=6, not 4"):
        train(config)
    shutil.rmtree(Path(config.output, "training"))
    with pytest.raises(
        GwmError, match="no checkpoint to continue from: train into another output with initial_model"
    ):
        train(replace(config, num_steps=8))


def test_an_initial_model_brings_its_own_options(config: TrainConfig, tmp_path: Path) -> None:
    train(config)
    first, start = load_segmenter(config.output), replace(config, initial_model=config.output, num_steps=1)
    for name, given, expected in (
        ("same", SegmenterConfig(), first.config),
        ("larger", SegmenterConfig(height_px=64), replace(first.config, height_px=64)),
    ):
        train(replace(start, output=str(tmp_path / name), segmenter=given))
        other = load_segmenter(tmp_path / name)
        assert other.config == expected
        assert all(
            torch.allclose(*pair, atol=0.01)
            for pair in zip(first.parameters(), other.parameters(), strict=True)
        )
    with pytest.raises(GwmError, match="num_masks: there 2, here 5"):
        train(replace(start, output=str(tmp_path / "other"), segmenter=SegmenterConfig(num_masks=5)))


def test_a_dry_run_counts_the_steps_of_the_initial_models_network(
    config: TrainConfig, tmp_path: Path
) -> None:
    train(config)
    again = TrainConfig(flow=config.flow, output=str(tmp_path / "again"), initial_model=config.output)
    assert describe(again)["steps"]["left"] == begin_training(again).job.config.num_steps


def test_one_training_takes_several_flows_that_may_move(
    config: TrainConfig, stages: StagesOfPrepare, tmp_path: Path
) -> None:
    """Their videos have one name; one has single frames, and the other clips."""
    for seed, (name, decode) in enumerate(
        {"a": {}, "b": {"spread_frames": 3, "max_clips": 1}, "c": {}}.items()
    ):
        (tmp_path / name).mkdir()
        write_video(
            tmp_path / name / "clip.mp4", render_scene(seed, num_frames=6, height_px=48, width_px=80).frames
        )
        place, gaps = ("other/c", (1,)) if name == "c" else (f"flows/{name}", (1, -1))
        stages.run(
            stages.config(
                videos=str(tmp_path / name),
                output=str(tmp_path / place),
                decode=decode,
                estimate_flow={"gaps": gaps},
            )
        )
    flows = tmp_path / "flows"
    for spec in (f"{flows}", f"{flows}/*", f"{flows}/{{a,b}}", f"[{flows}/a, {flows}/b]"):
        flow = open_training_flow(spec)
        assert (flow.num_frames, flow.sources(range(9))) == (9, ["a/clip.mp4", "b/clip.mp4"])
    assert len({FrameReader(flow).read(number).image.tobytes() for number in range(9)}) == 9
    assert sorted(map(flow.is_sampled_at, range(len(flow.shards)))) == [False, True]
    with pytest.raises(GwmError, match="one training needs the same gaps"):
        open_training_flow(f"[{flows}/a,{tmp_path}/other/c]")
    terminate_in_step(replace(config, flow=str(flows)), 2)
    moved = replace(config, flow=str(flows.rename(tmp_path / "moved")))
    assert main(["train", *words_of(moved)]) == 0
    assert json.loads(Path(config.output, "summary.json").read_text())["frames"] == 9


@pytest.mark.parametrize(
    ("losses", "is_diverged"),
    [
        ([1.0, 0.6, 0.4, 0.3, 0.3], False),
        ([1.0, 0.3, 0.3, 9.0, 0.3, 0.3], False),
        ([1.0, 0.1, 0.1, 0.4, 0.4, 0.4], False),
        ([1.0, 0.5, 0.4, 3.0, 8.0, 20.0], True),
        ([1.0, 5.0], True),
    ],
)
def test_a_loss_that_rises_and_stays_high_gets_a_warning(losses: list[float], is_diverged: bool) -> None:
    warning = divergence_warning([{"step": step, "loss": loss} for step, loss in enumerate(losses)])
    assert ("lower optimizer.learning_rate" in warning) == is_diverged
