import cv2
import numpy as np
import pytest

from gwm.extras.render.soft_cutout import cut_out
from gwm_model.postprocessing.matting import soft_edges

FRONT, BACK = (230, 100, 30), (20, 80, 150)


def blurred_disc(size: tuple[int, int]) -> tuple[np.ndarray, np.ndarray]:
    """A disc with a soft edge before another colour, and its opacity."""
    opacity = np.zeros(size, np.float32)
    cv2.circle(opacity, (size[1] // 2, size[0] // 2), size[0] // 3, 1.0, -1)
    opacity = cv2.blur(opacity, (round(max(size) / 100) * 2 + 1,) * 2)
    mixed = opacity[..., None] * FRONT + (1 - opacity[..., None]) * BACK
    return np.rint(mixed).astype(np.uint8), opacity


@pytest.mark.parametrize("size", [(240, 320), (400, 300), (1500, 2000)])
def test_a_soft_edge_has_the_opacity_and_the_colour_of_the_object(size: tuple[int, int]) -> None:
    """Also where a picture is larger than the one to which the edge is fitted."""
    picture, opacity = blurred_disc(size)
    mask = opacity > 0.5
    found = cut_out(picture, mask)
    is_edge = (opacity > 0.05) & (opacity < 0.95)
    hard_error = np.abs(mask - opacity)[is_edge].mean()
    assert np.abs(found[..., 3] / 255 - opacity)[is_edge].mean() < 0.6 * hard_error
    assert np.array_equal(found[..., 3], np.rint(255 * soft_edges(picture, mask)))
    seen = opacity[..., None] * np.abs([picture, found[..., :3]] - np.array(FRONT, float))
    before, after = seen[:, is_edge].mean((1, 2))
    assert after < 0.6 * before
    assert found[size[0] // 2, size[1] // 2].tolist() == [*FRONT, 255]
    assert found[0, 0].tolist() == [0, 0, 0, 0]


@pytest.mark.parametrize("value", [False, True])
@pytest.mark.parametrize("size", [(1, 1), (3, 900), (40, 30)])
def test_a_mask_without_an_edge_hides_or_keeps_all(size: tuple[int, int], value: bool) -> None:
    picture = np.full((*size, 3), 90, np.uint8)
    found = cut_out(picture, np.full(size, value))
    assert np.unique(found).tolist() == ([90, 255] if value else [0])
