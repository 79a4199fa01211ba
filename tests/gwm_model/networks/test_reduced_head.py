"""The reduced head's principal components, its loss for each frame, and the cut that merges its regions."""

import pytest
import torch
from sklearn.decomposition import PCA
from torch.nn import functional as F

from gwm_model.config import ObjectiveConfig
from gwm_model.inference.merge import merge_by_patches, merge_regions
from gwm_model.learning.objective import motion_loss, training_loss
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
    assert merge_by_patches(masks, features).tolist() == [[0, 0, 1, 1, 0]]
