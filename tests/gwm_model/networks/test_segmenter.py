import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest
import timm
import torch
from safetensors.torch import load_file, save_file

from gwm_model.config import BackboneConfig, ObjectiveConfig, OptimizerConfig, SegmenterConfig
from gwm_model.inference.object_finder import ObjectFinder
from gwm_model.learning.training import (
    SegmenterLoss,
    TrainBatch,
    learning_rate_at,
    make_optimizer,
    train_step,
)
from gwm_model.networks.backbone import load_backbone, weights_digest
from gwm_model.networks.segmenter import build_segmenter, load_segmenter, save_segmenter

TINY_VIT = BackboneConfig(name="vit_tiny_patch16_224", weights="none", blocks=(1, 2))
UNET = SegmenterConfig(architecture="unet", num_masks=3, height_px=64, width_px=96, hidden_channels=8)
MASKFORMER = SegmenterConfig(
    architecture="maskformer",
    num_masks=3,
    height_px=64,
    width_px=96,
    backbone=TINY_VIT,
    hidden_channels=16,
    decoder_layers=2,
)


def images(count: int = 2, height: int = 50, width: int = 70) -> torch.Tensor:
    return torch.randint(0, 255, (count, 3, height, width), dtype=torch.uint8)


@pytest.mark.parametrize(("config", "size"), [(UNET, (64, 96)), (MASKFORMER, (16, 24))])
def test_images_of_any_size_and_both_types_have_logits(
    config: SegmenterConfig, size: tuple[int, int]
) -> None:
    segmenter, batch = build_segmenter(config).eval(), images()
    with torch.no_grad():
        logits, features = segmenter.segment(batch)
        assert (logits.shape, len(features)) == ((2, 3, *size), 2)
        assert torch.isfinite(logits).all()
        for same in (batch, batch.float() / 255):
            torch.testing.assert_close(segmenter(same), logits, atol=1e-5, rtol=0)


@pytest.mark.parametrize("config", [UNET, MASKFORMER])
def test_several_scales_are_the_mean_of_their_logits_on_the_largest_grid(config: SegmenterConfig) -> None:
    segmenter, batch = build_segmenter(config).eval(), images()
    assert segmenter.input_size(1.4) == (96, 128)  # 89.6 and 134.4 in whole patches of 16
    larger = build_segmenter(replace(config, height_px=96, width_px=128)).eval()
    larger.load_state_dict(segmenter.state_dict())
    with torch.no_grad():
        (small, features), (large, _) = segmenter.segment(batch), larger.segment(batch)
        logits, kept = segmenter.segment(batch, (1.0, 1.4))
    enlarged = torch.nn.functional.interpolate(small, large.shape[2:], mode="bilinear")
    torch.testing.assert_close(logits, (enlarged + large) / 2)
    assert torch.equal(kept, features)


@pytest.mark.parametrize("config", [UNET, MASKFORMER])
def test_saved_and_loaded_segmenters_agree_bit_for_bit(config: SegmenterConfig, tmp_path: Path) -> None:
    segmenter, batch = build_segmenter(config).eval(), images()
    save_segmenter(segmenter, tmp_path)
    loaded = load_segmenter(tmp_path)
    assert loaded.config == config.with_sizes(config.head_sizes())
    with torch.no_grad():
        assert torch.equal(loaded(batch), segmenter(batch))


def test_weights_that_older_versions_saved_without_need_are_left_out(tmp_path: Path) -> None:
    backbone = replace(TINY_VIT, features="keys")
    segmenter = build_segmenter(replace(MASKFORMER, backbone=backbone, decoder_layers=0)).eval()
    save_segmenter(segmenter, tmp_path)
    weights = load_file(tmp_path / "segmenter.safetensors")
    older = (
        "backbone.network.norm.weight",
        "backbone.network.blocks.2.mlp.fc1.bias",
        "head.query_decoder.project.bias",
    )
    assert not weights.keys() & set(older)
    save_file(weights | {name: torch.zeros(3) for name in older}, tmp_path / "segmenter.safetensors")
    batch = images()
    with torch.no_grad():
        assert torch.equal(load_segmenter(tmp_path)(batch), segmenter(batch))


