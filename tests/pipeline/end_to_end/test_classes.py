"""Each object keeps its class, from a model through shards and tracks to exports, pictures and servers."""

import asyncio
import csv
import json
import shutil
import sys
import zipfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import av
import cv2
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
from markupsafe import escape
from PIL import Image

import gwm
from gwm.extras.demo.scenes import write_video
from gwm.extras.distill.detector.masks import CompactOutput
from gwm.extras.distill.detector.model import CompactDetector
from gwm.extras.distill.detector.network import CompactNetwork
from gwm.extras.distill.detector.predictor import CompactPredictor
from gwm.extras.distill.detector.recipes import RESNET
from gwm.extras.distill.detector.scale import Pyramid
from gwm.extras.serve.served_model import _load_pyfunc
from gwm.formats.dataset import Dataset
from gwm.formats.masks import mask_rows
from gwm.formats.objects import CLASS_COLUMNS, with_ids_withdrawn
from gwm.labels.truth.datasets import read_object_truth
from gwm.media.legend import FIRST_COLOURS, draw_legend
from gwm.media.pictures import overlay_objects
from gwm.resume.verify import verify
from gwm_model.detector.interface import DecodingRequest
from gwm_model.detector.objects import Category, Instance
from tests.helpers import tour
from tests.helpers.classes import CLASSES, masks_with_classes, row_with_classes
from tests.helpers.tiny_segmenter import served

RED, GREEN, BLUE = NAMES = [category.name for category in CLASSES]
SIZE = 192, 288


def coloured_objects(output: CompactOutput, request: DecodingRequest) -> list[Instance]:
    """Stands for a trained detector: the red, green and blue pixels are objects of the three classes."""
    masks = (cv2.resize(output.embedding, request.size_px[::-1]) > 170).transpose(2, 0, 1)
    return [
        replace(Instance.of(mask, confidence), category=category if output.classes else None)
        for mask, confidence, category in zip(masks, (0.9, 0.7, 0.5), CLASSES, strict=True)
        if mask.any()
    ]


def save_model(folder: Path, classes: tuple[Category, ...]) -> None:
    folder.mkdir()
    network = CompactNetwork(max(1, len(classes)), recipe=RESNET)
    CompactDetector(network=network, pyramid=Pyramid(side_px=96), classes=classes).save_pretrained(folder)


def run(command: str, *words: object) -> dict[str, Any]:
    answer = tour.answer(command, *map(str, words))
    assert answer.code == 0, answer.err
    return answer.summary


