"""Labels reach the right image, once: splits, other tools' peculiar files, namesakes and numbered frames."""

from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest

from gwm.adaptation.examples.files import read_example_masks
from gwm.common.errors import GwmError
from gwm.config import DecodeLimits
from gwm.inputs.kinds import Source
from gwm.inputs.sources import find_images
from gwm.labels.truth.datasets import read_object_truth
from gwm.labels.truth.pairing import Pairing
from gwm.labels.truth.splits import TO_SCORE, TO_TRAIN
from tests.helpers.annotated_images import (
    CORNERS,
    POLYGON,
    assert_examples,
    coco_file,
    labelme_file,
    photograph,
    write,
)
from tests.helpers.label_layouts import BOX, coco, labelme, read, voc, yolo

LIMITS = DecodeLimits()
PIG = {BOX: "pig"}
VOC_FILES = {f"Annotations/{name}.xml": voc(PIG) for name in "abc"}
YOLO_IN_FOLDERS = {
    "images/train/a.png": photograph(),
    "images/val/b.png": photograph(),
    "labels/train/a.txt": yolo(PIG),
    "labels/val/b.txt": yolo(PIG),
    "labels/train.cache": "",
}
YOLO_IN_ONE_FOLDER = {
    "images/a.png": photograph(),
    "images/b.png": photograph(),
    "labels/a.txt": yolo(PIG),
    "labels/b.txt": yolo(PIG),
}
PIGS_YAML = "train: images/train\nval: images/val\nnames: [pig]"
SPLIT_DATASETS: dict[str, dict[str, Any]] = {
    "voc with trainval": VOC_FILES | {"ImageSets/Main/trainval.txt": "a", "ImageSets/Main/test.txt": "b"},
    "voc with val in trainval": VOC_FILES
    | {"ImageSets/trainval.txt": "a", "ImageSets/val.txt": "a", "ImageSets/test.txt": "b"},
    "coco with trainval": {"trainval.json": coco({"a.png": PIG}), "test.json": coco({"b.png": PIG})},
    "labelme without train": {"val/a.json": labelme(PIG), "test/b.json": labelme(PIG)},
    "yolo with any yaml": YOLO_IN_FOLDERS | {"pigs.yaml": PIGS_YAML, "hyp.yaml": "lr0: 0.01"},
    "yolo without a yaml": YOLO_IN_FOLDERS | {"classes.txt": "pig"},
    "yolo with lists": YOLO_IN_ONE_FOLDER
    | {"classes.txt": "pig", "train.txt": "./images/a.png", "val.txt": "./images/b.png"},
}


@pytest.mark.parametrize("layout", SPLIT_DATASETS)
def test_examples_and_scores_get_different_images(layout: str, tmp_path: Path) -> None:
    write(tmp_path, SPLIT_DATASETS[layout])
    for splits, stem in ((TO_TRAIN, "a"), (TO_SCORE, "b")):
        truth = read_object_truth(str(tmp_path), splits=splits)
        assert truth is not None
        assert [Path(image.path).stem for image in truth.images] == [stem]
        assert truth.counts == {"pig": 1}


def test_one_of_two_yaml_files_must_be_named(tmp_path: Path) -> None:
    write(tmp_path, YOLO_IN_FOLDERS | {"pigs.yaml": PIGS_YAML, "sows.yml": "nc: 1"})
    with pytest.raises(GwmError, match="has 2 YAML files of YOLO: name one of them"):
        read(tmp_path)


@pytest.mark.parametrize(
    "files",
    [
        {"train.json": coco_file({"a.jpg": CORNERS}), "val.json": coco_file({"b.jpg": CORNERS})},
        {"train/a.json": labelme_file(POLYGON), "val/b.json": labelme_file(POLYGON, name="b.jpg")},
        {"labels/train/a.txt": "0 .1 .1 .5 .1 .5 .5", "labels/val/b.txt": "0 .1 .1 .5 .1 .5 .5"},
    ],
)
def test_outlines_that_serve_as_masks_come_from_the_training_split(files: Any, tmp_path: Path) -> None:
    masks = read_example_masks(str(write(tmp_path, files)), LIMITS)
    assert [Path(mask.path).stem for mask in masks if mask.is_used] == ["a"]


