"""Objects are exported to COCO, YouTube-VIS, YOLO, Label Studio and CVAT, and read back as these formats specify."""

import json
from dataclasses import replace
from pathlib import Path
from urllib.parse import unquote
from xml.etree import ElementTree

import cv2
import numpy as np
import pyarrow.parquet as pq
import pytest
import yaml
from pycocotools import mask as coco
from pycocotools.coco import COCO

from gwm.cli.main import main
from gwm.common.errors import GwmError
from gwm.extras.export.objects import FINE_PIXELS, Outline, cropped_mask, joined, outlines_of
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import input_key, shard_metadata
from gwm.formats.objects import ObjectRecord
from gwm.formats.rle import encode_mask
from tests.helpers.written_masks import FAR, NEAR, SIZE, Masks, drawn, row_of

ODD_NAME = 'Kühe & <"Kälber">\n\x01 100%.png'


def filled(outline: Outline) -> np.ndarray:
    """Returns the pixels that an outline encloses, as pycocotools draws it."""
    return coco.decode(coco.merge(coco.frPyObjects([np.ravel(outline).tolist()], *SIZE))) > 0


SHAPES = {
    "pixel": drawn((7, 9, 1, 1)),
    "row": drawn((0, 39, 60, 1)),
    "column": drawn((59, 3, 1, 9)),
    "all": drawn((0, 0, 60, 40)),
    "hook": drawn((5, 5, 20, 3), (5, 5, 3, 20)),
    "comb": drawn((5, 5, 21, 3), *((x, 8, 1, 9) for x in range(5, 26, 2))),
}


@pytest.mark.parametrize("name", SHAPES)
def test_an_outline_encloses_the_pixels_of_its_shape(name: str) -> None:
    """The match is exact, unless the shape has inner corners, which are cut a little."""
    (outline,) = outlines_of(SHAPES[name])
    assert len(outline) >= 4
    share = 0.1 if name in ("hook", "comb") else 0
    assert (filled(outline) ^ SHAPES[name]).sum() <= share * SHAPES[name].sum()


def test_outlines_of_round_shapes_and_parts_are_close_and_holes_are_lost() -> None:
    disc = cv2.circle(np.zeros(SIZE, np.uint8), (20, 20), 15, 1, -1) > 0
    ring = disc & ~drawn((15, 15, 6, 6))
    (outline,) = outlines_of(ring)
    assert (filled(outline) ^ disc).sum() < 0.03 * disc.sum()
    diagonal = np.eye(*SIZE, dtype=bool)
    assert sum(filled(outline) for outline in outlines_of(diagonal))[diagonal].all()
    large, small = outlines_of(drawn(NEAR, FAR))
    assert np.array_equal(filled(large), drawn(NEAR))
    assert np.array_equal(filled(small), drawn(FAR))
    assert np.array_equal(filled(joined([large, small])), drawn(NEAR, FAR))
    assert outlines_of(drawn()) == []


def test_a_large_mask_has_outlines_too() -> None:
    side = int(FINE_PIXELS**0.5) + 100
    mask = np.zeros((side, side + 50), bool)
    mask[10:, 20:-3] = True
    (outline,) = outlines_of(mask)
    assert sorted(outline) == [(20, 10), (20, side), (side + 47, 10), (side + 47, side)]


def test_coco_has_an_annotation_for_each_object(tmp_path: Path) -> None:
    objects = {1: drawn(NEAR), 2: drawn(FAR, (0, 0, 1, 1))}
    rows = [row_of("a.jpg", objects), row_of("b.jpg", {}), row_of("v.mp4", {7: drawn(FAR)}, 3)]
    masks = Masks(tmp_path, rows)
    for values in ({}, {"polygons": True}):
        truth = COCO(str(masks.exported("coco", **values)))
        annotations = truth.loadAnns(truth.getAnnIds())
        assert [each["image_id"] for each in annotations] == [1, 1, 3]
        assert [each.get("attributes") for each in annotations] == [None, None, {"track_id": 7}]
        assert isinstance(annotations[0]["segmentation"], list if values else dict)
        for each, mask in zip(annotations, [*objects.values(), drawn(FAR)], strict=True):
            assert np.array_equal(truth.annToMask(each), mask)
            assert each["area"] == mask.sum()
        assert annotations[2]["bbox"] == list(FAR)