def test_a_model_that_has_learned_nothing_of_appearance_is_of_use(tmp_path: Path) -> None:
    """One from an older version: its regions stay the same, and frames or images teach their own appearance."""
    segmenter = build_segmenter(MASKFORMER).eval()
    save_segmenter(segmenter, tmp_path)
    weights = load_file(tmp_path / "segmenter.safetensors")
    older = {name: tensor for name, tensor in weights.items() if not name.startswith("appearance.")}
    assert len(older) == len(weights) - 2
    save_file(older, tmp_path / "segmenter.safetensors")
    loaded, batch = load_segmenter(tmp_path), images()
    with torch.no_grad():
        assert torch.equal(loaded(batch), segmenter(batch))
    finder = ObjectFinder(segmenter=loaded)
    assert finder.find_in_video(batch).shape == (len(batch), *batch.shape[2:])
    assert finder.find(batch[0]).shape == batch.shape[2:]


def test_a_damaged_checkpoint_is_one_clear_error(tmp_path: Path) -> None:
    save_segmenter(build_segmenter(UNET), tmp_path)
    weights = load_file(tmp_path / "segmenter.safetensors")
    weights.pop("head.output.bias")
    save_file(weights, tmp_path / "segmenter.safetensors")
    with pytest.raises(ValueError, match="does not fit"):
        load_segmenter(tmp_path)
    (tmp_path / "segmenter.safetensors").write_bytes(b"not tensors")
    with pytest.raises(ValueError, match="does not fit"):
        load_segmenter(tmp_path)
    (tmp_path / "segmenter.json").write_text(json.dumps({"format_version": 99, "segmenter": {}}))
    with pytest.raises(ValueError, match="does not describe a segmenter"):
        load_segmenter(tmp_path)
    with pytest.raises(ValueError, match="holds no segmenter"):
        load_segmenter(tmp_path / "elsewhere")


def test_tokens_are_laid_out_row_by_row() -> None:
    backbone = load_backbone(replace(TINY_VIT, blocks=(0,)))
    for block in backbone.network.blocks:
        block.register_forward_hook(lambda _m, inputs, _o: inputs[0])  # the block passes its input
    backbone.network.norm = torch.nn.Identity()
    pixels = torch.full((1, 3, 64, 96), 0.2)
    changed = pixels.clone()
    changed[:, :, 16:32, 80:96] = 0.9  # the patch in row 1, column 5
    difference = (backbone(pixels)[0] - backbone(changed)[0]).abs().sum(1)[0]
    assert torch.nonzero(difference > 1e-3).tolist() == [[1, 5]]


def test_keys_are_maps_like_tokens_and_a_smaller_patch_stride_makes_them_finer() -> None:
    pixels = torch.rand(1, 3, 64, 96)
    coarse = load_backbone(TINY_VIT)
    fine = load_backbone(replace(TINY_VIT, patch_stride_px=8))
    fine.load_state_dict(coarse.state_dict())
    for backbone in (coarse, load_backbone(replace(TINY_VIT, features="keys"))):
        assert [tuple(block.shape) for block in backbone(pixels)] == [(1, 192, 4, 6)] * 2
    assert fine(pixels)[0].shape == (1, 192, 7, 11)
    embed = coarse.network.patch_embed.proj(pixels), fine.network.patch_embed.proj(pixels)
    assert torch.allclose(embed[1][:, :, ::2, ::2], embed[0], atol=1e-5)


def test_threads_that_share_a_backbone_get_the_keys_of_their_own_images() -> None:
    """Training draws a picture while a thread makes the next batch."""
    backbone = load_backbone(replace(TINY_VIT, features="keys"))
    pixels = torch.rand(40, 1, 3, 64, 96)
    with torch.no_grad():
        alone = [backbone(image) for image in pixels]
    with ThreadPoolExecutor(2) as threads:
        together = list(threads.map(backbone, pixels))
    for expected, found in zip(alone, together, strict=True):
        assert all(map(torch.equal, found, expected))


