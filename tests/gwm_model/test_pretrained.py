import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import timm
import torch
from safetensors.torch import save

from gwm_model import Segmenter, save_segmenter
from gwm_model.config import SegmenterConfig
from gwm_model.networks.dinov2 import SIZES, DinoV2
from gwm_model.networks.segmenter import build_segmenter
from tests.helpers.hub_server import hub_server


@pytest.fixture
def segmenter() -> Segmenter:
    return build_segmenter(
        SegmenterConfig(architecture="unet", height_px=32, width_px=48, hidden_channels=8)
    ).eval()


def test_a_saved_segmenter_is_loaded_again(segmenter: Segmenter, tmp_path: Path) -> None:
    segmenter.save_pretrained(tmp_path / "model")
    loaded = Segmenter.from_pretrained(tmp_path / "model")
    images = torch.randint(0, 256, (2, 3, 40, 60), dtype=torch.uint8)
    assert torch.equal(loaded(images), segmenter(images))
    assert {path.name for path in (tmp_path / "model").iterdir()} == {
        "segmenter.json",
        "segmenter.safetensors",
    }


FETCH = """
import json, os, sys
import torch, torchvision

def fetch():
    from gwm_model import Segmenter
    from gwm_model.networks.backbone import load_backbone
    from gwm_model.config import BackboneConfig

    def segmenter():
        return sum(float(p.double().sum()) for p in Segmenter.from_pretrained("me/gwm").parameters())

    def backbone():
        found = load_backbone(BackboneConfig(name="vit_tiny_patch16_224", blocks=(1,)))
        return float(found.network.cls_token.sum())

    def dinov2():
        return float(load_backbone(BackboneConfig()).network.cls_token.sum())

    for each in (segmenter, backbone, dinov2):
        try:
            print(each())
        except ValueError as error:
            print(error)

for environment in json.loads(sys.argv[1]):
    if os.fork():
        assert os.wait()[1] == 0
    else:
        os.environ.update(environment)
        fetch()
        sys.exit()
"""
"""Each environment has a process of its own, as the hub's settings are read once; all begin with torch imported."""


@pytest.mark.slow
def test_models_and_backbones_come_from_the_hub_then_from_its_cache_and_else_are_named(
    segmenter: Segmenter, tmp_path: Path
) -> None:
    save_segmenter(segmenter, tmp_path / "model")
    model = {path.name: path.read_bytes() for path in (tmp_path / "model").iterdir()}
    network = timm.create_model("vit_tiny_patch16_224", pretrained=False, num_classes=0)
    torch.nn.init.constant_(network.cls_token, 0.25)
    name = timm.get_pretrained_cfg("vit_tiny_patch16_224").hf_hub_id
    dinov2 = {
        key: value.half() for key, value in DinoV2(SIZES["vit_small_patch14_dinov2"], 12).state_dict().items()
    }
    repositories = {
        "models/me/gwm": model | {"pytorch_model.bin": b"a pickle"},
        f"models/{name}": {"model.safetensors": save(network.state_dict())},
        "models/facebook/dinov2-small": {
            "model.safetensors": save(dinov2 | {"cls_token": torch.full((1, 1, 384), 0.5)})
        },
    }
    expected = [
        str(sum(float(parameter.detach().double().sum()) for parameter in segmenter.parameters())),
        "48.0",
        "192.0",
    ]

    with hub_server(repositories) as (address, asked):
        offline = {"HF_HUB_OFFLINE": "1"}
        quiet = {"HF_HUB_DISABLE_XET": "1", "HF_HUB_DISABLE_PROGRESS_BARS": "1"}
        done = subprocess.run(
            [sys.executable, "-c", FETCH, json.dumps([offline, {"HF_ENDPOINT": address}, offline])],
            env={**os.environ, **quiet, "HF_HOME": str(tmp_path / "hub")},
            capture_output=True,
            text=True,
            check=True,
        )
    no_model, no_backbone, no_dinov2, *fetched = done.stdout.splitlines()
    assert no_model.startswith("me/gwm is neither a local folder nor a gwm model on the Hugging Face hub")
    assert no_backbone.startswith(
        "The weights of vit_tiny_patch16_224 are not in the cache of the Hugging Face hub"
    )
    assert "offline mode is enabled" in no_backbone
    assert no_backbone.endswith(
        "model.safetensors where there is a network, and name the file in backbone.weights."
    )
    assert no_dinov2.startswith("The weights of vit_small_patch14_dinov2.lvd142m are not in the cache")
    assert no_dinov2.endswith("name the file in GWM_BACKBONE_WEIGHTS.")
    pinned = "/facebook/dinov2-small/resolve/ed25f3a31f01632728cabb09d1542f84ab7b0056/model.safetensors"
    assert pinned in no_dinov2
    assert {path for path in asked if "dinov2" in path} == {pinned}
    assert fetched == [*expected, *expected]
    assert not [path for path in asked if "pytorch_model" in path]
