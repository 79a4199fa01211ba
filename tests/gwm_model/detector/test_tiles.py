"""Tiles share batches, and their features join without seams, on any device."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch.nn import functional as F

from gwm_model.config import BackboneConfig, SegmenterConfig
from gwm_model.detector.tiles import FeatureExtractor, TiledImage
from gwm_model.detector.training import new_head
from gwm_model.inference.object_finder import ObjectFinder
from gwm_model.networks.segmenter import Segmenter
from tests.helpers.pretended_gpu import pretended_gpu

IMAGES = [*np.random.default_rng(0).integers(256, size=(16, 112, 168, 3), dtype=np.uint8)]


@pytest.fixture
def finder() -> ObjectFinder:
    torch.manual_seed(0)
    backbone = BackboneConfig(weights="none", blocks=(0,))
    segmenter = Segmenter(
        SegmenterConfig(architecture="linear", height_px=56, width_px=84, backbone=backbone)
    )
    segmenter.instance_head = new_head([384], 0)
    segmenter.instance_head.add_prototypes(384)
    return ObjectFinder(segmenter=segmenter.eval(), tiles=2, batch_size=64, precision="float32")


def test_sixteen_images_and_their_tiles_take_three_passes(finder: ObjectFinder) -> None:
    batches = []
    finder.segmenter.backbone.register_forward_hook(lambda _, given, __: batches.append(len(given[0])))
    together = finder.predict(IMAGES)
    assert (batches[0], batches[-1]) == (16, 64)
    assert len(batches) <= 3
    (alone,) = replace(finder, batch_size=3).predict(IMAGES[5:6])
    for batched, single in zip(together[5].raw_objects.tiled, alone.raw_objects.tiled, strict=True):
        np.testing.assert_allclose(batched, single, atol=1e-4, rtol=1e-4)


def test_joined_features_lie_where_their_pixels_do(finder: ObjectFinder) -> None:
    finder.segmenter.features = lambda pixels: [F.avg_pool2d(pixels, 14)]
    extractor = FeatureExtractor(finder.segmenter, "float32", 5)
    joined = extractor.of_tiles(TiledImage(image, (112, 168), (42, 70)) for image in IMAGES[:3])
    torch.testing.assert_close(torch.stack([*joined]), extractor(IMAGES[:3]))


def test_a_gpu_never_waits_between_tiles(finder: ObjectFinder) -> None:
    with pretended_gpu() as waits:
        finder.segmenter.to("cuda")
        assert replace(finder, batch_size=4).predict(IMAGES[:2])[1].raw_objects.tiled is not None
    assert not [line for line in waits if line.startswith(("tiles.py", "segmenter.py"))]
