"""The object columns, as pycocotools reads them."""

from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
import pytest
from pycocotools import mask as coco

from gwm.extras.demo.scenes import render_scene
from gwm.formats.dataset import Dataset
from gwm.formats.masks import MaskRow, decode_mask, encode_mask
from gwm.released import ImageObjects, VideoObjects, indexed_objects
from tests.helpers.object_scores import object_jaccards


def objects_of(row: MaskRow) -> list[np.ndarray]:
    """The masks of a row's objects, as any COCO reader sees them."""
    size = [row.height_px, row.width_px]
    return [coco.decode({"size": size, "counts": rle}).astype(bool) for rle in row.objects_rle]


def test_an_images_objects_are_its_components_by_area():
    mask = np.zeros((40, 60), bool)
    mask[2:8, 2:8] = mask[20:36, 20:50] = mask[0, 59] = True
    objects = ImageObjects()
    objects.add(np.zeros((3, 8, 8), np.uint8), np.zeros((1, 2, 2), np.float32), mask)
    (columns,) = objects.columns()
    assert columns["object_ids"] == [1, 2]
    found = objects_of(MaskRow(source="a.jpg", height_px=40, width_px=60, **columns))
    assert [int(pixels.sum()) for pixels in found] == [480, 36]
    assert not (found[0] | found[1])[0, 59]


def test_a_videos_objects_follow_the_masks_at_the_sources_size():
    scene = render_scene(6, num_frames=10, num_objects=2)
    objects = VideoObjects()
    for frame, mask in zip(scene.frames, scene.masks, strict=True):
        small = np.ascontiguousarray(
            cv2.resize(frame, (144, 80), interpolation=cv2.INTER_AREA).transpose(2, 0, 1)
        )
        objects.add(small, small[:, ::8, ::8].astype(np.float32), mask)
    rows = [MaskRow(source="v", height_px=120, width_px=216, **columns) for columns in objects.columns()]
    assert [row.object_ids for row in rows] == [[1, 2]] * 10
    numbers = np.stack([indexed_objects(row) for row in rows])
    assert (numbers > 0)[scene.masks].mean() > 0.999
    assert not (numbers > 0)[~scene.masks].any()
    assert min(object_jaccards(numbers, scene.object_ids)) > 0.99


def test_objects_beyond_what_an_indexed_picture_holds_are_left_out():
    pixels = [np.eye(4, dtype=bool), ~np.eye(4, dtype=bool)]
    row = MaskRow(
        source="v", height_px=4, width_px=4, object_ids=[7, 256], objects_rle=[encode_mask(m) for m in pixels]
    )
    assert (indexed_objects(row) == 7 * np.eye(4)).all()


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
        numbers = indexed_objects(row)
        assert set(np.unique(numbers)) - {0} == set(row.object_ids)
        assert decode_mask(row.mask_rle, row.height_px, row.width_px)[numbers > 0].all()
        for number, pixels in zip(row.object_ids, objects_of(row), strict=True):
            assert (pixels == (numbers == number)).all()
