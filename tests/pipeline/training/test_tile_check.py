"""Tiles are credited with what they change in the masks of held-out frames."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch

from gwm.training.tile_check import MIN_J_GAIN, MovingFrame, gain_of_tiles
from gwm_model.detector.decoding.merging import HeadViews
from gwm_model.detector.objects import Instance
from gwm_model.inference.object_finder import ObjectFinder
from tests.helpers.tiny_segmenter import tiny_segmenter

SIZE_PX = (96, 144)
LARGE, SMALL = np.s_[10:30, 10:30], np.s_[60:70, 100:110]


def mask_of(*places: tuple[slice, slice]) -> np.ndarray:
    mask = np.zeros(SIZE_PX, np.bool_)
    for place in places:
        mask[place] = True
    return mask


@pytest.mark.parametrize(
    ("moves", "within", "gain"),
    [
        (mask_of(LARGE, SMALL), None, 0.2),
        (mask_of(LARGE), None, -0.2),
        (mask_of(LARGE), ~mask_of(SMALL), 0),
    ],
    ids=["it moves", "it rests", "it is outside the region of interest"],
)
def test_a_small_object_of_the_tiles_is_a_gain_only_if_it_moves(
    moves: np.ndarray, within: np.ndarray | None, gain: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    in_batches = ObjectFinder._in_batches

    def with_the_large_object(*arguments: Any) -> list[Any]:
        probability = torch.from_numpy(mask_of(LARGE)).float()
        return [replace(each, probability=probability, is_refined=True) for each in in_batches(*arguments)]

    monkeypatch.setattr(ObjectFinder, "_in_batches", with_the_large_object)
    monkeypatch.setattr(HeadViews, "decode", lambda *_: [Instance.of(mask_of(SMALL), 0.9)])
    frame = MovingFrame(np.full((*SIZE_PX, 3), 90, np.uint8), moves, within)
    measured = gain_of_tiles(ObjectFinder(segmenter=tiny_segmenter(), tiles=2), [frame])
    assert measured == pytest.approx(gain)
    assert (measured >= MIN_J_GAIN) == (gain > 0)
