from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch

from gwm.extras.demo.scenes import render_scene
from gwm_model import ObjectFinder, choose_foreground, merge_regions
from gwm_model.config import BackboneConfig, MergeConfig, RefineConfig, SegmenterConfig
from gwm_model.images import anchor_positions, digest_of
from gwm_model.inference.merge import merge_by_border
from gwm_model.inference.network import MaskNetwork
from gwm_model.inference.region_merger import RegionMerger
from gwm_model.networks.backbone import load_backbone
from gwm_model.networks.heads import joined
from gwm_model.networks.segmenter import Segmenter, build_segmenter
from gwm_model.postprocessing.pieces import without_minor_pieces

TINY_VIT = BackboneConfig(name="vit_tiny_patch16_224", weights="none", blocks=(1,))


@pytest.fixture
def unet() -> Segmenter:
    size = {"num_masks": 3, "height_px": 32, "width_px": 48, "hidden_channels": 8}
    return build_segmenter(SegmenterConfig(architecture="unet", **size)).eval()


def images(count: int, height: int = 32, width: int = 48) -> torch.Tensor:
    return torch.randint(0, 255, (count, 3, height, width), dtype=torch.uint8)


@pytest.mark.parametrize(("frames", "anchors"), [(1, 16), (5, 16), (17, 16), (1000, 16), (7, 3)])
def test_anchors_are_spread_evenly_over_the_whole_video(frames: int, anchors: int) -> None:
    positions = anchor_positions(frames, anchors)
    assert len(positions) == min(frames, anchors)
    share = frames / len(positions)
    assert all(number * share - 1 < at < (number + 1) * share for number, at in enumerate(positions))


def test_each_shot_of_a_video_decides_for_itself(unet: Segmenter) -> None:
    """Its masks are those of the shot alone, if the same frames decide."""
    scenes = [
        torch.from_numpy(render_scene(seed, num_frames=6).frames).permute(0, 3, 1, 2) for seed in (1, 2)
    ]
    finder = ObjectFinder(segmenter=unet, batch_size=6)
    alone = torch.cat([finder.find_in_video(scene, anchor_frames=6) for scene in scenes])
    assert torch.equal(finder.find_in_video(torch.cat(scenes), anchor_frames=12), alone)


def test_regions_are_probabilities_and_do_not_depend_on_the_batch(unet: Segmenter) -> None:
    batch = images(7)
    regions, features = ObjectFinder(segmenter=unet, batch_size=7).regions(batch)
    assert len(regions) == len(features) == 7
    torch.testing.assert_close(regions.sum(1), torch.ones(7, 32, 48))
    torch.testing.assert_close(ObjectFinder(segmenter=unet, batch_size=3).regions(batch)[0], regions)