def test_without_objects_coco_has_an_annotation_for_each_component_and_no_tracks(tmp_path: Path) -> None:
    rows = [row_of("a.jpg", drawn(NEAR, FAR)), row_of("b.jpg", drawn()), row_of("v.mp4", drawn(FAR), 0)]
    annotations = json.loads(Masks(tmp_path, rows).exported("coco", polygons=True).read_text())["annotations"]
    assert [(each["area"], len(each["segmentation"])) for each in annotations] == [
        (200, 1),
        (120, 1),
        (120, 1),
    ]
    assert not any("attributes" in each for each in annotations)


def test_youtube_vis_follows_each_object_through_its_video(tmp_path: Path) -> None:
    """There are two videos, whose shards are in no particular order."""
    near, far = drawn(NEAR), drawn(FAR)
    late = [row_of("walk", {2: far}, 2), row_of("walk", {}, 3)]
    early = [row_of("walk", {1: near}, 0), row_of("walk", {1: near, 2: far}, 1)]
    masks = Masks(tmp_path, late, [row_of("ant.mp4", {1: far}, 0)], early)
    for polygons in (False, True):
        content = json.loads(masks.exported("youtube_vis", polygons=polygons).read_text())
        ant, walk = content["videos"]
        assert (ant["file_names"], ant["length"]) == (["ant.mp4/00000.jpg"], 1)
        assert walk["file_names"] == [f"walk/{frame:05d}.jpg" for frame in range(4)]
        assert [each["video_id"] for each in content["annotations"]] == [ant["id"], walk["id"], walk["id"]]
        second = content["annotations"][2]
        assert (second["areas"], second["bboxes"]) == ([None, 120, 120, None], [None, [*FAR], [*FAR], None])
        for segmentation, mask in zip(second["segmentations"], (None, far, far, None), strict=True):
            if mask is None:
                assert segmentation is None
            else:
                rle = coco.merge(coco.frPyObjects(segmentation, *SIZE)) if polygons else segmentation
                assert np.array_equal(coco.decode(rle), mask)


def test_youtube_vis_refuses_still_images(tmp_path: Path) -> None:
    masks = Masks(tmp_path, [row_of("a.jpg", {1: drawn(NEAR)})])
    with pytest.raises(GwmError, match=r"format=youtube_vis has videos only, and a\.jpg is a single image"):
        masks.exported("youtube_vis")


def test_yolo_finds_the_label_of_each_image(tmp_path: Path) -> None:
    """This includes names that differ only in their suffix, paths with a folder `images`, and empty images."""
    names = ["a.jpg", "a.png", "images/a.jpg", "images_/a.jpg", ODD_NAME]
    rows = [row_of(name, {1: drawn(NEAR), 2: drawn(FAR, (0, 0, 2, 2))}) for name in names]
    masks = Masks(tmp_path, [*rows, row_of("empty.jpg", {}), row_of("walk", {1: drawn(NEAR)}, 0)])
    folder = masks.exported("yolo", images=str(masks.images))
    images = sorted(path for path in (folder / "images").iterdir() if path.is_file())
    assert len(images) == 7
    assert {"a.jpg", "a.png.jpg", "empty.jpg", "images__a.jpg", "walk__0.jpg"} <= {
        path.name for path in images
    }
    for image in images:
        before, _, after = str(image).rpartition("/images/")
        lines = Path(before, "labels", after).with_suffix(".txt").read_text().splitlines()
        assert len(lines) == {"empty.jpg": 0, "walk__0.jpg": 1}.get(image.name, 2)
        assert cv2.imread(str(image)).shape == (*SIZE, 3)
        for line, mask in zip(lines, (drawn(NEAR), drawn(FAR, (0, 0, 2, 2))), strict=False):
            number, *shares = map(float, line.split())
            corners = np.reshape(shares, (-1, 2)) * SIZE[::-1]
            assert number == 0
            assert np.array_equal(filled([*map(tuple, np.rint(corners))]), mask)
    model = "gwm_model: m\ngwm_rests_on: no pretrained weights\n"
    assert (
        folder / "data.yaml"
    ).read_text() == f"train: train.txt\nval: val.txt\nnames:\n  0: object\n{model}"
    train, val = ({*(folder / f"{split}.txt").read_text().splitlines()} for split in ("train", "val"))
    assert train ^ val == {f"./images/{image.name}" for image in images}


