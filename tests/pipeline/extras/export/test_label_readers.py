"""Labels are read by the tools that they are for, in an environment of their own: gwm needs none of them."""

import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

import pytest

from tests.pipeline.extras.export.test_labels import FAR, NEAR, Masks, drawn, row_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800), pytest.mark.xdist_group("label_readers")]

GUIDE = Path(__file__).parents[4] / "infra" / "guides" / "export.md"
READERS = ("datumaro>=1.13", "label-studio-sdk>=2.1", "supervision>=0.34")
NAMES = ("a.jpg", 'Kühe & <"Kälber"> 100%.jpg', "images/a.jpg")
AREAS = [120, 200]
"""Pixels of the two objects of each photograph."""

BEGIN = """
import json, os
def say(areas):
    print("areas", json.dumps([sorted(round(float(area)) for area in found) for found in areas]))
"""
SUPERVISION = """
import supervision
for name in ("runs", "outlines"):
    read = supervision.DetectionDataset.from_coco(
        "photos", f"{name}.json", force_masks=True, mask_rasterizer="pycocotools"
    )
    say([mask.sum() for mask in found.mask] for _, _, found in read)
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
read = YOLODataset(img_path=data["train"], data=data, task="segment", augment=False, hyp=DEFAULT_CFG)
say(map(area, label["segments"]) for label in read.labels)

import numpy
convert_coco("coco/annotations", "converted", use_segments=True, cls91to80=False)
labels = [path.read_text().splitlines() for path in Path("converted/labels").rglob("*.txt")]
say([area(numpy.array(line.split()[1:], float)) for line in lines] for lines in labels)
"""
DATUMARO = """
import datumaro
shapes = (datumaro.Mask, datumaro.Polygon)
for name in ("cvat", "coco"):
    read = datumaro.Dataset.import_from(name, name)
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
    assert sum(region["type"] == "polygonlabels" for region in regions) == 2
"""


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A Python with the tools, which takes what they need from this environment where it can."""
    folder = tmp_path_factory.mktemp("readers")
    venv.create(folder, with_pip=False)
    (packages,) = (folder / "lib").glob("python*/site-packages")
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib") + "\n")
    install = [sys.executable, "-m", "pip", "--python", folder / "bin" / "python", "install", "--quiet"]
    subprocess.run([*install, *READERS], check=True)
    # It asks for another build of OpenCV than the one that is here.
    subprocess.run([*install, "--no-deps", "ultralytics>=8.4", "ultralytics-thop"], check=True)
    return folder / "bin" / "python"


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Photographs with two objects each, in all formats, where the tools look for them."""
    folder = tmp_path_factory.mktemp("labels")
    masks = Masks(folder / "made", [row_of(name, {1: drawn(NEAR), 2: drawn(FAR)}) for name in NAMES])
    shutil.copytree(masks.images, folder / "photos")
    images = {"images": str(folder / "photos")}
    (folder / "cvat").mkdir()
    (folder / "coco" / "annotations").mkdir(parents=True)
    shutil.copy(masks.exported("coco"), folder / "runs.json")
    shutil.copy(masks.exported("coco", polygons=True), folder / "outlines.json")
    shutil.copy(folder / "outlines.json", folder / "coco" / "annotations" / "instances_train.json")
    shutil.copy(masks.exported("label_studio", **images), folder / "tasks.json")
    shutil.copy(masks.exported("cvat"), folder / "cvat" / "labels.xml")
    shutil.copytree(masks.exported("yolo", **images), folder / "yolo")
    for name in ("cvat", "coco"):
        shutil.copytree(folder / "photos", folder / name / "images")
    (labels,) = re.findall(r"^```xml\n(.*?)^```$", GUIDE.read_text(), re.MULTILINE | re.DOTALL)
    (folder / "labels.xml").write_text(labels)
    return folder


@pytest.mark.parametrize(
    ("program", "num_files"),
    [
        pytest.param(SUPERVISION, 2, id="supervision"),
        pytest.param(ULTRALYTICS, 2, id="ultralytics"),
        pytest.param(DATUMARO, 2, id="datumaro"),
        pytest.param(LABEL_STUDIO, 1, id="label_studio"),
    ],
)
def test_a_tool_reads_all_objects(python: Path, folder: Path, program: str, num_files: int) -> None:
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    environment |= {"LOCAL_FILES_DOCUMENT_ROOT": str(folder), "YOLO_CONFIG_DIR": str(folder)}
    environment |= {"YOLO_OFFLINE": "true", "YOLO_AUTOINSTALL": "false"}
    done = subprocess.run(
        [python, "-c", BEGIN + program],
        cwd=folder,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    read = [
        json.loads(line.removeprefix("areas")) for line in done.stdout.splitlines() if line[:5] == "areas"
    ]
    assert read == num_files * [len(NAMES) * [AREAS]]
