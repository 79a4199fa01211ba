"""`examples=`: how masks find their images, what is refused, and that no output mixes two models."""

import json
import sys
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pyarrow.parquet as pq
import pytest
from pycocotools import mask as coco

import gwm
from gwm.adaptation.examples.files import read_example_masks
from gwm.adaptation.examples.images import ExampleSearch, read_example
from gwm.cli.main import main
from gwm.common.errors import GwmError
from gwm.config import DecodeLimits
from gwm.formats.rle import decode_mask
from gwm.inputs.sources import find_images
from gwm.io import storage
from gwm.media.pictures import encode_mask_png, encode_png
from gwm_model import Segmenter
from gwm_model.config import BackboneConfig, SegmenterConfig, Supervision
from tests.helpers.input_files import write_tar
from tests.helpers.spotted import spotted

LIMITS = DecodeLimits()
SQUARE = np.pad(np.ones((20, 30), np.bool_), ((8, 20), (10, 24)))
"""48 x 64, as the videos of the tests."""


def matched(examples: Path, images: Path) -> dict[str, Any]:
    """The picture of each mask, by the mask's path."""
    search = ExampleSearch(read_example_masks(str(examples), LIMITS), LIMITS)
    for _ in search.watch(find_images(str(images), archives=True)):
        pass
    found = search.pictures(str(images))
    for picture, mask in found.items():
        read_example(picture, mask, LIMITS)
    return {mask.path: (picture.source.name, picture.frame_index) for picture, mask in found.items()}


@pytest.fixture
def inputs(tmp_path: Path, make_video: Any, make_frame_folder: Any) -> Path:
    png = encode_png(np.zeros((48, 64, 3), np.uint8))
    for name in ("a.jpg", "a.png", "x/b.png", "y/b.png", "deep/er/c.JPG"):
        storage.write_bytes(f"{tmp_path}/videos/{name}", png)
    write_tar(tmp_path / "videos/shard.tar", {"d.jpg": png})
    make_video("clip.mp4", num_frames=14)
    (make_frame_folder("walk") / "00000.png").unlink()
    return tmp_path / "videos"


def test_masks_find_photographs_members_and_frames(inputs: Path, tmp_path: Path) -> None:
    expected = {
        "a.png": ("a.jpg", None),
        "a.png.png": ("a.png", None),
        "y/b.png": ("y/b.png", None),
        "c.png": ("deep/er/c.JPG", None),
        "d.png": ("shard.tar/d.jpg", None),
        "clip.mp4/00012.png": ("clip.mp4", 12),
        "clip/3.png": ("clip.mp4", 3),
        "walk/00002.png": ("walk", 1),
    }
    for path in expected:
        storage.write_bytes(f"{tmp_path}/examples/{path}", encode_mask_png(SQUARE))
    (tmp_path / "examples/._a.png").write_bytes(b"of macOS")
    assert matched(tmp_path / "examples", inputs) == expected


def test_coco_as_cvat_and_label_studio_write_it(inputs: Path, tmp_path: Path) -> None:
    columns = SQUARE.T.ravel()
    runs = np.diff([0, *np.flatnonzero(np.diff(columns)) + 1, columns.size]).tolist()
    shapes = {
        "images/7/0a1b2c3d-c.JPG": [[10, 8, 40, 8, 40, 28, 10, 28]],
        "x/b.png": {"size": [48, 64], "counts": runs},
        "a.png": {"size": [48, 64], "counts": coco.encode(np.asfortranarray(SQUARE))["counts"].decode()},
        "clip/frame_000005.PNG": None,
    }
    images = [{"id": n, "file_name": name, "height": 48, "width": 64} for n, name in enumerate(shapes)]
    annotations = [{"image_id": n, "segmentation": shape} for n, shape in enumerate(shapes.values()) if shape]
    (path := tmp_path / "result.json").write_text(json.dumps({"images": images, "annotations": annotations}))
    expected = [("deep/er/c.JPG", None), ("x/b.png", None), ("a.png", None), ("clip.mp4", 5)]
    assert matched(path, inputs) == dict(zip(shapes, expected, strict=True))
    for mask in read_example_masks(str(path), LIMITS):
        assert np.array_equal(decode_mask(mask.rle, 48, 64), SQUARE & bool(shapes[mask.path]))
    annotations[0]["segmentation"] = []
    path.write_text(json.dumps({"images": images, "annotations": annotations}))
    with pytest.raises(GwmError, match=r"c\.JPG has a box without a mask"):
        matched(path, inputs)


@pytest.mark.parametrize(
    ("path", "content", "sentence"),
    [
        ("z.png", SQUARE, "The example z.png has no image in"),
        ("a.png", SQUARE[1:], "The example a.png has 64 x 47 pixels, and a.jpg has 64 x 48."),
        ("b.png", SQUARE, "The example b.png fits both x/b.png and y/b.png"),
        ("clip/99.png", SQUARE, "clip/99.png cannot be read: clip.mp4 has only 14 frames"),
        ("a.png", SQUARE & False, "are empty: at least one must show the object"),
        ("a.png", None, "a.png is not an image that can be read"),
        ("notes.txt", None, "has no mask"),
    ],
)
def test_a_wrong_example_is_named_before_anything_is_written(
    path: str, content: Any, sentence: str, inputs: Path, tiny_model: str, tmp_path: Path, capfd: Any
) -> None:
    storage.write_bytes(f"{tmp_path}/examples/{path}", b"x" if content is None else encode_mask_png(content))
    for command in ("segment", "adapt"):
        words = [str(inputs), str(tmp_path / "out"), f"model={tiny_model}", f"examples={tmp_path}/examples"]
        assert main([command, *words]) == 1
        assert sentence in capfd.readouterr().err.splitlines()[-1]
        assert not (tmp_path / "out").exists()


