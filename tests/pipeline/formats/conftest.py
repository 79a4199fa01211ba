"""Inputs for every command, and projects whose outputs hold files of a user."""

import json
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
import pytest

from gwm.cli.main import main
from gwm.common.torch_setup import keeping_torch_settings
from gwm.extras.demo.scenes import render_scene, write_video
from gwm_model import save_segmenter
from gwm_model.detector import examples
from gwm_model.networks.segmenter import general_segmenter
from tests.helpers.distillation import write_shapes
from tests.helpers.trainings import skip_sam
from tests.helpers.users_files import QUICK, Project


@pytest.fixture(scope="module")
def inputs(tiny_model: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("inputs")
    scene = render_scene(0, num_frames=4, height_px=48, width_px=64)
    for name in ("videos", "mixed"):
        write_video(folder / name / "walk.mp4", scene.frames)
    for name in ("mixed", "truth/images", "truth/masks"):
        (folder / name).mkdir(parents=True, exist_ok=True)
    cv2.imwrite(str(folder / "mixed/photo.jpg"), scene.frames[0])
    cv2.imwrite(str(folder / "truth/images/photo.jpg"), scene.frames[0])
    cv2.imwrite(str(folder / "truth/masks/photo.png"), scene.masks[0] * np.uint8(255))
    (folder / "boxes.json").write_text(json.dumps(write_shapes(folder / "shapes", range(2))))
    write_shapes(folder / "shapes", range(2, 4))
    with pytest.MonkeyPatch.context() as patch, keeping_torch_settings():
        patch.setitem(sys.modules, "ray", None)
        assert main(["segment", f"{folder}/truth/images", f"{folder}/masks", f"model={tiny_model}"]) == 0
    return folder


@pytest.fixture
def project_of(
    inputs: Path, tiny_model: str, rendered_flow: str, tmp_path: Path, request: pytest.FixtureRequest
) -> Callable[[str, str], Project]:
    def make(command: str, place: str = "disk") -> Project:
        if command not in QUICK:
            request.getfixturevalue("dinov2_weights")
            start = general_segmenter()
            start.config = replace(start.config, height_px=140, width_px=140)
            save_segmenter(start, inputs / "initial")
            patch = request.getfixturevalue("monkeypatch")
            patch.setattr(examples, "FIT", replace(examples.FIT, num_composites=4, num_steps=4))
            patch.setattr(examples, "load_sam", skip_sam)
        root = request.getfixturevalue("s3").url if place == "s3" else str(tmp_path)
        places = {"inputs": str(inputs), "model": tiny_model, "flow": rendered_flow}
        return Project(command, places, root, request.getfixturevalue("capsys"))

    return make
