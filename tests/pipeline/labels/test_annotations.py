"""Examples as LabelMe, Roboflow, YOLO, CVAT and Label Studio save them."""

from pathlib import Path
from typing import Any

import cv2
import numpy as np
import PIL.Image
import pytest

from gwm.adaptation.examples.files import examples_digest, read_example_masks, read_examples
from gwm.common.errors import GwmError
from gwm.config import AdaptConfig
from gwm.formats.dataset import Dataset
from gwm.formats.rle import encode_mask
from gwm.io import storage
from gwm.labels.truth.datasets import read_object_truth
from gwm.labels.truth.objects import object_mask
from gwm.media.images import Mask
from gwm.roi import shapes as regions
from gwm.roi.files import read_regions
from tests.helpers.annotated_images import (
    CORNERS,
    HASH,
    LIMITS,
    PATCH,
    POLYGON,
    assert_examples,
    coco_file,
    labelme_file,
    photograph,
    write,
)

Y, X = np.mgrid[:96, :128]
BOX = (X >= 16) & (X < 72) & (Y >= 8) & (Y < 48)
NOTHING = np.zeros_like(BOX)


@pytest.mark.parametrize(
    ("shapes", "true"),
    [
        ([POLYGON, {"points": [[100, 80], [120, 90]], "shape_type": "polygon"}], BOX),
        ([{"shape_type": "rectangle", "points": [[71, 47], [16, 8]]}], BOX),
        ([POLYGON | {"shape_type": "oriented_rectangle"}], BOX),
        ([{"shape_type": "circle", "points": [[60, 50], [84, 68]]}], np.hypot(X - 60, Y - 50) <= 30),
        ([{"shape_type": "line", "points": [[0, 50], [127, 50]]}], (Y >= 45) & (Y < 55)),
        ([{"shape_type": "linestrip", "points": [[0, 50], [60, 50], [127, 50]]}], (Y >= 45) & (Y < 55)),
        ([{"shape_type": "point", "points": [[60, 50]]}], np.hypot(X - 59.5, Y - 49.5) <= 5),
        ([{"shape_type": "mask", "points": [[16, 8], [71, 47]], "mask": PATCH}], BOX & (X - 16 <= Y - 8)),
        (
            [
                POLYGON,
                {"label": "_background_", "shape_type": "rectangle", "points": [[40, 0], [127, 95]]},
                {"label": "__ignore__", "shape_type": "rectangle", "points": [[0, 60], [30, 95]]},
            ],
            BOX & (X < 40),
        ),
    ],
)
def test_labelme_beside_its_photographs(shapes: list[Any], true: Mask, tmp_path: Path) -> None:
    write(tmp_path, {"a.jpg": photograph(), "a.json": labelme_file(*shapes), "unlabelled.jpg": photograph(1)})
    assert_examples(tmp_path, tmp_path, {"a.jpg": true})


@pytest.mark.parametrize(
    "shape",
    [
        {"points": [[16.3, 8], [72, 20.6], [50, 48], [20, 40]]},
        {"shape_type": "circle", "points": [[60, 50], [84, 68]]},
        {"shape_type": "rectangle", "points": [[71, 47], [16, 8]]},
        {"shape_type": "mask", "points": [[16, 8], [71, 47]], "mask": PATCH},
    ],
)
def test_a_shape_has_the_same_pixels_as_an_example_a_region_and_a_true_object(
    shape: dict[str, Any], tmp_path: Path
) -> None:
    file = str(write(tmp_path, {"a.json": labelme_file(shape)}) / "a.json")
    (true,) = read_object_truth(file).images[0].objects
    pixels = object_mask(true, BOX.shape)
    assert pixels.any()
    assert [mask.rle for mask in read_example_masks(file, LIMITS)] == [encode_mask(pixels)]
    assert np.array_equal(regions.drawn(read_regions(file, LIMITS)["a"], BOX.shape), pixels)


def test_an_outline_has_the_same_pixels_in_labelme_and_in_coco(tmp_path: Path) -> None:
    write(tmp_path, {"a.json": labelme_file(POLYGON), "coco.json": coco_file({"a.jpg": CORNERS})})
    for name in ("a.json", "coco.json"):
        assert [mask.rle for mask in read_example_masks(str(tmp_path / name), LIMITS)] == [encode_mask(BOX)]


def test_an_earlier_output_goes_on_with_its_labelme_examples(tmp_path: Path, capfd) -> None:
    examples = str(write(tmp_path / "labels", {"a.json": labelme_file(POLYGON)}))
    earlier = (
        "d469771359da591c4302e7a51d1387d364dd86749ff96df7cbf031b7e2d1cc64"  # as ae297cf5 has recorded these
    )

    def digest_for(output: str, recorded: dict[str, str]) -> str | None:
        Dataset.open(str(tmp_path / output), kind="model", values=recorded)
        return read_examples(
            AdaptConfig(images="in", output=str(tmp_path / output), examples=examples)
        ).digest

    today = digest_for("new", {})
    assert today != earlier
    assert digest_for("other", {"examples": "/masks", "examples_sha256": earlier}) == today
    assert "an earlier version" not in capfd.readouterr().err
    assert digest_for("old", {"examples": examples, "examples_sha256": earlier}) == earlier
    assert "an earlier version" in capfd.readouterr().err
    write(tmp_path / "labels", {"b.json": labelme_file(POLYGON, name="b.jpg")})
    assert digest_for("changed", {"examples": examples, "examples_sha256": str(today)}) != today


