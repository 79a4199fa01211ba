"""A model that marks white pixels, for the tests of videos."""

import shutil

import pytest
import torch

from gwm.extras.recordings import check
from gwm.formats.model import Model
from gwm_model.detector.interface import NetworkOutput
from gwm_model.images import as_pixels
from gwm_model.inference.object_finder import ObjectFinder


@pytest.fixture
def seen(without_ray, tmp_path, monkeypatch, tiny_model):
    """Makes the model segment white pixels, and returns a list that collects the frames that it gets."""
    frames = []

    def predict(_, images, **__):
        pixels = [*map(as_pixels, images)]
        frames.extend(pixels)
        white = (torch.from_numpy(each.min(2) > 190).float() for each in pixels)
        return [NetworkOutput(torch.empty(0), torch.empty(0), each) for each in white]

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(ObjectFinder, "predict", predict)
    monkeypatch.setattr(ObjectFinder, "needs_anchors", False)
    monkeypatch.setattr(Model, "needs_anchors", False)
    monkeypatch.setattr(check, "motion_agreements", lambda *_: [0.9])
    shutil.copytree(tiny_model, "model")
    return frames
