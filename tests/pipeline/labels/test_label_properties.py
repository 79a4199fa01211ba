"""Any file of labels, tracks or regions gives a result or a clear refusal, and what was written is read back."""

import json
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from xml.sax.saxutils import escape

import numpy as np
import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from gwm.common.errors import GwmError, UnitError
from gwm.extras.evaluate.mot_files import counted, parse_mot
from gwm.extras.evaluate.track_metrics import SCORES, track_scores
from gwm.labels.annotations import read_annotations, read_by_label
from gwm.labels.label_files.entries import LabelError
from gwm.labels.truth.datasets import read_object_truth
from gwm.media.ffmpeg.index import PLAIN
from gwm.roi.files import parse_polygons
from gwm.roi.shapes import misfits
from tests.helpers.annotated_images import write
from tests.helpers.label_samples import COCO, COCO_BOXES, LABELME, VOC, YOLO, read_objects
from tests.helpers.properties import ODD_WORDS, SEEDED, spliced, with_odd_value

BOXES = st.tuples(*[st.integers(0, 60)] * 2, *[st.integers(1, 30)] * 2)
NAMES = st.text("aé猫<&\"':#0", min_size=1, max_size=4)
OBJECTS = st.lists(
    st.tuples(BOXES, NAMES), min_size=1, max_size=4, unique_by=(lambda each: each[0], lambda each: each[1])
)
Objects = list[tuple[tuple[int, int, int, int], str]]
DAMAGED = {
    "coco.json": st.sampled_from([COCO, COCO_BOXES])
    .flatmap(with_odd_value)
    .flatmap(with_odd_value)
    .map(json.dumps),
    "labelme.json": with_odd_value(LABELME).flatmap(with_odd_value).map(json.dumps),
    "voc.xml": spliced(f'<?xml version="1.0" encoding="utf-8"?>{VOC}', ODD_WORDS),
    "yolo.txt": spliced(f"{YOLO}\n1 0.5 0.5 0.2 0.2", ODD_WORDS),
    "data.yaml": spliced(
        "path: .\ntrain: [labels]\nval: labels\nnames:\n  0: pig\n", (*ODD_WORDS, *"[]{}&*-?²")
    ),
    "obj.data": spliced("classes = 1\ntrain = labels\nnames = obj.names\n", ODD_WORDS),
}


def assert_explained(read: Callable[[str], object], file: Path) -> None:
    """A refusal is one line, whose cause is gwm's own and not an error of Python."""
    try:
        read(str(file))
    except (GwmError, UnitError) as error:
        cause: BaseException = error
        while not isinstance(cause, LabelError) and cause.__cause__:
            cause = cause.__cause__
        assert isinstance(cause, GwmError | UnitError)
        assert "\n" not in str(error)  # noqa: PT017


@pytest.mark.parametrize("name", DAMAGED)
@SEEDED
@given(data=st.data())
def test_a_damaged_label_file_is_read_or_explained(name: str, tmp_path: Path, data: st.DataObject) -> None:
    file = write(tmp_path, {"labels/a.txt": YOLO, name: data.draw(DAMAGED[name])}) / name
    assert_explained(read_object_truth, file)
    if file.suffix in (".json", ".txt"):
        for read in (read_objects, read_annotations, read_by_label):
            assert_explained(read, file)


def as_coco(objects: Objects) -> dict[str, str]:
    content = {
        "images": [{"id": 1, "file_name": "a.png"}],
        "categories": [{"id": number, "name": name} for number, (_, name) in enumerate(objects)],
        "annotations": [
            {"image_id": 1, "category_id": at, "bbox": box} for at, (box, _) in enumerate(objects)
        ],
    }
    return {"a.json": json.dumps(content)}


def as_labelme(objects: Objects) -> dict[str, str]:
    shapes = [
        {"label": name, "shape_type": "rectangle", "points": [[x, y], [x + width, y + height]]}
        for (x, y, width, height), name in objects
    ]
    return {"a.json": json.dumps({"imagePath": "a.png", "shapes": shapes})}


def as_voc(objects: Objects) -> dict[str, str]:
    elements = (
        f"<object><name>{escape(name)}</name><bndbox><xmin>{x}</xmin><ymin>{y}</ymin><xmax>{x + width}</xmax>"
        f"<ymax>{y + height}</ymax></bndbox></object>"
        for (x, y, width, height), name in objects
    )
    return {"a.xml": f"<annotation>{''.join(elements)}</annotation>"}


def as_yolo(objects: Objects) -> dict[str, str]:
    """The image has 100 x 100 pixels."""
    lines = (
        f"{number} {(x + width / 2) / 100} {(y + height / 2) / 100} {width / 100} {height / 100}\n"
        for number, ((x, y, width, height), _) in enumerate(objects)
    )
    description = yaml.safe_dump({"names": [name for _, name in objects]})
    return {"labels/a.txt": "".join(lines), "data.yaml": description}


@pytest.mark.parametrize("files_of", [as_coco, as_labelme, as_voc, as_yolo])
@SEEDED
@given(objects=OBJECTS)
def test_written_objects_are_read_back(
    files_of: Callable[[Objects], dict[str, str]], tmp_path: Path, objects: Objects
) -> None:
    (image,) = read_object_truth(str(write(tmp_path, files_of(objects)))).images
    boxes = np.array([each.box for each in image.objects]) * (100 if files_of is as_yolo else 1)
    np.testing.assert_allclose(boxes, [box for box, _ in objects], atol=1e-9)
    assert [each.category for each in image.objects] == [name for _, name in objects]


@SEEDED
@given(spliced("1,1,5,5,9,9,1,1,1\n2,1,6,5,9,9,0,7,1\n2,2,30,5,9,9,1,-1,-1,-1\n2,-1,0,0,4,4\n", ODD_WORDS))
def test_damaged_tracks_are_scored_or_refused(text: str) -> None:
    with suppress(GwmError):
        rows = parse_mot(text, "gt.txt")
        scores = track_scores(*counted(rows, rows))
        assert all(0 <= scores[name] <= 1 for name in SCORES)


@SEEDED
@given(
    st.dictionaries(st.tuples(st.integers(1, 5), st.integers(1, 5)), BOXES),
    st.sampled_from([",", ", ", ";", " "]),
)
def test_written_tracks_are_read_back(boxes: dict[tuple[int, int], tuple[int, ...]], separator: str) -> None:
    text = "".join(separator.join(map(str, (*key, *box))) + "\n" for key, box in boxes.items())
    expected = [[*key, x, y, x + width, y + height] for key, (x, y, width, height) in boxes.items()]
    assert parse_mot(text, "gt.txt")[:, :6].tolist() == expected


@SEEDED
@given(spliced("128x96:10,20,100,20,100,80;5,5,50,50", (*ODD_WORDS, *"%;x.")))
def test_a_damaged_region_is_judged_or_refused(text: str) -> None:
    with suppress(UnitError):
        assert all(each.reason for each in misfits(parse_polygons(text, "roi"), (96, 128), PLAIN))


@SEEDED
@given(
    st.lists(st.lists(st.tuples(*[st.integers(2, 9999)] * 2), min_size=3, max_size=5), min_size=1, max_size=3)
)
def test_written_polygons_are_read_back(polygons: list[list[tuple[int, int]]]) -> None:
    text = "\n".join(" ".join(f"{x},{y}" for x, y in polygon) for polygon in polygons)
    assert parse_polygons(text, "roi") == {"polygons": [np.ravel(polygon).tolist() for polygon in polygons]}
