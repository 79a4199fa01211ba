"""Datasets of objects as other tools write them: each gives the same scores, or a message that names the cause."""

import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import PIL.Image
import pytest

from gwm.common.errors import GwmError
from gwm.common.fingerprint import result_values
from gwm.config import DecodeLimits, EvaluateConfig, SegmentConfig
from gwm.extras.evaluate.objects.scores import ComparedImage, compare, object_scores
from gwm.extras.evaluate.objects.truth import with_images
from gwm.formats.dataset import Dataset
from gwm.formats.masks import MaskRow, mask_table
from gwm.formats.rle import encode_mask
from gwm.labels.truth.objects import ImageObjects, TrueObject
from tests.helpers.annotated_images import PATCH, write
from tests.helpers.label_layouts import (
    BOX,
    CLASSES,
    IMAGES,
    LABELS,
    LAYOUTS,
    coco,
    images_in,
    read,
)
from tests.helpers.other_tools import dataset_tools, run_program
from tests.helpers.scored_objects import HEIGHT, WIDTH, corners, drawn, row_of, scored

pytestmark = pytest.mark.usefixtures("without_ray")


@pytest.fixture(autouse=True)
def _untracked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MLFLOW_TRACKING_URI", "none")


def masks_of(images: Path, *rows: MaskRow) -> str:
    url = f"{images}-masks"
    config = SegmentConfig(images=str(images), model="m", output=url, write_objects=True, min_confidence=0.0)
    dataset = Dataset.open(url, kind="masks", values=result_values(config))
    dataset.write_shard(
        "u0", mask_table(rows, source=rows[0].source, segments=False, objects=True, confidences=True)
    )
    return url


@pytest.fixture
def masks(tmp_path: Path) -> str:
    """The true objects as an output of `gwm segment`."""
    rows = (row_of(name, dict.fromkeys(own, 0.9)) for name, own in LABELS.items())
    return masks_of(write(tmp_path / "photos", IMAGES), *rows)


def assert_perfect(masks: str, data: Path) -> dict[str, Any]:
    summary = scored(masks, data)
    assert [summary[name] for name in ("ap", "f1", "count_error")] == pytest.approx([1, 1, 0]), data
    assert (summary["images"], summary["empty_images"], summary.get("warning")) == (4, 1, None), data
    assert summary["classes"] == {
        "pig": {"true_objects": 3, "recall": 1},
        "Kälber": {"true_objects": 1, "recall": 1},
    }
    return summary


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.smoke
def test_each_layout_gives_the_same_scores(layout: str, masks: str, tmp_path: Path) -> None:
    data = write(tmp_path / "set", LAYOUTS[layout])
    splits = {
        "coco without images": "val",
        "roboflow": "valid",
        "ultralytics": "validation",
        "cvat yolo": "Validation",
        "cvat voc": "default",
    }
    assert assert_perfect(masks, data)["split"] == splits.get(layout, "all")
    brings_images = any(isinstance(each, np.ndarray) for each in LAYOUTS[layout].values())
    config = EvaluateConfig(data=str(data), output="", images=None if brings_images else f"{tmp_path}/photos")
    assert len({Path(each.url).read_bytes() for each in with_images(read(data), config).images}) == 4


