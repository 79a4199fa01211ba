import pytest
import torch

from gwm_model.inference.crop_refinement import cropped, refine_by_crops, surroundings


def probability(rows: slice, columns: slice) -> torch.Tensor:
    found = torch.full((18, 32), 0.1)
    found[rows, columns] = 0.9
    return found


def sees_nothing(crops: torch.Tensor) -> torch.Tensor:
    return torch.zeros(len(crops), 24, 24)


@pytest.mark.parametrize(
    ("rows", "columns", "box", "gets_a_crop"),
    [
        (
            slice(6, 16),
            slice(10, 20),
            [[3, 18], [7, 23]],
            True,
        ),  # three cells more, as far as the picture goes
        (slice(1, 17), slice(2, 30), [[0, 18], [0, 32]], False),  # it fills the picture
        (slice(0, 0), slice(0, 0), [[0, 0], [0, 0]], False),  # there is none
    ],
)
def test_small_objects_are_looked_at_again(
    rows: slice, columns: slice, box: list[list[int]], gets_a_crop: bool
) -> None:
    coarse = probability(rows, columns)[None]
    assert surroundings(coarse)[0].tolist() == box
    (part,) = refine_by_crops(coarse, torch.zeros(1, 3, 36, 64), sees_nothing, [(8, 8)])
    assert torch.equal(part.maps, coarse) != gets_a_crop


def test_both_answers_are_averaged_where_the_second_one_looked() -> None:
    """The second answer sees a finer object, a quarter as wide, in the middle of the same place."""
    small, large = probability(slice(4, 12), slice(8, 16)), probability(slice(0, 18), slice(0, 32))
    pictures = torch.zeros(2, 3, 180, 320)
    pictures[..., 40:120, 80:160] = 1

    def see(crops: torch.Tensor) -> torch.Tensor:
        torch.testing.assert_close(crops, pictures[:1, :, 20:140, 60:180], atol=1e-3, rtol=0)
        closer = torch.full((1, 24, 24), 0.2)
        closer[:, 10:14, 10:14] = 1.0
        return closer

    same, (rows, (better,)) = refine_by_crops(torch.stack([small, large]), pictures, see, [(120, 120)])
    assert (same.rows.tolist(), rows.tolist()) == ([1], [0])
    assert torch.equal(same.maps[0], large)
    assert better.shape == (36, 64)
    assert better[15:17, 23:25].min() == pytest.approx(0.945)  # both are sure
    assert better[10, 18] == pytest.approx(0.585)  # the first one is, and decides
    assert better[2, 2] == pytest.approx(0.1)  # the second one did not look there


def test_crops_of_like_shapes_share_a_pass() -> None:
    tall, wide = probability(slice(4, 14), slice(8, 12)), probability(slice(7, 11), slice(8, 18))
    passes = []

    def see(crops: torch.Tensor) -> torch.Tensor:
        passes.append(tuple(crops.shape))
        return sees_nothing(crops)

    sizes_px = [(40, 100), (64, 64), (100, 40)]
    parts = refine_by_crops(torch.stack([tall, wide, tall]), torch.zeros(3, 3, 180, 320), see, sizes_px)
    assert passes == [(1, 3, 40, 100), (2, 3, 100, 40)]
    assert [part.rows.tolist() for part in parts] == [[1], [0, 2]]


def test_a_crop_of_an_image_with_fewer_pixels_than_cells_is_not_empty() -> None:
    window = torch.tensor([[[16 / 18, 1], [30 / 32, 1]]])
    torch.testing.assert_close(cropped(torch.ones(1, 3, 2, 2), window, (4, 4)), torch.ones(1, 3, 4, 4))
