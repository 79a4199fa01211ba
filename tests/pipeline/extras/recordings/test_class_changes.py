"""A track ends where its class changes for good, and a single chosen class keeps its number in exports."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml

from gwm.extras.recordings.algorithms.tracks.linking import link
from gwm.extras.recordings.algorithms.tracks.window import LinkSettings
from gwm.extras.recordings.tracks.head_objects import (
    TrackClasses,
    as_detections,
    head_objects,
    with_track_ids,
)
from gwm.formats.dataset import Dataset
from gwm.formats.masks import mask_rows
from gwm_model.detector.objects import Category
from tests.helpers.classes import row_with_classes
from tests.helpers.written_masks import FAR, NEAR, SIZE, Masks, drawn, row_of

CLASSES = {name: Category(number, name) for number, name in enumerate("abc", 1)}


def tracked(
    folder: Path, names: str, rate: float, *, looks_alike: bool = False, **options: Any
) -> list[tuple[list[int], list[str]]]:
    """Tracks a resting object that has these classes in turn, and one of class c that appears in the last frames.

    Each class has its own colour, unless all look alike. Returns each frame's track IDs and their classes.
    """
    rows = []
    for frame, name in enumerate(names):
        objects = [(NEAR, CLASSES[name], 0.9), (FAR, CLASSES["c"], 0.8)][: 1 + (frame >= len(names) - 3)]
        rows.append(replace(row_with_classes("belt", objects), frame_index=frame))
    Masks(folder, rows[:7], rows[7:], model_classes=json.dumps([*CLASSES.values()]))
    output = Dataset.read(str(folder / "masks"), kind="masks")
    tables = [output.read_shard(unit) for unit in ("u0", "u1")]
    detections = {}
    for table in tables:
        for frame, objects in head_objects(table).items():
            pixels = np.full((*SIZE, 3), 90, np.uint8)
            pixels[:18, :, 0] = 90 if looks_alike else 60 * CLASSES[names[frame]].id
            detections[frame] = as_detections(objects, pixels, SIZE)
    frames = [(frame / rate, of_frame) for frame, of_frame in detections.items()]
    settings = LinkSettings(step_s=1 / rate, max_hidden_s=4, min_length_s=0.1, has_whole_objects=True)
    settings = replace(settings, **options)
    linked_ids = link(frames, settings)
    classes = TrackClasses()
    for table in tables:
        classes.add_shard(table, detections, linked_ids)
    ids = classes.final_ids(settings)
    tables = [classes.with_track_classes(with_track_ids(table, ids, output), output) for table in tables]
    return [(row.object_ids, row.object_track_classes) for table in tables for row in mask_rows(table)]


def test_things_that_take_each_others_place_get_tracks_in_the_order_of_appearance(tmp_path: Path) -> None:
    expected = 6 * [([1], ["a"])] + 5 * [([2], ["b"])] + [([3], ["c"])] + 3 * [([3, 4], ["c", "c"])]
    assert tracked(tmp_path, "aaaaaabbbbbcccc", rate=5) == expected


@pytest.mark.parametrize(
    ("names", "rate", "options", "ids"),
    [
        ("bbaaabaaaacc", 5, {}, "111111111111"),
        ("abababababab", 5, {}, "111111111111"),
        ("aaaaaabbbbbb", 25, {}, "111111111111"),
        ("aabaaabbbabbb", 5, {}, "1111112222222"),
        ("aaaabbbbbbaaaa", 5, {}, "11111111111111"),
        ("aaaabbbbbbaaaa", 5, {"max_hidden_s": 1}, "11112222223333"),
        ("aaaaaabbbbbb", 5, {"num_objects": 2}, "111111111111"),
    ],
)
def test_flicker_ends_no_track(
    names: str, rate: float, options: dict[str, Any], ids: str, tmp_path: Path
) -> None:
    assert "".join(str(of_frame[0]) for of_frame, _ in tracked(tmp_path, names, rate, **options)) == ids


@pytest.mark.parametrize(
    "names",
    ["b" * 3 + "a" * 15 + "b" * 3, ("a" * 55 + "b" * 25) * 2, "a" * 10 + "b" * 6 + "c" * 6 + "a" * 12],
    ids=["while it enters and leaves", "for five seconds", "in two ways"],
)
def test_an_object_that_is_only_misnamed_counts_once(names: str, tmp_path: Path) -> None:
    frames = tracked(tmp_path, names, rate=5, looks_alike=True)
    assert {(ids[0], classes[0]) for ids, classes in frames} == {(1, "a")}


@pytest.mark.parametrize(("recorded", "coco_id", "yolo_index"), [("3", 3, 3), ("0", 0, 0), (None, 1, 0)])
def test_one_chosen_class_keeps_its_number(
    recorded: str | None, coco_id: int, yolo_index: int, tmp_path: Path
) -> None:
    masks = Masks(tmp_path, [row_of("walk", {1: drawn(NEAR)}, 0)], class_name="car", class_id=recorded)
    for kind in ("coco", "youtube_vis"):
        content = json.loads(masks.exported(kind).read_text())
        assert content["categories"][0]["id"] == content["annotations"][0]["category_id"] == coco_id
    folder = masks.exported("yolo_boxes", images=str(masks.images))
    assert yaml.safe_load((folder / "data.yaml").read_text())["names"][yolo_index] == "car"
    (labels,) = folder.glob("labels/*.txt")
    assert labels.read_text().split()[0] == str(yolo_index)