WRITERS = """
import json, shutil
import datumaro as dm, numpy as np, supervision as sv
classes, labels = json.load(open("labels.json"))

def ring(x, y, w, h):
    mask = np.zeros((80, 100), bool)
    mask[y : y + h, x : x + w] = True
    mask[y + 2 : y + 4, x + 2 : x + 4] = w > 20
    return mask

def of_datumaro(shape):
    items = [
        dm.DatasetItem(start + name[:-4], subset=subset, media=dm.Image.from_file(f"photos/{name}"),
                       annotations=[shape(box, kind) for box, kind in own])
        for subset, start in (("train", "more/"), ("val", "")) for name, own in labels.items()
    ]
    return dm.Dataset.from_iterable(items, categories=classes)

for name in ("coco", "coco_instances", "yolo", "yolo_ultralytics", "voc", "voc_detection", "label_me"):
    of_datumaro(lambda box, kind: dm.Bbox(*box, label=kind)).export(f"sets/{name}", name, save_media=True)
for name in ("coco_instances", "yolo", "voc"):
    of_datumaro(lambda box, kind: dm.Bbox(*box, label=kind)).export(f"sets/bare-{name}", name)
of_datumaro(lambda box, kind: dm.Mask(ring(*box), label=kind)).export("sets/masks", "coco_instances")

def of_supervision(with_masks):
    found = {}
    for name, own in labels.items():  # it refuses repeated names
        masks = np.array([ring(*box) for box, _ in own], bool).reshape(-1, 80, 100)
        found[shutil.copy(f"photos/{name}", name.replace("/", "_"))] = sv.Detections(
            xyxy=np.array([(x, y, x + w, y + h) for (x, y, w, h), _ in own], float).reshape(-1, 4),
            class_id=np.array([kind for _, kind in own], int), mask=masks if with_masks else None)
    return sv.DetectionDataset(classes, [*found], found)

boxes = of_supervision(False)
boxes.as_coco("sets/sv-coco/images", "sets/sv-coco/annotations.json")
boxes.as_yolo("sets/sv-yolo/images", "sets/sv-yolo/labels", "sets/sv-yolo/data.yaml")
boxes.as_pascal_voc("sets/sv-voc/images", "sets/sv-voc/annotations")
boxes.as_labelme("sets/sv-labelme/images", "sets/sv-labelme/annotations")
of_supervision(True).as_coco("sets/sv-masks", "sets/sv-masks/annotations.json")
"""


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_datumaro_and_supervision_give_the_same_scores(masks: str, tmp_path: Path) -> None:
    labels = {name: [(box, CLASSES.index(own[box])) for box in own] for name, own in LABELS.items()}
    run_program(dataset_tools(), WRITERS, write(tmp_path, {"labels.json": [CLASSES, labels]}))
    written = sorted((tmp_path / "sets").iterdir())
    assert len(written) == 16
    for data in written:
        assert assert_perfect(masks, data)["split"] == ("all" if data.name.startswith("sv-") else "val")
        assert all(each.url for each in read(data).images) == any(data.rglob("*none.png"))


def save_as_windows_does(layout: str, encoding: str, folder: Path, *, is_declared: bool = False) -> None:
    for name, text in LAYOUTS[layout].items():
        if isinstance(text, str):
            saved = text.replace("cam1/", "cam1\\\\" if layout == "coco" else "cam1\\").replace("\n", " \r\n")
            saved = saved.replace('encoding="utf-8"', f'encoding="{encoding}"') if is_declared else saved
            (folder / name).write_bytes(f"{saved}\r\n".encode(encoding))


@pytest.mark.parametrize(
    ("layout", "encoding"),
    [
        *((layout, "utf-8-sig") for layout in ("coco", "cvat yolo", "voc")),
        *(("coco", "utf-16"), ("voc", "utf-16"), ("voc", "cp1252")),
    ],
)
def test_files_as_windows_saves_them(layout: str, encoding: str, tmp_path: Path) -> None:
    expected = read(write(tmp_path, LAYOUTS[layout]))
    save_as_windows_does(layout, encoding, tmp_path, is_declared=encoding != "utf-8-sig")
    assert read(tmp_path) == expected


@pytest.mark.parametrize("layout", ["coco", "voc", "cvat yolo"])
@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le"])
def test_files_need_not_state_the_encodings_of_windows(layout: str, encoding: str, tmp_path: Path) -> None:
    expected = read(write(tmp_path, LAYOUTS[layout]))
    save_as_windows_does(layout, encoding, tmp_path)
    assert read(tmp_path) == expected


@pytest.mark.parametrize("layout", ["coco", "voc", "cvat yolo"])
@pytest.mark.parametrize(
    ("name", "encoding"), [("Kälber", "cp1252"), ("cielęta", "cp1250"), ("телята", "cp1251")]
)
def test_a_class_in_an_unstated_code_page_is_refused_for_that(
    layout: str, name: str, encoding: str, tmp_path: Path
) -> None:
    write(tmp_path, LAYOUTS[layout])
    for file, text in LAYOUTS[layout].items():
        if isinstance(text, str):
            (tmp_path / file).write_bytes(text.replace("Kälber", name).encode(encoding))
    with pytest.raises(GwmError, match="is not Unicode; save the file as UTF-8"):
        read(tmp_path)