def test_label_studio_gets_a_polygon_for_each_object(tmp_path: Path) -> None:
    rows = [row_of(ODD_NAME, {1: drawn(NEAR), 2: drawn(FAR)}), row_of("walk", {}, 0)]
    masks = Masks(tmp_path, rows)
    tasks = json.loads(masks.exported("label_studio", images=str(masks.images)).read_text())
    addresses = [task["data"]["image"].partition("/data/local-files/?d=")[2] for task in tasks]
    assert [*map(unquote, addresses)] == [f"my photos/{ODD_NAME}", "my photos/walk/0.jpg"]
    assert not set("&# <").intersection(addresses[0])
    (found,), (nothing,) = (task["predictions"] for task in tasks)
    assert (found["score"], nothing["result"]) == (0.5, [])
    for region, mask in zip(found["result"], (drawn(NEAR), drawn(FAR)), strict=True):
        assert (region["from_name"], region["to_name"], region["original_width"]) == ("label", "image", 60)
        corners = np.array(region["value"]["points"]) * SIZE[::-1] / 100
        assert np.array_equal(filled([*map(tuple, np.rint(corners))]), mask)
    (masks.images / "v.mp4").write_bytes(b"")
    video = Masks(tmp_path / "video", [row_of("v.mp4", {1: drawn(NEAR)}, 0)])
    with pytest.raises(GwmError, match=r"format=label_studio has images only, and v\.mp4 is a video"):
        video.exported("label_studio", images=str(masks.images))


def test_cvat_gets_the_exact_mask_of_each_object(tmp_path: Path) -> None:
    ring = drawn(NEAR) & ~drawn((8, 8, 3, 3))
    masks = Masks(tmp_path, [row_of(ODD_NAME, {1: ring, 2: ~ring}), row_of("b.jpg", {})])
    odd, other = ElementTree.parse(masks.exported("cvat")).getroot().iter("image")
    assert (odd.attrib["name"], other.attrib["name"]) == (ODD_NAME.replace("\x01", "?"), "b.jpg")
    assert (odd.attrib["id"], other.attrib["id"], len(other)) == ("0", "1", 0)
    for element, mask in zip(odd, (ring, ~ring), strict=True):
        left, top, width, height = (int(element.attrib[key]) for key in ("left", "top", "width", "height"))
        runs = [*map(int, element.attrib["rle"].split(","))]
        pixels = np.repeat(np.arange(len(runs)) % 2 == 1, runs).reshape(height, width)
        read = drawn()
        read[top : top + height, left : left + width] = pixels
        assert np.array_equal(read, mask)


@pytest.mark.parametrize("name", ["coco", "cvat", "label_studio"])
def test_a_damaged_mask_gets_a_clear_error(tmp_path: Path, name: str) -> None:
    too_large = encode_mask(np.ones((90, 90), bool))
    row = replace(row_of("a.jpg", {1: drawn(NEAR)}), objects_rle=[too_large])
    masks = Masks(tmp_path, [row])
    with pytest.raises(GwmError, match=r"a\.jpg has a mask that cannot be read"):
        masks.exported(name, images=str(masks.images), polygons=True)
    assert not (tmp_path / name / "first").exists()


def test_a_cropped_mask_is_the_mask_in_its_box() -> None:
    noise = np.random.default_rng(0).random(SIZE) < 0.7
    for mask in (*SHAPES.values(), noise, noise & drawn(NEAR, FAR), drawn((3, 0, 4, 40))):
        left, top, width, height = cv2.boundingRect(mask.view(np.uint8))
        found, origin = cropped_mask(ObjectRecord(rle=encode_mask(mask), size_px=SIZE))
        assert origin == (left, top)
        assert np.array_equal(found, mask[top : top + height, left : left + width])


def test_counts_have_zeros_and_the_frames_in_order(tmp_path: Path) -> None:
    both = {1: drawn(NEAR), 2: drawn(FAR)}
    late, early = [row_of("v.mp4", {}, 2)], [row_of("v.mp4", both, 0), row_of("v.mp4", {2: drawn(FAR)}, 1)]
    Masks(tmp_path, late, [row_of("=a.jpg", both), row_of("b.jpg", {})], early)
    for name in ("counts.csv", "counts.parquet"):
        assert main(["export", str(tmp_path / "masks"), str(tmp_path / name)]) == 0
    assert (tmp_path / "counts.csv").read_text().splitlines() == [
        "image,source,frame_index,objects",
        "'=a.jpg,'=a.jpg,,2",
        "b.jpg,b.jpg,,0",
        *(f"v.mp4/0000{frame}.jpg,v.mp4,{frame},{2 - frame}" for frame in range(3)),
    ]
    assert pq.read_table(tmp_path / "counts.parquet")["objects"].to_pylist() == [2, 0, 2, 1, 0]


