"""The decoder with its built-in weights: edges, pieces, batches, and when it is the default."""

from dataclasses import replace

import cv2
import numpy as np
import pytest
import torch

from gwm.extras.evaluate.metrics import boundary_f
from gwm_model.config import RefineConfig, SegmenterConfig
from gwm_model.devices.transfer import upload
from gwm_model.images import interpolate_map
from gwm_model.inference.network import Batch, MaskNetwork
from gwm_model.inference.object_finder import ObjectFinder
from gwm_model.inference.parts import Part
from gwm_model.inference.region_merger import RegionMerger
from gwm_model.networks.segmenter import Segmenter, general_segmenter
from gwm_model.postprocessing.components import iou
from gwm_model.postprocessing.decoder import enlarged, load_decoder
from gwm_model.postprocessing.pieces import component_labels, without_minor_pieces
from tests.helpers.orange_object import picture_of
from tests.helpers.pretended_gpu import pretended_gpu

DECODER = RefineConfig(method="decoder")


def given(mask, probability):
    """The picture of a mask, and a probability on a grid of a quarter of its size."""
    coarse = cv2.resize(probability.astype(np.float32), None, fx=0.25, fy=0.25, interpolation=cv2.INTER_AREA)
    return picture_of(mask).transpose(2, 0, 1), torch.from_numpy(coarse)


def unet():
    return Segmenter(SegmenterConfig(architecture="unet", hidden_channels=8))


def refined(image, grids, config=DECODER):
    """Refines an image's probabilities on these grids, as one batch on their device."""
    device = grids[0].device
    network = MaskNetwork(
        merger=RegionMerger(unet()), refiner=load_decoder(device, torch.float32), refine=config
    )
    images = upload([image] * len(grids), device) / 255
    parts = [Part(np.array([row]), grid[None]) for row, grid in enumerate(grids)]
    return network.refined(parts[::-1], Batch(images, images))


def mask_of(mask, probability, config=DECODER):
    image, coarse = given(mask, probability)
    return refined(image, [coarse], config)[0].numpy() > 0.5


