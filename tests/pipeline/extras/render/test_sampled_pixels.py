"""Tracking samples the pixels of all masks of a frame at once, straight from their run lengths."""

import numpy as np
import pytest

from gwm.common.errors import UnitError
from gwm.extras.render.mask_runs import sample_pixels
from gwm.formats.rle import encode_mask

SIZE_PX = (30, 40)


def test_each_mask_gives_its_area_and_pixels_that_are_spread_evenly_down_its_columns() -> None:
    random = np.random.default_rng(0)
    masks = [random.random(SIZE_PX) < share for share in (0.5, 0.0, 0.01, 1.0, 0.9)]
    sampled = sample_pixels([*map(encode_mask, masks)], *SIZE_PX, count=50)
    assert sampled.areas.tolist() == [mask.sum() for mask in masks]
    for index, mask in enumerate(masks):
        pixels = np.argwhere(mask.T)
        count = min(50, len(pixels))
        expected = [pixels[(2 * place + 1) * len(pixels) // (2 * count)].tolist() for place in range(count)]
        assert np.c_[sampled.x, sampled.y][sampled.owners == index].tolist() == expected


@pytest.mark.parametrize("damaged", [b"", b"5", encode_mask(np.ones(SIZE_PX, bool)) + b"P"])
def test_a_damaged_mask_is_refused(damaged: bytes) -> None:
    with pytest.raises(UnitError, match="damaged"):
        sample_pixels([damaged, encode_mask(np.ones(SIZE_PX, bool))], *SIZE_PX, count=50)
