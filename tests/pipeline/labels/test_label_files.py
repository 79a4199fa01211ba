"""A refusal of a label file names the file, the entry and the cause, and never has Python's own words."""

import json
import random
import re
from collections.abc import Iterator
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest

from gwm.adaptation.examples.files import read_examples
from gwm.common.errors import GwmError, UnitError
from gwm.config import AdaptConfig
from gwm.extras.evaluate.mot_files import parse_mot
from gwm.extras.evaluate.objects.truth import find_object_truth
from gwm.extras.evaluate.validation_images import ValidationImages
from gwm.labels.annotations import read_annotations, read_by_label
from gwm.labels.label_files.entries import LabelError
from gwm.labels.truth.datasets import read_object_truth
from tests.helpers.annotated_images import PATCH, write
from tests.helpers.label_samples import COCO, COCO_BOXES, LABELME, VOC, YOLO, read_objects

WRONG_VALUES = (None, "x", [], [[]], {"a": 1}, -1, 1e30, float("nan"))
NUM_TRIED = 120
WRONG_WORDS = ("", "x", "1.2.3", "-1", "1e999", "nan")


def json_mutations(content: Any) -> Iterator[Any]:
    """Yields copies in which one value, at any depth, is missing or wrong."""
    yield from WRONG_VALUES
    if not isinstance(content, dict | list):
        return
    for key in content if isinstance(content, dict) else range(len(content)):
        without = deepcopy(content)
        del without[key]
        yield without
        for value in json_mutations(content[key]):
            changed = content.copy()
            changed[key] = value
            yield changed


def text_mutations(text: str) -> Iterator[str]:
    """Yields copies in which one number or one element is missing or wrong, and copies that are cut off."""
    for found in re.finditer(r"(?<![\w.])[\d.]+|<(\w+)>[^<]*</\1>(?!>)", text):
        yield text[: found.start()]
        yield text[: found.start()] + text[found.end() :]
    for found in re.finditer(r"(?<![\w.])[\d.]+", text):
        for word in WRONG_WORDS:
            yield text[: found.start()] + word + text[found.end() :]


MUTATIONS = {
    "coco.json": [*map(json.dumps, json_mutations(COCO))],
    "boxes.json": [*map(json.dumps, json_mutations(COCO_BOXES))],
    "labelme.json": [*map(json.dumps, json_mutations(LABELME))],
    "voc.xml": [*text_mutations(VOC)],
    "yolo.txt": [*text_mutations(YOLO)],
}


@pytest.mark.parametrize("name", MUTATIONS)
def test_a_file_with_any_wrong_field_is_read_or_gets_a_sentence_of_its_own(name: str, tmp_path: Path) -> None:
    readers = [read_objects, read_annotations, read_by_label]
    refusals = []
    texts = random.Random(0).sample(MUTATIONS[name], min(NUM_TRIED, len(MUTATIONS[name])))
    for text in texts:
        (tmp_path / name).write_text(text)
        for read in readers:
            try:
                read(str(tmp_path / name))
            except UnitError as error:
                refusals.append((text, error))
    assert len(refusals) > len(texts) / 2
    for text, error in refusals:
        is_explained = isinstance(error, LabelError) or isinstance(error.__cause__, LabelError | None)
        assert is_explained, text
        assert "\n" not in str(error)


def changed(content: Any, old: str, new: str) -> str:
    text = content if isinstance(content, str) else json.dumps(content)
    assert old in text
    return text.replace(old, new, 1)


