"""The default head's regions are merged by a cut between what moves and the scenery."""

import torch

from gwm_model.inference.merge import merge_by_motion

BACKGROUND, SCENERY, MOVING, ALSO_MOVING = range(4)
LEFT, MIDDLE, RIGHT = (torch.arange(start, start + 3) for start in (1, 6, 11))
"""The columns of three things, in an image of 8 x 16 patches."""


def merged(*things: tuple[torch.Tensor, dict[int, float], int]) -> list[bool]:
    """Returns whether each thing is in the mask. A thing has its columns, its regions' shares, and its look."""
    masks = torch.zeros(1, 4, 8, 16)
    masks[:, BACKGROUND] = 1
    looks = torch.zeros(8, 16, dtype=torch.int64)
    for columns, shares, look in things:
        masks[:, :, 2:6, columns] = 0
        for region, share in shares.items():
            masks[:, region, 2:6, columns] = share
        looks[2:6, columns] = look
    probability = merge_by_motion(masks, torch.eye(4)[looks].permute(2, 0, 1)[None])
    assert probability.isfinite().all()
    assert not probability[0, 0].any(), "the background is never joined"
    return [bool(probability[0, 3, columns[1]] > 0.5) for columns, _, _ in things]


def test_a_doubtful_part_joins_the_object_or_the_background_as_it_looks() -> None:
    doubtful = {SCENERY: 0.7, MOVING: 0.3}
    assert merged((LEFT, {MOVING: 1}, 1), (MIDDLE, doubtful, 1), (RIGHT, doubtful, 0)) == [True, True, False]


def test_a_second_object_stays_however_different_it_looks() -> None:
    assert merged((LEFT, {MOVING: 1}, 1), (RIGHT, {ALSO_MOVING: 0.9, SCENERY: 0.1}, 2)) == [True, True]


def test_what_surely_stands_still_stays_scenery_beside_its_moving_twin() -> None:
    assert merged((LEFT, {MOVING: 1}, 1), (RIGHT, {SCENERY: 0.99, MOVING: 0.01}, 1)) == [True, False]


def test_a_scene_in_which_nothing_moves_stays_empty() -> None:
    assert merged((MIDDLE, {SCENERY: 0.9, MOVING: 0.1}, 1)) == [False]
