"""What a rerun of gwm train does after its flow or its validation images have changed, or are not named again."""

import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import cv2
import numpy as np
import pytest

from gwm.commands.train import train
from gwm.common.errors import GwmError
from gwm.config import ReportConfig, TrainConfig
from gwm.extras.evaluate import validation_images
from gwm.formats.flow_reader import open_training_flow, steps_for
from gwm.formats.manifest import content_digest
from gwm.formats.validation import IMAGES_FILE
from gwm.tracking.mlflow_logger import MlflowLogger
from gwm.training import loop
from gwm.training.job import begin_training, planned_training
from gwm_model import load_segmenter

pytestmark = pytest.mark.usefixtures("without_ray")


@pytest.fixture
def config(train_config: TrainConfig, tmp_path: Path) -> TrainConfig:
    """A training of one step, on its own copy of the flow."""
    flow = str(shutil.copytree(train_config.flow, tmp_path / "flow"))
    return replace(train_config, flow=flow, num_steps=1, report=ReportConfig(num_samples=0))


@pytest.fixture
def stills(tiny_model: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A validation folder with one image. A tiny network stands in for the built-in model."""
    monkeypatch.setattr(validation_images, "builtin_segmenter", lambda: load_segmenter(tiny_model))
    return add_still(tmp_path / "stills", "a")


def add_still(folder: Path, name: str) -> Path:
    for kind in ("images", "masks"):
        (folder / kind).mkdir(parents=True, exist_ok=True)
        cv2.imwrite(str(folder / kind / f"{name}.png"), np.pad(np.full((16, 32), 255, np.uint8), 8))
    return folder


def interrupt(config: TrainConfig) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop, "run_step", Mock(side_effect=SystemExit))
        with pytest.raises(SystemExit):
            train(config)


def files_of(output: str) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path(output).rglob("*") if path.is_file()}


@pytest.mark.parametrize("state", ["unfinished", "finished", "extended"])
def test_a_run_and_its_plan_name_every_change_of_the_flow(
    state: str, config: TrainConfig, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    added, own, *others = sorted(Path(config.flow, "shards").rglob("*.parquet"))
    aside = added.rename(tmp_path / "aside")
    num_frames = open_training_flow(config.flow).num_frames
    (begin_training if state == "unfinished" else train)(config)
    config, before = replace(config, num_steps=1 + (state == "extended")), files_of(config.output)

    def assert_refused(cause: str = r"some are replaced or gone.*choose another output") -> None:
        for command in (train, planned_training):
            with pytest.raises(GwmError, match=cause):
                command(config)
        assert files_of(config.output) == before

    contents = {path: path.read_bytes() for path in (own, *others)}
    own.unlink()  # pruned
    assert_refused()
    aside.rename(added)  # replaced by a shard of another name
    assert_refused()
    own.write_bytes(added.read_bytes())  # replaced under its name
    assert_refused()
    for path in contents:  # nothing of it is left
        path.unlink()
    assert_refused()
    for path, content in contents.items():  # only added to
        path.write_bytes(content)
    if state == "unfinished":
        capsys.readouterr()
        assert planned_training(config)[0].num_frames == train(config)["frames"] == num_frames
        assert capsys.readouterr().err.count("frames were added to the flow after this training began") == 2
        before = files_of(config.output)
    assert_refused("is finished without them: train into another output with initial_model=")
    added.unlink()
    with pytest.raises(GwmError, match="seed=0, not 1"):
        planned_training(replace(config, seed=1))


def test_a_rerun_keeps_the_validation_and_scores_its_present_images(
    config: TrainConfig, stills: Path, tmp_path: Path
) -> None:
    def images(**changed: Any) -> int:
        return train(replace(config, **changed))["validation"]["images"]

    interrupt(replace(config, validation=str(stills)))
    assert (images(), images()) == (1, 1)
    add_still(stills, "b")
    assert images() == 2
    other = add_still(tmp_path / "other", "a")
    assert images(validation=str(other)) == 1
    assert images(num_steps=2) == 1

    shutil.rmtree(other)
    summary = train(replace(config, num_steps=2))
    assert summary["validation"]["images"] == 1
    assert f"not scored again, because validation={other} cannot be used" in summary["warning"]
    summary = train(replace(config, num_steps=3))
    assert ("validation" in summary, "not scored again" in summary["warning"]) == (False, True)
    Path(config.output, IMAGES_FILE).unlink()  # as the warning advises
    assert "not scored again" not in train(replace(config, num_steps=3)).get("warning", "")


@pytest.mark.slow
def test_scores_of_an_earlier_version_stay_as_long_as_their_model(config: TrainConfig, stills: Path) -> None:
    first = train(replace(config, validation=str(stills)))
    Path(config.output, IMAGES_FILE).unlink()
    assert train(config)["validation"] == first["validation"]
    extended = train(replace(config, num_steps=2))
    assert ("validation" in extended, "give validation=FOLDER again" in extended["warning"]) == (False, True)


def test_mlflow_lists_each_flow_dataset(
    config: TrainConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    second = shutil.copytree(config.flow, tmp_path / "second")
    one, *others = sorted(path.relative_to(second) for path in (second / "shards").rglob("*.parquet"))
    for path in (Path(config.flow, one), *(second / each for each in others)):
        path.unlink()
    monkeypatch.setattr(MlflowLogger, "log_dataset", logged := Mock())
    interrupt(replace(config, flow=f"[{config.flow},{second}]"))
    assert [(url, content_digest(shards)) for (url, shards), _ in logged.call_args_list] == [
        (url, open_training_flow(url).content_digest()) for url in (config.flow, str(second))
    ]


@pytest.mark.parametrize(
    ("num_frames", "batch_size", "num_steps"),
    [
        (5000, 8, 5000),
        (5000, 64, 625),
        (10**6, 8, 20_000),
        (10**6, 64, 2500),
        (5000, 4, 10_000),
        (500, 64, 300),
    ],
)
def test_default_steps_follow_the_batch_size(num_frames: int, batch_size: int, num_steps: int) -> None:
    assert steps_for(num_frames, is_residual=True, batch_size=batch_size) == num_steps


@pytest.mark.parametrize(("num_steps", "between"), [(300, 100), (2000, 100), (2001, 120), (20_000, 1000)])
def test_a_long_training_validates_twenty_times(num_steps: int, between: int) -> None:
    assert loop.steps_between_validations(TrainConfig(flow="", output="", num_steps=num_steps)) == between
