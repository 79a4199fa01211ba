"""Masks as rows of Parquet: COCO's run lengths, and the columns that are promised."""

import duckdb
import numpy as np
import pyarrow.parquet as pq
import pytest
from pycocotools import mask as coco

from gwm.config import DecodeLimits
from gwm.formats.masks import MaskRow, instance_columns, mask_rows, mask_table
from gwm.formats.originals import Inputs
from gwm.formats.rle import decode_mask, encode_box, encode_boxes, encode_mask, is_empty
from gwm_model import Prediction
from gwm_model.images import decode_image
from gwm_model.postprocessing.components import separate_objects

ALWAYS = [
    "source",
    "frame_index",
    "height_px",
    "width_px",
    "mask_rle",
    "area_fraction",
    "quality",
    "error",
]
BY_OPTION = ["segments_rle", "object_ids", "objects_rle"]


def random_mask(height_px: int = 37, width_px: int = 53, density: float = 0.4) -> np.ndarray:
    return np.random.default_rng(0).random((height_px, width_px)) < density


@pytest.mark.parametrize("density", [0.0, 0.3, 1.0])
def test_masks_survive_and_any_coco_reader_reads_them(density: float) -> None:
    for shape in ((1, 1), (1, 7), (37, 53), (1200, 1000)):
        mask = random_mask(*shape, density)
        encoded = encode_mask(mask)
        assert np.array_equal(decode_mask(encoded, *shape), mask)
        assert is_empty(encoded) == (not mask.any())
        assert np.array_equal(coco.decode({"size": shape, "counts": encoded}), mask)


def test_run_lengths_of_another_size_are_refused() -> None:
    with pytest.raises(ValueError, match="RLE"):
        decode_mask(encode_mask(random_mask()), 30, 40)


@pytest.mark.parametrize("rle", [b"14", b"5O", b"\xff" * 99 + b"1"])
def test_runs_that_are_too_long_or_negative_are_refused(rle: bytes) -> None:
    with pytest.raises(ValueError, match="RLE"):
        decode_mask(rle, 2, 2)


def test_rows_survive_parquet_and_the_columns_are_the_contract(tmp_path) -> None:
    mask = random_mask()
    two = [encode_mask(mask), encode_mask(~mask)]
    frame = MaskRow(
        source="seq",
        frame_index=3,
        height_px=37,
        width_px=53,
        mask_rle=encode_mask(mask),
        area_fraction=float(mask.mean()),
        quality=0.9,
        segments_rle=two,
        object_ids=[2, 5],
        objects_rle=two,
    )
    rows = [frame, MaskRow(source="seq", frame_index=4, error="not an image")]
    table = mask_table(rows, source="seq", segments=True, objects=True)
    assert set(table.schema.names) == {*ALWAYS, *BY_OPTION}
    pq.write_table(table, tmp_path / "shard.parquet")
    assert mask_rows(pq.read_table(tmp_path / "shard.parquet")) == rows
    query = f"select count(*), count(mask_rle), count(error) from '{tmp_path}/shard.parquet'"
    assert duckdb.sql(query).fetchall() == [(2, 1, 1)]

    image = MaskRow(source="a.jpg", height_px=37, width_px=53, mask_rle=encode_mask(mask))
    table = mask_table([image], source="a.jpg", segments=False)
    assert table.schema.names == ALWAYS
    assert mask_rows(table) == [image]


def test_a_video_whose_name_has_no_suffix_is_read_again(make_video, tmp_path) -> None:
    make_video("v.mp4", num_frames=3).rename(tmp_path / "videos" / "film")
    rows = [MaskRow(source="film", frame_index=1, height_px=48, width_px=64)]
    inputs = Inputs(str(tmp_path / "videos"), DecodeLimits())
    assert inputs.file_names(rows) == ["film/00001.jpg"]
    assert [decode_image(jpeg).shape for jpeg in inputs.jpegs(rows)] == [(48, 64, 3)]


def test_a_box_is_encoded_as_the_whole_mask_wherever_it_lies() -> None:
    rng = np.random.default_rng(0)
    for share in [0.0, 0.5, 0.9, 1.0] * 100:
        (top, bottom), (left, right) = (np.sort(rng.choice(side + 1, 2, replace=False)) for side in (4, 5))
        whole = np.zeros((4, 5), np.bool_)
        whole[top:bottom, left:right] = part = rng.random((bottom - top, right - left)) < share
        assert encode_box(part, left, top, (4, 5)) == encode_mask(whole)


def test_components_are_encoded_as_a_prediction_lists_them() -> None:
    found = Prediction(np.random.default_rng(0).random((60, 80)) < 0.3, 1.0)
    columns = instance_columns(found)
    assert np.array_equal(found.masks, separate_objects(found.mask))
    assert columns["objects_rle"] == [*map(encode_mask, found.objects)]
    assert columns["object_boxes"] == (found.boxes - [0, 0, 1, 1]).tolist()


@pytest.mark.parametrize("size_px", [(5, 6), (40, 30), (3000, 700)])
def test_boxes_that_are_encoded_together_get_the_strings_of_pycocotools(size_px: tuple[int, int]) -> None:
    random = np.random.default_rng(0)
    boxes = [(np.ones(size_px, bool), 0, 0), (np.zeros((0, 0), bool), 0, 0)]
    for share in (0.0, 0.1, 0.5, 0.9, 1.0):
        for left, top in ((0, 0), (1, 0), (size_px[1] - 4, size_px[0] - 5)):
            boxes.append((random.uniform(size=(5, 4)) < share, left, top))
    for (part, left, top), rle in zip(boxes, encode_boxes(boxes, size_px), strict=True):
        whole = np.zeros(size_px, bool)
        whole[top : top + part.shape[0], left : left + part.shape[1]] = part
        assert rle == encode_mask(whole)
    assert encode_boxes([], size_px) == []
