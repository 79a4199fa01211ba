"""A tiny segmenter with an instance head, and a server that answers with it."""

from typing import Any

from aiohttp.test_utils import TestClient, TestServer

from gwm.config import ServeConfig
from gwm.extras.serve.serve import make_app
from gwm_model import Segmenter
from gwm_model.config import BackboneConfig, SegmenterConfig
from gwm_model.detector.network import InstanceHead

TINY = SegmenterConfig(
    architecture="residual",
    height_px=96,
    width_px=144,
    backbone=BackboneConfig(name="vit_tiny_patch16_224", weights="none", blocks=(0, 1)),
)


def tiny_segmenter() -> Segmenter:
    segmenter = Segmenter(TINY).eval()
    assert segmenter.residual_head is not None
    assert segmenter.backbone is not None
    segmenter.residual_head.add_probe()
    segmenter.instance_head = InstanceHead(sum(segmenter.backbone.channels))
    return segmenter


async def served(find: Any, image: bytes) -> dict[str, Any]:
    async with TestClient(TestServer(make_app(find, ServeConfig()))) as client:
        return dict(await (await client.post("/object", data=image)).json())