def segment(folder: Path, inputs: Path | str, output: Path | str, *options: str) -> None:
    run("segment", folder / inputs, folder / output, f"model={folder}/model", "write_objects=true", *options)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Has a `model`, and its outputs `of-photos` and `of-video`.

    In the video, a blue object rests. Another moves; it is red in the first shard, and green in the other two.
    """
    folder = tmp_path_factory.mktemp("classes")
    save_model(folder / "model", CLASSES)
    frames = np.full((8, *SIZE, 3), 120, np.uint8)
    frames[:, 120:180, 210:270, 2] = 220
    for number, frame in enumerate(frames):
        frame[60:120, 30 + 3 * number : 120 + 3 * number, int(number >= 3)] = 220
    write_video(folder / "clip.mp4", frames)
    (folder / "photos").mkdir()
    Image.fromarray(frames[0]).save(folder / "photos/both.png")
    Image.new("RGB", SIZE).save(folder / "photos/empty.png")
    raw_objects = CompactPredictor.raw_objects

    def with_pixels(finder: CompactPredictor, images: list[np.ndarray]) -> list[CompactOutput]:
        pairs = zip(raw_objects(finder, images), images, strict=True)
        return [replace(output, embedding=image) for output, image in pairs]

    num_threads = torch.get_num_threads()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MLFLOW_TRACKING_URI", "none")
        patch.setattr(CompactPredictor, "raw_objects", with_pixels)
        patch.setattr(CompactOutput, "decode", coloured_objects)
        patch.setitem(sys.modules, "ray", None)
        segment(folder, "photos", "of-photos")
        segment(folder, "clip.mp4", "of-video", "chunk_images=3", "events.min_length_s=0")
        yield folder
    torch.set_num_threads(num_threads)


def exported(masks: Path, output: Path, *options: str) -> Path:
    run("export", masks, output, *options)
    return output


def table(masks: Path, name: str, *options: str) -> list[dict[str, Any]]:
    return pq.read_table(exported(masks, masks.with_name(f"{name}.parquet"), *options)).to_pylist()


def counts_in(row: dict[str, Any], prefix: str = "objects") -> list[int]:
    return [row[f"{prefix}_{name}"] for name in NAMES]


def test_shards_python_and_both_servers_give_the_same_classes(folder: Path) -> None:
    model = str(folder / "model")
    images = [file.read_bytes() for file in sorted(folder.glob("photos/*"))]
    added = gwm.AddMasks(model)(pa.table({"image": images}))
    for rows in (pq.read_table(folder / "of-photos/shards").sort_by("source"), added):
        assert rows["object_classes"].to_pylist() == [[RED, BLUE], []]
        assert rows["object_class_ids"].to_pylist() == [[1, 5], []]
    find = gwm.load(model)
    assert find.classes == CLASSES
    both, empty = find(images)
    assert (both.class_names, both.class_ids.tolist(), empty.class_names) == ([RED, BLUE], [1, 5], [])
    assert both._repr_jpeg_() != empty._repr_jpeg_()
    for answer in (asyncio.run(served(find, images[0])), _load_pyfunc(model).predict({"image": images})[0]):
        assert [(found["class_id"], found["class"]) for found in answer["objects"]] == [(1, RED), (5, BLUE)]


def test_counts_have_a_column_for_each_class(folder: Path, tmp_path: Path) -> None:
    file = exported(folder / "of-photos", tmp_path / "counts.csv")
    header, *rows = csv.reader(file.read_text().splitlines())
    assert header[3:] == ["objects", *(f"objects_{name}".replace(",+", ",'+") for name in NAMES)]
    assert [row[3:] for row in rows] == [["2", "1", "0", "1"], ["0", "0", "0", "0"]]
    assert counts_in(table(folder / "of-photos", "counts", "min_confidence=0.6")[0]) == [1, 0, 0]


@pytest.mark.parametrize(("kind", "name"), [("coco", "a.json"), ("yolo", "a"), ("yolo_boxes", "a")])
def test_labels_are_read_back_with_their_names_and_numbers(
    folder: Path, tmp_path: Path, kind: str, name: str
) -> None:
    output = exported(folder / "of-photos", tmp_path / name, f"format={kind}")
    truth = read_object_truth(str(output if kind == "coco" else output / "labels"))  # those of both splits
    assert [found.category for found in truth.images[0].objects] == [RED, BLUE]
    assert truth.classes == ((1, RED), (5, BLUE))
    assert GREEN in truth.categories


def test_a_model_is_scored_by_class(folder: Path, tmp_path: Path) -> None:
    truth = exported(folder / "of-photos", tmp_path / "truth.json")
    summary = run("evaluate", folder / "model", truth, f"images={folder}/photos", f"output={tmp_path}/scores")
    assert [summary["classes"][name]["recall"] for name in NAMES] == [1, None, 1]


def test_yolo_numbers_classes_anew_if_their_numbers_are_high(tmp_path: Path) -> None:
    classes = Category(7, "car"), Category(20_240_101, "bus")
    masks = masks_with_classes(
        tmp_path, [row_with_classes("a.jpg", [((1, 1, 5, 5), classes[1], 0.9)])], classes
    )
    assert read_object_truth(str(masks.exported("yolo", images=str(masks.images)))).classes == ((1, "bus"),)


def test_cvat_label_studio_and_prompts_name_the_classes(folder: Path, tmp_path: Path) -> None:
    masks = folder / "of-photos"
    cvat = ElementTree.parse(exported(masks, tmp_path / "cvat.xml"))
    assert [name.text for name in cvat.iterfind(".//label/name")] == NAMES
    assert [mask.get("label") for mask in cvat.iter("mask")] == [RED, BLUE]
    task, _ = json.loads(exported(masks, tmp_path / "tasks.json", "format=label_studio").read_text())
    assert [region["value"]["polygonlabels"] for region in task["predictions"][0]["result"]] == [
        [RED],
        [BLUE],
    ]
    prompts = exported(masks, tmp_path / "prompts.jsonl").read_text().splitlines()
    assert [json.loads(line)["class"] for line in prompts] == [RED, BLUE]


def test_a_track_has_the_class_of_most_of_its_frames(folder: Path) -> None:
    masks = folder / "of-video"
    assert [*map(counts_in, table(masks, "counts"))] == 3 * [[1, 0, 1]] + 5 * [[0, 1, 1]]
    assert [row["class"] for row in table(masks, "tracks")] == 8 * [GREEN, BLUE]
    assert [row["class"] for row in table(masks, "objects")] == [GREEN, BLUE]
    (video,) = table(masks, "videos", "zones=0,0,150,0,150,190,0,190")
    assert counts_in(video) == [0, 1, 1]
    assert counts_in(video, "in_1") == [0, 1, 0]


def test_formats_of_videos_have_the_classes_of_tracks(folder: Path, tmp_path: Path) -> None:
    masks = folder / "of-video"
    vis = json.loads(exported(masks, tmp_path / "vis.json", "format=youtube_vis").read_text())
    assert [track["category_id"] for track in vis["annotations"]] == [2, 5]
    with zipfile.ZipFile(exported(masks, tmp_path / "mot", "format=cvat_mot") / "clip.zip") as archive:
        assert archive.read("gt/labels.txt").decode().splitlines() == NAMES
        assert [int(line.split(b",")[7]) for line in archive.read("gt/gt.txt").split()] == 8 * [2, 3]
    vos = exported(masks, tmp_path / "vos", "format=youtube_vos")
    objects = json.loads((vos / "meta.json").read_text())["videos"]["clip"]["objects"]
    numbers = np.array(Image.open(vos / "Annotations/clip/00000.png"))
    assert [objects[str(numbers[place])]["category"] for place in ((90, 70), (150, 240))] == [GREEN, BLUE]


def test_tracking_again_votes_again(folder: Path, tmp_path: Path) -> None:
    masks = shutil.copytree(folder / "of-video", tmp_path / "masks")
    segment(folder, "clip.mp4", masks, "tracks.num_objects=1", "report.num_samples=0")
    first = mask_rows(pq.read_table(masks / "shards").sort_by("frame_index"))[0]
    assert {*first.object_classes} == {RED, BLUE}
    assert first.object_track_classes in ([GREEN, None], [BLUE, None])
    assert verify(str(masks)) == []


def test_a_video_that_is_not_tracked_yet_has_no_counts(folder: Path, tmp_path: Path) -> None:
    output = Dataset.read(str(shutil.copytree(folder / "of-video", tmp_path / "masks")), kind="masks")
    unit = output.entries()[0].unit
    output.write_shard(unit, with_ids_withdrawn(output.read_shard(unit)))
    assert counts_in(table(tmp_path / "masks", "videos")[0]) == [None, None, None]


def test_the_report_and_the_overlay_have_a_legend(folder: Path) -> None:
    page = (folder / "of-photos/report.html").read_text()
    assert all(f"</span>{escape(name)}</li>" in page for name in NAMES)
    assert RED not in page
    with av.open(folder / "of-video/clip.mp4") as video:
        frame = next(video.decode(video=0)).to_ndarray(format="rgb24")
    assert np.abs(frame[6:39:13, 6] - np.array(FIRST_COLOURS[:3])).max() < 40


def test_pictures_take_many_classes_and_objects() -> None:
    picture = np.full((*SIZE, 3), 99, np.uint8)
    classes = [Category(number, f"\0\n{number}" * 99) for number in range(200)]
    draw_legend(picture, classes, [classes[199].name])
    assert (picture[:13] != 99).any()
    assert (picture[13:] == 99).all()
    numbers = np.arange(1, 301, dtype=np.uint16).reshape(15, 20).repeat(5, 0).repeat(5, 1)
    colours = 299 * [(255, 0, 0)] + [(0, 0, 255)]
    tinted = overlay_objects(np.zeros((75, 100, 3), np.uint8), numbers, colours=colours)
    assert tinted[2::5, 2::5].argmax(2).ravel().tolist() == 299 * [0] + [2]
    assert tuple(tinted[-1, -1]) == colours[-1]


@pytest.mark.parametrize("classes", [(), CLASSES])
def test_a_kept_column_may_have_the_name_of_the_classes(
    folder: Path, tmp_path: Path, classes: tuple[Category, ...]
) -> None:
    save_model(tmp_path / "model", classes)
    shutil.copy(folder / "photos/both.png", tmp_path)
    (tmp_path / "list.csv").write_text("url,object_classes\nboth.png,mine\n")
    segment(tmp_path, "list.csv", "masks", "keep_columns=[object_classes]")
    (row,) = pq.read_table(tmp_path / "masks/shards").to_pylist()
    (counts,) = table(tmp_path / "masks", "counts", "min_confidence=0.6")
    if classes:
        assert row["input_object_classes"] == "mine"
        assert counts_in(counts) == [1, 0, 0]
    else:
        assert {name: row[name] for name in CLASS_COLUMNS if name in row} == {"object_classes": "mine"}
        assert [*counts] == ["image", "source", "frame_index", "objects"]
