"""`gwm.load` and `gwm.segment`: what programs and notebooks call."""

import io
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import cv2
import numpy as np
import PIL.Image
import pytest
import ray
import torch
from safetensors.torch import save_file

import gwm
from gwm.extras.demo.scenes import render_scene
from gwm.extras.evaluate.metrics import jaccard
from gwm.formats.dataset import Dataset
from gwm.formats.masks import mask_rows
from gwm.formats.rle import decode_mask
from gwm_model.config import BackboneConfig
from gwm_model.networks.backbone import load_backbone
from gwm_model.networks.general import general_probe


@pytest.fixture(scope="module")
def photographs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Three, of which one is turned by its EXIF data, and one as large as a phone's."""
    folder = tmp_path_factory.mktemp("photographs")
    scene = cv2.resize(render_scene(0, num_frames=1, height_px=150, width_px=200).frames[0], (2000, 1500))
    PIL.Image.fromarray(scene).save(folder / "large.jpg")
    for number, name in enumerate(("a.jpg", "b.jpg")):
        noise = np.random.default_rng(number).integers(0, 99, (40, 60, 3), np.uint8)
        exif = PIL.Image.Exif()
        exif[0x0112] = 6 if number else 1
        PIL.Image.fromarray(noise + np.uint8(80 * number)).save(folder / name, exif=exif)
    return folder


@pytest.fixture(scope="module")
def find(tiny_model: str) -> gwm.Finder:
    return gwm.load(tiny_model)


@pytest.mark.parametrize(
    "as_given",
    [
        str,
        Path,
        Path.as_uri,
        Path.read_bytes,
        PIL.Image.open,
        lambda path: cv2.imread(str(path))[..., ::-1],
        lambda path: torch.from_numpy(cv2.imread(str(path))[..., ::-1].copy()).permute(2, 0, 1),
        lambda path: np.dstack([cv2.imread(str(path))[..., ::-1], np.zeros((60, 40), np.uint8)]),
    ],
    ids=["path", "Path", "url", "bytes", "pillow", "array", "tensor", "array-with-opacity"],
)
def test_whatever_holds_an_image_is_taken(as_given: Any, find: gwm.Finder, photographs: Path) -> None:
    found = find(as_given(photographs / "b.jpg"))
    assert found.mask.shape == (60, 40)
    assert np.array_equal(found.mask, find(photographs / "b.jpg").mask)


def test_many_images_come_one_after_another_as_the_command_finds_them(
    find: gwm.Finder, photographs: Path, tiny_model: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ray, "is_initialized", lambda: False)  # other tests may have started it
    summary = gwm.segment(photographs, tmp_path / "masks", model=tiny_model, report={"num_samples": 0})
    assert (summary["images"], summary["errors"]) == (3, 0)
    masks = Dataset.read(str(tmp_path / "masks"), kind="masks")
    (entry,) = masks.entries()
    rows = mask_rows(masks.read_shard(entry.unit))
    for found, row in zip(find(photographs / row.source for row in rows), rows, strict=True):
        assert np.array_equal(found.mask, decode_mask(row.mask_rle or b"", *found.mask.shape))
        assert found.quality == pytest.approx(row.quality)
        assert sum(map(np.count_nonzero, found.objects)) <= np.count_nonzero(found.mask)
        assert found.cutout().mode == "RGBA"
        assert found.cutout(background="white", crop=True).mode == "RGB"
        assert cv2.imdecode(np.frombuffer(found._repr_jpeg_(), np.uint8), cv2.IMREAD_COLOR).any()


@pytest.mark.parametrize(
    ("image", "sentence"),
    [
        (3, "RGB in uint8, not int."),
        (np.zeros((4, 5, 3)), r"RGB in uint8, not ndarray \[4, 5, 3\] of float64."),
        (np.zeros((3, 40, 50), np.uint8), r"not ndarray \[3, 40, 50\] of uint8."),
        (torch.zeros(40, 50, 3, dtype=torch.uint8), r"not Tensor \[40, 50, 3\] of uint8."),
        ("nowhere.jpg", r"^There is no .*nowhere.jpg.$"),
        (b"text", r"^The image is not an image that can be read.$"),
        (".", r"^. is a folder: use gwm.segment for whole folders, or pass its files.$"),
    ],
)
def test_what_is_no_image_gets_a_sentence(image: Any, sentence: str, find: gwm.Finder) -> None:
    with pytest.raises((TypeError, gwm.GwmError), match=sentence):
        find(image)


def test_a_model_that_is_not_there_is_one_sentence() -> None:
    with pytest.raises(gwm.GwmError, match=r"There is no folder .*/nowhere"):
        gwm.load("/nowhere")


