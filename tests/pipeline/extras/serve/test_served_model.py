import base64
import shutil
import subprocess
import sys
from dataclasses import replace
from importlib import metadata
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest
import torch

import gwm_model
from gwm.common.fingerprint import flatten
from gwm.common.load_config import load_config
from gwm.config import EvaluateConfig, SegmentConfig
from gwm.engine.resolve import resolve
from gwm.extras.demo.scenes import render_scene
from gwm.extras.evaluate.layouts import read_layout
from gwm.extras.evaluate.plan import plan_scores
from gwm.extras.evaluate.score_model import model_stage
from gwm.extras.serve.served_model import _load_pyfunc
from gwm.formats.masks import MaskRow
from gwm.formats.model import Model
from gwm.formats.rle import decode_mask, encode_mask
from gwm.tracking.mlflow_models import REQUIREMENTS, served_values
from gwm_model.config import BackboneConfig, RefineConfig, SegmenterConfig
from gwm_model.networks.segmenter import build_segmenter
from tests.helpers.paths import PROJECT


@pytest.fixture
def images(tmp_path: Path) -> Path:
    """Where `segment_stages` finds images: of several kinds and sizes, and one that is none."""
    folder = tmp_path / "videos"
    folder.mkdir()
    for number, kind in enumerate(("jpg", "png", "webp")):
        frame = render_scene(number, num_frames=1, height_px=60 + 7 * number, width_px=90).frames[0]
        cv2.imwrite(str(folder / f"{kind}.{kind}"), frame[..., ::-1])
    (folder / "broken.jpg").write_bytes(b"\xff\xd8\xff no image")
    return folder


def written(segment_stages: Any, **values: Any) -> list[MaskRow]:
    """What gwm segment writes, by name."""
    config = segment_stages.config(**values)
    segment_stages.run(config)
    return [row for _, row in sorted(segment_stages.masks(config).items())]


def assert_same(answers: list[dict[str, Any]], rows: list[MaskRow]) -> None:
    for found, row in zip(answers, rows, strict=True):
        assert (found["error"] is None) == (row.error is None)
        for column in ("height_px", "width_px", "area_fraction", "quality"):
            assert found[column] == getattr(row, column)
        if row.mask_rle is not None:
            assert found["mask_rle"] == row.mask_rle.decode()
            encoded = np.frombuffer(base64.b64decode(found["mask_png"]), np.uint8)
            mask = decode_mask(row.mask_rle, row.height_px or 0, row.width_px or 0)
            assert np.array_equal(cv2.imdecode(encoded, cv2.IMREAD_UNCHANGED), mask * np.uint8(255))


@pytest.fixture(scope="module")
def sharp_model(tmp_path_factory: pytest.TempPathFactory) -> str:
    """An untrained MaskFormer whose masks have edges."""
    folder = tmp_path_factory.mktemp("sharp") / "model"
    backbone = BackboneConfig(name="vit_tiny_patch16_224", weights="none", blocks=(0, 1))
    size = {"height_px": 96, "width_px": 144, "hidden_channels": 16, "decoder_layers": 1}
    torch.manual_seed(69)
    segmenter = build_segmenter(SegmenterConfig(backbone=backbone, **size))
    with torch.no_grad():
        segmenter.head.pixel_decoder.output.weight.mul_(100)
    gwm_model.save_segmenter(segmenter, folder)
    return str(folder)


