"""The classes of label files: their numbers, names as people type them, and the digests of existing outputs."""

import json
from collections.abc import Mapping
from pathlib import Path

import pytest

from gwm.adaptation.examples.files import read_examples
from gwm.common.errors import GwmError
from gwm.config import SegmentConfig
from gwm.labels.truth.datasets import read_object_truth
from gwm.labels.truth.objects import check_num_classes

SPELLINGS = {7: "red  Cell", 3: "Red cell", 9: "\uff32\uff25\uff24\xa0CELL", 5: "Käfer", 6: "ka\u0308fer"}


def coco_file(folder: Path, names: Mapping[object, str], unused: Mapping[int, str] | None = None) -> str:
    """Writes the labels of one image, with a triangle for each of the names."""
    content = {
        "images": [{"id": 1, "file_name": "a.jpg", "height": 20, "width": 2000}],
        "categories": [{"id": number, "name": name} for number, name in {**(unused or {}), **names}.items()],
        "annotations": [
            {
                "image_id": 1,
                "category_id": number,
                "segmentation": [[9 * place, 0, 9 * place + 8, 0, 9 * place, 8]],
            }
            for place, number in enumerate(names)
        ],
    }
    (folder / "labels.json").write_text(json.dumps(content))
    return str(folder / "labels.json")


def test_spellings_of_a_name_are_one_class(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = coco_file(tmp_path, SPELLINGS, unused={0: "Käfer", 1: "bus"})
    truth = read_object_truth(file)
    assert truth.classes == ((3, "Red cell"), (5, "Käfer"))
    assert truth.counts == {"Red cell": 3, "Käfer": 2}
    assert '"Käfer" and "käfer" are taken as one class' in capsys.readouterr().err
    for typed in ("käfer", " KÄFER"):
        assert read_object_truth(file, [typed]).counts == {"Käfer": 2}
    assert "gwm distill" in truth.in_words()
    assert "count as one" not in truth.in_words(with_classes=True)


def test_classes_of_yolo_keep_their_indices(tmp_path: Path) -> None:
    (tmp_path / "labels").mkdir()
    (tmp_path / "classes.txt").write_text("truck\nbus\ncar\n")
    (tmp_path / "labels/a.txt").write_text("".join(f"{index} 0.5 0.5 0.1 0.1\n" for index in (2, 0, 5)))
    assert read_object_truth(str(tmp_path)).classes == ((0, "truck"), (2, "car"), (5, "5"))


def test_classes_without_numbers_follow_the_alphabet_whichever_are_chosen(tmp_path: Path) -> None:
    shapes = [
        {"label": name, "shape_type": "rectangle", "points": [[0, 0], [5, 5]]}
        for name in ("Truck", "car", "__ignore__", "Car")
    ]
    (tmp_path / "a.json").write_text(json.dumps({"shapes": shapes}))
    assert read_object_truth(str(tmp_path)).classes == ((1, "Car"), (2, "Truck"))
    assert read_object_truth(str(tmp_path), ["truck"]).classes == ((2, "Truck"),)


def test_ids_and_names_that_no_table_can_hold_are_replaced(tmp_path: Path) -> None:
    file = coco_file(tmp_path, {4: "car", "x": "bus", 2**70: "van\ud800"})
    assert read_object_truth(file).classes == ((4, "car"), (5, "bus"), (6, "van?"))


def test_more_than_200_classes_are_read_but_not_learned(tmp_path: Path) -> None:
    names = {number: f"kind {number}" for number in range(201)}
    file = coco_file(tmp_path, names)
    check_num_classes(read_object_truth(file, [*names.values()][:200]), file)
    truth = read_object_truth(file)
    with pytest.raises(GwmError, match="has 201 classes"):
        check_num_classes(truth, file)


@pytest.mark.parametrize(
    ("classes", "write_objects", "ending"),
    [((), True, "4f480ad12148"), (("käfer",), True, "836cb175fc65"), (("käfer",), False, "9b30a4bd3d37")],
)
def test_examples_keep_the_digest_that_existing_outputs_have(
    tmp_path: Path, classes: tuple[str, ...], write_objects: bool, ending: str
) -> None:
    file = coco_file(tmp_path, SPELLINGS)
    config = SegmentConfig(
        images="photos", output=f"{tmp_path}/out", examples=file, classes=classes, write_objects=write_objects
    )
    assert read_examples(config).digest.endswith(ending)
