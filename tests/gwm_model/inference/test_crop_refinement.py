import numpy as np
import pytest
import torch

from gwm_model.inference.crop_refinement import cropped, refine_by_crops, surroundings


def probability(rows: slice, columns: slice) -> torch.Tensor:
    found = torch.full((18, 32), 0.1)
    found[rows, columns] = 0.9
    return found


@pytest.mark.parametrize(
    ("rows", "columns", "box"),
    [
        (slice(6, 16), slice(10, 20), (3, 18, 7, 23)),  # a margin of three cells, as far as the picture goes
        (slice(1, 17), slice(2, 30), None),  # it fills the picture
        (slice(0, 0), slice(0, 0), None),  # there is none
    ],
)
def test_small_objects_are_looked_at_again(
    rows: slice, columns: slice, box: tuple[int, int, int, int] | None
) -> None:
    assert surroundings(probability(rows, columns)) == box


def test_both_answers_are_averaged_where_the_second_one_looked() -> None:
    """The second answer sees a finer object, a quarter as wide, in the middle of the same place."""
    small, large = probability(slice(4, 12), slice(8, 16)), probability(slice(0, 18), slice(0, 32))
    picture = np.zeros((180, 320, 3), np.uint8)
    picture[40:120, 80:160] = 255

    def see(parts):
        (part,) = parts
        assert part.shape[:2] == (120, 120)
        assert part[20:100, 20:100].min() == 255 > part[:20].max()
        closer = torch.full((24, 24), 0.2)
        closer[10:14, 10:14] = 1.0
        return [closer]

    better, same = refine_by_crops([small, large], [picture, picture], see)
    assert same is large
    assert better.shape == (36, 64)
    assert better[15:17, 23:25].min() == pytest.approx(0.945)  # both are sure
    assert better[10, 18] == pytest.approx(0.585)  # the first one is, and decides
    assert better[2, 2] == pytest.approx(0.1)  # the second one did not look there


def test_a_crop_of_an_image_with_fewer_pixels_than_cells_is_not_empty() -> None:
    assert cropped(np.zeros((2, 2, 3), np.uint8), (16, 18, 30, 32), (18, 32)).shape == (1, 1, 3)
