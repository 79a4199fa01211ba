"""int8 against float32, and when `auto` takes it."""

import copy
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import cv2
import pytest
import torch

from gwm_model import load_object_finder
from gwm_model.config import InferencePrecision, RefineConfig
from gwm_model.images import encode_downscaled
from gwm_model.networks.int8 import QuantizableLinear, int8_products
from gwm_model.networks.precision import inference_precision

pytestmark = pytest.mark.skipif(not torch.backends.mkldnn.is_available(), reason="torch has no oneDNN")


@torch.no_grad()
def test_a_layer_is_close_to_float32_whatever_the_scale_of_other_tokens() -> None:
    layer, x = QuantizableLinear(384, 96), torch.randn(2, 50, 384)
    x[0, 0] *= 1e4
    x[0, 1], x[0, 2] = 0.0, 3.0
    for _ in range(2):
        exact = layer(x)
        with int8_products():
            rounded = layer(x)
        assert 0 < ((rounded - exact).norm(dim=2) / exact.norm(dim=2)).max() < 0.02
        assert torch.equal(copy.deepcopy(layer)(x), exact)
        layer.weight.neg_()  # as training changes it


@pytest.mark.variant
def test_the_largest_products_do_not_overflow_without_vnni() -> None:
    """With weights of 8 bits they would, and the self-check notices that."""
    if not torch.cpu.get_capabilities().get("avx2"):
        pytest.skip("needs an x86 CPU")
    program = """
from gwm_model.networks import int8
assert int8.int8_works()
int8.MAX_WEIGHT = 127
assert not int8.int8_works.__wrapped__()
"""
    subprocess.run(
        [sys.executable, "-c", program], env=os.environ | {"ONEDNN_MAX_CPU_ISA": "AVX2"}, check=True
    )


@pytest.mark.parametrize(
    ("features", "expected"),
    [
        ("avx512_vnni", "int8"),
        ("avx_vnni", "int8"),
        ("avx2 sse4a", "int8"),
        ("avx2", "float32"),
        ("avx512_vnni amx_bf16", "bfloat16"),
    ],
)
def test_auto_follows_the_cpu(features: str, expected: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: dict.fromkeys(features.split(), True))
    assert inference_precision(QuantizableLinear(8, 8), torch.device("cpu"), "auto") == expected
    assert inference_precision(torch.nn.Linear(8, 8), torch.device("cpu"), "auto") != "int8"
    with pytest.raises(ValueError, match="add device=cpu"):
        inference_precision(QuantizableLinear(8, 8), torch.device("cuda"), "int8")


@pytest.mark.slow
def test_masks_are_near_float32_and_depend_on_neither_batch_nor_threads(
    photo_model: str, test_data: Path
) -> None:
    paths = sorted((test_data / "ECSSD/images").iterdir())[:3]
    images = [
        encode_downscaled(cv2.resize(cv2.imread(str(path), cv2.IMREAD_COLOR_RGB), (400, 300)))
        for path in paths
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
def test_auto_adds_bfloat16_to_int8(
    method: Any, photo_model: str, test_data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {"avx512_vnni": True, "avx512_bf16": True})
    image = cv2.imread(str(min((test_data / "ECSSD/images").iterdir())), cv2.IMREAD_COLOR_RGB)
    finder = replace(load_object_finder(photo_model), refine=RefineConfig(method=method))

    def regions(precision: InferencePrecision) -> torch.Tensor:
        return replace(finder, precision=precision).predict([image])[0].regions

    mixed, exact = regions("auto"), regions("float32")
    assert not torch.equal(mixed, regions("int8"))
    assert (mixed - exact).abs().mean() < 0.01
