import pytest
import torch

from gwm_model.inference import stray_parts
from gwm_model.inference.stray_parts import (
    MAX_PATCHES,
    drop_known_stray_parts,
    drop_stray_parts,
    find_stray_parts,
    improved_cuts,
    sides_along,
)
from gwm_model.networks.appearance import Appearance

ROWS, COLUMNS = 12, 20
DIRECTIONS = torch.eye(8)
AS_THEY_ARE = Appearance(8)


def video(*, wave_like_water: float, frames: int = 4):
    """A swan (4x4 patches) before its wave (4x6) on water: features, the swan, the swan with its wave.

    The swan's two halves are alike by 0.8; the wave is like the water by `wave_like_water`, and like the swan by 0.35.
    """
    water, swan = DIRECTIONS[0], DIRECTIONS[1]
    rear = 0.8 * swan + 0.6 * DIRECTIONS[2]
    rest = (1 - wave_like_water**2 - 0.35**2) ** 0.5
    wave = wave_like_water * water + 0.35 * swan + rest * DIRECTIONS[3]
    features = water[:, None, None].expand(-1, ROWS, COLUMNS).repeat(frames, 1, 1, 1)
    swans, together = torch.zeros(2, frames, ROWS, COLUMNS)
    for t in range(frames):
        x = 7 + t
        features[t, :, 4:8, x : x + 2] = rear[:, None, None]
        features[t, :, 4:8, x + 2 : x + 4] = swan[:, None, None]
        features[t, :, 4:8, x - 6 : x] = wave[:, None, None]
        swans[t, 4:8, x : x + 4] = 1.0
        together[t, 4:8, x - 6 : x + 4] = 1.0
    return features + 0.02 * torch.randn(features.shape), swans, together


@pytest.mark.parametrize("finer", [1, 4])
def test_a_part_that_looks_like_the_background_is_removed_in_every_frame(finer):
    """Also of so many patches that they are thinned out; a probability never grows."""
    features, swan, with_wave = (
        maps.repeat_interleave(finer, -1).repeat_interleave(finer, -2) for maps in video(wave_like_water=0.8)
    )
    assert (features[:, 0].numel() > MAX_PATCHES) == (finer > 1)
    soft = 0.9 * with_wave + 0.05
    parts = find_stray_parts(soft[:3], features[:3], AS_THEY_ARE)
    assert parts is not None
    assert len(parts.object_patches) + len(parts.stray_patches) < MAX_PATCHES
    left = drop_known_stray_parts(soft, features, parts)  # the last frame was not looked at before
    assert torch.equal(left > 0.5, swan > 0.5)
    assert ((left >= 0) & (left <= soft)).all()


def test_a_wave_of_two_kinds_is_removed_as_a_whole():
    """Ripples and a reflection resemble the water more than each other, so that no cut need part the swan from both."""
    features, swan, with_wave = video(wave_like_water=0.8)
    ripples = torch.tensor([0.8, 0.4, 0, 0, 0.447, 0, 0, 0])
    reflection = torch.tensor([0.4, 0.2, 0, 0, -0.224, 0.866, 0, 0])
    for t in range(len(features)):
        features[t, :, 4:8, 1 + t : 4 + t] = ripples[:, None, None]
        features[t, :, 4:8, 4 + t : 7 + t] = reflection[:, None, None]
    parts = find_stray_parts(with_wave, features, AS_THEY_ARE)
    assert parts is not None
    assert torch.equal(drop_known_stray_parts(with_wave, features, parts) > 0.5, swan > 0.5)


def test_masks_on_a_finer_grid_than_the_features_lose_the_same_part():
    features, swan, with_wave = video(wave_like_water=0.8)
    finer, expected = (mask.repeat_interleave(4, 1).repeat_interleave(4, 2) for mask in (with_wave, swan))
    parts = find_stray_parts(finer, features, AS_THEY_ARE)
    assert parts is not None
    left = drop_known_stray_parts(finer, features, parts) > 0.5
    assert (left != (expected > 0.5)).sum() <= 4 * 4 * 16  # the seam between swan and wave, interpolated