@pytest.mark.slow
def test_the_report_names_images_whose_masks_put_it_right(
    spotted_masks: Path, without_ray: None, tmp_path: Path
) -> None:
    def to_label(output: Path) -> list[str]:
        listed = (output / "report.html").read_text().partition('id="to-label"')[2].partition("</ol>")[0]
        return [item.partition("</li>")[0] for item in listed.split("<li>")[1:]]

    def j_of(output: Path) -> float:
        rows = [row for row in pq.read_table(output / "shards").to_pylist() if row["source"] not in chosen]
        pairs = [
            (decode_mask(row["mask_rle"], 160, 224), spotted(int(row["source"][:-4]))[1]) for row in rows
        ]
        return np.mean([(mask & truth).sum() / (mask | truth).sum() for mask, truth in pairs])

    photos, chosen, output = (
        spotted_masks.with_name("photos"),
        to_label(spotted_masks)[:3],
        tmp_path / "better",
    )
    for name in chosen:
        storage.write_bytes(
            f"{tmp_path}/examples/{name[:-4]}.png", encode_mask_png(spotted(int(name[:-4]))[1])
        )
    options = {"model": spotted_masks / "model", "examples": tmp_path / "examples", "frames": False}
    summary = gwm.segment(photos, output, **options)
    assert j_of(spotted_masks) < 0.3 < 0.7 < j_of(output)
    assert summary["examples"]["j_expected"] == pytest.approx(j_of(output), abs=0.15)
    assert json.loads((output / "model/segmenter.json").read_text())["examples"]["num_examples"] == 3
    assert to_label(output)[0] == to_label(spotted_masks)[3]
    found = gwm.load(output / "model")(photos / "0.jpg")
    assert np.array_equal(found.mask, cv2.imread(str(output / "0.png"), cv2.IMREAD_GRAYSCALE) > 0)

    (tmp_path / "examples").rename(tmp_path / "moved")
    options["examples"] = tmp_path / "moved"
    assert gwm.segment(photos, output, **options)["images"] == 0
    next((tmp_path / "moved").iterdir()).unlink()
    for given, target, made in (
        (options, output, "with other examples"),
        ({}, output, "with examples"),
        ({"examples": tmp_path / "moved"}, spotted_masks, "without examples"),
    ):
        with pytest.raises(GwmError, match=f"was made {made}, and an output cannot mix the masks"):
            gwm.segment(photos, target, **given)


def test_without_transformers_the_install_line_is_named(
    tiny_model: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "transformers", None)
    with pytest.raises(GwmError, match='pip install "transformers'):
        gwm.load(tiny_model, refine={"method": "sam2"})


@pytest.mark.slow
def test_sam_redraws_masks_in_the_command_and_in_python(
    dinov2_weights: str, photo_model: str, test_data: Path, without_ray: None, tmp_path: Path
) -> None:
    photo = sorted((test_data / "ECSSD/images").iterdir())[0]
    truth = cv2.imread(str(test_data / f"ECSSD/masks/{photo.stem}.png"), cv2.IMREAD_GRAYSCALE) > 127
    gwm.segment(photo, tmp_path / "out", model=photo_model, refine={"method": "sam2"})
    mask = cv2.imread(str(tmp_path / f"out/{photo.stem}.png"), cv2.IMREAD_GRAYSCALE) > 0
    assert (mask & truth).sum() / (mask | truth).sum() > 0.8
    assert not np.array_equal(mask, gwm.load(photo_model)(photo).mask)
    assert (mask != gwm.load(photo_model, refine={"method": "sam2"})(photo).mask).mean() < 1e-3


@pytest.mark.slow
@pytest.mark.parametrize(("height_px", "method"), [(252, "photo_decoder"), (378, "guided_filter")])
def test_a_probe_of_small_objects_keeps_the_guided_filter_unless_another_method_is_named(
    height_px: int, method: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    backbone = BackboneConfig(weights="none", blocks=(0,))
    segmenter = Segmenter(SegmenterConfig(architecture="linear", height_px=height_px, backbone=backbone))
    segmenter.supervision = Supervision(num_examples=5, is_fitted=True, j_before=0, j_expected=1, j_spread=0)
    segmenter.save_pretrained("model")
    image, truth = spotted(0)
    storage.write_bytes(f"{tmp_path}/data/images/a.png", encode_png(image))
    storage.write_bytes(f"{tmp_path}/data/masks/a.png", encode_mask_png(truth))

    assert gwm.load_object_finder("model").refine.method == method
    for output, named in (("masks", "auto"), ("decoded", "decoder")):
        gwm.segment("data/images", output, model="model", refine={"method": named})
        recorded = json.loads(Path(output, "dataset.json").read_text())["config"]["refine.method"]
        assert recorded == named.replace("auto", method)
    for named in ("auto", method):
        assert main(["evaluate", "model", "data", f"output={named}", f"refine.method={named}"]) == 0
    by_default, by_name = (json.loads(Path(each, "summary.json").read_text()) for each in ("auto", method))
    assert by_default["fingerprint"] == by_name["fingerprint"]
