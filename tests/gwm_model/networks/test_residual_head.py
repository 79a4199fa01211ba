"""The default head: it starts as the general model, and keeps to it on images unlike its training frames."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch

from gwm_model import load_segmenter
from gwm_model.config import BackboneConfig, HeadSizes, OptimizerConfig, SegmenterConfig
from gwm_model.inference.region_merger import as_two_regions
from gwm_model.learning.pseudo_labels import MotionTargets, pseudo_label_loss
from gwm_model.learning.training import make_optimizer
from gwm_model.networks.appearance import unit_patches
from gwm_model.networks.heads import LinearProbe
from gwm_model.networks.object_probe import CONTRAST_GAIN, MAX_CONTRAST, SHIFT_GAIN
from gwm_model.networks.residual_head import ResidualHead, enlarged
from gwm_model.networks.residual_maskformer import ResidualMaskFormer, moving_logits
from gwm_model.networks.segmenter import build_segmenter, general_segmenter

SMALL = SegmenterConfig(height_px=56, width_px=84)


def new_head(channels: int = 64, num_masks: int = 4) -> ResidualMaskFormer:
    return ResidualMaskFormer([channels], HeadSizes(num_masks, 32, 1, 8), LinearProbe(channels)).eval()


def built_in_logits(head: ResidualHead, features: torch.Tensor) -> torch.Tensor:
    return enlarged(head.prior.linear(features))


def change_by_probe(head: ResidualHead, features: torch.Tensor) -> torch.Tensor:
    base, _ = head.gated_base(features, features)
    return base - built_in_logits(head, features)


def test_the_default_segmenter_has_four_regions(dinov2_weights: str, tmp_path: Path) -> None:
    build_segmenter(SMALL).save_pretrained(tmp_path)
    segmenter = load_segmenter(tmp_path)
    assert segmenter.config.architecture == "residual"
    assert segmenter(torch.rand(1, 3, 56, 84)).shape == (1, 4, 16, 24)
    torch.testing.assert_close(segmenter.general_probe().state_dict(), general_segmenter().head.state_dict())


def test_the_built_in_model_fits_no_other_features(dinov2_weights: str) -> None:
    other_features = replace(SMALL, backbone=BackboneConfig(blocks=(5, 11)))
    assert build_segmenter(other_features).config.architecture == "maskformer"
    assert build_segmenter(other_features).general_probe() is None


@pytest.mark.parametrize("num_masks", [2, 3, 4, 6])
def test_scenes_that_were_not_trained_on_get_the_built_in_models_mask(num_masks: int) -> None:
    def scene(number: int, num_frames: int) -> torch.Tensor:
        """Features that are alike within a scene."""
        own = torch.randn(1, 64, 6, 8, generator=torch.Generator().manual_seed(number))
        return own + 0.2 * torch.randn(num_frames, 64, 6, 8)

    head = new_head(num_masks=num_masks)

    def is_changed() -> list[bool]:
        features = torch.cat([scene(number, 1) for number in range(3)])
        regions = head([features], torch.rand(3, 3, 84, 112)).softmax(1)
        difference = as_two_regions(regions, features)[:, 1:] - built_in_logits(head, features).sigmoid()
        return (difference.abs().amax((1, 2, 3)) > 1e-4).tolist()

    head.gate.learn(unit_patches(scene(0, 16)))
    assert is_changed() == [True, False, False]
    head.gate.learn(unit_patches(scene(1, 16)))  # as in gwm adapt
    assert is_changed() == [True, True, False]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_a_small_object_is_learned_that_the_general_model_takes_for_scenery(seed: int) -> None:
    torch.manual_seed(seed)
    head = new_head(16).train()
    head.prior.load_state_dict(
        {"linear.weight": torch.zeros(1, 16, 1, 1), "linear.bias": torch.tensor([-1.5])}
    )
    features, labels = torch.zeros(1, 16, 12, 12), torch.zeros(1, 48, 48)
    features[..., 5, 5], labels[:, 20:24, 20:24] = 2.0, 1.0
    optimizer = make_optimizer(head, OptimizerConfig(learning_rate=0.01))
    for _ in range(120):
        logits = moving_logits(head([features], torch.full((1, 3, 48, 48), 0.5)))
        optimizer.zero_grad()
        pseudo_label_loss(
            logits, MotionTargets(labels, labels, torch.ones_like(labels), torch.ones(1))
        ).backward()
        optimizer.step()
    assert ((logits > 0) != labels).sum() < 4


def test_the_probe_counts_where_a_trained_object_or_a_training_scene_is_and_nowhere_else() -> None:
    def image(scenery: int, *, has_object: bool) -> torch.Tensor:
        features = torch.eye(64)[scenery].view(1, 64, 1, 1).repeat(1, 1, 6, 8)
        features[0, :, :2, :2] = torch.eye(64)[0 if has_object else scenery].view(64, 1, 1)
        return features

    head = new_head()
    probe = head.add_probe()
    torch.nn.init.constant_(probe.shift, 1 / SHIFT_GAIN)
    head.gate.learn(unit_patches(image(1, has_object=True)), may_widen=False)
    probe.learn_prototypes(0, torch.eye(64)[:1], torch.eye(64)[1:2], num_videos=30)
    features = [
        torch.cat([image(2, has_object=True), image(1, has_object=False), image(2, has_object=False)])
    ]
    change = change_by_probe(head, features[0])
    assert change[:, 0, 0, 0].tolist() == pytest.approx([1 + CONTRAST_GAIN * MAX_CONTRAST, 1, 0], abs=1e-4)
    assert change[:, 0, -1, -1].tolist() == pytest.approx([0, 1, 0], abs=1e-4), "new scenery is not raised"
    assert probe.object_score(features[0])[:, 0].tolist() == pytest.approx([1, 0, 0], abs=1e-4)


def test_scenery_that_is_part_of_the_patches_of_small_objects_is_not_raised_in_a_new_scene() -> None:
    car, road = torch.eye(64)[:2]
    small_car = torch.nn.functional.normalize(car + road, dim=0)
    probe = new_head().add_probe()
    probe.learn_prototypes(0, small_car[None], road[None], num_videos=3)
    features = torch.stack([small_car, road] * 4).T.reshape(1, 64, 2, 4)
    change = probe.gated(torch.full((1, 1, 2, 4), 3.0), *probe.similarities(features))
    assert (change[..., ::2] > 3).all()
    assert not change[..., 1::2].any()


def test_an_object_that_the_built_in_model_is_sure_of_survives_beside_a_trained_one() -> None:
    person, dog, wall = torch.eye(64)[:3]
    probe = new_head().add_probe()
    probe.learn_prototypes(0, person[None], wall[None], num_videos=30)
    features = torch.stack([person, dog] * 4).T.reshape(1, 64, 2, 4)
    change = probe.gated(torch.full((1, 1, 2, 4), -9.0), *probe.similarities(features))
    assert (change < 0).all()
    assert (3 + change > 0).all()


@pytest.mark.parametrize(("num_videos", "weight"), [(1, 0.0), (4, 0.6), (30, 0.6)])
def test_what_one_video_has_taught_does_not_reach_merely_similar_scenes(
    num_videos: int, weight: float
) -> None:
    scene, other = torch.eye(64)[:2, None, :, None, None].repeat(1, 1, 1, 6, 8)
    head = new_head()
    probe = head.add_probe()
    torch.nn.init.constant_(probe.shift, 1 / SHIFT_GAIN)
    head.gate.learn(unit_patches(scene), may_widen=False)
    probe.learn_prototypes(0, torch.eye(64)[5:6], torch.eye(64)[:1], num_videos)
    features = [torch.cat([scene, 0.64 * scene + (1 - 0.64**2) ** 0.5 * other])]
    change = change_by_probe(head, features[0])
    assert change[:, 0, 0, 0].tolist() == pytest.approx([1, weight], abs=1e-3)
