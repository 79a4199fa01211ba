"""The reduced head's principal components, its loss for each frame, and the cut that merges its regions."""

from unittest.mock import Mock

import pytest
import torch
from sklearn.decomposition import PCA
from torch.nn import functional as F

from gwm_model.config import ObjectiveConfig
from gwm_model.devices import memory
from gwm_model.inference import merge, stray_parts
from gwm_model.inference.merge import merge_by_patches, merge_regions
from gwm_model.inference.stray_parts import StrayParts, drop_known_stray_parts, drop_stray_parts
from gwm_model.learning.objective import motion_loss, training_loss
from gwm_model.networks.appearance import Appearance
from gwm_model.networks.reduced_head import FeatureReduction, feature_moments


def test_the_components_are_those_of_scikit_learn() -> None:
    torch.manual_seed(0)
    patches = torch.randn(600, 12) @ torch.randn(12, 12) + 3
    maps = [*patches.T.reshape(1, 12, 20, 30).chunk(2, 1)]
    reduction = FeatureReduction(12, 3)
    reduction.fit(feature_moments(maps))
    expected = torch.tensor(PCA(3).fit_transform((patches - patches.mean(0)) / patches.std(0))).float()
    expected /= expected.std(0).sqrt()
    expected /= expected.square().mean().sqrt()
    found = reduction(maps)[0].flatten(1).T.flip(1)
    torch.testing.assert_close(found.abs(), expected.abs(), atol=1e-3, rtol=0)


def test_blank_frames_give_finite_components() -> None:
    maps = [torch.ones(1, 12, 2, 2)]
    reduction = FeatureReduction(12, 3)
    reduction.fit(feature_moments(maps))
    assert reduction(maps).isfinite().all()


@pytest.mark.parametrize(
    ("kind", "residual"), [("expected", "log"), ("expected", "root"), ("composite", "squared")]
)
def test_each_frames_loss_is_scaled_on_its_own(kind: str, residual: str) -> None:
    torch.manual_seed(0)
    masks = torch.randn(2, 1, 4, 12, 16).softmax(2)
    flow = torch.stack([torch.randn(1, 2, 12, 16) * size for size in (0.1, 3)])
    losses = [
        motion_loss(*frame, objective=kind, residual=residual) for frame in zip(masks, flow, strict=True)
    ]
    config = ObjectiveConfig(kind=kind, residual=residual, flow_normalization="none", frame_loss_scale=0.01)
    expected = sum(loss / (loss + 0.01) for loss in losses) / 2
    torch.testing.assert_close(training_loss(masks[:, 0], flow[:, 0], config), expected)


def test_an_objects_parts_are_cut_from_sky_and_ground_though_those_differ_more() -> None:
    regions = torch.zeros(20, 20, dtype=torch.int64)
    regions[10:] = 1
    regions[6:10, 6:14] = 2
    regions[10:14, 6:14] = 3
    looks = torch.tensor([[1, 0, 0, 0], [0, 1, 0, 0], [0, 1, 1, 0.2], [0, 1, 1, -0.2]])
    features = looks[regions].permute(2, 0, 1)[None]
    masks = F.one_hot(regions, 5).permute(2, 0, 1)[None].float()  # the last region is empty
    assert merge_regions(masks, features).tolist() == [[0, 1, 1, 1, 0]]
    usual_border = torch.tensor([0.45, 0.55, 0, 0, 0])
    assert merge_by_patches(masks, features, usual_border=usual_border)[0, :4].tolist() == [0, 0, 1, 1]


@pytest.mark.parametrize("usual_border", [None, torch.tensor([0, 0.05, 0.95])])
def test_scenery_in_a_spare_region_is_no_object_though_it_differs_most(
    usual_border: torch.Tensor | None,
) -> None:
    regions = torch.full((20, 20), 2)
    regions[:6, :14] = 1  # houses, which hold most of the upper border
    regions[10:16, 14:17] = 0  # a walker
    looks = torch.tensor([[0.5, 0, 1], [0, 1, 0], [0, 0, 1]])
    masks, features = F.one_hot(regions).permute(2, 0, 1)[None].float(), looks[regions].permute(2, 0, 1)[None]
    assert merge_by_patches(masks, features, usual_border=usual_border).tolist() == [[1, 0, 0]]


@pytest.mark.parametrize("usual_border", [None, torch.tensor([0, 0.53, 0.47])])
def test_the_ground_is_no_object_where_a_model_divides_the_background(
    usual_border: torch.Tensor | None,
) -> None:
    regions = torch.full((20, 20), 1)
    regions[10:] = 2  # the ground, which has none of the upper border
    regions[8:14, 8:12] = 0
    looks = torch.tensor([[1, 0, 0.3], [0, 1, 0], [0, 0, 1]])
    masks, features = F.one_hot(regions).permute(2, 0, 1)[None].float(), looks[regions].permute(2, 0, 1)[None]
    assert merge_by_patches(masks, features, usual_border=usual_border).tolist() == [[1, 0, 0]]


def close_up(*, coat_top: int, contrast: float) -> tuple[torch.Tensor, torch.Tensor]:
    """A hat (region 0), and a coat (1) that fills the image from this row down, before a wall (2); 3 is empty."""
    regions = torch.full((20, 20), 2)
    regions[2:coat_top, 7:13] = 0
    regions[coat_top:] = 1
    looks = torch.tensor([[0, 1, contrast], [0, 1, -contrast], [1, 0, 0]])
    return F.one_hot(regions, 4).permute(2, 0, 1)[None].float(), looks[regions].permute(2, 0, 1)[None]


@pytest.mark.parametrize(
    ("coat_top", "contrast", "usual_border"),
    # Without the usual border, only its likeness to the hat tells a coat from the ground of the test above.
    [(9, 0.3, None), (9, 0.6, torch.tensor([0, 0.1, 0.9, 0])), (4, 0.6, torch.tensor([0, 0.1, 0.9, 0]))],
)
def test_a_person_who_holds_most_of_the_border_keeps_hat_and_coat(
    coat_top: int, contrast: float, usual_border: torch.Tensor | None
) -> None:
    masks, features = close_up(coat_top=coat_top, contrast=contrast)
    assert merge_by_patches(masks, features, usual_border=usual_border)[0, :3].tolist() == [1, 1, 0]


def test_merging_a_large_batch_holds_few_affinities_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    torch.manual_seed(0)
    masks, features = torch.randn(7, 4, 8, 10).mul(4).softmax(1), torch.randn(7, 6, 4, 5)
    appearance = Appearance.of(features)
    parts = StrayParts(*F.normalize(torch.randn(2, 20, appearance(features).shape[1]), dim=2), appearance)

    def merged() -> list[torch.Tensor]:
        return [
            merge_by_patches(masks, features),
            drop_stray_parts(masks[:, :2].sum(1), features, appearance),
            drop_known_stray_parts(masks[:, 0], features, parts),
        ]

    expected = merged()
    monkeypatch.setattr(memory, "MAX_PAIRS", 2 * 20 * 20)
    spies = {"_patch_affinity": merge, "affinity_of": stray_parts}
    for name, module in spies.items():
        monkeypatch.setattr(module, name, Mock(wraps=getattr(module, name)))
    torch.testing.assert_close(merged(), expected)
    for name, module in spies.items():
        assert max(len(call.args[0]) for call in getattr(module, name).call_args_list) == 2
