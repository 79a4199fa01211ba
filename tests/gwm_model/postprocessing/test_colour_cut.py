import cv2
import numpy as np
import pytest
import torch

from gwm_model.images import resize_image
from gwm_model.postprocessing import colour_cut
from gwm_model.postprocessing.pieces import without_minor_pieces
from gwm_model.postprocessing.upsampling import as_batch
from tests.helpers.orange_object import picture_of


def along_colours(probability: np.ndarray, picture: np.ndarray) -> np.ndarray:
    return colour_cut.along_colours(torch.from_numpy(probability)[None, None], as_batch(picture))[
        0, 0
    ].numpy()


def without_specks(mask: np.ndarray) -> np.ndarray:
    plane = torch.from_numpy(mask)[None, None]
    return without_minor_pieces(plane > 0, plane.float(), colour_cut.ALL_STEPS)[0, 0].numpy()


def test_the_images_of_a_batch_are_cut_as_each_alone() -> None:
    """Objects touch the upper and the lower border, where one image's pixels lie beside the next one's."""
    masks = np.zeros((3, 60, 80), np.float32)
    masks[0, 30:, 10:50] = masks[1, :20, 30:] = 1
    blurred = np.stack([cv2.GaussianBlur(np.roll(mask, 3, 1), (0, 0), 6) for mask in masks])
    pictures = [picture_of(mask > 0) for mask in masks]
    together = colour_cut.along_colours(
        torch.from_numpy(blurred)[:, None], torch.cat([*map(as_batch, pictures)])
    )
    for found, probability, picture in zip(together[:, 0].numpy(), blurred, pictures, strict=True):
        assert np.array_equal(found > 0.5, along_colours(probability, picture) > 0.5)
    assert (together[:2] > 0.5).any((1, 2, 3)).all()


@pytest.mark.parametrize("size", [(240, 320), (600, 800)])
def test_doubtful_pixels_follow_the_colours_of_the_sure_ones(size: tuple[int, int]) -> None:
    """A blurred and displaced disc becomes the disc; the same picture gives the same bits."""
    mask = np.zeros(size, np.uint8)
    centre, radius = (size[1] // 2, size[0] // 2), size[0] // 4
    cv2.circle(mask, centre, radius, 1, -1)
    blurred = cv2.GaussianBlur(np.roll(mask, 5, 1).astype(np.float32), (0, 0), size[0] / 16)
    found = along_colours(blurred, picture_of(mask > 0))
    both, either = ((found > 0.5) & (mask > 0)).sum(), ((found > 0.5) | (mask > 0)).sum()
    assert both / either > 0.97
    assert np.array_equal(along_colours(blurred, picture_of(mask > 0)), found)


@pytest.mark.parametrize("value", [0.0, 0.5, 1.0])
def test_a_picture_without_a_sure_object_and_a_sure_background_keeps_its_mask(value: float) -> None:
    probability = np.full((60, 80), value, np.float32)
    assert np.array_equal(along_colours(probability, picture_of(probability > 0)), probability)


def test_a_thin_tail_stays_on_a_background_of_nearly_its_colours() -> None:
    mask = np.zeros((120, 160), bool)
    mask[40:80, 30:70] = mask[58:63, 70:140] = True
    probability = np.where(mask, 0.95, 0.05).astype(np.float32)
    probability[58:63, 70:140] = 0.75
    picture = (np.random.default_rng(0).normal(120, 12, (120, 160, 3)) + 24 * mask[..., None]).astype(
        np.uint8
    )
    assert (along_colours(probability, picture)[58:63, 70:140] > 0.5).mean() > 0.9


def test_a_faint_piece_goes_unless_it_is_alone_and_a_small_sure_one_stays() -> None:
    probability = np.zeros((120, 160), np.float32)
    probability[70:110, 100:140] = 0.65
    assert np.array_equal(along_colours(probability, picture_of(probability > 0)) > 0.5, probability > 0)
    probability[10:60, 10:60] = probability[90:100, 20:30] = 0.95
    assert np.array_equal(along_colours(probability, picture_of(probability > 0)) > 0.5, probability > 0.9)


def test_specks_and_pinholes_go_however_sure_the_network_is() -> None:
    mask = np.zeros((100, 100), bool)
    mask[20:70, 20:70] = True
    probability = mask.astype(np.float32)
    probability[40:42, 40:42], probability[5:7, 5:7] = 0, 1
    assert np.array_equal(along_colours(probability, picture_of(mask)) > 0.5, mask)


@pytest.mark.parametrize("size", [(1, 854), (854, 1), (2, 2)])
def test_pictures_of_any_shape_are_cut(size: tuple[int, int]) -> None:
    probability = np.linspace(0, 1, size[0] * size[1], dtype=np.float32).reshape(size)
    mask = probability > 0.5
    assert ((along_colours(probability, picture_of(mask)) > 0.5) == mask).mean() > 0.99


def test_specks_and_pinholes_go_and_small_objects_stay() -> None:
    mask = np.zeros((100, 100), np.uint8)
    mask[20:70, 20:60] = 1
    wanted = mask.copy()
    wanted[80:86, 80:86] = 1  # a smaller object
    wanted[30:36, 30:36] = 0  # a window in the larger one
    found = wanted.copy()
    found[5:8, 5:8] = 1
    found[50:52, 50:52] = 0
    assert np.array_equal(without_specks(found), wanted)
    assert not without_specks(np.zeros((9, 9), np.uint8)).any()


def test_frames_are_enlarged_as_sharply_as_still_images() -> None:
    picture = np.random.default_rng(0).integers(60, 200, (24, 43, 3), np.uint8)
    enlarged = 255 * colour_cut.resized(as_batch(picture), (28, 56))
    assert (enlarged - 255 * as_batch(resize_image(picture, 28, 56))).abs().max() < 1