def test_labelme_of_drawings_of_renamed_files_and_in_a_folder_of_its_own(tmp_path: Path) -> None:
    drawing = (X > 100).astype(np.uint8) * 255
    write(
        tmp_path, {"in/a.png": drawing, "in/a.json": labelme_file(POLYGON, name="a.png"), "in/b.png": drawing}
    )
    assert_examples(tmp_path / "in", tmp_path / "in", {"a.png": BOX})
    assert_examples(tmp_path / "in/a.json", tmp_path / "in", {"a.png": BOX})
    own = {"a.json": labelme_file(POLYGON, name="..\\in\\a.png"), "b.json": labelme_file(name="IMG_7.png")}
    assert_examples(write(tmp_path / "own", own), tmp_path / "in", {"a.png": BOX, "b.png": NOTHING})


@pytest.mark.parametrize("kind", ["coco", "yolo", "png"])
def test_roboflows_renamed_resized_and_augmented_exports(kind: str, tmp_path: Path) -> None:
    write(tmp_path / "in", {"my cat (1).png": photograph(), "b.jpg": photograph(1), "c.jpg": photograph(2)})
    stems = f"my-cat-1-_png.rf.{HASH}", f"my-cat-1-_png.rf.f{HASH[1:]}", f"b_jpg.rf.{HASH}"
    corners = CORNERS / (128, 96)
    outlines = corners, corners * (-1, 1) + (1, 0), corners
    copies, masks = (photograph(), photograph()[:, ::-1], photograph(1)), (BOX, BOX[:, ::-1], BOX)
    folder = "train/images" if kind == "yolo" else "train"
    files: dict[str, Any] = {"README.roboflow.txt": "3 images", "train/_classes.csv": "Pixel Value, Class"}
    for stem, copy, mask, outline in zip(stems, copies, masks, outlines, strict=True):
        files[f"{folder}/{stem}.jpg"] = cv2.resize(copy, (160, 160))
        if kind == "yolo":
            files[f"train/labels/{stem}.txt"] = "0 " + " ".join(map(str, outline.ravel()))
        elif kind == "png":
            files[f"train/{stem}_mask.png"] = cv2.resize(mask.astype(np.uint8), (160, 160))
    if kind == "coco":
        drawn = {f"{stem}.jpg": 160 * outline for stem, outline in zip(stems, outlines, strict=True)}
        files["train/_annotations.coco.json"] = coco_file(drawn, 160, 160)
    export = write(tmp_path / "export", files)
    assert_examples(export, tmp_path / "in", {"my cat (1).png": BOX, "b.jpg": BOX})
    of_copies = [cv2.resize(mask.astype(np.uint8), (160, 160)) > 0 for mask in masks]
    assert_examples(export, export, {f"{folder}/{a}.jpg": b for a, b in zip(stems, of_copies, strict=True)})
    write(tmp_path / "in", {"my cat (1).png": photograph()[20:], "b.jpg": photograph(1)[:, 30:]})
    with pytest.raises(GwmError, match="Roboflow has cropped, padded or flipped them"):
        assert_examples(export, tmp_path / "in", {})


def test_yolo_outlines(tmp_path: Path) -> None:
    write(tmp_path / "in", {f"{name}.jpg": photograph() for name in "abc"})
    line = "3 " + " ".join(map(str, (CORNERS / (128, 96)).ravel()))
    labels = {"a.txt": f"{line}\r\n\r\n", "0a1b2c3d-b.txt": f"{line} 0.87", "c.txt": "", "classes.txt": "box"}
    write(tmp_path / "labels", labels | {"val.txt": ""})
    assert_examples(tmp_path / "labels", tmp_path / "in", {"a.jpg": BOX, "b.jpg": BOX, "c.jpg": NOTHING})
    write(tmp_path / "labels", {"c.txt": "0 0.5 0.5 0.2 0.2"})
    with pytest.raises(GwmError, match=r"c\.txt has a box without a mask"):
        read_example_masks(str(tmp_path / "labels"), LIMITS)


