"""The scripts behind infra/scripts/weights make the files that ship, from a folder of photographs alone."""

from dataclasses import replace
from importlib import import_module
from pathlib import Path

import cv2
import numpy as np
import pytest
from safetensors.torch import load_file

from gwm.extras.demo.scenes import render_scene
from gwm_model.learning.labeller import load_labeller
from gwm_model.networks import general
from gwm_model.postprocessing.decoder import MaskRefiner
from tests.helpers.paths import PROJECT


@pytest.fixture(autouse=True)
def _scripts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(PROJECT / "infra/scripts/shipped_weights")


@pytest.fixture
def photographs(tmp_path: Path, test_data: Path, dinov2_weights: str) -> Path:
    """Six frames of animals as `objects`, and a corner of each as `scenes`."""
    for kind in ("objects", "scenes"):
        (tmp_path / kind).mkdir()
    for video in ("blackswan", "camel", "dog"):
        for path in sorted((test_data / "DAVIS2016/JPEGImages/480p" / video).iterdir())[:40:20]:
            frame = cv2.imread(str(path))
            cv2.imwrite(str(tmp_path / "objects" / f"{video}-{path.name}"), frame)
            cv2.imwrite(str(tmp_path / "scenes" / f"{video}-{path.name}"), frame[:120, :160])
    return tmp_path


@pytest.mark.slow
def test_the_probe_is_made_without_the_former_one(photographs: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = import_module("train_general_probe")
    monkeypatch.setattr(general, "PROBE_FILE", photographs / "probe.safetensors")  # which does not exist
    monkeypatch.setattr(script, "COMPOSITES", 2)
    monkeypatch.setattr("sys.argv", ["script", str(photographs)])
    script.main()
    assert load_file(general.PROBE_FILE)["linear.weight"].abs().max() > 0


@pytest.mark.slow
def test_the_refiner_is_made_without_the_former_one(
    photographs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = import_module("train_mask_refiner")
    monkeypatch.delattr("gwm_model.postprocessing.decoder.load_decoder")
    monkeypatch.setattr(script, "WEIGHTS_FILE", photographs / "refiner.safetensors")
    monkeypatch.setattr(script, "PHOTOGRAPHS", 2)
    monkeypatch.setattr(script, "STEPS", 3)
    monkeypatch.setattr("sys.argv", ["script", str(photographs)])
    script.main()
    refiner = MaskRefiner()
    refiner.load_state_dict(load_file(script.WEIGHTS_FILE))
    assert refiner.network.output.weight.abs().max() > 0


@pytest.mark.slow
def test_both_labellers_are_made_without_the_refiner(
    photographs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = import_module("train_labeller")
    monkeypatch.delattr("gwm_model.postprocessing.decoder.load_decoder")
    monkeypatch.setattr(script, "BATCH_SIZE", 1)
    for name, recipe in script.RECIPES.items():
        short = replace(recipe, file=photographs / recipe.file.name, scenes=3, steps=3)
        monkeypatch.setitem(script.RECIPES, name, short)
        monkeypatch.setattr("sys.argv", ["script", str(photographs), name])
        script.main()
    first, second = (load_labeller("cpu", recipe.file) for recipe in script.RECIPES.values())
    assert (first.output.weight - second.output.weight).abs().max() > 0


def test_a_body_that_partly_rests_is_labelled_as_a_whole() -> None:
    composites = import_module("labeller_composites")
    logits = np.pad(np.full((32, 32), 2.5, np.float32), 32, constant_values=-2.5)
    photograph = composites.Photograph(
        render_scene(0, num_frames=1, height_px=96, width_px=96).frames[0], logits
    )
    photographs = composites.Photographs(objects=[photograph], scenes=[photograph])
    scene = composites.Scene(photographs, np.random.default_rng(0), composites.RECIPES["outdoors"])
    scene.shade, scene.opacity = 0, 1
    at_rest = np.array([[[1, 0, 20], [0, 1, 20]]], np.float64)
    to_the_right = np.array([[0, 0, 4], [0, 0, 0]])
    body = composites.Thing(
        rgba=np.ones((60, 40, 4), np.float32),
        poses=at_rest + to_the_right,
        flow_poses=at_rest + 2 * to_the_right,
        rest_poses=at_rest,
        resting_share=0.5,
        moves=True,
        salience=1,
        softness=0,
        shimmer=0,
    )
    empty = np.zeros((composites.SIDE, composites.SIDE, 3), np.float32)
    maps = {"moving": empty[..., 0], "salient": empty[..., 0], "flow": empty[..., :2]}
    scene.draw(empty, maps, body, 0, with_smoke=False)

    head, legs = np.s_[20:30, 24:64], np.s_[55:80, 20:60]
    assert maps["moving"][head].all()
    assert maps["moving"][legs].all()
    assert (maps["flow"][head][..., 0] > 0).all()
    assert not maps["flow"][legs].any()
