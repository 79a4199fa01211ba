"""A job of photographs loads nothing that only videos need."""

import shutil

import cv2
import numpy as np
import pytest

from tests.helpers.sources import run_with_blocked

PROGRAM = """
import gwm.adaptation.steps  # it trains the model if none is given
from gwm.cli.main import main

for options in ([], ["write_objects=true", "cutouts=true"]):
    command = ["segment", "{photos}", f"{photos}-{{len(options)}}", "model={model}", "tracking.uri=none", *options]
    assert main(command) == main(command) == 0
imported = [name for name in sys.modules if name.startswith("gwm.extras.recordings")]
assert not imported, imported
"""


@pytest.mark.variant
def test_segmenting_photographs_imports_no_module_of_recordings(tmp_path, tiny_model):
    photos = tmp_path / "photos"
    photos.mkdir()
    cv2.imwrite(str(photos / "cat.png"), np.random.default_rng(0).integers(0, 256, (32, 48, 3), np.uint8))
    shutil.move(shutil.make_archive(str(tmp_path / "more"), "tar", photos), photos)
    assert run_with_blocked(set(), PROGRAM.format(photos=photos, model=tiny_model)) == ""