@pytest.mark.parametrize(
    "error",
    [
        torch.OutOfMemoryError(),
        RuntimeError("CUDA error: out of memory"),
        RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`"),
    ],
)
def test_a_device_without_memory_sees_fewer_images_at_once(
    error: Exception, unet: Segmenter, monkeypatch: pytest.MonkeyPatch
) -> None:
    finder, batch = ObjectFinder(segmenter=unet, batch_size=7), images(7)
    see, tried = unet.forward_resized, list[int]()
    expected = finder.regions(batch)

    def see_two(some: torch.Tensor, *others: float, still: bool) -> tuple[torch.Tensor, list[torch.Tensor]]:
        tried.append(len(some))
        if len(some) > 2:
            raise error
        return see(some, *others, still=still)

    monkeypatch.setattr(unet, "forward_resized", see_two)
    for found, wanted in zip(finder.regions(batch), expected, strict=True):
        torch.testing.assert_close(found, wanted)
    assert tried == [7, 3, 1, 2, 4, 2, 2]
    outputs = finder.predict([*batch.permute(0, 2, 3, 1).contiguous().numpy()])
    torch.testing.assert_close(torch.stack([output.regions for output in outputs]), expected[0])


def test_images_are_seen_at_each_scale(unet: Segmenter) -> None:
    finder = ObjectFinder(segmenter=unet, input_scales=(1.0, 1.5), precision="float32")
    assert finder.input_size == (48, 64)
    batch = images(3, 48, 64)
    with torch.inference_mode():
        expected = unet.segment(batch, (1.0, 1.5))[0].softmax(1)
    torch.testing.assert_close(finder.regions(batch)[0], expected)


def test_a_mask_is_made_step_by_step(unet: Segmenter) -> None:
    image = render_scene(1, num_frames=1, height_px=32, width_px=48).frames[0]
    batch = torch.from_numpy(image).permute(2, 0, 1)[None]
    with torch.no_grad():
        logits, features = unet.segment(batch)
    regions = logits.softmax(1)
    labels = merge_by_border(regions, merge_regions(regions, features))
    found = regions[:, labels[0] == choose_foreground(regions, labels)].sum(1)
    alone = ObjectFinder(segmenter=unet, refine=RefineConfig(method="none"))
    assert torch.equal(alone.find(torch.from_numpy(image).permute(2, 0, 1)), found[0] > 0.5)


def test_what_fills_the_whole_photograph_is_no_object(
    unet: Segmenter, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Half of it is one."""
    finder, picture = ObjectFinder(segmenter=unet, refine=RefineConfig(method="none")), images(1)[0]
    for share, expected in ((1.0, 0.0), (0.5, 0.5)):
        found = torch.zeros(1, 32, 48)
        found[:, :, : int(share * 48)] = 1.0
        monkeypatch.setattr(RegionMerger, "object_probability", lambda *_, found=found: found)
        assert finder.find(picture).float().mean() == expected
        assert replace(finder, merge=MergeConfig(drop_full_masks=False)).find(picture).float().mean() == share


def test_images_keep_their_shapes(unet: Segmenter) -> None:
    """Each has about as many cells."""
    finder = ObjectFinder(segmenter=unet)
    shapes = [(48, 72), (720, 480), (300, 300), (480, 720), (900, 60)]
    sizes = [finder.inputs.for_image(*shape) for shape in shapes]
    assert sizes == [(32, 48), (48, 32), (32, 32), (32, 48), (80, 16)]
    guides = [np.zeros((*shape, 3), np.uint8) for shape in shapes]
    assert [seen.regions.shape[1:] for seen in finder.predict(guides)] == sizes


def test_a_video_is_one_decision_and_images_are_many(unet: Segmenter) -> None:
    finder = ObjectFinder(segmenter=unet, batch_size=4)
    masks, features = torch.softmax(3 * torch.randn(6, 4, 10, 12), 1), torch.randn(6, 5, 5, 6)
    decision = finder.region_merger.decide(masks, features)
    video = decision.probability(masks, features)
    assert torch.equal(video, masks[:, decision.labels == decision.object_is].sum(1))
    alone = finder.region_merger.object_probability(masks, features)
    decided = [
        finder.region_merger.decide(masks[image : image + 1], features[image : image + 1])
        for image in range(6)
    ]
    assert len({tuple(own.labels.tolist()) for own in decided}) > 1
    for image, own in enumerate(decided):
        assert torch.equal(alone[image], masks[image, own.labels == own.object_is].sum(0))


def test_stray_parts_are_dropped_by_a_pretrained_networks_features_alone(unet: Segmenter) -> None:
    """A swan on water with a wave that looks like water; both are in region 1."""
    masks, water, swan, other = torch.zeros(2, 2, 12, 16), *torch.eye(192)[:3]
    masks[:, 1, 3:9, 2:13] = 1.0
    masks[:, 0] = 1.0 - masks[:, 1]
    features = water[:, None, None].expand(-1, 12, 16).repeat(2, 1, 1, 1)
    features[:, :, 3:9, 2:7] = (0.9 * water + 0.4 * other)[:, None, None]
    features[:, :, 3:9, 7:13] = swan[:, None, None]
    helped = ObjectFinder(segmenter=build_segmenter(SegmenterConfig(backbone=TINY_VIT)))
    found = helped.region_merger.decide(masks, features).probability(masks, features) > 0.5
    assert found[:, 3:9, 8:13].all()
    assert not found[:, :, :6].any()
    for finder in (ObjectFinder(segmenter=unet), replace(helped, merge=MergeConfig(drop_stray_parts=False))):
        assert torch.equal(
            finder.region_merger.decide(masks, features).probability(masks, features), masks[:, 1]
        )


def test_a_network_that_knows_motion_alone_merges_by_the_border(unet: Segmenter) -> None:
    """The features say that the object and the near ground belong together: they move alike."""
    owner = torch.zeros(12, 16, dtype=torch.int64)
    owner[8:], owner[3:9, 4:11] = 1, 2
    masks = torch.nn.functional.one_hot(owner).permute(2, 0, 1)[None].float().repeat(2, 1, 1, 1)
    far = torch.where(owner == 0, 1.0, 0.0)
    features = torch.stack([far, 1 - far]).repeat(2, 1, 1, 1)
    alone = ObjectFinder(segmenter=unet)
    helped = replace(alone, merger=load_backbone(TINY_VIT))
    for finder, wanted in ((alone, owner == 2), (helped, owner > 0)):
        assert torch.equal(
            finder.region_merger.decide(masks, features).probability(masks, features)[0] > 0.5, wanted
        )
        assert torch.equal(finder.region_merger.object_probability(masks, features)[0] > 0.5, wanted)


def test_another_networks_features_are_of_enlarged_images(unet: Segmenter) -> None:
    finder = ObjectFinder(segmenter=unet, merger=load_backbone(TINY_VIT))
    assert finder.regions(images(2))[1].shape == (2, 192, 16, 24)  # 252 px high, in patches of 16


def test_what_is_no_image_and_a_network_that_is_broken_are_named(unet: Segmenter) -> None:
    finder = ObjectFinder(segmenter=unet, refine=RefineConfig(method="none"))
    for wrong in (torch.zeros(1, 9, 9, dtype=torch.uint8), torch.zeros(3, 9, 9)):
        with pytest.raises(ValueError, match=r"images are uint8 RGB \[3, H, W\], not"):
            finder.find(wrong)
    with torch.no_grad():
        unet.head.output.weight.fill_(torch.nan)
    with pytest.raises(FloatingPointError, match="not finite"):
        finder.find(images(1)[0])


def test_known_photographs_do_not_pass_the_network_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """But for those of which a part is looked at once more, closer."""
    config = SegmenterConfig(architecture="linear", num_masks=2, height_px=64, width_px=96, backbone=TINY_VIT)
    segmenter = build_segmenter(config).eval()
    guides = [np.asarray(render_scene(seed, num_frames=1).frames[0]) for seed in range(3)]
    finder = ObjectFinder(segmenter=segmenter, refine=RefineConfig(method="none"), precision="float32")
    expected, known = finder.predict(guides), {}
    for guide in guides[:2]:
        batch = torch.from_numpy(finder.resize(guide, still=True))[None]
        with torch.no_grad():
            said = segmenter.head.linear(joined(segmenter.features(batch / 255)))
        known |= {digest_of(image.numpy()): logits for image, (logits,) in zip(batch, said, strict=True)}
    passed, see = list[int](), segmenter.forward_resized
    monkeypatch.setattr(
        segmenter, "forward_resized", lambda some, *a, **b: passed.append(len(some)) or see(some, *a, **b)
    )
    for found, wanted in zip(replace(finder, cached_logits=known).predict(guides), expected, strict=True):
        torch.testing.assert_close(found.probability, wanted.probability, atol=1e-5, rtol=0)
    assert passed == [1]


@pytest.mark.parametrize(
    ("model", "scales", "kind", "is_large", "sides_px"),
    [
        ({}, (1.0,), "frame", False, [336, 484]),
        ({}, (1.0,), "frame", True, [336, 484]),
        ({}, (1.0,), "still", False, [336, 235]),
        ({}, (1.0,), "still", True, [336]),
        ({}, (1.0,), "small frame", False, [336, 336]),
        ({}, (1.0,), "small frame", True, [336]),
        ({}, (0.5,), "frame", False, [168, 168]),
        ({"height_px": 364, "width_px": 644}, (1.0,), "frame", False, [484, 484]),
        ({"height_px": 126, "width_px": 224}, (1.0,), "frame", False, [168, 242]),
        ({"architecture": "linear"}, (1.0,), "frame", False, [336, 336]),
        ({"architecture": "linear"}, (1.0,), "frame", True, [336]),
    ],
)
def test_only_the_crops_of_frames_are_seen_larger_and_then_for_objects_of_any_size(
    model: dict[str, Any],
    scales: tuple[float],
    kind: str,
    is_large: bool,
    sides_px: list[int],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    backbone = BackboneConfig(weights="none", blocks=(0,))
    segmenter = build_segmenter(SegmenterConfig(backbone=backbone, **{"architecture": "residual"} | model))
    finder = ObjectFinder(segmenter=segmenter.eval(), crop_scale=1.44, input_scales=scales)
    coarse = torch.zeros(1, 18, 32)
    coarse[:, 2:, 4 : 30 if is_large else 8] = 1
    monkeypatch.setattr(MaskNetwork, "coarse", lambda *_: coarse)
    passes, regions = [], MaskNetwork.regions

    def counted(network: MaskNetwork, seen: torch.Tensor, *, still: bool) -> object:
        passes.append(np.sqrt(seen.shape[2] * seen.shape[3]))
        return regions(network, seen, still=still)

    monkeypatch.setattr(MaskNetwork, "regions", counted)
    size_px = (180, 320) if kind == "small frame" else (480, 854)
    finder.predict(
        [images(1, *size_px)[0].permute(1, 2, 0).contiguous().numpy()],
        decision=None if kind == "still" else finder.decide_by_anchors([]),
    )
    assert passes == pytest.approx(sides_px, rel=0.04)


def test_a_crop_that_is_unsure_of_a_second_object_does_not_make_it_faint(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    backbone = BackboneConfig(weights="none", blocks=(0,))
    config = SegmenterConfig(architecture="linear", height_px=56, width_px=84, backbone=backbone)
    finder = ObjectFinder(segmenter=build_segmenter(config))
    coarse = torch.zeros(1, 32, 48)
    coarse[:, 10:20, 4:12] = coarse[:, 10:20, 20:28] = 1
    in_crop = torch.ones(1, 16, 35)
    in_crop[:, :, :16] = 0.5
    monkeypatch.setattr(MaskNetwork, "coarse", lambda *_: in_crop)
    (part,) = finder.network.closer(coarse, images(1, 112, 168) / 255, finder.decide_by_anchors([]))
    assert part.maps[0, 15, 8] < 1
    assert without_minor_pieces(coarse[:, None] > 0.5, part.maps[:, None], RefineConfig())[0, 0, 15, 8]


@pytest.mark.parametrize(("frame_px", "crop_wins"), [((112, 168), True), ((56, 84), False)])
def test_a_frames_crop_overrules_the_first_pass_only_if_it_shows_more(
    frame_px: tuple[int, int], crop_wins: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    backbone = BackboneConfig(weights="none", blocks=(0,))
    config = SegmenterConfig(architecture="linear", height_px=56, width_px=84, backbone=backbone)
    finder = ObjectFinder(segmenter=build_segmenter(config))
    coarse = torch.zeros(1, 16, 24)
    coarse[:, 6:10, 10:14] = 1
    monkeypatch.setattr(MaskNetwork, "coarse", lambda *_: torch.zeros(1, 16, 16))
    (part,) = finder.network.closer(coarse, images(1, *frame_px) / 255, finder.decide_by_anchors([]))
    assert (part.maps.max() < 0.5) == crop_wins
