"""Labels are read by the tools that they are for, in an environment of their own: gwm needs none of them."""

import json
import re
import shutil
from pathlib import Path

import numpy as np
import pytest

from gwm.extras.demo.scenes import write_video
from gwm_model.detector.objects import Category
from tests.helpers.classes import CLASSES, masks_with_classes, row_with_classes
from tests.helpers.guide_blocks import GUIDE
from tests.helpers.other_tools import dataset_tools, run_program
from tests.helpers.written_masks import FAR, NEAR, SIZE, Masks, drawn, row_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800), pytest.mark.xdist_group("label_readers")]

NAMES = ("a.jpg", 'Kühe & <"Kälber"> 100%.jpg', "images/a.jpg", "cam/1/a.png")
AREAS = [120, 200]
"""The areas of the two objects of each still image, in pixels."""

BEGIN = """
import json, os
def say(areas):
    print("areas", json.dumps([sorted(round(float(area)) for area in found) for found in areas]))
"""
SUPERVISION = """
import supervision
for name in ("runs", "outlines"):
    read = supervision.DetectionDataset.from_coco(
        "coco/images", f"{name}.json", force_masks=True, mask_rasterizer="pycocotools"
    )
    say([mask.sum() for mask in found.mask] if len(found) else [] for _, _, found in read)
for name in ("yolo", "yolo_boxes"):
    read = supervision.DetectionDataset.from_yolo(f"{name}/images", f"{name}/labels", f"{name}/data.yaml")
    say(found.box_area for _, _, found in read)
"""
ULTRALYTICS = """
import cv2
from pathlib import Path
from ultralytics.data.converter import convert_coco
from ultralytics.data.dataset import YOLODataset
from ultralytics.data.utils import check_det_dataset
from ultralytics.utils import DEFAULT_CFG

def area(outline):
    return cv2.contourArea((outline.reshape(-1, 2) * (60, 40)).astype("float32"))

data = check_det_dataset("yolo/data.yaml", autodownload=False)
read = YOLODataset(img_path=[data["train"], data["val"]], data=data, task="segment", augment=False, hyp=DEFAULT_CFG)
say(map(area, label["segments"]) for label in read.labels)

import numpy
convert_coco("coco/annotations", "converted", use_segments=True, cls91to80=False)
labels = [path.read_text().splitlines() for path in Path("converted/labels").rglob("*.txt")]
say([area(numpy.array(line.split()[1:], float)) for line in lines] for lines in labels)
"""
DATUMARO = """
import datumaro
shapes = (datumaro.Mask, datumaro.Polygon)
for name in ("cvat", "cvat-polygons", "coco"):
    read = datumaro.Dataset.import_from(name, name[:4])
    say([each.get_area() for each in item.annotations if isinstance(each, shapes)] for item in read)
"""
LABEL_STUDIO = """
from label_studio_sdk._extensions.label_studio_tools.core.utils.io import resolve_local_storage_file
from label_studio_sdk.converter import Converter
from label_studio_sdk.converter.imports.coco import convert_coco_to_ls
from label_studio_sdk.label_interface import LabelInterface

labels = open("labels.xml").read()
tasks = json.load(open("tasks.json"))
for number, task in enumerate(tasks):
    (prediction,) = task["predictions"]
    assert LabelInterface(labels).validate_prediction(prediction, return_errors=True) == []
    assert os.path.isfile(resolve_local_storage_file(task["data"]["image"]))
    task.update(id=number, annotations=[{**prediction, "id": number}])  # as if somebody had accepted it
json.dump(tasks, open("accepted.json", "w"))
Converter(labels, ".").convert_to_coco("accepted.json", "again", is_dir=False)
found = json.load(open("again/result.json"))["annotations"]
say([each["area"] for each in found if each["image_id"] == number] for number in range(len(tasks)))

convert_coco_to_ls("outlines.json", "converted.json")
for task in json.load(open("converted.json")):
    regions = task["annotations"][0]["result"]
    assert sum(region["type"] == "polygonlabels" for region in regions) in (0, 2)
"""
CLASS_READERS = """
import datumaro, json, os, supervision

def say(lefts_and_names):
    print("classes", json.dumps([name for _, name in sorted(lefts_and_names)]))

datasets = supervision.DetectionDataset
for read in (
    datasets.from_coco("coco/images", "coco/annotations/instances_train.json"),
    *(datasets.from_yolo(f"{name}/images", f"{name}/labels", f"{name}/data.yaml") for name in ("yolo", "yolo_boxes")),
):
    ((_, _, found),) = read
    say((box[0], read.classes[index]) for box, index in zip(found.xyxy, found.class_id))
for name in os.environ["DATUMARO_FORMATS"].split():
    read = datumaro.Dataset.import_from(name, name)
    labels = read.categories()[datumaro.AnnotationType.label]
    masks = [found for item in read for found in item.annotations if isinstance(found, datumaro.Mask)]
    say((mask.get_bbox()[0], labels[mask.label].name) for mask in masks)
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Exports images, an empty one and a folder of frames in all formats, and a video in all but Label Studio's."""
    folder, both = tmp_path_factory.mktemp("labels"), {1: drawn(NEAR), 2: drawn(FAR)}
    rows = [*(row_of(name, both) for name in NAMES), row_of("empty.jpg", {}), row_of("walk", both, 0)]
    masks = Masks(folder / "made", rows)
    with_video = Masks(folder / "more", rows, [row_of("cam/v.mp4", both, frame) for frame in range(2)])
    write_video(masks.images / "cam/v.mp4", np.zeros((2, *SIZE, 3), np.uint8))
    shutil.copytree(masks.images, folder / "photos")
    images = {"images": str(folder / "photos")}
    (folder / "coco" / "annotations").mkdir(parents=True)
    shutil.copy(with_video.exported("coco", **images), folder / "runs.json")
    shutil.copy(with_video.exported("coco", polygons=True, **images), folder / "outlines.json")
    shutil.copy(folder / "outlines.json", folder / "coco" / "annotations" / "instances_train.json")
    shutil.copy(masks.exported("label_studio", **images), folder / "tasks.json")
    for name in ("cvat", "cvat-polygons", "coco"):
        shutil.copytree(with_video.exported("images", **images), folder / name / "images")
    for name in ("cvat", "cvat-polygons"):
        shutil.copy(
            with_video.exported("cvat", polygons=name != "cvat", **images), folder / name / "labels.xml"
        )
    for name in ("yolo", "yolo_boxes"):
        shutil.copytree(with_video.exported(name, **images), folder / name)
    (labels,) = re.findall(r"^```xml\n(.*?)^```$", GUIDE.read_text(), re.MULTILINE | re.DOTALL)
    (folder / "labels.xml").write_text(labels)
    return folder


