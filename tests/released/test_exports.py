"""The exports of commit 3b078746 still open, and are still gwm's own."""

import csv
from pathlib import Path

import cv2
import numpy as np
import pytest
import torch

import gwm
from gwm.cli.main import main
from tests.helpers.released import LATEST, restore_latest

pytestmark = pytest.mark.variant


def table_of(file: Path) -> list[dict[str, str]]:
    return list(csv.DictReader(file.read_text().splitlines()))


@pytest.mark.parametrize(("masks", "name"), [("masks", "counts.csv"), ("tracks", "objects.csv")])
def test_a_table_is_replaced_by_one_with_the_same_values(masks: str, name: str, tmp_path: Path) -> None:
    restore_latest(tmp_path, [masks, "exports", "photos", "videos"])
    file = tmp_path / "exports" / name
    before = table_of(file)
    assert main(["export", str(tmp_path / masks), str(file)]) == 0
    assert [{column: row[column] for column in before[0]} for row in table_of(file)] == before


def test_a_folder_of_pngs_is_replaced(tmp_path: Path) -> None:
    restore_latest(tmp_path, ["masks", "exports", "photos"])
    folder = tmp_path / "exports/png"
    (tmp_path / "one.txt").write_text("photos/one.jpg")
    assert (
        main(["export", str(tmp_path / "masks"), str(folder), "format=png", f"images={tmp_path}/one.txt"])
        == 0
    )
    assert [file.name for file in folder.glob("*.png")] == ["one.png"]


def test_an_onnx_graph_gives_the_regions_of_its_model(tmp_path: Path) -> None:
    onnxruntime = pytest.importorskip("onnxruntime")
    restore_latest(tmp_path, ["exports"])
    finder = gwm.load(LATEST / "tiny-model", precision="float32").object_finder
    images = finder.resize(cv2.imread(str(LATEST / "photos/one.jpg"), cv2.IMREAD_COLOR_RGB), still=True)[None]
    (masks,) = onnxruntime.InferenceSession(tmp_path / "exports/model.onnx").run(
        ["masks"], {"images": images}
    )
    expected = finder.segmenter(torch.from_numpy(images)).softmax(1)
    np.testing.assert_allclose(masks, expected.detach(), atol=1e-4)
