"""Labels, counts and scores see the same objects in the same masks."""

import csv
import json
from pathlib import Path
from xml.etree import ElementTree

import cv2
import numpy as np
import pytest

import gwm
from gwm.common.errors import GwmError
from gwm.extras.export.objects import WITH_TRACKS
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import input_key, shard_metadata
from tests.helpers.scored_objects import scored
from tests.helpers.written_masks import FAR, NEAR, SIZE, Masks, drawn, row_of

pytestmark = pytest.mark.usefixtures("without_ray")

SPECK = 0, 30, 1, 1


@pytest.fixture(autouse=True)
def _untracked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MLFLOW_TRACKING_URI", "none")


def box_around(corners: object, scale: tuple[float, ...] = (1, 1)) -> tuple[int, ...]:
    """Returns the left, top, width and height around a polygon, whose x and y are first multiplied by `scale`."""
    points = np.rint(np.reshape(corners, (-1, 2)).astype(float) * scale).astype(np.int32)
    left, top, width, height = cv2.boundingRect(points)
    return left, top, width - 1, height - 1


def boxes_by_format(masks: Masks) -> dict[str, list[list[tuple[int, ...]]]]:
    """Exports the masks in each format of labels, and reads back the boxes of each image."""
    images = {"images": str(masks.images)}
    coco = json.loads(masks.exported("coco").read_text())
    tasks = json.loads(masks.exported("label_studio", **images).read_text())
    cvat = ElementTree.parse(masks.exported("cvat"))
    yolo = {
        name: [
            [np.array(line.split()[1:], float) for line in path.read_text().splitlines()]
            for path in sorted(masks.exported(name, **images).glob("labels/*.txt"))
        ]
        for name in ("yolo", "yolo_boxes")
    }
    return {
        "coco": [
            [tuple(each["bbox"]) for each in coco["annotations"] if each["image_id"] == image["id"]]
            for image in coco["images"]
        ],
        "cvat": [
            [tuple(int(mask.attrib[key]) for key in ("left", "top", "width", "height")) for mask in image]
            for image in cvat.iter("image")
        ],
        "label_studio": [
            [
                box_around(each["value"]["points"], (SIZE[1] / 100, SIZE[0] / 100))
                for each in task["predictions"][0]["result"]
            ]
            for task in tasks
        ],
        "yolo": [[box_around(line, SIZE[::-1]) for line in lines] for lines in yolo["yolo"]],
        "yolo_boxes": [
            [box_around([line[:2] - line[2:] / 2, line[:2] + line[2:] / 2], SIZE[::-1]) for line in lines]
            for lines in yolo["yolo_boxes"]
        ],
    }


@pytest.mark.parametrize(
    ("found", "tiles", "boxes"),
    [
        (drawn(NEAR, FAR, SPECK), 1, [NEAR, FAR]),
        (drawn(NEAR, FAR, SPECK), 2, [NEAR, FAR, SPECK]),
        ({1: drawn(NEAR, FAR), 2: drawn(SPECK)}, 1, [(5, 5, 43, 30), SPECK]),
    ],
    ids=["components", "with tiles", "stored objects"],
)
def test_all_labels_counts_and_scores_have_the_same_objects(tmp_path, found, tiles, boxes):
    nothing = {} if isinstance(found, dict) else drawn()
    masks = Masks(
        tmp_path, [row_of("a.jpg", found), row_of("b.jpg", nothing), row_of("c.jpg", found)], tiles=tiles
    )
    expected = [boxes, [], boxes]
    by_format = boxes_by_format(masks)
    assert by_format == dict.fromkeys(by_format, expected)
    with masks.exported("counts").open() as file:
        assert [int(row["objects"]) for row in csv.DictReader(file)] == [*map(len, expected)]
    assert len(masks.exported("prompts").read_text().splitlines()) == 2 * len(boxes)

    names = "a.jpg", "b.jpg", "c.jpg"
    truth = {
        "images": [{"id": name, "file_name": name, "height": SIZE[0], "width": SIZE[1]} for name in names],
        "annotations": [
            {"image_id": name, "bbox": box} for name, own in zip(names, expected, strict=True) for box in own
        ],
    }
    (tmp_path / "truth.json").write_text(json.dumps(truth))
    summary = scored(f"{tmp_path}/masks", tmp_path / "truth.json")
    assert (summary["found_objects"], summary["ap"]) == (2 * len(boxes), pytest.approx(1))


def test_masks_without_separate_objects_have_no_tracks(tmp_path: Path) -> None:
    masks = Masks(tmp_path, [row_of("v.mp4", drawn(NEAR, FAR), 0)])
    output = Dataset(url=f"{tmp_path}/masks")
    table = output.read_shard("u0")
    metadata = {**table.schema.metadata, **shard_metadata(input_key("v.mp4", 1), 1, b"")}
    output.write_shard("u0", table.replace_schema_metadata(metadata))
    refusal = "has no tracks, .* write_objects=true"
    for name in WITH_TRACKS:
        with pytest.raises(GwmError, match=refusal):
            masks.exported(name)
        assert not (tmp_path / name).exists()
    with pytest.raises(GwmError, match=refusal):
        gwm.tracks(output.url)
    (tmp_path / "v.txt").write_text("1,1,6,6,20,10\n")
    with pytest.raises(GwmError, match=refusal):
        scored(output.url, tmp_path / "v.txt")
    for name in ("videos", "events"):
        assert masks.exported(name).is_file()