def disc(height, width):
    """A disc, and a blurred and displaced copy."""
    mask = cv2.circle(np.zeros((height, width), np.float32), (width // 2, height // 2), height // 4, (1,), -1)
    return mask > 0, cv2.GaussianBlur(np.roll(mask, 4, 1), (0, 0), height / 20)


def test_a_blurred_and_displaced_disc_becomes_the_disc():
    mask, blurred = disc(140, 196)
    assert iou(blurred > 0.5, mask) < 0.88
    assert iou(mask_of(mask, blurred), mask) > 0.98


def test_probabilities_on_different_grids_share_a_pass_of_the_network():
    mask, blurred = disc(56, 84)
    image, coarse = given(mask, blurred)
    grids, passes = [coarse, torch.from_numpy(blurred), coarse.flip(1)], []
    with load_decoder(coarse.device, torch.float32).network.register_forward_hook(
        lambda *given: passes.append(len(given[2]))
    ):
        together = refined(image, grids)
    assert passes == [3]
    for found, grid in zip(together, grids, strict=True):
        images = torch.from_numpy(image.copy())[None] / 255
        alone = load_decoder()(images, grid[None], enlarged(images, grid[None]), DECODER)[0]
        torch.testing.assert_close(found, alone, atol=1e-3, rtol=0)


@pytest.mark.parametrize("value", [0.0, 0.2, 1.0])
def test_no_object_is_invented_and_none_lost(value):
    mask, _ = disc(56, 84)
    assert (mask_of(mask, np.full(mask.shape, value)) == (value > 0.5)).all()


@pytest.mark.parametrize(
    ("switch", "place"), [("remove_faint_components", (140, 170)), ("remove_specks", (11, 171))]
)
def test_a_faint_piece_and_a_speck_go_unless_their_switch_is_off(switch, place):
    probability = np.zeros((168, 196))
    probability[8:112, 8:112] = probability[140:160, 20:40] = probability[8:16, 168:176] = 0.99
    probability[120:160, 150:190] = 0.72
    found = mask_of(probability > 0, probability)
    assert (found[60, 60], found[150, 30], found[place]) == (True, True, False)
    assert mask_of(probability > 0, probability, replace(DECODER, **{switch: False}))[place]


def test_pinholes_are_filled_and_windows_stay():
    mask = np.zeros((168, 196), bool)
    mask[8:160, 8:160] = True
    mask[40:48, 40:48] = mask[80:120, 80:120] = False
    found = mask_of(mask, mask)
    assert (found[44, 44], found[100, 100]) == (True, False)


def test_a_piece_that_goes_leaves_no_speck_where_its_pinhole_was():
    probability = torch.zeros(1, 1, 120, 160)
    probability[..., 5:70, 5:70], probability[..., 80:110, 100:150], probability[..., 90:93, 120:123] = (
        0.99,
        0.6,
        0,
    )
    assert torch.equal(without_minor_pieces(probability > 0.5, probability, DECODER), probability > 0.9)


def test_a_large_object_outside_the_region_makes_no_speck_of_one_inside(monkeypatch):
    mask, within = np.zeros((2, 168, 252), bool)
    mask[8:160, 8:160] = mask[80:92, 220:232] = within[:, 210:] = True
    image, coarse = given(mask, mask)
    monkeypatch.setattr(MaskNetwork, "coarse", lambda *_: coarse.expand(2, -1, -1))
    refine = replace(DECODER, crop_refinement=False, remove_bars=False)
    config = SegmenterConfig(architecture="unet", hidden_channels=8, height_px=168, width_px=252)
    finder = ObjectFinder(segmenter=Segmenter(config), refine=refine)
    outputs = finder.predict([image.transpose(1, 2, 0)] * 2, within=[None, within])
    everywhere, inside = (interpolate_map(output.probability.numpy(), mask.shape) for output in outputs)
    assert everywhere[86, 226] < 0.5 < inside[86, 226]


def test_components_are_those_of_opencv():
    noise = np.random.default_rng(0).standard_normal((20, 84, 150))
    masks = np.stack([cv2.GaussianBlur(each, (0, 0), 3) > 0 for each in noise])
    for mask, labels in zip(masks, component_labels(torch.from_numpy(masks)).numpy(), strict=True):
        count, expected = cv2.connectedComponents(mask.astype(np.uint8))
        pairs = {*zip(labels[mask.ravel()], expected[mask], strict=True)}
        assert len(pairs) == len({*labels[mask.ravel()]}) == count - 1


def test_a_gpu_takes_a_batch_of_mixed_grids_without_waiting():
    mask, blurred = disc(56, 84)
    image, coarse = given(mask, blurred)
    grids = [coarse, torch.from_numpy(blurred), coarse.flip(1)]
    expected = refined(image, grids)
    with pretended_gpu() as waits:
        there = [each.to("cuda") for each in grids]
        load_decoder(there[0].device, torch.float32)
        waits.clear()
        found = refined(image, there)
        assert found.is_cuda
        assert not waits
        found = found.cpu()
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-2)


@pytest.mark.parametrize(
    ("options", "method"),
    [
        ({}, "photo_decoder"),
        ({"remove_bars": False}, "photo_decoder"),
        ({"colour_cut": False}, "guided_filter"),
        ({"crop_refinement": True}, "guided_filter"),
        ({"radius_cells": 3}, "guided_filter"),
    ],
)
def test_the_switches_of_the_guided_filter_choose_it(options, method):
    assert RefineConfig(**options).resolved().method == method


@pytest.mark.slow
@pytest.mark.usefixtures("dinov2_weights")
def test_real_images_are_about_as_good_as_with_the_graph_cut(test_data):
    paths = sorted(test_data.glob("DAVIS2016/JPEGImages/480p/*/00010.jpg"))
    images = [cv2.imread(str(path), cv2.IMREAD_COLOR_RGB) for path in paths]
    truths = [
        cv2.imread(str(path.with_suffix(".png")).replace("JPEGImages", "Annotations"), 0) > 127
        for path in paths
    ]
    segmenter, scores = general_segmenter(), []
    for method in ("guided_filter", "decoder"):
        finder = ObjectFinder(segmenter=segmenter, refine=RefineConfig(method=method))
        pairs = zip(finder.segment(images, [each.shape for each in truths]), truths, strict=True)
        scores.append(
            np.mean([(iou(each.mask, truth), boundary_f(each.mask, truth)) for each, truth in pairs], 0)
        )
    assert (scores[1] > scores[0] - (0.01, 0.03)).all()