@pytest.mark.slow
@pytest.mark.parametrize("subject", ["photograph", "rendered"])
def test_the_same_image_has_the_same_mask_everywhere(
    subject: str, sharp_model: str, segment_stages: Any, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    """Bit for bit by the README's lines, gwm segment, a served model, and gwm evaluate, which finds nothing wrong."""
    data = tmp_path / "data"
    photo = data / "images" / "photo.jpg"
    photo.parent.mkdir(parents=True)
    if subject == "photograph":
        folder = request.getfixturevalue("test_data") / "DAVIS2016/JPEGImages/480p/blackswan"
        photo.write_bytes((folder / "00000.jpg").read_bytes())
    else:
        frame = render_scene(1, num_frames=1, height_px=700, width_px=1050).frames[0]
        cv2.imwrite(str(photo), frame[..., ::-1])
    values = {"images": str(photo.parent), "model": sharp_model}
    (row,) = written(segment_stages, refine=RefineConfig(), **values)

    finder = gwm_model.load_object_finder(sharp_model)
    image = gwm_model.read_image(photo)
    mask = finder.find(image)
    assert mask.any()
    assert encode_mask(mask.numpy()) == row.mask_rle
    assert not torch.equal(replace(finder, refine=RefineConfig(method="none")).find(image), mask)

    (answer,) = _load_pyfunc(sharp_model).predict({"image": [photo.read_bytes()]})
    assert answer["mask_rle"].encode() == row.mask_rle

    (data / "masks").mkdir()
    cv2.imwrite(str(data / "masks" / "photo.png"), mask.numpy() * np.uint8(255))
    config = EvaluateConfig(dataset="images", data=str(data), model=sharp_model, output="out")
    stage = model_stage(resolve("evaluate", config, None, model=Model.open(sharp_model)))
    stage.load("cpu", 1)
    (scored,) = map(stage.score, plan_scores(config, read_layout("images", str(data)), None))
    assert [scores["j_label_free"] for scores in scored.scores] == [1.0]


def test_the_code_of_another_version_inside_a_model_is_not_mixed_with_ours(
    tiny_model: str, images: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = shutil.copytree(tiny_model, tmp_path / "logged/data/segmenter")
    (package := tmp_path / "logged/code/gwm").mkdir(parents=True)
    (package / "__init__.py").write_text("raise ImportError('an earlier version')")
    monkeypatch.syspath_prepend(package.parent)  # as MLflow does
    monkeypatch.setattr("gwm.inputs.sandbox._idle", {})
    (answer,) = _load_pyfunc(str(data)).predict({"image": [(images / "png.png").read_bytes()]})
    assert (answer["error"], answer["width_px"]) == (None, 90)


def test_a_served_model_answers_what_segment_writes(segment_stages: Any, images: Path) -> None:
    files = sorted(images.iterdir())
    expected = written(segment_stages, refine=RefineConfig(method="guided_filter"))
    served = _load_pyfunc(segment_stages.model, {"refine.method": "guided_filter"})
    answers = served.predict({"image": [file.read_bytes() for file in files]})
    assert len(answers) == 4
    assert_same(answers, expected)
    assert answers[0]["error"] == "image 0 is not an image that can be read: it is cut off"
    assert any(row.area_fraction for row in expected)


@pytest.mark.parametrize("method", ["none", "crf"])
def test_values_may_be_changed_where_the_model_is_loaded(
    method: str, segment_stages: Any, images: Path
) -> None:
    if method == "crf":
        pytest.importorskip("pydensecrf")
    expected = written(segment_stages, refine=RefineConfig(method=method))
    model = _load_pyfunc(segment_stages.model, served_values() | {"refine.method": method})
    assert_same(model.predict({"image": [file.read_bytes() for file in sorted(images.iterdir())]}), expected)


def test_a_request_without_images_has_no_answers(tiny_model: str) -> None:
    assert _load_pyfunc(tiny_model).predict({"image": []}) == []


def test_the_values_are_those_of_the_command() -> None:
    command = load_config(SegmentConfig, None, ["images=-", "output=-"])
    assert served_values().items() <= flatten(command).items()
    assert {key.split(".")[0] for key in served_values()} == {
        "merge",
        "refine",
        "input_scales",
        "min_confidence",
        "tiles",
        "precision",
        "decode",
    }


def needed(names: tuple[str, ...]) -> set[str]:
    """The distributions that these need, directly or not, without extras, in lower case."""
    from packaging.requirements import Requirement

    found: set[str] = set()
    waiting = list(names)
    while waiting:
        name = waiting.pop().lower().replace("_", "-")
        if name in found:
            continue
        found.add(name)
        for text in metadata.requires(name) or ():
            requirement = Requirement(text)
            if requirement.marker is None or requirement.marker.evaluate({"extra": ""}):
                waiting.append(requirement.name)
    return found


ONLY_WITH = """
import sys

class Finder:
    def __init__(self, finder):
        self.finder = finder

    def __getattr__(self, name):
        return getattr(self.finder, name)

    def find_spec(self, name, path=None, target=None):
        known = name.partition(".")[0] not in {blocked}
        return self.finder.find_spec(name, path, target) if known else None

sys.meta_path[:] = map(Finder, sys.meta_path)
from pathlib import Path
from gwm.extras.serve.served_model import _load_pyfunc
(answer,) = _load_pyfunc({model!r}).predict({{"image": [Path({image!r}).read_bytes()]}})
assert answer["mask_rle"]
"""


@pytest.mark.slow
def test_the_requirements_are_all_that_a_served_model_needs(tiny_model: str, images: Path) -> None:
    """In a process that has them, what they need, and the two packages, and nothing else that is installed."""
    allowed = needed(REQUIREMENTS)
    owners = metadata.packages_distributions()
    blocked = {
        package
        for package, names in owners.items()
        if not any(name.lower().replace("_", "-") in allowed for name in names)
    }
    blocked -= {"gwm", "gwm_model"}
    assert {"ray", "mlflow", "s3fs", "pandas"} <= blocked
    code = ONLY_WITH.format(blocked=blocked, model=tiny_model, image=str(images / "png.png"))
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=PROJECT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