def test_only_the_newest_annotation_of_label_studio_counts(tmp_path: Path) -> None:
    content = coco_file({"newest": CORNERS, "older": CORNERS + 0.6})
    for image in content["images"]:
        image["file_name"] = "images/0a1b2c3d-a.jpg"
    truth = read(write(tmp_path, {"result.json": content}))
    assert [found.box for found in truth.images[0].objects] == [(16, 8, 56, 40)]
    assert "older annotations of an image in Label Studio (1)" in truth.in_words()
    masks = read_example_masks(str(tmp_path / "result.json"), LIMITS)
    assert sum(mask.is_used for mask in masks) == 1


def test_shapes_that_anylabeling_exports_without_a_box_are_counted_as_ignored(tmp_path: Path) -> None:
    as_coco = coco({"a.png": PIG})
    as_coco["annotations"].append({"image_id": 0, "category_id": 0, "bbox": [], "segmentation": []})
    as_voc = voc(PIG).replace("</annotation>", "<object><name>pig</name></object></annotation>")
    write(tmp_path, {"a.json": as_coco, "a.xml": as_voc})
    for name in ("a.json", "a.xml"):
        summary = read(tmp_path / name).summary()
        assert summary["classes"] == {"pig": {"true_objects": 1}}
        assert summary["ignored"] == {"points, lines or empty boxes": 1}


DIAMOND = [[50, 30], [70, 50], [50, 70], [30, 50]]
HALF_SIDE = 10 * 2**0.5
ROTATED_IN_CVAT = (
    "<annotation><imagesize><nrows>100</nrows><ncols>100</ncols></imagesize><object><type>bounding_box</type><polygon>"
    f"<pt><x>{50 - HALF_SIDE}</x><y>{50 - HALF_SIDE}</y></pt><pt><x>{50 + HALF_SIDE}</x><y>{50 + HALF_SIDE}</y></pt>"
    "</polygon><attributes>occluded=False, rotation=45.0, track_id=1</attributes></object></annotation>"
)


@pytest.mark.parametrize(
    ("name", "content", "side"),
    [
        ("a.json", {"shapes": [{"shape_type": "rotation", "points": DIAMOND}]}, 1),
        ("a.json", {"shapes": [{"shape_type": "oriented_rectangle", "points": DIAMOND}]}, 1),
        ("a.xml", ROTATED_IN_CVAT, 1),
        ("labels/a.txt", "0 .5 .3 .7 .5 .5 .7 .3 .5", 100),
    ],
)
def test_a_rotated_box_gives_the_box_around_it_and_no_outline(
    name: str, content: Any, side: int, tmp_path: Path
) -> None:
    (found,) = read(write(tmp_path, {name: content})).images[0].objects
    assert np.multiply(found.box, side) == pytest.approx((30, 30, 40, 40), abs=0.01)
    assert found.shape is None


@pytest.mark.parametrize("below", ["", "Annotations"])
def test_pascal_voc_from_cvat_is_refused_if_it_leaves_out_masks(below: str, tmp_path: Path) -> None:
    assert read(write(tmp_path / "boxes", VOC_FILES | {"labelmap.txt": "pig:::"}) / below).counts
    with_masks = VOC_FILES | {"SegmentationObject/a.png": photograph()}
    assert read(write(tmp_path / "original", with_masks) / below).counts
    with pytest.raises(GwmError, match=r"lacks the objects of .*a\.png.*export COCO instead"):
        read(write(tmp_path / "masks", with_masks | {"labelmap.txt": "pig:::"}) / below)


