import pytest
import torch
from torch.nn import functional as F

from gwm_model.networks.appearance import Appearance, affinity_of, appearance_cut, unit_patches


def test_appearance_cut_is_the_normalised_cut_of_hard_regions() -> None:
    features = torch.randn(2, 5, 4, 6) + 1
    masks = F.one_hot(torch.randint(3, (2, 4, 6)), 3).movedim(-1, 1).float()
    expected = 0.0
    for image in range(2):
        patches = F.normalize(features[image].flatten(1), dim=0)
        affinity = (patches.T @ patches - 0.3).clamp_min(0)
        for k in range(3):
            inside = masks[image, k].flatten().bool()
            expected += float(affinity[inside][:, ~inside].sum() / affinity[inside].sum()) / 2
    fine = masks.repeat_interleave(4, 2).repeat_interleave(4, 3)
    assert appearance_cut(fine, features).item() == pytest.approx(expected, abs=0.02)


def test_the_spread_along_each_axis_becomes_its_square_root() -> None:
    """Learned from several maps at once; what was learned then holds for others."""
    mixed = torch.randn(6, 6)
    maps = [torch.einsum("dc,bchw->bdhw", mixed, torch.randn(8, 6, 20, 30)) + 3 for _ in range(2)]
    appearance = Appearance(6)
    torch.testing.assert_close(appearance(maps[0]), maps[0])
    appearance.learn(maps)
    before, after = (
        torch.cov(torch.cat(each).movedim(1, 0).flatten(1)) for each in (maps, map_all(appearance, maps))
    )
    expected = before + 0.05 * before.diagonal().mean() * torch.eye(6)
    torch.testing.assert_close(
        after @ after, before @ before @ torch.linalg.inv(expected), rtol=1e-2, atol=1e-2
    )
    assert torch.cat(map_all(appearance, maps)).mean((0, 2, 3)).abs().max() < 1e-3


def map_all(appearance: Appearance, maps: list[torch.Tensor]) -> list[torch.Tensor]:
    return [appearance(features) for features in maps]


def test_what_all_patches_have_in_common_makes_none_of_them_alike() -> None:
    """A bird and its bow wave share what varies most in the pictures, such as brightness."""
    bird, wave, brightness = torch.eye(8)[:3]
    shown = torch.where(torch.rand(4, 1, 12, 20) > 0.5, bird[:, None, None], wave[:, None, None])
    features = shown + (4 + 2 * torch.randn(4, 1, 12, 20)) * brightness[:, None, None]
    features += 0.02 * torch.randn_like(features)
    is_bird = shown[0, 0].flatten() > 0

    def between(maps: torch.Tensor) -> float:
        """How alike birds and waves are, as a share of how alike birds are."""
        patches = unit_patches(maps)[0]
        affinity = affinity_of(patches, patches)
        return float(affinity[is_bird][:, ~is_bird].mean() / affinity[is_bird][:, is_bird].mean())

    assert between(features) > 0.8
    assert between(Appearance.of(features)(features)) < 0.5