@pytest.mark.parametrize(
    ("layout", "start", "with_remark"),
    [("coco", "{", '{"info": "Müller", '), ("voc", "<annotation>", "<annotation><path>C:/Müller</path>")],
)
def test_a_code_page_does_not_matter_in_unused_fields(
    layout: str, start: str, with_remark: str, tmp_path: Path
) -> None:
    texts = {
        file: text.replace("Kälber", "calf")
        for file, text in LAYOUTS[layout].items()
        if isinstance(text, str)
    }
    expected = read(write(tmp_path, LAYOUTS[layout] | texts))
    assert any(start in text for text in texts.values())
    for file, text in texts.items():
        (tmp_path / file).write_bytes(text.replace(start, with_remark, 1).encode("cp1252"))
    assert read(tmp_path) == expected


@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        ("labels/a.txt", "0 0,5 0,5 0,1 0,1", "line 1 .* as it has commas"),
        ("labels/a.txt", "0 50 50 10 10", "not fractions"),
        ("a.xml", "<annotation><object>", "XML is damaged or cut off in line 1, column 21"),
        (
            "a.xml",
            "<annotation><object><bndbox><ymin/></bndbox></object></annotation>",
            "object 1 lacks 'xmin'",
        ),
        ("a.xml", '<!DOCTYPE a [<!ENTITY b "c">]><annotation></annotation>', "entities"),
        ("annotations.xml", "<annotations></annotations>", "export COCO instead"),
        (
            "a.json",
            json.dumps(coco()).replace('"id": 2', '"id": 1'),
            "cam1/a.png and cam2/a.png have the same id",
        ),
        ("data.yaml", "val: valid/images", "valid/images, which are not in"),
    ],
)
def test_a_damaged_file_is_named_with_its_cause(name: str, content: str, cause: str, tmp_path: Path) -> None:
    with pytest.raises(GwmError, match=f"{name} .*{cause}"):
        read(write(tmp_path, {name: content} | images_in("images")))


def test_it_says_what_it_scored_and_classes_choose(masks: str, tmp_path: Path, capfd: Any) -> None:
    content = coco(LABELS | {"cam1/a.png": {(1, 1, 5, 5): "Kälber", (9, 9, 0, 0): "pig"}})
    data = write(tmp_path / "set", {"val.json": content})
    assert scored(masks, data, num_samples=1)["classes"]["Kälber"] == {"true_objects": 2, "recall": 0.5}
    assert (
        "4 images of the split val (1 empty), with 4 objects: pig (2), Kälber (2)" in capfd.readouterr().err
    )
    assert "Kälber" in Path(f"{masks}-scores/report.html").read_text()
    summary = scored(masks, data, classes=("pig",))
    assert (summary["recall"], summary["precision"], summary["count_error"]) == (1, 0.5, 0.5)
    assert summary["ignored"] == {"points, lines or empty boxes": 1, "objects of other classes": 2}
    with pytest.raises(GwmError, match="has no class cow: its classes are Kälber, pig"):
        scored(masks, data, classes=("cow",))


@pytest.mark.parametrize(
    ("writer", "count"), [({}, 3), ({"licenses": [{"name": "", "id": 0, "url": ""}]}, 4)]
)
def test_a_mask_with_iscrowd_is_an_object_if_cvat_wrote_it(writer: Any, count: int, tmp_path: Path) -> None:
    content, runs = coco() | writer, {"size": [HEIGHT, WIDTH], "counts": encode_mask(drawn(BOX)).decode()}
    content["annotations"][0] |= {"iscrowd": 1, "segmentation": runs, "bbox": None}
    truth = read(write(tmp_path, {"a.json": content}))
    assert (truth.counts.total(), truth.images[0].objects[0].box) == (count, BOX)
    assert ("crowds" in truth.in_words()) == (count == 3)