def test_a_frozen_backbone_has_no_gradient_and_a_trained_one_has() -> None:
    for frozen in (True, False):
        segmenter = build_segmenter(replace(MASKFORMER, backbone=replace(TINY_VIT, frozen=frozen))).train()
        segmenter(images()).sum().backward()
        assert segmenter.backbone is not None
        gradients = [p.grad is not None for p in segmenter.backbone.network.blocks.parameters()]
        assert any(gradients) is not frozen
        assert segmenter.backbone.training is not frozen


def test_a_convolutional_backbone_gives_maps_of_several_sizes() -> None:
    backbone = load_backbone(BackboneConfig(name="resnet18", weights="none", blocks=(1, 2, 3)))
    maps = backbone(torch.rand(1, 3, 64, 96))
    assert [tuple(each.shape) for each in maps] == [(1, 64, 16, 24), (1, 128, 8, 12), (1, 256, 4, 6)]
    segmenter = build_segmenter(replace(MASKFORMER, backbone=backbone.config))
    assert segmenter(images()).shape == (2, 3, 64, 96)


def test_wrong_weights_and_blocks_are_clear_errors(tmp_path: Path) -> None:
    save_file({"foreign": torch.zeros(3)}, tmp_path / "foreign.safetensors")
    (tmp_path / "text.pth").write_text("not a checkpoint")
    for message, values in {
        "does not fit the backbone": {"weights": str(tmp_path / "foreign.safetensors")},
        "is no checkpoint": {"weights": str(tmp_path / "text.pth")},
        "No such weights file": {"weights": str(tmp_path / "missing.pth")},
        "timm has no backbone": {"name": "vit_of_nobody"},
        "has blocks 0 to 11": {"blocks": (3, 12)},
    }.items():
        with pytest.raises(ValueError, match=message):
            load_backbone(replace(TINY_VIT, **values))