@pytest.mark.parametrize("num_listed", [6, 3000])
def test_frames_that_cvat_only_lists_are_left_out(
    num_listed: int, make_video: Any, tmp_path: Path, capfd
) -> None:
    make_video("clip.mp4", num_frames=6)
    drawn = {f"frame_{n:06d}.png": CORNERS / 2 if n in (0, 4) else None for n in range(num_listed)}
    write(tmp_path, {"task/annotations/instances_default.json": coco_file(drawn, 48, 64)})
    expected = {f"clip.mp4, frame {n}": BOX[::2, ::2] for n in (0, 4)}
    for examples in ("task", "task/annotations/instances_default.json"):
        assert_examples(tmp_path / examples, tmp_path / "videos", expected)
    assert f"{num_listed - 2:,} of the {num_listed:,} images" in capfd.readouterr().err


def test_outputs_whose_examples_listed_unlabelled_images_keep_their_digest(tmp_path: Path) -> None:
    write(tmp_path, {"task.json": coco_file({"a.jpg": CORNERS, "b.jpg": None, "c.jpg": None})})
    assert examples_digest(read_example_masks(str(tmp_path / "task.json"), LIMITS)).startswith(
        "1b5b48673dd4f77e"
    )


def test_label_studio_with_null_sizes_and_a_slip_of_the_hand(tmp_path: Path) -> None:
    write(tmp_path / "in", {f"{name}.jpg": photograph() for name in "abc"})
    drawn = {"a.jpg": CORNERS, "/data/upload/1/0a1b2c3d-b.jpg": None, "c.jpg": CORNERS[:2]}
    write(tmp_path, {"result.json": coco_file(drawn, None, None)})
    assert_examples(tmp_path / "result.json", tmp_path / "in", {"a.jpg": BOX, "b.jpg": NOTHING})


@pytest.mark.parametrize(("orientation", "turns"), [(6, 1), (8, -1)])
def test_photographs_that_exif_turns(orientation: int, turns: int, tmp_path: Path) -> None:
    exif = PIL.Image.Exif()
    exif[PIL.ExifTags.Base.Orientation] = orientation
    (photos := tmp_path / "in").mkdir()
    PIL.Image.fromarray(np.rot90(photograph(), turns)).save(photos / "a.jpg", exif=exif)
    squeezed = coco_file({"a.jpg": CORNERS / (128, 96) * (96, 128)}, 128, 96)
    x, y = CORNERS.T
    files = {
        "label-studio.json": squeezed | {"info": {"contributor": "Label Studio"}},
        "as-stored.json": coco_file(
            {"a.jpg": np.c_[y, 128 - x] if turns == 1 else np.c_[96 - y, x]}, 128, 96
        ),
        "as-shown.json": coco_file({"a.jpg": CORNERS}),
        "masks/a.png": np.rot90(BOX, turns),
    }
    for name in files:
        assert_examples(write(tmp_path, files) / name.partition("/")[0], photos, {"a.jpg": BOX})
    write(photos, {"a.jpg": photograph()})
    with pytest.raises(GwmError, match="one of them was turned"):
        assert_examples(tmp_path / "label-studio.json", photos, {})


@pytest.mark.parametrize("is_dark", [False, True])
def test_a_photograph_is_never_a_mask(is_dark: bool, tmp_path: Path) -> None:
    shown = photograph() * BOX[::-1, :, None] if is_dark else photograph()
    photos = write(tmp_path / "in", {"a.jpg": shown, "b.png": shown})
    for examples in (photos, write(tmp_path / "copies", {"a.png": shown})):
        with pytest.raises(GwmError, match=r"photographs|ordinary images"):
            assert_examples(examples, photos, {})
    write(photos, {"a.png": BOX, "b_mask.jpg": BOX.astype(np.uint8) * 255})
    assert_examples(photos, photos, {"a.jpg": BOX, "b.png": BOX})


def test_soft_masks_twice_the_same_and_masks_beside_other_files_stay_masks(tmp_path: Path) -> None:
    write(tmp_path / "in", {"a.jpg": photograph(), "b.jpg": photograph(1)})
    soft = cv2.GaussianBlur(BOX.astype(np.uint8) * 255, (0, 0), 4)
    files = {
        "class/a.png": BOX,
        "object/a.png": BOX.astype(np.uint8) * 2,
        "b.jpg": soft,
        "notes.json": {"by": "me"},
    }
    assert_examples(write(tmp_path / "masks", files), tmp_path / "in", {"a.jpg": BOX, "b.jpg": BOX})
    write(tmp_path / "both", {"a.png": BOX, "a.txt": "0 0.5 0.5 0.2 0.2"})
    assert_examples(tmp_path / "both", tmp_path / "in", {"a.jpg": BOX})


@pytest.mark.parametrize(
    "content", [b'{"shapes": [{"poi', b'{"shapes": [{"label": "a"}]}', b'{"shapes": [7]}']
)
def test_a_broken_annotation_is_named(content: bytes, tmp_path: Path) -> None:
    storage.write_bytes(f"{tmp_path}/a.json", content)
    with pytest.raises(GwmError, match=r"a\.json is not a readable COCO, LabelMe or YOLO file"):
        read_example_masks(str(tmp_path), LIMITS)
