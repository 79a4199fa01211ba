"""From the cells of a perfect instance head, postprocessing recovers the true objects: in one view, and in tiles."""

import tracemalloc
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import cv2
import numpy as np
import pytest
import torch
from torchvision.ops import nms

from gwm.formats.rle import encode_box, encode_mask
from gwm_model.config import RefineConfig
from gwm_model.detector.decoding import boxes as box_decoding
from gwm_model.detector.decoding.merging import HeadViews
from gwm_model.detector.decoding.views import HeadView
from gwm_model.detector.interface import DecodingRequest, NetworkOutput
from gwm_model.detector.loss import Targets, cell_targets
from gwm_model.detector.settings import HeadSettings
from gwm_model.images import resize_map, scaled_size, tile_zoom
from gwm_model.inference.postprocess import Prediction, postprocess
from gwm_model.inference.tiles import tiles_of, with_tiled_masks, with_tiled_view
from gwm_model.postprocessing.components import iou
from tests.helpers.ellipses import COLOURS, GRID, SIZE, scene


def view_of(targets: Targets, expected_iou: Any = 0.9, likeness: float = 1.0) -> HeadView:
    """The output of a head that predicts its targets exactly."""
    has_box = targets.box_weight.numpy() > 0
    return HeadView(
        distances=targets.distances.numpy(),
        expected_iou=(expected_iou * has_box).astype(np.float32),
        objectness=targets.objectness.numpy(),
        likeness=np.full(has_box.shape, likeness, np.float32),
    )


def perfect_cells(
    objects: np.ndarray,
    quality: Sequence[float] = (0.9,) * 4,
    likeness: float = 1.0,
    grid: tuple[int, int] = GRID,
) -> HeadView:
    """The same for a scene, with an expected IoU for each of its objects."""
    shares = [resize_map(objects == number, grid) for number in range(1, len(quality) + 1)]
    return view_of(cell_targets(objects, grid), np.take(quality, np.argmax(shares, 0)), likeness)


def head_views(view: HeadView, **calibration: float) -> HeadViews:
    return HeadViews(settings=HeadSettings().calibrated(**calibration), whole=view)


def predicted(
    objects: np.ndarray, whole: HeadView, tiles: int = 1, *, is_for_mask: bool = True, **options: float
) -> Prediction:
    """The prediction of a model with an empty foreground, whose head sees each tile perfectly."""
    nothing = torch.zeros(GRID)
    output = NetworkOutput(
        nothing[None],
        nothing,
        nothing,
        is_refined=True,
        raw_objects=head_views(whole),
        object_score=torch.tensor(0.4),
    )
    if tiles > 1:
        closer = perfect_cells(objects, grid=scaled_size(GRID, tile_zoom(tiles), 2))
        output = with_tiled_view(output, closer, tiles, is_for_mask=is_for_mask)
    return postprocess(output, SIZE, COLOURS[objects], RefineConfig(), **options)


def assert_same_objects(found: Prediction, objects: np.ndarray, least_iou: float) -> None:
    assert len(found.objects) == objects.max()
    assert found.masks.sum(0).max() == 1
    for number in range(1, objects.max() + 1):
        assert max(iou(mask, objects == number) for mask in found.objects) > least_iou
    for mask, box in zip(found.objects, found.boxes, strict=True):
        left, top, width, height = cv2.boundingRect(mask.view(np.uint8))
        assert box.tolist() == [left, top, left + width, top + height]


def test_touching_objects_are_told_apart_along_their_edges() -> None:
    objects = scene((400, 300, 150, 110), (620, 330, 130, 160), (1000, 500, 70, 60))
    assert cv2.connectedComponents((objects > 0).view(np.uint8))[0] == 3  # two components and the background
    found = predicted(objects, perfect_cells(objects, (0.5, 0.9, 0.7)))
    assert_same_objects(found, objects, 0.88)
    assert found.confidences == pytest.approx([0.9, 0.7, 0.5], abs=0.01)