def test_an_object_without_stray_parts_is_left_as_it_is():
    """A rider is not like his bicycle, but still less like the road."""
    features, swan, _ = video(wave_like_water=0.8)
    assert find_stray_parts(swan, features, AS_THEY_ARE) is None
    for share in (0.0, 1.0):
        assert find_stray_parts(torch.full((4, ROWS, COLUMNS), share), features, AS_THEY_ARE) is None
    features, _, with_rider = video(wave_like_water=0.2)
    assert find_stray_parts(with_rider, features, AS_THEY_ARE) is None


@pytest.mark.parametrize(("like_water", "is_stray"), [(0.285, True), (0.2, False)])
def test_little_likeness_is_enough_for_a_part_along_the_border(like_water: float, is_stray: bool) -> None:
    """A wave that leaves the picture goes; a body that does, and is nothing like the background, stays."""
    features, swan, with_wave = video(wave_like_water=like_water)
    assert find_stray_parts(with_wave, features, AS_THEY_ARE) is None
    features, swan, with_wave = (maps[..., 5:] for maps in (features, swan, with_wave))
    parts = find_stray_parts(with_wave, features, AS_THEY_ARE)
    left = with_wave if parts is None else drop_known_stray_parts(with_wave, features, parts)
    assert torch.equal(left > 0.5, (swan if is_stray else with_wave) > 0.5)


@pytest.mark.parametrize("turns", range(4))
def test_every_border_is_seen_where_patches_are_thinned_out(turns: int) -> None:
    """Every third patch stays, and the width is a multiple of three, as in upright videos."""
    features, swan, with_wave = (
        torch.cat([maps[..., 6:18].rot90(turns, (-2, -1))] * 15) for maps in video(wave_like_water=0.285)
    )
    parts = find_stray_parts(with_wave, features, AS_THEY_ARE)
    assert parts is not None
    assert torch.equal(drop_known_stray_parts(with_wave, features, parts) > 0.5, swan > 0.5)


def test_images_lose_their_own_stray_parts_whatever_is_beside_them():
    features, swan, with_wave = video(wave_like_water=0.8)
    others, _, with_rider = video(wave_like_water=0.2)
    masks, maps = torch.cat([with_wave, with_rider]), torch.cat([features, others])
    together = drop_stray_parts(masks, maps, AS_THEY_ARE)
    assert torch.equal(together[:4] > 0.5, swan > 0.5)
    assert torch.equal(together[4:], with_rider)
    for image in range(4):
        one = slice(image, image + 1)
        alone = drop_known_stray_parts(
            masks[one], maps[one], find_stray_parts(masks[one], maps[one], AS_THEY_ARE)
        )
        torch.testing.assert_close(together[one], alone, rtol=0, atol=1e-4)


ALL_SPLITS = ((torch.arange(1, 2**11)[:, None] >> torch.arange(12)) & 1).float()
"""Of a graph of 12 nodes."""


def cut_costs(sides, affinity):
    """The normalised cut between each side and the others."""
    degree, cut = affinity.sum(1), ((sides @ affinity) * (1 - sides)).sum(1)
    return cut / (sides @ degree) + cut / ((1 - sides) @ degree)


def is_lowest(side, affinity) -> bool:
    """Whether no split of the graph has a much lower cut."""
    return bool(cut_costs(side[None].float(), affinity)[0] < 1.05 * cut_costs(ALL_SPLITS, affinity).min())


def test_a_rough_order_is_enough_to_find_the_lowest_cut():
    """Else a swan keeps half of its wave: the best threshold is not where the best split begins."""
    at = torch.tensor([0.0, 2.5, 6.0]).repeat_interleave(4)
    points = torch.randn(50, 12, 2) + torch.stack([at, torch.zeros(12)], 1)
    affinity = torch.exp(-torch.cdist(points, points).square() / 4)
    order = points[..., 0] + torch.randn(50, 12)
    sides = improved_cuts(sides_along(order, torch.ones_like(order).bool()), affinity)
    found = sides[torch.arange(50), stray_parts.cut_costs(sides, affinity).argmin(1)]
    assert sum(map(is_lowest, found, affinity)) >= 46  # 40 if only the best threshold's split is improved
