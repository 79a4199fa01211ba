"""gwm's own DINOv2 against timm's, with the same random weights."""

import subprocess
import sys
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Literal

import pytest
import timm
import torch
from safetensors.torch import load_file, save_file

from gwm_model.config import BackboneConfig
from gwm_model.networks.backbone import load_backbone, weights_digest
from gwm_model.networks.dinov2 import SIZES, DinoV2, with_names_of_timm
from gwm_model.networks.weights import read_weights

NAME = "vit_small_patch14_dinov2.lvd142m"


@pytest.fixture
def weights(tmp_path: Path) -> Path:
    """As timm names and stores them, with scales at which each block counts."""
    network = timm.create_model(NAME, pretrained=False, num_classes=0, dynamic_img_size=True)
    state = {name: torch.randn_like(tensor) * 0.05 for name, tensor in network.state_dict().items()}
    state |= {name: tensor + 1 for name, tensor in state.items() if "norm" in name or "gamma" in name}
    save_file(state, tmp_path / "timm.safetensors")
    return tmp_path / "timm.safetensors"


@pytest.mark.slow
@pytest.mark.parametrize("size", [(518, 518), (112, 196)])
def test_features_are_those_of_timm(weights: Path, size: tuple[int, int]) -> None:
    config = BackboneConfig(name=NAME, weights=str(weights), blocks=(2, 5))
    own, reference = load_backbone(config), timm.create_model(NAME, num_classes=0, dynamic_img_size=True)
    assert isinstance(own.network, DinoV2)
    timm.models.load_checkpoint(reference, str(weights))
    images = torch.rand(2, 3, *size)
    with torch.no_grad():
        found = own(images)
        normalised = (images - own.mean) / own.std
        expected = reference.eval().forward_intermediates(
            normalised, indices=[2, 5], norm=True, intermediates_only=True
        )
    for maps, wanted in zip(found, expected, strict=True):
        torch.testing.assert_close(maps, wanted, atol=1e-4, rtol=1e-4)


def test_keys_and_their_stored_weights_are_those_of_timm(dinov2_weights: str) -> None:
    config = BackboneConfig(features="keys", blocks=(1, 3))
    own = load_backbone(config)
    reference = load_backbone(replace(config, frozen=False))
    assert (isinstance(own.network, DinoV2), isinstance(reference.network, DinoV2)) == (True, False)
    assert own.state_dict().keys() == reference.state_dict().keys()
    images = torch.rand(2, 3, 56, 84)
    torch.testing.assert_close(own(images), reference(images), atol=1e-3, rtol=1e-3)


def test_kept_positions_follow_the_grid_and_the_weights(weights: Path) -> None:
    config = BackboneConfig(name=NAME, weights=str(weights), blocks=(0,))
    used, images = load_backbone(config), torch.rand(1, 3, 28, 42)
    used(images.mT)
    assert torch.equal(used(images)[0], load_backbone(config)(images)[0])
    other = load_backbone(BackboneConfig(name=NAME, weights="none", blocks=(0,)))
    used.load_state_dict(other.state_dict())
    assert torch.equal(used(images)[0], other(images)[0])


def test_weights_in_other_shapes_are_converted(weights: Path, tmp_path: Path) -> None:
    """Positions of smaller training images, as timm can resize them."""
    state = load_file(weights)
    small = {**state, "pos_embed": state["pos_embed"][:, : 1 + 16**2].contiguous()}
    save_file(small, tmp_path / "small.safetensors")
    backbone = load_backbone(BackboneConfig(name=NAME, weights=str(tmp_path / "small.safetensors")))
    assert backbone.network.pos_embed.shape == state["pos_embed"].shape
    torch.testing.assert_close(backbone.network.cls_token, state["cls_token"])


def makers_weights(state: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """timm's weights as DINOv2's makers name and store them, written out by hand."""
    made = {
        "embeddings.cls_token": state["cls_token"],
        "embeddings.mask_token": torch.zeros(1, 384),
        "embeddings.position_embeddings": state["pos_embed"],
        "layernorm.weight": state["norm.weight"],
        "layernorm.bias": state["norm.bias"],
    }
    for kind in ("weight", "bias"):
        made[f"embeddings.patch_embeddings.projection.{kind}"] = state[f"patch_embed.proj.{kind}"]
        for number in range(12):
            own, theirs = f"blocks.{number}", f"encoder.layer.{number}"
            parts = state[f"{own}.attn.qkv.{kind}"].chunk(3)
            for name, part in zip(("query", "key", "value"), parts, strict=True):
                made[f"{theirs}.attention.attention.{name}.{kind}"] = part.clone()
            made[f"{theirs}.attention.output.dense.{kind}"] = state[f"{own}.attn.proj.{kind}"]
            for name in ("norm1", "norm2", "mlp.fc1", "mlp.fc2"):
                made[f"{theirs}.{name}.{kind}"] = state[f"{own}.{name}.{kind}"]
            for name in "12":
                made[f"{theirs}.layer_scale{name}.lambda1"] = state[f"{own}.ls{name}.gamma"]
    return made


@pytest.mark.parametrize("features", ["tokens", "keys"])
def test_the_makers_own_file_gives_the_same_features(
    weights: Path, tmp_path: Path, features: Literal["tokens", "keys"]
) -> None:
    save_file(makers_weights(load_file(weights)), tmp_path / "makers.safetensors")
    images = torch.rand(1, 3, 112, 196)
    found = [
        load_backbone(BackboneConfig(name=NAME, weights=str(path), features=features))(images)
        for path in (weights, tmp_path / "makers.safetensors")
    ]
    for own, makers in zip(*found, strict=True):
        assert torch.equal(own, makers)


def test_the_published_weights_are_understood(dinov2_weights: str) -> None:
    weights = dinov2_weights
    named = with_names_of_timm(read_weights(weights))
    expected = DinoV2(SIZES[NAME.removesuffix(".lvd142m")], 12).state_dict()
    assert {name: tensor.shape for name, tensor in named.items() if name != "mask_token"} == {
        name: tensor.shape for name, tensor in expected.items()
    }
    assert weights_digest(load_backbone(BackboneConfig(weights=weights))) == "b6648320fff2290b"


@pytest.mark.slow
def test_a_model_with_its_weights_needs_no_timm(weights: Path) -> None:
    code = (
        "import sys; from gwm_model.networks.backbone import load_backbone\n"
        "from gwm_model.config import BackboneConfig\n"
        f"load_backbone(BackboneConfig(weights={str(weights)!r})); print({{'timm', 'torchvision'}} & {{*sys.modules}})"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout == "set()\n"
