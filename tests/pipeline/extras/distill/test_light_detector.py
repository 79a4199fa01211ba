"""`gwm segment` with a light detector sees what `gwm.load` sees, and tracks a video without decoding it again."""

import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

import gwm
from gwm.config import DecodeLimits
from gwm.extras.distill.detector.masks import CompactOutput
from gwm.extras.distill.detector.model import CompactDetector
from gwm.extras.distill.detector.network import CompactNetwork
from gwm.extras.distill.detector.recipes import LIGHT
from gwm.extras.distill.detector.scale import Pyramid
from gwm.extras.recordings.algorithms.tracks import evidence
from gwm.extras.recordings.tracks import stages
from gwm.formats.dataset import Dataset
from gwm.formats.masks import MaskRow, mask_rows
from gwm.inputs.kinds import Source
from gwm.media.frames import channels_last, probed_frames
from gwm_model.detector.appearance import DESCRIPTOR_LENGTH, appearance_descriptors, appearances_of
from gwm_model.detector.objects import Instance


@pytest.fixture
def model(tmp_path: Path) -> Path:
    """A light detector with random weights, which finds several objects in any texture."""
    with torch.random.fork_rng([]), torch.no_grad():
        torch.manual_seed(0)
        network = CompactNetwork(recipe=LIGHT)
        for module in network.modules():
            if isinstance(module, torch.nn.BatchNorm2d):
                module.momentum = 1.0
                module.train()
        network(255 * torch.rand(2, 3, 64, 64))
    folder = tmp_path / "model"
    folder.mkdir()
    CompactDetector(network=network.eval(), pyramid=Pyramid(side_px=40), threshold=0.02).save_pretrained(
        folder
    )
    return folder


def test_a_process_that_has_not_imported_torchvision_exports_the_detector(
    model: Path, tmp_path: Path
) -> None:
    import onnxruntime

    graph = tmp_path / "detector.onnx"
    subprocess.run([sys.executable, "-m", "gwm", "export", model, graph], check=True)
    image = np.random.default_rng(0).integers(0, 255, (48, 64, 3), np.uint8)
    boxes, confidences = onnxruntime.InferenceSession(graph).run(None, {"image": image})
    assert len(boxes) == len(confidences) > 0


@pytest.mark.usefixtures("without_ray")
def test_frames_get_the_objects_of_gwm_load_and_are_tracked_by_their_stored_appearance(
    model: Path, make_video: Callable[..., Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    video = make_video(num_frames=6)
    monkeypatch.delattr(stages, "as_detections")  # which needs the pixels of every frame
    # Random boxes all lie on each other. The next test has objects that must get a track under that rule too.
    monkeypatch.setattr(evidence, "EVIDENCE", replace(evidence.EVIDENCE, max_covered_share=1.0))

    def segment(**tracks: float) -> list[MaskRow]:
        options = {
            "write_objects": True,
            "write_files": False,
            "report": {"num_samples": 0},
            "tracks": tracks,
        }
        gwm.segment(video, tmp_path / "masks", model=model, **options)
        output = Dataset.found(str(tmp_path / "masks"))
        assert output is not None
        return [row for entry in output.entries() for row in mask_rows(output.read_shard(entry.unit))]

    rows = segment(min_length_s=0)
    frames = probed_frames(Source(url=str(video), name=video.name, kind="video"), DecodeLimits())
    find = gwm.load(model)
    for row, image in zip(rows, map(channels_last, frames.read(48, 64, DecodeLimits())), strict=True):
        instances = find(image).instances or []
        appearances = appearances_of(instances, find.object_finder.downscaler(image), (48, 64))
        assert len(instances) > 1
        assert all(record.id for record in row.objects)
        assert {record.box: record.appearance for record in row.objects} == {
            instance.box: appearance for instance, appearance in zip(instances, appearances, strict=True)
        }

    for row, again in zip(rows, segment(min_length_s=0, num_objects=1), strict=True):
        assert sum(bool(record.id) for record in again.objects) <= 1
        assert {each.rle: each.appearance for each in again.objects} == {
            each.rle: each.appearance for each in row.objects
        }


@pytest.mark.usefixtures("without_ray")
@pytest.mark.parametrize("covered_px", [0, 4, 7])
def test_a_cow_her_calf_and_a_dog_each_keep_a_track(
    covered_px: int,
    model: Path,
    make_video: Callable[..., Path],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The calf is 16 pixels wide, and the cow's box covers `covered_px` of them."""
    cow = Instance(np.ones((24, 16), bool), 2, 4, 0.95, extent=(2, 4, 18 + covered_px, 28))
    calf = Instance(np.ones((16, 16), bool), 18, 10, 0.84)
    dog = Instance(np.ones((10, 10), bool), 50, 34, 0.8)
    monkeypatch.setattr(CompactOutput, "decode", lambda *_: [cow, calf, dog])
    options = {"write_objects": True, "write_files": False, "report": {"num_samples": 0}}
    gwm.segment(make_video(num_frames=6), tmp_path / "masks", model=model, **options)
    output = Dataset.read(str(tmp_path / "masks"), kind="masks")
    rows = [row for entry in output.entries() for row in mask_rows(output.read_shard(entry.unit))]
    ids = [{record.box: record.id for record in row.objects} for row in rows]
    assert ids == [ids[0]] * 6
    assert sorted(ids[0][animal.box] for animal in (cow, calf, dog)) == [1, 2, 3]


def test_a_sample_of_a_smaller_copy_describes_an_object_as_all_its_pixels_do() -> None:
    small = np.zeros((60, 80, 3), np.uint8)
    small[:30, 20:] = 200, 40, 40
    small[30:, 20:] = 40, 90, 220
    whole = small.repeat(2, 0).repeat(3, 1)
    instances = [Instance(np.ones((90, 101), bool), 70, 20, 0.9), Instance(np.eye(9, dtype=bool), 3, 5, 0.5)]
    for instance, appearance in zip(instances, appearances_of(instances, small, (120, 240)), strict=True):
        y, x = instance.whole_mask((120, 240)).nonzero()
        (expected,) = appearance_descriptors(whole[y, x], y, np.zeros_like(y), np.array([instance.box]))
        assert len(appearance) == DESCRIPTOR_LENGTH
        assert np.frombuffer(appearance, np.uint8) == pytest.approx(expected, abs=6)