def test_without_objects_components_are_counted(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    masks = Masks(tmp_path, [row_of("a.jpg", drawn(NEAR, FAR)), row_of("b.jpg", drawn())])
    assert masks.exported("counts").read_text().splitlines()[1:] == ["a.jpg,a.jpg,,2", "b.jpg,b.jpg,,0"]
    assert "connected components are counted" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["no", 'Kühe: <"&"> {0}'])
def test_labels_carry_the_name_of_the_class(tmp_path: Path, name: str) -> None:
    masks = Masks(tmp_path, [row_of("walk", {1: drawn(NEAR)}, 0)], class_name=name)
    images = {"images": str(masks.images)}
    for each in ("coco", "youtube_vis"):
        assert json.loads(masks.exported(each).read_text())["categories"][0]["name"] == name
    assert yaml.safe_load((masks.exported("yolo", **images) / "data.yaml").read_text())["names"] == {0: name}
    (task,) = json.loads(masks.exported("label_studio", **images).read_text())
    assert task["predictions"][0]["result"][0]["value"]["polygonlabels"] == [name]
    cvat = ElementTree.parse(masks.exported("cvat"))
    assert cvat.findtext(".//label/name") == cvat.find(".//mask").get("label") == name


def test_frames_keep_their_stored_boxes_and_lose_unconfident_objects(tmp_path: Path) -> None:
    row = row_of("v.mp4", {1: drawn(NEAR), 2: drawn(FAR)}, 0)
    row = replace(row, object_confidences=[0.4, 0.9], object_boxes=[[5, 5, 24, 14], [30, 20, 49, 39]])
    masks = Masks(tmp_path, [row])
    (found,) = json.loads(masks.exported("coco", min_confidence=0.5).read_text())["annotations"]
    assert (found["bbox"], found["score"], found["area"]) == ([30, 20, 20, 20], 0.9, 120)
    assert json.loads(masks.exported("prompts", min_confidence=0.5).read_text())["box"] == [30, 20, 49, 39]
    assert masks.exported("counts", min_confidence=0.95).read_text().endswith(",0,0\n")


def test_cvat_gets_polygons_and_the_frame_numbers_of_one_video(tmp_path: Path) -> None:
    masks = Masks(tmp_path, [row_of("v.mp4", {1: drawn(NEAR)}, 8)], [row_of("v.mp4", {}, 4)])
    early, late = ElementTree.parse(masks.exported("cvat", polygons=True)).iter("image")
    assert (late.get("id"), early.get("id")) == ("8", "4")
    corners = [(*map(float, each.split(",")),) for each in late.find("polygon").get("points").split(";")]
    assert np.array_equal(filled(corners), drawn(NEAR))


def test_cvat_numbers_images_by_their_sorted_names_whatever_their_shards(tmp_path: Path) -> None:
    first_shard = [row_of("c.jpg", {1: drawn(NEAR), 2: drawn(FAR)}), row_of("a.jpg", {})]
    masks = Masks(tmp_path, first_shard, [row_of("b.jpg", {1: drawn(NEAR)})])
    images = ElementTree.parse(masks.exported("cvat")).iter("image")
    written = [(image.get("id"), image.get("name"), len(image)) for image in images]
    assert written == [("0", "a.jpg", 0), ("1", "b.jpg", 1), ("2", "c.jpg", 2)]


def test_tracks_have_the_boxes_and_confidences_of_the_instance_head(tmp_path: Path) -> None:
    row = row_of("v.mp4", {1: drawn(NEAR), 2: drawn(FAR)}, 0)
    row = replace(row, object_confidences=[0.4, 0.9], object_boxes=[[5, 5, 24, 14], [30, 20, 49, 39]])
    masks, output = Masks(tmp_path, [row], frames_as_stills=True), Dataset(url=f"{tmp_path}/masks")
    table = output.read_shard("u0")
    metadata = {**table.schema.metadata, **shard_metadata(input_key("v.mp4", 1), 1, b"")}
    output.write_shard("u0", table.replace_schema_metadata(metadata))
    lines = ["1,1,6,6,20,10,0.4,-1,-1,-1", "1,2,31,21,20,20,0.9,-1,-1,-1"]
    assert (masks.exported("mot") / "v.txt").read_text().splitlines() == lines
    assert (masks.exported("mot", min_confidence=0.5) / "v.txt").read_text().splitlines() == lines[1:]
