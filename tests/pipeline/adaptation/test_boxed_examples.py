"""`examples=` with boxes: what the fit is given, what the user is told, and that no output mixes two models."""

import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest

import gwm
from gwm.adaptation.examples.files import ExampleLabels, read_examples
from gwm.adaptation.examples.fitting import BoxedExamples, read_boxed_examples
from gwm.adaptation.examples.images import InputSearch
from gwm.cli.main import main
from gwm.common.errors import GwmError
from gwm.common.fingerprint import result_values
from gwm.config import AdaptConfig, SegmentConfig
from gwm.formats.dataset import Dataset
from gwm.formats.rle import decode_mask, encode_mask
from gwm.inputs.sources import find_images
from gwm.report.samples import varied_rows
from gwm_model import load_segmenter
from gwm_model.detector.examples import FIT, Expectation
from gwm_model.images import as_pixels
from tests.helpers.annotated_images import write
from tests.helpers.label_layouts import BOX, IMAGES, LABELS, LAYOUTS, coco
from tests.helpers.scored_objects import corners, drawn, row_of, scored
from tests.helpers.spotted import spotted


def segment_config(folder: Path, **options: Any) -> SegmentConfig:
    places = {"images": f"{folder}/videos", "output": f"{folder}/out", "examples": f"{folder}/set"}
    return SegmentConfig(**{**places, "write_objects": True, **options})


def boxed(folder: Path, **options: Any) -> BoxedExamples:
    config = segment_config(folder, **options)
    truth = read_examples(config).objects
    assert truth is not None
    search = InputSearch([each.path for each in truth.images], config.decode)
    list(search.watch(find_images(config.images)))
    return read_boxed_examples(truth, search.pairing(), AdaptConfig(images=config.images, output=""))


@pytest.mark.parametrize(
    "layout", ["label studio", "roboflow", "flat export", "yolo without images", "voc", "labelme"]
)
def test_each_format_gives_the_same_examples(layout: str, tmp_path: Path) -> None:
    write(tmp_path / "videos", IMAGES)
    data = write(
        tmp_path / "set", {name: each for name, each in LAYOUTS[layout].items() if "train" not in name}
    )
    _, images, inputs = boxed(tmp_path, classes=("pig",))
    assert [each.title for each in inputs] == [*LABELS]
    assert [(len(each.boxes), len(each.others)) for each in images] == [(1, 1), (1, 0), (1, 0), (0, 0)]
    assert np.allclose([*images[0].boxes, *images[0].others], [(10, 10, 30, 40), (50, 40, 56, 48)])
    assert np.abs(as_pixels(images[2].image) - IMAGES["cam2/a.png"].astype(int)).mean() < 3
    of_adapt = read_examples(AdaptConfig(images="", output=f"{tmp_path}/out", examples=str(data)))
    moved = segment_config(tmp_path, examples=str(data.rename(tmp_path / "moved")))
    assert (
        read_examples(moved).digest
        == of_adapt.digest
        != read_examples(replace(moved, classes=("pig",))).digest
    )


def test_a_frame_and_a_large_image_of_its_own_with_500_outlines(make_video: Any, tmp_path: Path) -> None:
    make_video("clip.mp4", num_frames=6)
    many = {(80 * x, 80 * y, 80, 80): "pig" for x in range(50) for y in range(10)}
    content = coco({"large.jpg": many, "frame_000004.PNG": {BOX: "pig", (0, 0, 8, 8): "pig"}}, (0, 0))
    *outlined, masked, crowd = content["annotations"]
    for each in outlined:
        each["segmentation"] = [corners(each["bbox"])[:6]]
    masked["segmentation"] = {
        "size": [48, 64],
        "counts": encode_mask(drawn((10, 10, 5, 30))[:48, :64]).decode(),
    }
    crowd["iscrowd"] = 1
    write(tmp_path / "set", {"a.json": content, "large.jpg": np.zeros((800, 4096), np.uint8)})
    _, (large, frame), inputs = boxed(tmp_path)
    assert [each.title for each in inputs] == ["clip.mp4, frame 4"]
    assert (as_pixels(large.image).shape, large.boxes[-1].tolist()) == (
        (400, 2048, 3),
        [1960, 360, 2000, 400],
    )
    assert np.shape(large.masks) == (500, 32, 32)
    assert (np.mean(large.masks), np.mean(frame.masks)) == pytest.approx((0.5, 0.25), abs=0.03)
    assert frame.ignored.tolist() == [[0, 0, 8, 8]]


def test_outlines_stay_masks_without_objects_and_in_an_output_that_took_them_so(tmp_path: Path) -> None:
    content, config = coco(), segment_config(tmp_path)
    for each in content["annotations"]:
        each["segmentation"] = [corners(each["bbox"])]
    write(tmp_path / "set", {"a.json": content})
    assert read_examples(config).objects is not None
    pigs = read_examples(replace(config, write_objects=False, classes=("pig",))).masks[0]
    assert np.array_equal(decode_mask(pigs.rle, *pigs.size_px), drawn(BOX))
    as_masks = read_examples(replace(config, write_objects=False))
    values = {**result_values(config), "examples_sha256": as_masks.digest}
    Dataset.open(config.output, kind="masks", values=values)
    assert read_examples(config) == ExampleLabels(as_masks.masks, objects=None)