@pytest.mark.parametrize(("side", "num_boxes"), [(3, 2), (8, 3)])
def test_a_box_between_two_that_touch_is_an_object_only_if_it_is_large(side: int, num_boxes: int) -> None:
    y, x = np.indices((side, 2 * side), np.float32) + 0.5
    is_between = abs(x - side) < side / 4
    left = np.where(is_between, side / 2, x // side * side)
    ones = np.ones_like(x)
    distances = np.stack([x - left, y, left + side - x, side - y])
    view = HeadView(distances, np.where(is_between, 0.6, 0.9), ones, ones)
    settings = replace(HeadSettings().decoding, nms_iou=0.4)
    assert len(box_decoding.decode_boxes(view, settings).boxes) == num_boxes


def test_the_lowest_confidence_leaves_out_objects_and_changes_no_other_mask() -> None:
    objects = scene((400, 300, 150, 110), (620, 330, 130, 160))
    cells = perfect_cells(objects, (0.2, 0.9))
    every, usual = predicted(objects, cells, min_confidence=0), predicted(objects, cells)
    assert (len(every.objects), len(usual.objects)) == (2, 1)
    assert np.array_equal(every.masks[0], usual.masks[0])


def test_things_unlike_the_trained_objects_get_none() -> None:
    objects = scene((400, 300, 150, 110))
    found = predicted(objects, perfect_cells(objects, likeness=0.4), min_confidence=0)
    assert (found.masks.shape, found.boxes.shape, found.confidences.shape) == ((0, *SIZE), (0, 4), (0,))


def test_a_crowd_is_counted_whole() -> None:
    objects = scene(*((x, y, 10, 10) for x in range(20, 1270, 24) for y in range(20, 710, 24)))[::2, ::2]
    views = head_views(view_of(cell_targets(objects, (90, 160))))
    assert len(views.decode(DecodingRequest(size_px=SIZE))) == objects.max() > 1500


def test_the_calibrated_threshold_becomes_the_default_confidence() -> None:
    cells = perfect_cells(scene((400, 300, 150, 110), (900, 330, 130, 160)), (0.1, 0.8))
    found = head_views(cells, threshold=0.1).decode(DecodingRequest(size_px=SIZE, min_confidence=0.29))
    assert [each.confidence for each in found] == pytest.approx([0.94, 0.3], abs=0.01)


def test_a_box_that_examples_have_taught_may_reach_beyond_the_mask() -> None:
    box = np.array([220, 180, 580, 430])
    targets = cell_targets(scene((400, 300, 150, 110)), GRID, box[None])
    (found,) = head_views(view_of(targets), voted_share=1).decode(DecodingRequest(size_px=SIZE))
    assert found.box == tuple(box)
    assert found.whole_mask(SIZE).any(0).argmax() > 235


def test_what_only_tiles_find_joins_the_mask_and_the_object_score() -> None:
    objects = scene((640, 360, 25, 25), (150, 600, 22, 22))
    found = predicted(objects, perfect_cells(objects, (0, 0)), tiles=2)
    assert_same_objects(found, objects, 0.75)
    assert np.array_equal(found.mask, found.masks.any(0))
    assert np.array_equal(found.mask, found.probability > 0.5)
    assert found.object_score == 1
    assert predicted(0 * objects, perfect_cells(0 * objects), tiles=2).object_score == pytest.approx(0.4)


def test_tiles_that_do_not_improve_the_mask_give_only_objects() -> None:
    objects = scene((640, 360, 25, 25), (150, 600, 22, 22))
    found = predicted(objects, perfect_cells(objects, (0, 0)), tiles=2, is_for_mask=False)
    assert_same_objects(found, objects, 0.75)
    assert not found.mask.any()


def test_tiles_add_no_large_object_to_the_mask() -> None:
    objects = scene((640, 360, 25, 25), (250, 400, 120, 120))
    found = predicted(objects, perfect_cells(objects), tiles=2)
    assert_same_objects(found, objects, 0.75)
    assert iou(found.mask, objects == 1) > 0.75


def test_a_large_object_stays_whole_beside_the_small_ones_of_tiles() -> None:
    objects = scene((640, 360, 420, 260), (90, 80, 15, 15))
    found = predicted(objects, perfect_cells(objects, (0.5, 0)), tiles=4)
    assert_same_objects(found, objects, 0.75)


def test_objects_stay_within_the_region_of_interest() -> None:
    objects, within = scene((300, 300, 100, 100), (900, 300, 100, 100)), np.zeros(SIZE, np.bool_)
    within[:, :380] = True
    request = DecodingRequest(size_px=SIZE, image=COLOURS[objects], within=within)
    (found,) = head_views(perfect_cells(objects)).decode(request)
    assert found.box[2] == 380


def test_many_objects_of_fifty_megapixels_take_little_more_memory_than_one_mask() -> None:
    objects = scene(*((x, y, 45, 45) for x in range(100, 1280, 120) for y in range(80, 720, 120)))
    views = head_views(view_of(cell_targets(objects, GRID)))
    size = 5300, 9430
    tracemalloc.start()
    found = views.decode(DecodingRequest(size_px=size))
    rles = [encode_box(each.mask, each.left, each.top, size) for each in found]
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert len(rles) == 60
    assert peak < 2 * size[0] * size[1]


@pytest.mark.parametrize("place", [np.s_[2:5, 1:4], np.s_[:, 2:5], np.s_[4:, 5:], np.s_[:3, :2], np.s_[:, :]])
def test_the_run_lengths_of_a_box_are_those_of_the_whole_mask(place: tuple[slice, slice]) -> None:
    for density in (0.7, 1.0):
        mask = np.zeros((7, 8), np.bool_)
        mask[place] = np.random.default_rng(0).random(mask[place].shape) < density
        assert encode_box(mask[place], place[1].start or 0, place[0].start or 0, mask.shape) == encode_mask(
            mask
        )


def test_without_a_head_the_mask_gains_only_what_lies_wholly_inside_a_tile() -> None:
    objects = scene((200, 200, 12, 12), (640, 600, 300, 60))

    def predict(tiles: Sequence[np.ndarray]) -> list[NetworkOutput]:
        masks = (torch.from_numpy((each != COLOURS[0]).any(2)).float() for each in tiles)
        return [NetworkOutput(each[None], each, each) for each in masks]

    nothing = torch.zeros(360, 640)
    whole = NetworkOutput(nothing[None], nothing, nothing, is_refined=True)
    found = postprocess(
        with_tiled_masks(whole, predict(tiles_of(COLOURS[objects], 2)), 2), SIZE, None, RefineConfig()
    )
    (small,) = found.objects
    assert iou(small, objects == 1) > 0.85


@pytest.mark.parametrize("seed", range(3))
def test_suppression_in_parts_keeps_the_boxes_that_torchvision_keeps(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    random = np.random.default_rng(seed)
    y, x = np.mgrid[:40, :60] + 0.5
    boxes = np.dstack([x, y, x, y]) + random.lognormal(seed - 1, 1, (40, 60, 4)) * [-1, -1, 1, 1]
    weights = random.uniform(0.1, 1, 40 * 60)
    monkeypatch.setattr(box_decoding, "VOTES_AT_ONCE", 100)
    expected = nms(torch.from_numpy(boxes).view(-1, 4), torch.from_numpy(weights), 0.3)
    assert box_decoding.suppress_votes(boxes, weights, np.arange(40 * 60), 0.3).tolist() == expected.tolist()
