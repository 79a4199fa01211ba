"""Prompts lie on their objects, and the example script hands them to a stand-in for SAM 2, which no test installs."""

import json
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

import cv2
import numpy as np
import pytest
import torch

from gwm.commands.export import export
from gwm.common.fingerprint import result_values
from gwm.config import ExportConfig, SegmentConfig
from gwm.formats.dataset import Dataset
from gwm.formats.masks import MaskRow, mask_table
from gwm.formats.rle import encode_mask
from tests.helpers.paths import PROJECT

SCRIPT = PROJECT / "infra" / "examples" / "track_with_sam2.py"
SIZE = 60, 80


def drawn(*boxes: tuple[int, int, int, int]) -> np.ndarray:
    """Returns a mask with these boxes filled. Each is x, y, width and height."""
    mask = np.zeros(SIZE, bool)
    for x, y, width, height in boxes:
        mask[y : y + height, x : x + width] = True
    return mask


def row_of(source: str, mask: np.ndarray, frame: int | None = None, **values: Any) -> MaskRow:
    """Returns a mask row as `gwm segment` writes it."""
    height_px, width_px = mask.shape
    place = {"source": source, "frame_index": frame, "height_px": height_px, "width_px": width_px}
    return MaskRow(**place, mask_rle=encode_mask(mask), area_fraction=float(mask.mean()), **values)


def prompts_of(rows: Sequence[MaskRow], folder: Path, *, write_objects: bool = False) -> list[dict[str, Any]]:
    """Exports these rows as prompts, and returns the parsed lines."""
    config = SegmentConfig(images="i", model="m", output=str(folder / "masks"), write_objects=write_objects)
    dataset = Dataset.open(config.output, kind="masks", values=result_values(config))
    dataset.write_shard("u", mask_table(rows, source="s", segments=False, objects=write_objects))
    file = folder / "prompts.jsonl"
    summary = export(ExportConfig(format="prompts", masks=config.output, output=str(file)))
    prompts = [json.loads(line) for line in file.read_text().splitlines()]
    assert (summary["images"], summary.get("prompts", 0)) == (len(rows), len(prompts))
    return prompts


def test_points_lie_well_inside_and_apart_and_boxes_are_tight(tmp_path: Path) -> None:
    ring = cv2.circle(np.zeros(SIZE, np.uint8), (40, 30), 25, 1, thickness=3) > 0
    masks = {
        "disc": cv2.circle(np.zeros(SIZE, np.uint8), (50, 25), 20, 1, thickness=-1) > 0,
        "ring": ring,
        "hair": np.eye(*SIZE, dtype=bool),
        "pan": drawn((5, 10, 30, 30), (35, 24, 40, 2)),  # with a thin handle
        "corner": drawn((70, 50, 10, 10)),
        "all": np.ones(SIZE, bool),
        "dots": drawn((7, 9, 5, 1)),
        "large": cv2.line(np.zeros((900, 1200), np.uint8), (31, 8), (1101, 703), 1, thickness=3) > 0,
    }
    prompts = {
        prompt["source"]: prompt for prompt in prompts_of([*map(row_of, masks, masks.values())], tmp_path)
    }
    assert prompts.keys() == masks.keys()
    for name, mask in masks.items():
        prompt, (rows, columns) = prompts[name], np.nonzero(mask)
        assert prompt["box"] == [columns.min(), rows.min(), columns.max(), rows.max()]
        assert (prompt["height_px"], prompt["width_px"], prompt["area_px"]) == (*mask.shape, mask.sum())
        assert (prompt["frame_index"], prompt["object_id"], prompt["labels"]) == (None, 1, [1, 1, 1])
        assert len({(x, y) for x, y in prompt["points"] if mask[y, x]}) == 3, name
    inner = cv2.erode(masks["pan"].astype(np.uint8), np.ones((5, 5)))
    assert all(inner[y, x] for x, y in prompts["pan"]["points"])
    first, *others = np.array(prompts["ring"]["points"])
    assert np.linalg.norm(others - first, axis=1).min() > 25


