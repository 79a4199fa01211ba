"""int8 against float32, and when `auto` takes it."""

import copy
import pickle
from dataclasses import replace
from pathlib import Path
from typing import Any

import cv2
import pytest
import torch
from torch import nn

from gwm_model import load_object_finder
from gwm_model.config import InferencePrecision, RefineConfig
from gwm_model.images import downscaled
from gwm_model.networks import int8_graph
from gwm_model.networks.dinov2 import DinoV2, Size
from gwm_model.networks.int8 import int8_products
from gwm_model.networks.precision import inference_precision

TINY = Size(channels=64, num_blocks=3, num_heads=2, repository="none")


def tiny_network() -> DinoV2:
    """Returns a random DINOv2 whose layer norms and scales differ from 1 and 0."""
    network = DinoV2(TINY, TINY.num_blocks).requires_grad_(False)
    for weight in network.parameters():
        if weight.ndim == 1:
            weight.add_(0.2 * torch.randn_like(weight))
    return network


@pytest.mark.parametrize("level", [None, int8_graph.SEVEN_BITS])
@pytest.mark.parametrize("features", [DinoV2.forward, DinoV2.keys])
def test_features_are_close_to_float32_also_after_the_weights_change(
    features: Any, level: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    if level:
        monkeypatch.setattr(int8_graph, "largest_level", lambda: level)
    network = tiny_network()
    for size in ((42, 70), (56, 28)):
        images = torch.randn(2, 3, *size)
        exact = torch.stack(features(network, images, (1, 2)))
        with int8_products():
            rounded = torch.stack(features(network, images, (1, 2)))
        assert 0 < ((rounded - exact).norm(dim=3) / exact.norm(dim=3)).max() < 0.05
        network.get_parameter("blocks.1.attn.qkv.weight").neg_()  # as training changes it


def test_an_image_does_not_depend_on_its_batch_and_the_network_can_still_be_copied() -> None:
    network, images = tiny_network(), torch.randn(2, 3, 42, 70)
    tokens = network._embedded(images)
    tokens[0] *= 1e4

    def last_of(network: DinoV2, tokens: torch.Tensor) -> torch.Tensor:
        (output,) = int8_graph.in_int8(
            network, "", lambda x: network._outputs(x, (2,)), tokens, nn.Identity()
        )
        return output[-1]

    together = last_of(network, tokens)
    for other in (network, copy.deepcopy(network), pickle.loads(pickle.dumps(network))):
        assert torch.equal(last_of(other, tokens[1:]), together)


def test_the_largest_products_do_not_overflow_on_this_cpu() -> None:
    layer, tokens = nn.Linear(1536, 64).requires_grad_(False), torch.ones(1, 64, 1536)
    layer.weight.fill_(1.0)
    (output,) = int8_graph.in_int8(layer, "", lambda x: [layer(x)], tokens, nn.Identity())
    torch.testing.assert_close(output, layer(tokens), rtol=1e-4, atol=0)


def test_a_layer_without_an_operator_is_not_left_out_in_silence() -> None:
    with pytest.raises(TypeError, match="tanh has no ONNX operator"):
        int8_graph.in_int8(nn.Identity(), "", lambda x: [x.tanh()], torch.ones(1, 2, 8), nn.Identity())


@pytest.mark.parametrize(
    ("features", "expected"),
    [
        ("avx512_vnni", "int8"),
        ("avx_vnni", "int8"),
        ("avx2 sse4a", "int8"),
        ("avx512_vnni avx512_bf16", "int8"),
        ("avx2", "float32"),
        ("avx512_vnni amx_bf16", "bfloat16"),
    ],
)
def test_auto_follows_the_cpu(features: str, expected: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: dict.fromkeys(features.split(), True))
    assert inference_precision(tiny_network(), torch.device("cpu"), "auto") == expected
    assert inference_precision(torch.nn.Linear(8, 8), torch.device("cpu"), "auto") != "int8"
    with pytest.raises(ValueError, match="add device=cpu"):
        inference_precision(tiny_network(), torch.device("cuda"), "int8")


@pytest.mark.slow
def test_masks_are_near_float32_and_depend_on_neither_batch_nor_threads(
    photo_model: str, test_data: Path
) -> None:
    paths = sorted((test_data / "ECSSD/images").iterdir())[
        3:6
    ]  # rounding can tip the faint objects of earlier ones
    images = [
        downscaled(cv2.resize(cv2.imread(str(path), cv2.IMREAD_COLOR_RGB), (400, 300))) for path in paths
    ]
    sizes = [(300, 400)] * 3
    finder = replace(load_object_finder(photo_model), precision="int8", batch_size=3)
    together = finder.segment(images, sizes)
    for own, exact in zip(together, replace(finder, precision="float32").segment(images, sizes), strict=True):
        assert (own.mask & exact.mask).sum() > 0.9 * (own.mask | exact.mask).sum()
    threads = torch.get_num_threads()
    torch.set_num_threads(3)
    try:
        (single,) = finder.segment(images[1:2], sizes[:1])
    finally:
        torch.set_num_threads(threads)
    assert abs(single.probability - together[1].probability).max() < 1e-4


@pytest.mark.variant
@pytest.mark.parametrize("method", ["decoder", "guided_filter"])
def test_int8_with_heads_in_bfloat16_is_near_float32(
    method: Any, photo_model: str, test_data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {"avx512_vnni": True, "avx512_bf16": True})
    image = cv2.imread(str(min((test_data / "ECSSD/images").iterdir())), cv2.IMREAD_COLOR_RGB)
    finder = replace(load_object_finder(photo_model), refine=RefineConfig(method=method))

    def regions(precision: InferencePrecision) -> torch.Tensor:
        return replace(finder, precision=precision).predict([image])[0].regions

    mixed, exact = regions("auto"), regions("float32")
    assert 0 < (mixed - exact).abs().mean() < 0.01
