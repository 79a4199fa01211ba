"""The sizes and shapes in which still images reach the network."""

import cv2
import numpy as np
import pytest
import torch

from gwm_model import ObjectFinder
from gwm_model.config import RefineConfig, SegmenterConfig
from gwm_model.images import InputSize
from gwm_model.networks.segmenter import build_segmenter
from gwm_model.stills import SHAPES, input_size, shrink_quickly

DEFAULT = InputSize((252, 448), 14)


@pytest.mark.parametrize("size", [(1080, 1920), (3000, 4000), (4000, 6000), (500, 500)])
def test_the_shapes_of_cameras_are_seen_as_a_video_frame_is(size: tuple[int, int]) -> None:
    for height, width in (size, size[::-1]):
        assert input_size(DEFAULT, height, width) == DEFAULT.for_image(height, width)


@pytest.mark.parametrize("inputs", [DEFAULT, InputSize((32, 48), 16), InputSize((224, 448), 14)])
def test_all_images_have_one_of_a_few_sizes_and_keep_it(inputs: InputSize) -> None:
    sizes = {input_size(inputs, height, 1000) for height in range(50, 9000, 10)}
    assert inputs.size in sizes
    assert len(sizes) <= len(SHAPES) + 1
    assert all(input_size(inputs, *size) == size for size in sizes)


def test_shrinking_by_much_leaves_little_moire() -> None:
    stripes = np.tile(np.uint8([0, 0, 255])[:, None], (900, 500, 3))
    assert np.ptp(shrink_quickly(stripes, 126, 210)) < np.ptp(cv2.resize(stripes, (210, 126))) / 3


def test_images_of_many_shapes_and_all_their_crops_share_passes(monkeypatch: pytest.MonkeyPatch) -> None:
    config = SegmenterConfig(architecture="unet", num_masks=2, height_px=144, width_px=256, hidden_channels=8)
    segmenter, passes = build_segmenter(config).eval(), []

    def finds_what_is_bright(images: torch.Tensor, *_: object, **__: object) -> tuple[torch.Tensor, list]:
        passes.append(len(images))
        bright = 255 * images[:, :1, ::8, ::8] - 128
        return torch.cat([-bright, bright], 1), [bright]

    monkeypatch.setattr(segmenter, "forward_resized", finds_what_is_bright)
    monkeypatch.setattr(segmenter, "finds_objects", lambda still: True)
    images = [np.zeros((height, 400, 3), np.uint8) for height in range(250, 340, 6)]
    for number, image in enumerate(images):
        image[100:180, 100 : 130 + 6 * number] = 255
    refine = RefineConfig(method="none", crop_refinement=True, remove_bars=False)
    finder = ObjectFinder(segmenter=segmenter, refine=refine, batch_size=64, precision="float32")
    found = finder.segment([*map(finder.downscaler, images)], [image.shape[:2] for image in images])
    assert passes == [6, 6, 9, 9]  # 3:2 and 4:3, each with its crops
    assert all(
        (each.mask == (image[..., 0] > 0)).mean() > 0.97 for each, image in zip(found, images, strict=True)
    )