def test_an_object_is_a_component_or_a_stored_object(tmp_path: Path) -> None:
    small, large, speck = (5, 5, 9, 9), (30, 20, 30, 30), (70, 2, 1, 1)
    both, nothing = drawn(small, large, speck), np.zeros(SIZE, bool)
    rows = [row_of("a.jpg", both), row_of("v.mp4", both, 3), row_of("b.jpg", nothing)]
    found = [
        (prompt["source"], prompt["frame_index"], prompt["object_id"], prompt["box"])
        for prompt in prompts_of(rows, tmp_path)
    ]
    boxes = [30, 20, 59, 49], [5, 5, 13, 13]
    assert found == [
        ("a.jpg", None, 1, boxes[0]),
        ("a.jpg", None, 2, boxes[1]),
        ("v.mp4", 3, 1, boxes[0]),
        ("v.mp4", 3, 2, boxes[1]),
    ]
    numbered = {"object_ids": [4, 7], "objects_rle": [encode_mask(drawn(box)) for box in (small, large)]}
    rows = [row_of("v.mp4", both, 3, **numbered), row_of("v.mp4", nothing, 4, object_ids=[], objects_rle=[])]
    prompts = prompts_of(rows, tmp_path / "numbered", write_objects=True)
    assert [(prompt["object_id"], prompt["box"]) for prompt in prompts] == [(4, boxes[1]), (7, boxes[0])]


class VideoPredictor:
    """A stand-in with the methods of SAM 2's video predictor, which records each object's frame and box."""

    from_pretrained = classmethod(lambda cls, name: cls())

    def init_state(self, video_path: str, *, offload_video_to_cpu: bool) -> dict[int, tuple[int, list[int]]]:
        return {}

    def add_new_points_or_box(
        self, inference_state: Any, frame_idx: int, obj_id: int, points: Any, labels: Any, *, box: Any
    ) -> None:
        assert (torch.tensor(points).shape, torch.tensor(labels).shape) == ((3, 2), (3,))
        inference_state[obj_id] = frame_idx, torch.tensor(box).reshape(1, 2, 2).flatten().tolist()

    def propagate_in_video(
        self, inference_state: Any, *, reverse: bool
    ) -> Iterator[tuple[int, list[int], torch.Tensor]]:
        self.seen = inference_state
        start = min(frame for frame, _ in inference_state.values())
        for frame in range(start, -1, -1) if reverse else range(start, 4):
            yield frame, [*inference_state], torch.ones(len(inference_state), 1, *SIZE)


@pytest.fixture
def guide(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Returns the guide's Python script, and prepares a temporary folder to run it in."""
    module = ModuleType("sam2.sam2_video_predictor")
    vars(module)["SAM2VideoPredictor"] = VideoPredictor
    monkeypatch.setitem(sys.modules, "sam2", ModuleType("sam2"))
    monkeypatch.setitem(sys.modules, module.__name__, module)
    monkeypatch.chdir(tmp_path)
    return SCRIPT.read_text()


@pytest.mark.filterwarnings("ignore:CUDA is not available")  # the example is for a GPU
def test_the_guide_prompts_sam_2_once_for_each_object_of_a_video(guide: str, tmp_path: Path) -> None:
    sizes = {1: (10, 20, 15, 12), 2: (9, 8, 7, 30)}  # in four frames
    rows = []
    for frame in range(4):
        objects = [drawn((5 + 35 * (number - 1), 5, size[frame], 20)) for number, size in sizes.items()]
        numbered = {"object_ids": [*sizes], "objects_rle": [*map(encode_mask, objects)]}
        rows.append(row_of("my.mp4", np.logical_or(*objects), frame, **numbered))
    rows.append(row_of("other.mp4", drawn((0, 0, 70, 50)), 0, object_ids=[1], objects_rle=[rows[0].mask_rle]))
    prompts_of(rows, tmp_path, write_objects=True)
    names: dict[str, Any] = {}
    exec(guide, names)
    assert names["predictor"].seen == {1: (1, [5, 5, 24, 24]), 2: (3, [40, 5, 69, 24])}
    assert names["masks"].keys() == set(range(4))
    assert names["masks"][0].shape == (2, *SIZE)
