"""One script makes both labellers that ship."""

from dataclasses import replace
from importlib import import_module
from pathlib import Path

import numpy as np
import pytest

from gwm.extras.demo.scenes import render_scene
from gwm_model.learning.labeller import OUTDOORS_FILE, WEIGHTS_FILE, load_labeller
from tests.helpers.paths import PROJECT


@pytest.mark.slow
def test_the_script_writes_both_labellers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(PROJECT / "infra/scripts/shipped_weights")
    learn = import_module("train_labeller")
    logits = np.pad(np.full((32, 32), 2.5, np.float32), 32, constant_values=-2.5)
    image = render_scene(0, num_frames=1, height_px=96, width_px=96).frames[0]
    monkeypatch.setattr(learn, "cut_out", lambda _: [learn.Photograph(image, logits)])
    monkeypatch.setattr(learn, "BATCH_SIZE", 1)
    for name, recipe in learn.RECIPES.items():
        short = replace(recipe, file=tmp_path / recipe.file.name, scenes=3, steps=3)
        monkeypatch.setitem(learn.RECIPES, name, short)
    monkeypatch.setattr("sys.argv", ["learn", str(tmp_path)])
    learn.main()
    first, second = (load_labeller("cpu", tmp_path / each.name) for each in (WEIGHTS_FILE, OUTDOORS_FILE))
    assert (first.output.weight - second.output.weight).abs().max() > 0