def pairing_with(name: str) -> Pairing:
    kind: Any = "video" if name.endswith(".mp4") else "image"
    return Pairing([Source(url=f"/site/input/{name}", name=name, kind=kind)], LIMITS)


@pytest.mark.parametrize(
    ("label", "name"),
    [
        ("/set/labels/south/a.jpg", "north/a.jpg"),
        ("monday/cam/a.jpg", "tuesday/cam/a.jpg"),
        ("south/frame_000012.png", "north.mp4"),
        ("/set/south/00012.png", "north.mp4"),
    ],
)
def test_the_labels_of_another_camera_are_refused(label: str, name: str) -> None:
    with pytest.raises(GwmError, match="which is another image of that name"):
        pairing_with(name).find(label, root="/set/annotations")


@pytest.mark.parametrize(
    ("label", "name"),
    [
        ("/set/a.jpg", "north/a.jpg"),
        ("/other/machine/a.jpg", "north/a.jpg"),
        ("images/train/a.jpg", "north/a.jpg"),
        ("images/7/0a1b2c3d-a.jpg", "north/a.jpg"),
        ("for-cvat/North/a.jpg", "north/a.jpg"),
        ("north/a.jpg", "north/monday/a.jpg"),
        ("trainval/a.jpg", "val/a.jpg"),
        ("/set/obj_train_data/frame_000012.png", "north.mp4"),
    ],
)
def test_folders_that_contradict_nothing_are_accepted(label: str, name: str) -> None:
    assert pairing_with(name).find(label, root="/set")


def test_a_folder_that_the_input_lacks_is_mentioned(capfd: Any) -> None:
    assert pairing_with("a.jpg").find("south/a.jpg")
    assert "name the folder south, and are paired by their file names alone" in capfd.readouterr().err


def test_a_label_with_a_copy_of_its_image_may_be_in_any_folder(tmp_path: Path) -> None:
    write(
        tmp_path,
        {"in/north/a.png": photograph(), "set/chosen/a.jpg": photograph(), "set/south/a.jpg": photograph(1)},
    )
    pairing = Pairing(find_images(f"{tmp_path}/in"), LIMITS)
    copy = f"{tmp_path}/set/chosen/a.jpg"
    other = f"{tmp_path}/set/south/a.jpg"
    assert pairing.find(copy, copy, root=f"{tmp_path}/set")
    with pytest.raises(GwmError, match="another image of that name"):
        pairing.find(other, other, root=f"{tmp_path}/set")


def test_frames_that_were_extracted_at_an_interval_are_refused(tmp_path: Path) -> None:
    """The camera is static and the object is small, so all frames look much alike."""
    frames = [cv2.circle(photograph(), (10 + 4 * number, 40), 4, (255, 255, 255), -1) for number in range(24)]
    (tmp_path / "in").mkdir()
    video = cv2.VideoWriter(f"{tmp_path}/in/clip.mp4", cv2.VideoWriter.fourcc(*"mp4v"), 10, (128, 96))
    for frame in frames:
        video.write(frame[..., ::-1])
    video.release()
    pairing = Pairing(find_images(f"{tmp_path}/in"), LIMITS)
    image = f"{tmp_path}/set/clip/frame_00002.jpg"
    write(
        tmp_path,
        {image: frames[2], "set/clip/frame_00002.json": labelme_file(POLYGON, name="frame_00002.jpg")},
    )
    assert pairing.find(image, image)
    write(tmp_path, {image: frames[1]})
    with pytest.raises(
        GwmError, match=r"numbered as clip\.mp4, frame 2, but looks like frame 1: .* counted from 1"
    ):
        pairing.find(image, image)
    write(tmp_path, {image: frames[20]})
    with pytest.raises(GwmError, match=r"looks like frame 20: .* at an interval"):
        assert_examples(tmp_path / "set", tmp_path / "in", {})