def test_a_revision_is_asked_of_the_hub(tiny_model: str) -> None:
    config_file = f"{tiny_model}/segmenter.json"
    with mock.patch("gwm_model.networks.hub.hub_file", return_value=config_file) as download:
        gwm.load("owner/name", revision="v2")
    assert download.call_args_list[0].args == ("owner/name", "segmenter.json", "v2")
    with pytest.raises(gwm.GwmError, match="revision= is for a model on the Hugging Face hub"):
        gwm.load(tiny_model, revision="v2")


@pytest.mark.slow
def test_the_built_in_model_finds_objects_that_it_has_not_seen(dinov2_weights: str, test_data: Path) -> None:
    """Of twelve, since it misses the second, by more or less in the precision that the CPU takes."""
    images, masks = (sorted((test_data / "ECSSD" / name).iterdir())[:12] for name in ("images", "masks"))
    truths = (cv2.imread(str(path), cv2.IMREAD_GRAYSCALE) > 127 for path in masks)
    assert (
        np.mean([jaccard(found.mask, truth) for found, truth in zip(gwm.load()(images), truths, strict=True)])
        > 0.8
    )


def test_the_built_in_model_is_not_put_on_other_features(
    dinov2_weights: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert general_probe(load_backbone(BackboneConfig(blocks=(5, 11)))) is None
    save_file(
        load_backbone(BackboneConfig(weights="none")).network.state_dict(), tmp_path / "other.safetensors"
    )
    monkeypatch.setenv("GWM_BACKBONE_WEIGHTS", str(tmp_path / "other.safetensors"))
    with pytest.raises(
        gwm.GwmError, match="needs the published DINOv2, and GWM_BACKBONE_WEIGHTS names other"
    ):
        gwm.load()


def test_open_files_reused_buffers_and_deep_arrays(tiny_model: str, tmp_path: Path) -> None:
    find = gwm.load(tiny_model)
    frames = [
        cv2.resize(each, (64, 48))
        for each in np.random.default_rng(0).integers(0, 255, (3, 4, 4, 3), np.uint8)
    ]
    cv2.imwrite(str(path := tmp_path / "a.png"), frames[0][..., ::-1])
    with path.open("rb") as file:
        for given in (file, io.BytesIO(path.read_bytes()), bytearray(path.read_bytes())):
            assert np.array_equal(find(given).image, frames[0])
    with pytest.raises(TypeError, match='open the file with "rb"'):
        find(io.StringIO("a"))

    def refilled() -> Iterator[np.ndarray]:
        buffer = np.empty_like(frames[0])
        for frame in frames:
            buffer[:] = frame
            yield buffer

    assert np.array_equal([found.image for found in [*find(refilled())]], frames)
    deep = frames[0].astype(np.uint16) * 16
    cv2.imwrite(str(path), deep[..., ::-1])
    assert np.array_equal(find(deep).image, find(path).image)
    assert find(deep).image.max() == 255


@pytest.mark.parametrize("name", ["masks/modle", "./masks/x", "model", Path("no/model")])
def test_a_mistyped_folder_is_called_so(
    name: str | Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "masks").mkdir()
    with pytest.raises(gwm.GwmError, match="There is no folder"):
        gwm.load(name)


@pytest.mark.slow
def test_a_forked_worker_answers(tiny_model: str) -> None:
    program = """
import multiprocessing, sys, gwm, numpy, torch
torch.set_num_threads(2)
find, image = gwm.load(sys.argv[1]), numpy.random.default_rng(0).integers(0, 255, (400, 600, 3), "uint8")
def area(loads):
    return (gwm.load(sys.argv[1]) if loads else find)(image).mask.sum()
expected = area(False)
for loads in (False, True):
    with multiprocessing.get_context("fork").Pool(1) as pool:
        assert pool.apply_async(area, [loads]).get(120) == expected
"""
    subprocess.run(
        [sys.executable, "-c", program, tiny_model], check=True, env=os.environ | {"OMP_NUM_THREADS": "2"}
    )


@pytest.mark.slow
@pytest.mark.usefixtures("dinov2_weights")
def test_a_process_that_is_forked_after_int8_answers_and_exits() -> None:
    program = """
import os, signal, sys, gwm, numpy, torch
torch.set_num_threads(4)
find = gwm.load(precision="int8", device="cpu")
image = numpy.random.default_rng(0).integers(0, 255, (60, 80, 3), "uint8")
shape = find(image).mask.shape
for is_idle in (False, True):
    if os.fork() == 0:
        signal.alarm(300)  # ends a child that hangs
        assert is_idle or find(image).mask.shape == shape
        sys.exit(0)
    assert os.wait()[1] == 0
"""
    subprocess.run(
        [sys.executable, "-c", program], check=True, env=os.environ | {"OMP_WAIT_POLICY": "PASSIVE"}
    )