def test_the_offline_setup_leaves_the_papers_merge_network_its_own_weights(
    dinov2_weights: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """DINO ViT-S/8 has the width and depth of DINOv2-S, and timm would resample the patches."""
    dino, create_model, downloads = BackboneConfig(name="vit_small_patch8_224.dino"), timm.create_model, []

    def create(name: str, pretrained: bool, **shape: object) -> torch.nn.Module:
        downloads.append(pretrained)
        return create_model(name, pretrained=False, **shape)

    monkeypatch.setattr(timm, "create_model", create)
    monkeypatch.setattr("gwm_model.networks.backbone.reach_hub", lambda _: None)
    monkeypatch.setenv("GWM_BACKBONE_WEIGHTS", dinov2_weights)
    assert weights_digest(load_backbone(dino)) != weights_digest(load_backbone(BackboneConfig()))
    assert downloads == [True]
    with pytest.raises(ValueError, match="its patches have 14 pixels, not 8"):
        load_backbone(replace(dino, weights=dinov2_weights))


@pytest.mark.parametrize(
    ("name", "other", "options"),
    [
        ("resnet10t", "resnet10t", {"layers": (2, 1, 1, 1)}),
        ("vit_tiny_patch16_224", "vit_tiny_patch16_224", {"init_values": 1e-5}),
        ("vit_small_patch14_dinov2", "vit_small_patch14_reg4_dinov2", {}),
    ],
)
def test_weights_with_more_layers_or_tokens_than_the_backbone_are_refused(
    name: str, other: str, options: dict[str, object], tmp_path: Path
) -> None:
    config = BackboneConfig(name=name, blocks=(1, 2), weights=str(tmp_path / "weights.pth"))
    torch.save(timm.create_model(name).state_dict(), config.weights)
    load_backbone(config)  # with its classifier and the stages that are not used
    torch.save(timm.create_model(other, **options).state_dict(), config.weights)
    with pytest.raises(ValueError, match="does not fit the backbone"):
        load_backbone(config)


def test_a_variable_names_weights_that_take_the_place_of_a_download(
    dinov2_weights: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    weights = tmp_path / "changed.safetensors"
    save_file(load_file(dinov2_weights) | {"embeddings.cls_token": torch.ones(1, 1, 384)}, weights)
    monkeypatch.setenv("GWM_BACKBONE_WEIGHTS", str(weights))
    backbone = load_backbone(BackboneConfig())
    maps = backbone(torch.rand(1, 3, 56, 84))
    assert [tuple(each.shape) for each in maps] == [(1, 384, 4, 6)] * 2
    assert (backbone.network.cls_token == 1).all()
    save_file({"foreign": torch.zeros(3)}, tmp_path / "foreign.safetensors")
    monkeypatch.setenv("GWM_BACKBONE_WEIGHTS", str(tmp_path / "foreign.safetensors"))
    with pytest.raises(ValueError, match=r"^GWM_BACKBONE_WEIGHTS: .* does not fit the backbone vit_tiny"):
        load_backbone(replace(TINY_VIT, weights="pretrained"))
    digest = weights_digest(backbone)
    assert digest == weights_digest(backbone.half())
    assert digest != weights_digest(load_backbone(BackboneConfig(weights="none")))


def two_colours(count: int = 4) -> TrainBatch:
    """Red squares that move against a blue background: colour tells motion."""
    pixels, flow = torch.zeros(count, 3, 64, 96), torch.zeros(count, 1, 2, 64, 96)
    pixels[:, 2] = 0.8
    for number in range(count):
        rows, columns = slice(8 + 8 * number, 32 + 8 * number), slice(10 + 12 * number, 40 + 12 * number)
        pixels[number, :, rows, columns] = torch.tensor([0.9, 0.1, 0.1]).view(3, 1, 1)
        flow[number, 0, 0, rows, columns] = 6.0
    return TrainBatch(images=pixels, features=[], flow=flow)


@pytest.mark.slow
def test_training_separates_what_moves() -> None:
    torch.manual_seed(0)
    module = SegmenterLoss(build_segmenter(replace(UNET, num_masks=2)), ObjectiveConfig())
    optimizer, batch = make_optimizer(module, OptimizerConfig()), two_colours()
    for _ in range(60):
        train_step(module, optimizer, batch, learning_rate=3e-3, max_gradient_norm=1.0)
    regions = module.segmenter(batch.images).argmax(1)
    inside = batch.flow[:, 0, 0] > 0
    agreement = ((regions == 1) == inside).float().mean()
    assert max(agreement, 1 - agreement) > 0.97


@pytest.mark.parametrize(
    "config",
    [
        UNET,
        MASKFORMER,
        replace(MASKFORMER, decoder_layers=0, image_skip=False),
        replace(MASKFORMER, backbone=replace(TINY_VIT, frozen=False)),
        replace(MASKFORMER, backbone=replace(TINY_VIT, frozen=False, features="keys"), photo_layer=True),
    ],
)
def test_every_trained_parameter_has_a_gradient(config: SegmenterConfig) -> None:
    """Otherwise, the optimiser and the checkpoints would carry weights that never learn."""
    module = SegmenterLoss(build_segmenter(config), ObjectiveConfig()).train()
    train_step(
        module,
        make_optimizer(module, OptimizerConfig()),
        two_colours(),
        learning_rate=1e-3,
        max_gradient_norm=1.0,
    )
    trained = {name: each.grad for name, each in module.named_parameters() if each.requires_grad}
    assert trained
    assert [name for name, gradient in trained.items() if gradient is None] == []


class InfiniteLoss(torch.nn.Module):
    """A loss that is not finite, with a gradient that would be."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(3))

    def forward(self, batch: TrainBatch) -> torch.Tensor:
        return self.weight.sum() + batch.images.sum() * float("inf")


def test_a_loss_that_is_not_finite_has_no_gradient_either() -> None:
    """So with several ranks all of them see it: their gradients are averaged, their losses are not."""
    module = InfiniteLoss()
    optimizer = make_optimizer(module, OptimizerConfig())
    values = train_step(module, optimizer, two_colours(), learning_rate=1e-3, max_gradient_norm=1.0)
    assert values["gradient_norm"] != values["gradient_norm"]
    assert torch.equal(module.weight, torch.ones(3))


def test_features_given_train_as_features_computed() -> None:
    module = SegmenterLoss(build_segmenter(replace(MASKFORMER, num_masks=2)), ObjectiveConfig()).eval()
    batch = two_colours()
    flow = torch.nn.functional.interpolate(batch.flow[:, 0], (16, 24), mode="area")[:, None]
    features = module.segmenter.features(batch.images)
    losses = [module(TrainBatch(batch.images, given, flow)).item() for given in ([], features)]
    assert losses[0] == losses[1]


def test_learning_rate_warms_up_and_decays_to_zero() -> None:
    config = OptimizerConfig(learning_rate=1.0, warmup_steps=10, decay_fraction=0.5)
    rates = [learning_rate_at(step, 100, config) for step in range(100)]
    assert rates[0] == pytest.approx(0.1)
    assert rates[9:50] == [1.0] * 41
    assert rates[75] == pytest.approx(0.5)
    assert rates[99] == pytest.approx(0.02)


def test_poly_is_warm_up_times_a_power_of_the_steps_left() -> None:
    """Closed form of detectron2's WarmupPolyLR with the values of the published code."""
    config = OptimizerConfig(learning_rate=1.5e-4, schedule="poly", warmup_steps=1500, poly_steps=160_000)
    rates = {step: learning_rate_at(step, 20_000, config) for step in (0, 750, 1500, 10_000, 19_999)}
    assert rates[0] == pytest.approx(1.5e-4 * 1e-6)
    assert rates[750] == pytest.approx(1.5e-4 * (0.5 + 0.5e-6) * (1 - 750 / 160_000) ** 0.9)
    assert rates[1500] == pytest.approx(1.5e-4 * (1 - 1500 / 160_000) ** 0.9)
    assert rates[19_999] == pytest.approx(0.887 * 1.5e-4, rel=1e-3)
    assert learning_rate_at(200_000, 200_001, config) == 0.0


def test_norms_biases_and_queries_are_not_decayed() -> None:
    module = SegmenterLoss(build_segmenter(MASKFORMER), ObjectiveConfig())
    decayed, plain = make_optimizer(module, OptimizerConfig(weight_decay=0.1)).param_groups
    assert decayed["weight_decay"] == 0.1
    assert plain["weight_decay"] == 0.0
    assert all(parameter.ndim > 1 for parameter in decayed["params"])
    assert any(parameter is module.segmenter.head.query_decoder.queries for parameter in plain["params"])
    frozen = {id(parameter) for parameter in module.segmenter.backbone.parameters()}
    assert not frozen & {id(parameter) for group in (decayed, plain) for parameter in group["params"]}


@pytest.mark.parametrize("name", ["mobilevit_xxs", "davit_tiny", "deit_tiny_patch16_224"])
def test_a_backbone_is_known_by_its_kind_and_not_by_its_name(name: str) -> None:
    backbone = load_backbone(BackboneConfig(name=name, blocks=(1, 2), weights="none"))
    assert backbone.is_transformer == name.startswith("deit")
    assert len(backbone(torch.zeros(1, 3, 64, 96))) == 2


def test_a_backbone_for_images_of_one_size_is_refused() -> None:
    swin = BackboneConfig(name="swin_tiny_patch4_window7_224", blocks=(1, 2), weights="none")
    with pytest.raises(ValueError, match="takes images of one size only"):
        load_backbone(swin)


@pytest.mark.variant
def test_loading_and_running_the_default_model_imports_no_compiler(
    dinov2_weights: str, tmp_path: Path
) -> None:
    """That would double the time of one photograph."""
    config = SegmenterConfig(height_px=56, width_px=84, backbone=BackboneConfig(weights=dinov2_weights))
    save_segmenter(build_segmenter(config), tmp_path)
    program = """
import sys, torch
from gwm_model import load_object_finder
load_object_finder(sys.argv[1]).find(torch.zeros(3, 56, 84, dtype=torch.uint8))
print({"torch._dynamo", "sympy"} & {*sys.modules})
"""
    assert subprocess.check_output([sys.executable, "-c", program, tmp_path], text=True) == "set()\n"