@pytest.mark.parametrize(
    ("labels", "options", "sentence"),
    [
        (LABELS, {"write_objects": False}, "has boxes, .* write_objects=true"),
        (LABELS, {"classes": ["cow"]}, "its classes are Kälber, pig"),
        (LABELS, {}, "has no transformer"),
        ({"a.png": {}}, {}, "must show an object"),
        ({"z.png": {BOX: "pig"}}, {}, "z.png has no image"),
        ({"a.png": {(200, 0, 9, 9): "pig"}}, {}, "lies outside the image"),
        ({f"{n}.png": {BOX: "pig"} for n in range(201)}, {}, "gwm takes up to 200"),
    ],
)
def test_wrong_examples_are_refused_before_anything_is_written(
    labels: Any, options: Any, sentence: str, tiny_model: str, tmp_path: Path
) -> None:
    options = {"examples": write(tmp_path / "set", {"a.json": coco(labels)}), "write_objects": True} | options
    with pytest.raises(GwmError, match=sentence):
        gwm.segment(write(tmp_path / "in", IMAGES), tmp_path / "out", model=tiny_model, **options)
    assert not (tmp_path / "out").exists()


def test_the_images_to_correct_are_a_typical_one_and_the_unusual_ones() -> None:
    rows = [row_of(f"{n}.png", {BOX: 0.9}) for n in range(11)]
    rows[2] = row_of("unsure.png", {BOX: 0.4})
    rows[8] = row_of("full.png", {(x, 0, 2, 2): 0.9 for x in range(9)})
    assert {row.source for row in varied_rows(rows, 3)} == {"5.png", "unsure.png", "full.png"}


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.usefixtures("dinov2_weights", "without_ray")
def test_three_images_with_boxes_make_a_detector(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: Any
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MLFLOW_TRACKING_URI", "none")
    monkeypatch.setattr("gwm_model.detector.examples.FIT", replace(FIT, num_composites=24, num_steps=60))
    scenes = {f"{name}.jpg": spotted(seed) for seed, name in enumerate("abcdef")}
    labels = [(name, {cv2.boundingRect(mask.astype(np.uint8)): "pig"}) for name, (_, mask) in scenes.items()]
    write(tmp_path / "photos", {name: image for name, (image, _) in scenes.items()})
    write(
        tmp_path, {"boxes.json": coco(dict(labels[:3]), (0, 0)), "rest.json": coco(dict(labels[3:]), (0, 0))}
    )
    options: dict[str, Any] = {"examples": "boxes.json", "write_objects": True, "min_confidence": 0.05}
    summary = gwm.segment("photos", "out", **options)
    sentence = f"With 3 examples, expect box AP50 {100 * summary['examples']['ap50_after']:.0f}"
    assert sentence in Path("out/report.html").read_text()
    assert sorted(Path("out/to_correct.txt").read_text().split()) == ["d.jpg", "e.jpg", "f.jpg"]
    assert json.loads(Path("out/model/segmenter.json").read_text())["class_name"] == "pig"
    again = gwm.segment("photos", "out", **options | {"examples": shutil.copy("boxes.json", "copy.json")})
    assert (again["images"], again["examples"]) == (0, summary["examples"])
    with pytest.raises(GwmError, match="was made with other examples"):
        gwm.segment("photos", "out", **options | {"examples": "rest.json"})

    def fit_again(extractor: Any, *_: Any) -> tuple[Any, Expectation]:
        assert not extractor.segmenter.finds_instances  # it has not seen the examples
        scores = {"ap50_before": 0.2, "ap50_after": 0.6, "count_error_before": 0.5, "count_error_after": 0.1}
        return load_segmenter("out/model"), Expectation(**scores, seems_partial=True)

    monkeypatch.setattr("gwm.adaptation.examples.fitting.fit_to_boxes", fit_again)
    capfd.readouterr()
    assert main(["adapt", "photos", "second", "model=out/model", "examples=rest.json"]) == 0
    for text in (capfd.readouterr().err, Path("second/report.html").read_text()):
        assert (
            "AP50 60 and a count that is off by 10 % on other images; before, the model had box AP50 20"
            in text
        )
        assert "labelled only in part" in text
    write(tmp_path / "masks", {"a.png": scenes["a.jpg"][1]})
    assert main(["adapt", "photos", "third", "model=second", "examples=masks", "report.num_samples=0"]) == 0
    assert "could not keep the instance head" in capfd.readouterr().err
    assert scored("out", Path("rest.json"))["ap50"] > 0.6