@pytest.mark.parametrize(
    ("program", "counts"),
    [
        pytest.param(SUPERVISION, [(1, 7)] * 4, id="supervision"),
        pytest.param(ULTRALYTICS, [(1, 7), (0, 7)], id="ultralytics"),
        pytest.param(DATUMARO, [(1, 7)] * 3, id="datumaro"),
        pytest.param(LABEL_STUDIO, [(1, 5)], id="label_studio"),
    ],
)
def test_a_tool_reads_all_objects(folder: Path, program: str, counts: list[tuple[int, int]]) -> None:
    """`counts` are the images without and with objects, in each export that the program reads."""
    environment = {"LOCAL_FILES_DOCUMENT_ROOT": str(folder), "YOLO_CONFIG_DIR": str(folder)}
    environment |= {"YOLO_OFFLINE": "true", "YOLO_AUTOINSTALL": "false"}
    lines = run_program(dataset_tools(), BEGIN + program, folder, **environment).splitlines()
    read = [sorted(json.loads(line.removeprefix("areas"))) for line in lines if line[:5] == "areas"]
    assert read == [num_empty * [[]] + num_others * [AREAS] for num_empty, num_others in counts]


@pytest.mark.parametrize("ids", [(1, 2, 12), (0, 1, 2)])
def test_every_object_keeps_its_class_in_the_tools(
    tmp_path: Path, ids: tuple[int, ...], capsys: pytest.CaptureFixture[str]
) -> None:
    classes = [Category(number, category.name) for number, category in zip(ids, CLASSES, strict=True)]
    objects = [(NEAR, classes[2], 0.9), ((30, 5, 5, 5), classes[0], 0.8), (FAR, classes[1], 0.7)]
    masks = masks_with_classes(tmp_path / "made", [row_with_classes("a.jpg", objects)], classes)
    for name in ("yolo", "yolo_boxes"):
        shutil.copytree(masks.exported(name, images=str(masks.images)), tmp_path / name)
    for name, file in {"cvat": "labels.xml", "coco": "annotations/instances_train.json"}.items():
        shutil.copytree(masks.images, tmp_path / name / "images")
        (tmp_path / name / file).parent.mkdir(exist_ok=True)
        shutil.copy(masks.exported(name), tmp_path / name / file)
    assert ("takes for no class" in capsys.readouterr().err) == (0 in ids)
    formats = ["cvat"] if 0 in ids else ["cvat", "coco"]
    lines = run_program(
        dataset_tools(), CLASS_READERS, tmp_path, DATUMARO_FORMATS=" ".join(formats)
    ).splitlines()
    read = [json.loads(line.removeprefix("classes")) for line in lines if line.startswith("classes")]
    assert read == (3 + len(formats)) * [[category.name for _, category, _ in objects]]


def test_supervision_draws_the_detections_of_the_python_guide(tmp_path: Path) -> None:
    (line,) = re.findall(r"`(sv\.Detections.*?)`", GUIDE.with_name("python.md").read_text())
    program = f"""
import numpy as np, supervision as sv, types
found = types.SimpleNamespace(boxes=np.array([[0.0, 0, 8, 8]]), masks=np.ones((1, 8, 8), bool), confidences=np.ones(1))
for annotator in (sv.BoxAnnotator(), sv.MaskAnnotator()):
    print(annotator.annotate(np.zeros((8, 8, 3), np.uint8), {line}.with_nms()).any())
"""
    assert run_program(dataset_tools(), program, tmp_path).split() == ["True", "True"]