def test_the_shapes_of_labelme(tmp_path: Path) -> None:
    part = {"label": "pig", "group_id": 0}
    shapes = [
        part | {"points": [[0, 0], [9, 0], [9, 9]]},
        part | {"points": [[20, 20], [30, 20], [30, 40]]},
        part | {"shape_type": "point", "points": [[5, 5]]},
        {"shape_type": "circle", "points": [[50, 50], [53, 54]]},
        {"shape_type": "mask", "points": [[16, 8], [71, 47]], "mask": PATCH},
    ]
    (image,) = read(write(tmp_path, {"a.json": {"shapes": shapes}})).images
    assert [each.box for each in image.objects] == [(0, 0, 30, 40), (45, 45, 10, 10), (16, 8, 56, 40)]


@pytest.mark.parametrize("orientation", [5, 6, 7, 8])
def test_photographs_that_exif_turns(orientation: int, tmp_path: Path) -> None:
    mask, exif = drawn(BOX), PIL.Image.Exif()
    stored = {5: mask.T, 6: np.rot90(mask), 7: mask[::-1, ::-1].T, 8: np.rot90(mask, -1)}[orientation].copy()
    exif[PIL.ExifTags.Base.Orientation] = orientation
    (tmp_path / "in").mkdir()
    PIL.Image.fromarray(stored).convert("L").save(tmp_path / "in/a.jpg", exif=exif)
    masks = masks_of(tmp_path / "in", row_of("a.jpg", {BOX: 0.9}))
    squeezed: Any = 8, 12.5, 16, 37.5
    runs = {"size": [WIDTH, HEIGHT], "counts": encode_mask(stored).decode()}
    for name, box, shape in (
        ("a.jpg", cv2.boundingRect(stored.view(np.uint8)), runs),
        ("0a1b2c3d-a.jpg", squeezed, [corners(squeezed)]),
        ("0a1b2c3d-a.jpg", BOX, []),
    ):
        content = coco({name: {box: "pig"}}, (WIDTH, HEIGHT))
        content["annotations"][0]["segmentation"] = shape
        summary = scored(masks, write(tmp_path / "set", {"a.json": content}))
        assert (summary["ap"], summary.get("mask_ap", 1)) == pytest.approx((1, 1))


@pytest.mark.parametrize(
    ("predicted", "labelled", "sentence"),
    [
        (["cam1/1"], ["cam2/1"], r"cam2/1.jpg fits only .*cam1/1"),
        (["train/images/1"], ["valid/images/1"], r"valid/images/1.jpg fits only .*train/images/1"),
        (["cam9/1"], ["cam10/1"], r"cam10/1.jpg fits only .*cam9/1"),
        (["north/1"], ["south/1"], r"south/1.jpg fits only .*north/1"),
        (["north/images/1"], ["south/images/1"], r"south/images/1.jpg fits only .*north/images/1"),
        (["north/1"], ["south__1"], r"south__1.jpg fits only .*north/1"),
        (["train/1"], ["valid/images/1"], r"valid/images/1.jpg fits only .*train/1"),
        (["1"], ["left/1", "right/1"], r"left/1.jpg and right/1.jpg both fit .*1"),
        (["left/1", "right/1"], ["1"], "1.jpg fits both left/1 and right/1"),
        (["a", "cam/a"], ["0a1b2c3d-a"], "fits both a and cam/a"),
        (["a_1"], ["a-1"], "holds no mask of a-1.jpg"),
    ],
)
def test_a_wrong_pair_names_both_files(predicted: Any, labelled: Any, sentence: str, tmp_path: Path) -> None:
    write(tmp_path, {f"pngs/{name}.png": drawn(BOX) for name in predicted})
    write(tmp_path, {"a.json": coco({f"{name}.jpg": {BOX: "pig"} for name in labelled})})
    with pytest.raises(GwmError, match=sentence):
        scored(f"{tmp_path}/pngs", tmp_path / "a.json")


def test_a_label_whose_namesake_has_its_own_label_is_missed(tmp_path: Path) -> None:
    write(tmp_path, {"pngs/left/1.png": drawn(BOX)})
    write(tmp_path, {"a.json": coco({f"{name}/1.jpg": {BOX: "pig"} for name in ("right", "left")})})
    summary = scored(f"{tmp_path}/pngs", tmp_path / "a.json")
    assert (summary["recall"], summary["precision"], summary["missing_masks"]) == (0.5, 1, 1)


