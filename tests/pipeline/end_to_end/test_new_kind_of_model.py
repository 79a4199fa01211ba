"""A new kind of model is one module, here `toy_model.py`, and one line that registers it."""

import asyncio
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image

import gwm
from gwm.extras.demo.scenes import write_video
from gwm.extras.serve.served_model import _load_pyfunc
from gwm.formats.masks import MaskRow, mask_rows
from gwm.formats.model_kinds import KINDS
from gwm.formats.rle import encode_mask
from gwm_model.models.interface import Capabilities
from tests.helpers import tour, toy_model
from tests.helpers.tiny_segmenter import served

NUM_FRAMES = 8
BOXES = [[4, 4, 32, 24], [52, 40, 78, 60]]
"""The objects of the image and of the video's first frame, the larger first."""


def scene(shift_px: int = 0) -> np.ndarray:
    image = np.full((*toy_model.SIZE_PX, 3), 30, np.uint8)
    for left, top, right, bottom in BOXES:
        image[top:bottom, left + shift_px : right + shift_px] = 230
    return image


MASK = scene()[..., 0] > 128


@pytest.fixture(autouse=True, params=["objects", "foreground"])
def confidences(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, without_ray: None
) -> list[float] | None:
    """Registers the kind, and saves a `model` and a labelled image. Returns the confidences that the model gives."""
    monkeypatch.setitem(KINDS, toy_model.KEY, "tests.helpers.toy_model")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MLFLOW_TRACKING_URI", "none")
    toy_model.save(Path("model"), request.param)
    for folder, pixels in (("images", scene()), ("masks", MASK)):
        Path("data", folder).mkdir(parents=True)
        Image.fromarray(pixels).save(f"data/{folder}/a.png")
    return None if request.param == "foreground" else [toy_model.CONFIDENCE] * len(BOXES)


def run(*words: str) -> dict[str, Any]:
    answer = tour.answer(*words)
    assert answer.code == 0, answer.err
    return answer.summary


def rows_of(output: str) -> list[MaskRow]:
    return mask_rows(pq.read_table(f"{output}/shards").sort_by("frame_index"))


def boxes_of(row: MaskRow) -> list[list[int]]:
    return [[*record.box] for record in row.objects]


def test_it_segments_images_and_resumes(confidences: list[float] | None) -> None:
    words = "segment", "data/images", "out", "model=model", "write_objects=true"
    assert run(*words)["units"]["done"] == 1
    (row,) = rows_of("out")
    assert row.mask_rle == encode_mask(MASK)
    assert boxes_of(row) == BOXES
    assert row.object_confidences == confidences
    assert run(*words)["units"]["done"] == 0


def test_its_objects_are_tracked_through_a_video() -> None:
    write_video(Path("a.mp4"), np.stack([scene(2 * number) for number in range(NUM_FRAMES)]))
    options = "write_objects=true", "write_files=false", "report.num_samples=0"
    run("segment", "a.mp4", "out", "model=model", *options)
    rows = rows_of("out")
    assert [sorted(row.object_ids) for row in rows] == [[1, 2]] * NUM_FRAMES
    assert sorted(boxes_of(rows[0])) == BOXES


def test_it_is_scored() -> None:
    assert run("evaluate", "model", "data", "output=scores", "report.num_samples=0")["j_mean"] == 1


def test_python_and_both_servers_run_it(confidences: list[float] | None) -> None:
    image = Path("data/images/a.png").read_bytes()
    find = gwm.load("model")
    found = find(image)
    assert np.array_equal(found.mask, MASK)
    assert found.boxes.tolist() == BOXES
    assert gwm.AddMasks("model")(pa.table({"image": [image]}))["mask_rle"].to_pylist() == [encode_mask(MASK)]
    for answer in (asyncio.run(served(find, image)), _load_pyfunc("model").predict({"image": [image]})[0]):
        assert answer["mask_rle"] == encode_mask(MASK).decode()
        assert [each["confidence"] for each in answer["objects"]] == (confidences or [None] * len(BOXES))


@pytest.mark.parametrize("confidences", ["objects"], indirect=True)
@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        ("export model model.onnx", "is a brightness threshold, which cannot be exported"),
        ("adapt data/images out model=model", "is a brightness threshold, which cannot be trained further"),
        ("segment data/images out model=model fast_path=true", "which looks at every frame"),
        ("segment data/images out model=model precision=int8", "does not run with precision=int8"),
        ("segment data/images out model=model min_object_score=0.5", "needs a model with an object_score"),
    ],
)
def test_what_it_does_not_declare_is_refused(words: str, sentence: str) -> None:
    answer = tour.answer(*words.split())
    assert answer.code != 0
    assert sentence in " ".join(answer.err.split())


def test_a_model_of_an_unknown_kind_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(KINDS, toy_model.KEY)
    with pytest.raises(gwm.GwmError, match="none of the sections that this version of gwm knows"):
        gwm.load("model")


def test_a_model_whose_videos_could_not_be_tracked_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(toy_model.BrightObjects, "finds_instances", False)
    monkeypatch.setattr(toy_model, "capabilities", lambda _: Capabilities(name="a toy"))
    with pytest.raises(gwm.GwmError, match="a toy must either find instances or have a video mode"):
        gwm.load("model")
