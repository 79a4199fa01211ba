"""The object columns, as pycocotools reads them."""

from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
import pytest
from pycocotools import mask as coco

from gwm.formats.dataset import Dataset
from gwm.formats.masks import MaskRow
from gwm.formats.rle import decode_mask


def objects_of(row: MaskRow) -> list[np.ndarray]:
    """The masks of a row's objects, as any COCO reader sees them."""
    size = [row.height_px, row.width_px]
    return [coco.decode({"size": size, "counts": rle}).astype(bool) for rle in row.objects_rle]


@pytest.mark.parametrize("kind", ["video", "frames"])
def test_a_tracked_video_has_the_units_and_masks_of_one_without_objects(
    segment_stages, make_video, make_frame_folder, kind
):
    make = make_video if kind == "video" else make_frame_folder
    path = make("v.mp4" if kind == "video" else "v", num_frames=20)
    if kind == "frames":
        (path / "00004.png").write_bytes(b"broken")
    config = segment_stages.config(chunk_images=6, write_objects=True)
    plain = segment_stages.config(chunk_images=6, output=f"{path}-plain")
    assert len(segment_stages.run(config)) == 4
    segment_stages.run(plain)
    masks = segment_stages.masks(config)
    assert [frame for (_, frame), mask in masks.items() if mask.error] == ([4] if kind == "frames" else [])
    assert all((mask.objects_rle is None) == (mask.error is not None) for mask in masks.values())
    columns = {"object_ids": None, "objects_rle": None, "object_boxes": None}
    assert {key: replace(mask, **columns) for key, mask in masks.items()} == segment_stages.masks(plain)


def test_objects_are_parts_of_the_mask_and_the_same_bytes_again(segment_stages, make_video, tmp_path):
    make_video("v.mp4", num_frames=20)
    for name, side in (("a.jpg", 50), ("b.jpg", 70)):
        picture = np.random.default_rng(side).integers(0, 255, (30, side, 3), np.uint8)
        cv2.imwrite(str(tmp_path / "videos" / name), cv2.GaussianBlur(picture, (15, 15), 5))
    shards = []
    for output in ("once", "again"):
        config = segment_stages.config(output=str(tmp_path / output), write_objects=True)
        segment_stages.run(config)
        shards.append({Path(url).name: Path(url).read_bytes() for url in Dataset(url=config.output).shards()})
    assert shards[0] == shards[1]
    masks = segment_stages.masks(config)
    assert len(masks) == 22
    assert any(row.object_ids for row in masks.values())
    for row in masks.values():
        objects = objects_of(row)
        assert len(objects) == len(set(row.object_ids))
        assert all(pixels.any() for pixels in objects)
        assert np.all(sum(objects) <= decode_mask(row.mask_rle, row.height_px, row.width_px))
