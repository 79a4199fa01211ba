"""`builtin` names the built-in model wherever a model can be named."""

import json
import shutil
from pathlib import Path

import cv2
import numpy as np
import pytest
import torch

import gwm
from gwm.cli.jobs import _refuse_relative_places
from gwm.cli.main import main
from gwm.common.console import say_once
from gwm.common.errors import DONE, GwmError
from gwm.config import SegmentConfig
from gwm.formats.model import Model
from tests.helpers.paths import TESTS

TRUTH = TESTS / "released/fb2ae98/truth"
NO_REPORT = "report.num_samples=0"


@pytest.fixture(autouse=True)
def _photos(dinov2_weights: str, without_ray: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    shutil.copytree(TRUTH / "images", "photos")


def summary(output: str) -> dict:
    return json.loads(Path(output, "summary.json").read_text())


def test_it_segments_without_learning_and_is_scored() -> None:
    command = ["segment", "photos", "masks", "model=builtin", NO_REPORT]
    assert main([*command, "--dry-run"]) == DONE
    assert not Path("masks").exists()
    assert main(command) == main(command) == DONE
    assert summary("masks")["units"] == {"done": 0, "skipped": 1, "quarantined": 0}
    assert not Path("masks/model").exists()
    assert cv2.imread("masks/duck.png", cv2.IMREAD_GRAYSCALE).any()

    assert main(["evaluate", "builtin", str(TRUTH), NO_REPORT]) == DONE
    assert main(["evaluate", "masks", str(TRUTH), NO_REPORT]) == DONE
    assert summary("builtin-scores")["j_mean"] == pytest.approx(summary("masks-scores")["j_mean"], abs=0.01)


@pytest.mark.slow
def test_adapt_starts_from_it() -> None:
    assert main(["adapt", "photos", "model", "model=builtin", "max_photographs=2", NO_REPORT]) == DONE
    assert summary("model")["measured"]["agreement"].keys() == {"before", "after"}


@pytest.mark.slow  # it traces DINOv2
def test_it_is_exported_and_trained_on(rendered_flow: str) -> None:
    assert main(["export", "builtin", "model.pt2"]) == DONE
    segmenter = gwm.load().object_finder.segmenter
    images = torch.randint(
        0, 255, (1, 3, segmenter.config.height_px, segmenter.config.width_px), dtype=torch.uint8
    )
    exported = torch.export.load("model.pt2").module()(images)
    assert np.isfinite(exported[0].detach().numpy()).all()
    assert (
        main(["train", rendered_flow, "model", "initial_model=builtin", "num_steps=2", "batch_size=2"])
        == DONE
    )
    assert Model.open("model").segmenter().config.architecture == "residual"


def test_a_folder_of_that_name_comes_first(tiny_model: str) -> None:
    on_cluster = SegmentConfig(images="s3://in", output="s3://out", model="builtin")
    _refuse_relative_places(on_cluster)
    shutil.copytree(tiny_model, "builtin")
    with pytest.raises(GwmError, match="is a path on this machine"):
        _refuse_relative_places(on_cluster)
    assert main(["segment", "photos", "masks", "model=builtin", NO_REPORT]) == DONE
    made_with = json.loads(Path("masks/dataset.json").read_text())["config"]
    assert made_with["model_sha256"] == Model.open(tiny_model).sha256
    assert gwm.load("builtin").object_finder.segmenter.config.architecture == "unet"


def test_the_built_in_model_runs_no_second_network_to_merge_regions(
    dinov2_weights: str, capsys: pytest.CaptureFixture[str]
) -> None:
    say_once.cache_clear()
    assert gwm.load("builtin", merge={"features": "backbone"}).object_finder.merger is None
    assert "merge.features=backbone is ignored" in capsys.readouterr().err
