"""A model with an instance head gives the objects of `gwm segment` wherever it runs."""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
from torch import Tensor

import gwm
from gwm.cli.final_summary import result_lines
from gwm.config import EvaluateConfig, ReportConfig, TrainConfig
from gwm.extras.evaluate import validation_images
from gwm.extras.evaluate.evaluate import evaluate
from gwm.extras.serve.served_model import _load_pyfunc
from gwm.formats.rle import encode_mask
from gwm.report.training import no_gain_warning, write_training_report
from gwm.tracking.mlflow_models import _save
from gwm_model import Segmenter, save_segmenter
from gwm_model.detector.settings import Calibration, HeadSettings
from gwm_model.export import export_onnx
from tests.helpers.tiny_segmenter import served, tiny_segmenter

HEIGHT, WIDTH = 960, 1440
"""Large enough that tiles need more pixels than a downscaled image has."""
OBJECTS = {(2, 2, 6, 6): 0.9, (6, 2, 10, 6): 0.6, (12, 7, 16, 11): 0.2}
"""Boxes x1, y1, x2, y2 on a grid of 12 x 18 cells, with their confidences."""
CELL_PX = HEIGHT // 12


def known_cells(_: Segmenter, features: list[Tensor]) -> Tensor:
    cells = torch.zeros(len(features[0]), 7, 12, 18)
    y, x = torch.meshgrid(torch.arange(12) + 0.5, torch.arange(18) + 0.5, indexing="ij")
    cells[:, :4] = 1.0
    for (left, top, right, bottom), confidence in OBJECTS.items():
        values = torch.stack(
            [x - left, y - top, right - x, bottom - y, x * 0 + confidence, x * 0 + 1, x * 0 + 1]
        )
        cells[:, :, top:bottom, left:right] = values[:, top:bottom, left:right]
    return cells


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Has a `model`, `images/a.png` with the OBJECTS, and their `boxes.json`."""
    folder = tmp_path_factory.mktemp("objects")
    save_segmenter(tiny_segmenter(), folder / "model")
    image, annotations = np.full((HEIGHT, WIDTH, 3), 90, np.uint8), []
    for number, box in enumerate(OBJECTS):
        left, top, right, bottom = (CELL_PX * side for side in box)
        image[top:bottom, left:right, number] = 250
        annotations.append({"image_id": 1, "bbox": [left, top, right - left, bottom - top]})
    (folder / "images").mkdir()
    cv2.imwrite(str(folder / "images/a.png"), image)
    images = [{"id": 1, "file_name": "a.png"}]
    (folder / "boxes.json").write_text(json.dumps({"images": images, "annotations": annotations}))
    return folder


@pytest.fixture
def model(folder: Path, monkeypatch: pytest.MonkeyPatch, without_ray: None) -> Iterator[str]:
    """A model that finds the OBJECTS in every image and tile."""
    monkeypatch.setenv("MLFLOW_TRACKING_URI", "none")
    monkeypatch.setattr(Segmenter, "instance_cells", known_cells)
    num_threads = torch.get_num_threads()
    yield str(folder / "model")
    torch.set_num_threads(num_threads)


def test_load_gives_arrays_that_torchvision_draws(model: str, folder: Path) -> None:
    from torchvision.ops import masks_to_boxes
    from torchvision.utils import draw_bounding_boxes, draw_segmentation_masks

    found = gwm.load(model)(folder / "images/a.png")
    assert found.confidences == pytest.approx([0.9, 0.6], abs=0.1)
    assert found.boxes == pytest.approx(CELL_PX * np.array([*OBJECTS][:2]), abs=CELL_PX / 3)
    boxes, masks = torch.from_numpy(found.boxes), torch.from_numpy(found.masks)
    assert torch.equal(masks_to_boxes(masks) + torch.tensor([0, 0, 1, 1]), boxes)
    image = torch.from_numpy(found.image).permute(2, 0, 1)
    assert draw_segmentation_masks(draw_bounding_boxes(image, boxes), masks).shape == image.shape

    nothing = gwm.load(model, min_confidence=1)(folder / "images/a.png")
    assert (nothing.boxes.shape, nothing.confidences.shape, nothing.masks.shape) == (
        (0, 4),
        (0,),
        (0, HEIGHT, WIDTH),
    )
    assert nothing._repr_jpeg_() != found._repr_jpeg_()
    with pytest.raises(gwm.GwmError, match="tiles=auto needs a sample"):
        gwm.load(model, tiles="auto")


def test_every_way_takes_the_options_of_the_command(
    model: str, folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # So many pixels are kept as a JPEG.
    monkeypatch.setattr(
        "gwm_model.images.InputSize.downscaled_side_px", lambda _, tiles: 854 + 280 * (tiles - 1)
    )
    options: dict[str, Any] = {"tiles": 3, "min_confidence": 0.1}
    photo = folder / "images/a.png"
    gwm.segment(
        str(photo), str(tmp_path), model=model, write_objects=True, report={"num_samples": 1}, **options
    )
    (row,) = pq.read_table(tmp_path / "shards").to_pylist()
    assert len(row["objects_rle"]) >= 2
    assert "checked>objects" in (tmp_path / "report.html").read_text()

    find = gwm.load(model, **options)
    for image in (photo, cv2.imread(str(photo), cv2.IMREAD_COLOR_RGB)):
        found = find(image)
        assert [*map(encode_mask, found.masks)] == row["objects_rle"]
        assert found.confidences == pytest.approx(row["object_confidences"])

    add_masks, images = gwm.AddMasks(model, **options), [photo.read_bytes(), b"broken"]
    added, broken = add_masks(pa.table({"image": images})).to_pylist()
    for name in ("object_ids", "objects_rle", "object_confidences", "object_boxes"):
        assert (added[name], broken[name]) == (row[name], None)
    assert add_masks({"image": images[:1]})["object_boxes"].shape == (1,)

    described = [
        {"box": [x1, y1, x2 - x1 + 1, y2 - y1 + 1], "confidence": confidence, "mask_rle": rle.decode()}
        for (x1, y1, x2, y2), confidence, rle in zip(
            row["object_boxes"], row["object_confidences"], row["objects_rle"], strict=True
        )
    ]
    answers = _load_pyfunc(model, options).predict({"image": images})
    assert [each["objects"] for each in answers] == [described, None]
    assert asyncio.run(served(find, images[0]))["objects"] == described


def test_a_request_to_the_mlflow_model_sets_its_own_min_confidence(model: str, folder: Path) -> None:
    logged = _load_pyfunc(model, {"min_confidence": 0.0})
    table = {"image": [(folder / "images/a.png").read_bytes()]}
    (strict,) = logged.predict(table, {"min_confidence": 0.5})
    (as_loaded,) = logged.predict(table, {"min_confidence": None})
    assert strict["objects"] == [found for found in as_loaded["objects"] if found["confidence"] >= 0.5]
    assert 0 < len(strict["objects"]) < len(as_loaded["objects"])
    with pytest.raises(gwm.GwmError, match="min_confidence must be 0 to 1"):
        logged.predict(table, {"min_confidence": 50.0})


def test_add_masks_has_objects_of_other_models_only_if_asked(tiny_model: str, folder: Path) -> None:
    batch = pa.table({"image": [str(folder / "images/a.png")], "object_ids": ["mine"]})
    assert gwm.AddMasks(tiny_model)(batch)["object_ids"].to_pylist() == ["mine"]
    (row,) = gwm.AddMasks(tiny_model, prefix="m_", write_objects=True)(batch).to_pylist()
    assert row["m_objects_rle"] == [*map(encode_mask, gwm.load(tiny_model)(row["image"]).masks)]
    assert row["m_object_confidences"] is None


def test_evaluate_and_validation_score_a_model_alike(
    model: str, tiny_model: str, folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = EvaluateConfig(
        model=model, data=str(folder), output=str(tmp_path), report=ReportConfig(num_samples=0)
    )
    summary = evaluate(config)
    assert (summary["ap50"], summary["f1"]) == pytest.approx(
        (1, 0.8)
    )  # one object is below the default confidence
    assert "warning" not in summary

    monkeypatch.setattr(validation_images, "builtin_segmenter", lambda: Segmenter.from_pretrained(tiny_model))
    validated = validation_images.ValidationImages.open(str(folder / "boxes.json")).score(
        Segmenter.from_pretrained(model)
    )
    scores = validated.scores
    assert scores["trained"] == 1 > scores["builtin"]
    assert scores["gain_interval"] is None, "one image tells nothing of chance"
    for name in ("ap", "ap50", "f1"):
        assert validated.metrics[f"validation_{name}_trained"] == pytest.approx(summary[name], abs=1e-4)
    assert "AP50 on the validation images" in no_gain_warning(None, scores | {"builtin": 1.0})

    trained = {"command": "train", "validation": scores, "frames": 1, "steps": 1}
    write_training_report(
        TrainConfig(flow="flow", output=str(tmp_path)), trained, None, [], validated.samples
    )
    page = (tmp_path / "report.html").read_text()
    assert all(
        part in page for part in ("box AP50", "<td>80.0</td>", 'alt="a.png: objects"', "a.png: ground truth")
    )
    monkeypatch.setattr("gwm.cli.final_summary.next_step", lambda *_: "open it")
    assert "box AP50 100.0" in result_lines(trained, "flow", str(tmp_path), 1.0)[1]


@pytest.mark.slow
def test_mlflow_returns_objects_and_takes_their_options(model: str, folder: Path, tmp_path: Path) -> None:
    import mlflow

    _save(tmp_path / "logged", Path(model), {})
    logged = mlflow.pyfunc.load_model(str(tmp_path / "logged"), model_config={"min_confidence": 0.1})
    assert "objects" in logged.metadata.signature.outputs.input_names()
    (answer,) = logged.predict([{"image": (folder / "images/a.png").read_bytes()}])
    assert [each["confidence"] for each in answer["objects"]] == pytest.approx([*OBJECTS.values()], abs=0.1)


@pytest.mark.slow
def test_the_onnx_graph_has_the_cells_and_the_calibration_of_the_head() -> None:
    import onnxruntime

    segmenter = tiny_segmenter()
    assert segmenter.object_probe is not None
    segmenter.object_probe.prototypes.normal_(std=0.1)
    segmenter.instance_head.settings = HeadSettings.for_labels("sam2", Calibration(threshold=0.1))
    session = onnxruntime.InferenceSession(export_onnx(segmenter), providers=["CPUExecutionProvider"])
    assert [each.name for each in session.get_outputs()] == ["masks", "object", "cells"]
    stored = json.loads(session.get_modelmeta().custom_metadata_map["gwm_instance_head"])
    assert HeadSettings.from_description(stored) == segmenter.head_settings
    for shape in ((1, 3, 96, 144), (3, 3, 128, 96)):
        images = torch.randint(0, 256, shape, dtype=torch.uint8)
        with torch.no_grad():
            wanted = segmenter.instance_cells(segmenter.forward_resized(images / 255, still=True)[1])
        (cells,) = session.run(["cells"], {"images": images.numpy()})
        torch.testing.assert_close(torch.from_numpy(cells), wanted, atol=1e-3, rtol=1e-3)