def test_masks_of_other_images_with_the_same_names_get_a_warning(masks: str, tmp_path: Path) -> None:
    data = write(tmp_path / "set", LAYOUTS["yolo"] | {"images/a.png": IMAGES["cam2/none.png"]})
    assert f"{data}/images/a.png are paired with {tmp_path}/photos/a.png" in scored(masks, data)["warning"]


def test_frames_are_paired_by_their_files_or_numbers(tmp_path: Path) -> None:
    boxes = [(30 * n, 10, 20, 20) for n in range(3)]
    write(tmp_path / "in", {f"walk/frame_{n + 1:03d}.png": IMAGES["a.png"] for n in range(3)})
    rows = [
        replace(row_of(name, {box: 0.9}), frame_index=n)
        for name in ("walk", "v.mp4")
        for n, box in enumerate(boxes)
    ]
    masks = masks_of(tmp_path / "in", *rows)
    names = {"walk/frame_001.png": 0, "frame_003.png": 2, "v/frame_000001.PNG": 1, "v.mp4__00002.jpg": 2}
    data = write(tmp_path / "set", {"a.json": coco({name: {boxes[n]: "pig"} for name, n in names.items()})})
    assert scored(masks, data)["f1"] == 1
    shutil.rmtree(tmp_path / "in")
    with pytest.raises(GwmError, match="frames=false"):
        scored(masks, data)


def test_the_stored_box_counts_and_not_that_of_the_mask() -> None:
    row = replace(row_of("a.png", {(15, 15, 4, 4): 0.9}), object_boxes=[[10, 10, 29, 39]])
    compared = compare(ImageObjects("a.png", [TrueObject(BOX)]), row, DecodeLimits(), with_masks=False)
    assert object_scores([compared], with_masks=False).means["ap"] == pytest.approx(1)


def plain_scores(images: list[ComparedImage]) -> list[float]:
    """Precision, recall and AP50 by their definitions, without pycocotools."""
    results, limit = [], max(100, *(len(each.true) for each in images))
    for image in images:
        free = np.reshape([each["bbox"] for each in image.true], (-1, 4))
        for rank, each in enumerate(sorted(image.found, key=lambda each: -each["score"])):
            box = np.array(each["bbox"])
            sides = np.minimum(free[:, :2] + free[:, 2:], box[:2] + box[2:]) - np.maximum(
                free[:, :2], box[:2]
            )
            shared = sides.clip(0).prod(1)
            ious = shared / (free[:, 2:].prod(1) + box[2:].prod() - shared)
            if is_right := ious.max(initial=0) >= 0.5:
                free = np.delete(free, ious.argmax(), 0)
            results.append((each["score"], is_right, rank))
    score, right, ranks = np.array(sorted(results, reverse=True)).T
    hits, total = right[ranks < limit].cumsum(), sum(len(each.true) for each in images)
    precisions = hits / np.arange(1, len(hits) + 1)
    ap50 = np.mean([precisions[hits / total >= least].max(initial=0) for least in np.linspace(0, 1, 101)])
    return [right[score >= 0.3].mean(), right[score >= 0.3].sum() / total, float(ap50)]


@pytest.mark.parametrize("most", [(100, 300), pytest.param((1000, 1000), marks=pytest.mark.slow)])
def test_random_boxes_score_as_by_the_definitions(most: tuple[int, int]) -> None:
    random, images = np.random.default_rng(0), []
    for num_true, num_found in (most, (0, 5), (7, 0), (0, 0), (40, 1000)):
        boxes = random.uniform((0, 0, 20, 20), (400, 400, 60, 60), (num_true + 20, 4))
        near = random.choice(boxes, num_found) + random.normal(0, 4, (num_found, 4))
        true = [{"bbox": box, "iscrowd": 0, "class": "pig"} for box in boxes[:num_true].tolist()]
        found = [{"bbox": box, "score": random.random()} for box in near.tolist()]
        images.append(ComparedImage(url="", size_px=(500, 500), true=true, found=found, has_confidences=True))
    means = object_scores(images, with_masks=False).means
    assert [means[name] for name in ("precision", "recall", "ap50")] == pytest.approx(plain_scores(images))
