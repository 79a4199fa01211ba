"""The labels of enlarged regions are those of an argmax over the enlarged maps."""

import cv2
import numpy as np
import pytest

from gwm_model.postprocessing.region_labels import enlarged_labels


@pytest.mark.parametrize("size_px", [(270, 480), (33, 20), (7, 9), (1, 1)])
@pytest.mark.parametrize("shape", [(4, 13, 23), (2, 1, 5), (7, 40, 1), (300, 3, 3)])
def test_each_pixel_has_its_likeliest_region(shape: tuple[int, int, int], size_px: tuple[int, int]) -> None:
    regions = np.random.default_rng(0).random(shape, np.float32)
    enlarged = np.stack([cv2.resize(region, size_px[::-1]) for region in regions])
    runs = enlarged_labels(regions, size_px)
    labels = runs.labels.repeat(np.diff(runs.bounds)).reshape(size_px[::-1]).T
    chosen = np.take_along_axis(enlarged, labels[None], 0)[0]
    np.testing.assert_allclose(chosen, enlarged.max(0), atol=1e-5)


def test_regions_that_are_equally_likely_go_to_the_first() -> None:
    regions = np.zeros((3, 4, 4), np.float32)
    regions[1:, 2:] = 1
    runs = enlarged_labels(regions, (16, 2))
    assert 2 not in runs.labels
    assert runs.labels.tolist() == [0, 1, 0, 1]
