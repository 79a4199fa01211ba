"""Every entry point gives the same masks, with the default backbone and config."""

import asyncio
import json
import shutil
import sys
from io import BytesIO
from pathlib import Path

import cv2
import numpy as np
import pyarrow.parquet as pq
import pytest
import torch
from aiohttp.test_utils import TestClient, TestServer

import gwm
from gwm.cli.main import main
from gwm.config import ServeConfig
from gwm.extras.serve.serve import make_app
from gwm.extras.serve.served_model import _load_pyfunc
from gwm.formats.rle import encode_mask
from tests.helpers.few_workers import WORDS

pytestmark = pytest.mark.xdist_group("photo_model")  # one process makes the fixtures
NAMES = ("deep.png", "large.jpg", "portrait.jpg")


@pytest.fixture(scope="module")
def images(test_data: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A 12-bit PNG, a JPEG of 12 megapixels with a small object, and a portrait."""
    folder = tmp_path_factory.mktemp("entry") / "images"
    folder.mkdir()
    photos = [cv2.imread(str(path)) for path in sorted((test_data / "ECSSD/images").iterdir())]
    small_object = cv2.imread(str(test_data / "DAVIS2016/JPEGImages/480p/goat/00000.jpg"))
    portrait = next(photo for photo in photos if photo.shape[0] > photo.shape[1])
    made = photos[0].astype(np.uint16) * 16, cv2.resize(small_object, (4032, 3024)), portrait
    for name, image in zip(NAMES, made, strict=True):
        cv2.imwrite(str(folder / name), image)
    return folder


def segment(images: Path, output: Path, model: str, *options: str) -> list[bytes]:
    assert (
        main(["segment", str(images), str(output), f"model={model}", "report.num_samples=0", *options]) == 0
    )
    return pq.read_table(output / "shards").sort_by("source")["mask_rle"].to_pylist()


@pytest.fixture(scope="module")
def expected(images: Path, photo_model: str) -> list[bytes]:
    """The masks of the command in its own process."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "ray", None)
        masks = segment(images, images.with_name("written"), photo_model, "names=stem")
    areas = pq.read_table(images.with_name("written") / "shards")["area_fraction"].to_pylist()
    assert all(0.02 < area < 0.7 for area in areas)
    return masks


@pytest.mark.slow
def test_ray(images: Path, photo_model: str, expected: list[bytes], ray_local: None, tmp_path: Path) -> None:
    assert segment(images, tmp_path, photo_model, *WORDS["segment"]) == expected


def test_python(images: Path, photo_model: str, expected: list[bytes]) -> None:
    results = gwm.load(photo_model)(images / name for name in NAMES)
    assert [encode_mask(result.mask) for result in results] == expected
    of_tensor = gwm.load_object_finder(photo_model).find(gwm.read_image(images / NAMES[0]))
    assert encode_mask(of_tensor.numpy()) == expected[0]


def test_gwm_serve(images: Path, photo_model: str, expected: list[bytes]) -> None:
    async def ask() -> list[bytes]:
        async with TestClient(
            TestServer(make_app(gwm.load(photo_model), ServeConfig(model=photo_model)))
        ) as client:
            answers = [
                await client.post("/object", data=BytesIO((images / name).read_bytes())) for name in NAMES
            ]
            return [(await answer.json())["mask_rle"].encode() for answer in answers]

    assert asyncio.run(ask()) == expected


def test_the_model_that_mlflow_serves(images: Path, photo_model: str, expected: list[bytes]) -> None:
    answers = _load_pyfunc(photo_model).predict({"image": [(images / name).read_bytes() for name in NAMES]})
    assert [answer["mask_rle"].encode() for answer in answers] == expected


def test_evaluation(
    images: Path, photo_model: str, expected: list[bytes], without_ray: None, tmp_path: Path
) -> None:
    """With the command's masks as the ground truth, J is exactly 1."""
    shutil.copytree(images, tmp_path / "data/images")
    (tmp_path / "data/masks").mkdir()
    for mask in images.with_name("written").glob("*.png"):
        shutil.copy(mask, tmp_path / "data/masks")
    options = (
        f"model={photo_model}",
        f"data={tmp_path}/data",
        f"output={tmp_path}/out",
        "report.num_samples=0",
    )
    assert main(["evaluate", *options]) == 0
    summary = json.loads((tmp_path / "out/summary.json").read_text())
    assert (summary["frames"], summary["j_mean"]) == (3, 1.0)


@pytest.mark.slow
def test_auto_is_int8_on_a_cpu_that_suits_it(
    images: Path, photo_model: str, without_ray: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {"avx512_vnni": True}, raising=False)
    photo = images / NAMES[2]
    int8, float32 = (
        encode_mask(gwm.load(photo_model, precision=each)(photo).mask) for each in ("int8", "float32")
    )
    assert segment(photo, tmp_path, photo_model) == [int8] != [float32]


def test_impossible_options_are_refused_before_anything_is_written(
    images: Path, tiny_model: str, tmp_path: Path
) -> None:
    with pytest.raises(gwm.GwmError, match="precision=int8 needs a model with a plain DINOv2"):
        gwm.segment(images, tmp_path / "masks", model=tiny_model, precision="int8")
    assert not (tmp_path / "masks").exists()
    with pytest.raises(gwm.GwmError, match="has no option cutouts"):
        gwm.load(tiny_model, cutouts=True)