@pytest.mark.parametrize(
    ("name", "text", "cause"),
    [
        ("a.json", "", "it is empty"),
        ("a.json", '{"shapes": [\n{"poi', "its JSON is damaged or cut off in line 2, column 2"),
        ("a.json", "[]", "it is a list, as of Label Studio's tasks or of detections; export COCO instead"),
        (
            "a.json",
            changed(COCO, "[1, 2,", "[1, null,"),
            "annotation 1 (id 11) has null in 'bbox' instead of a number",
        ),
        ("a.json", changed(COCO, '"image_id": 7,', ""), "annotation 1 (id 11) lacks 'image_id'"),
        (
            "a.json",
            changed(COCO, "12168", "12169"),
            "the mask of annotation 2 (id 12) does not fit 128 x 96 pixels",
        ),
        (
            "a.json",
            changed(COCO, "96", '"tall"'),
            "image 1 (id 7) has \"tall\" in 'height' instead of a number",
        ),
        (
            "a.json",
            changed(LABELME, "[10, 10]", "null"),
            "shape 1 has null in 'points' instead of x and y of a point",
        ),
        ("a.json", changed(LABELME, PATCH, "x"), "shape 5 has \"x\" in 'mask' instead of a PNG in Base64"),
        ("a.xml", changed(VOC, ">30<", ">30,5<"), "object 1 has \"30,5\" in 'xmax' instead of a number"),
        ("a.xml", changed(VOC, "<y3>20</y3>", ""), "object 2 needs x and y of each corner in 'polygon'"),
        (
            "a.txt",
            f"{YOLO}\n\n0 0.5 0.5",
            "line 3 is not a class with a box or a polygon, as it has only 3 of at least 5 numbers",
        ),
        ("a.txt", "0 0.5 0.5 0.1.1 0.1", 'as it has "0.1.1" instead of a number'),
        ("a.txt", "pig 0.5 0.5 0.1 0.1", 'as it begins with "pig" instead of the number of a class'),
        ("data.yaml", "# nothing", "it is empty, and needs keys such as train, val and names"),
        ("data.yaml", "- pig", "it is a list instead of keys such as train, val and names"),
        ("data.yaml", "val: images\n\tnames: [pig]", "its YAML is damaged or cut off in line 2, column 1"),
        ("data.yaml", "val: images\nnames: \x01", "line 2 has a character that YAML does not allow"),
    ],
)
def test_the_entry_and_the_cause_are_named(name: str, text: str, cause: str, tmp_path: Path) -> None:
    file = write(tmp_path, {name: text}) / name
    with pytest.raises(GwmError) as raised:
        read_object_truth(str(file))
    assert str(raised.value).startswith(f"{file} is not a readable ")
    assert str(raised.value).endswith(f"{cause}.")


@pytest.mark.parametrize(
    ("name", "text", "cause"),
    [
        ("data.yaml", "", "data.yaml is not a readable YOLO file: it is empty"),
        ("a.json", changed(COCO_BOXES, "[9,", "[null,"), "a.json .*: annotation 1 has null in 'bbox'"),
    ],
)
def test_examples_validation_and_scores_get_the_same_sentence(
    name: str, text: str, cause: str, tmp_path: Path
) -> None:
    folder = write(tmp_path / "labels", {name: text})
    for data in (str(folder), str(folder / name)):
        with pytest.raises(GwmError, match=cause):
            read_examples(AdaptConfig(images="in", output=str(tmp_path / "out"), examples=data))
        with pytest.raises(GwmError, match=cause):
            ValidationImages.open(data)
        with pytest.raises(GwmError, match=cause):
            find_object_truth("auto", data)


def test_outlines_behind_a_data_yaml_serve_as_masks_through_its_folder(tmp_path: Path) -> None:
    write(tmp_path / "set", {"data.yaml": "names: [pig]", "labels/a.txt": YOLO})
    places = {"images": "in", "output": str(tmp_path / "out")}
    with pytest.raises(GwmError, match="to use its outlines as masks, name its folder"):
        read_examples(AdaptConfig(**places, examples=f"{tmp_path}/set/data.yaml"))
    assert len(read_examples(AdaptConfig(**places, examples=f"{tmp_path}/set")).masks) == 1


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("2,1,0,0,5", "it has only 5 of these 6 numbers"),
        ("2,1,0,0,-5,5", "its width is -5"),
        ("2,1,nan,0,5,5", "its left is nan"),
        ("2,pig,0,0,5,5", 'it has "pig" instead of a number'),
    ],
)
def test_a_wrong_line_of_tracks_is_named_with_its_cause(line: str, cause: str) -> None:
    with pytest.raises(GwmError, match=rf"^Line 2 of gt\.txt is not frame, .*, as {cause}\.$"):
        parse_mot(f"1,1,0,0,5,5\n{line}", "gt.txt")
