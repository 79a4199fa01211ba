"""Photographs whose patches look like one of several kinds of objects, or of backgrounds."""

from collections.abc import Iterable
from statistics import mean

import pytest
import torch
from torch.nn import functional as F

from gwm.adaptation.still_image_probe import (
    agreement,
    choose_map,
    fit_probe,
    have_halo,
    initial_pseudo_labels,
    learn_linear_probe,
    object_maps,
    overlap,
    without_halo,
)

KINDS = 3
CHANNELS = 24


def photographs(count: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Features [N, C, 12, 16] and the true objects: every kind of object and of background has a look of its own."""
    looks = F.normalize(torch.randn(2 * KINDS, CHANNELS), dim=1)
    objects = torch.zeros(count, 12, 16, dtype=torch.bool)
    features = torch.empty(count, CHANNELS, 12, 16)
    for number in range(count):
        top, left = 2 + number % 3, 3 + number % 5
        objects[number, top : top + 6, left : left + 7] = True
        on, off = looks[number % KINDS], looks[KINDS + (number // KINDS) % KINDS]
        features[number] = torch.where(objects[number], on[:, None, None], off[:, None, None])
    return features + 0.05 * torch.randn(features.shape), objects


def mean_overlap(masks: Iterable[torch.Tensor], others: Iterable[torch.Tensor]) -> float:
    return mean(map(overlap, masks, others))


def test_the_features_of_one_photograph_tell_its_object_from_what_touches_the_border() -> None:
    features, objects = photographs(20)
    assert mean_overlap(initial_pseudo_labels(features), objects) > 0.85


def test_a_small_object_is_guessed_where_sky_and_ground_differ_more() -> None:
    sky, ground, own = torch.eye(3)[:, :, None, None]
    features, wanted = ground.repeat(1, 12, 16), torch.zeros(12, 16, dtype=torch.bool)
    features[:, :4] = sky
    features[:, 6:10, 5:10], wanted[6:10, 5:10] = own + 0.5 * ground, True
    assert overlap(initial_pseudo_labels(features[None] + 0.02 * torch.randn(1, 3, 12, 16))[0], wanted) > 0.9


def test_a_plain_picture_has_no_guess() -> None:
    assert not initial_pseudo_labels(torch.ones(1, 4, 8, 8)).any()


def test_colours_teach_a_layer_to_leave_out_the_patches_around_objects() -> None:
    """These look rather like the object, but have the background's colour."""
    _, objects = photographs(12)
    wide = F.max_pool2d(objects.float(), 3, stride=1, padding=1)
    features = torch.stack([wide, objects.float()], 1) + 0.02 * torch.randn(12, 2, 12, 16)
    pixels = objects.repeat_interleave(6, 1).repeat_interleave(6, 2)[..., None]
    pictures = [*(100 * pixels + torch.randint(40, (12, 72, 96, 3))).byte().numpy()]
    fringed = fit_probe(features, 0.7 * wide + 0.3 * objects)
    layer = without_halo(fringed, features, pictures)
    before, after = ([each > 0.5 for each in object_maps(one, features)] for one in (fringed, layer))
    assert mean_overlap(after, objects) > 0.95 > 0.6 > mean_overlap(before, objects)
    assert without_halo(layer, features, pictures) is layer
    assert have_halo(wide > 0, before, after)
    assert not have_halo(objects, before, after)
    assert not have_halo(wide > 0, after, after)  # no fringe was found


def test_many_photographs_correct_wrong_guesses() -> None:
    """They have two shapes."""
    features, objects = photographs(60)
    guesses = objects.clone()
    guesses[::4] = ~guesses[::4]  # a quarter takes the background for the object
    guesses[1::4, :, 8:] = False  # and a quarter sees a part of it
    maps = [each if number % 2 else each.mT for number, each in enumerate(features.half())]
    truths, wrong = (
        [each if number % 2 else each.mT for number, each in enumerate(masks)] for masks in (objects, guesses)
    )
    found = [each > 0.5 for each in object_maps(learn_linear_probe(maps, maps, wrong), maps)]
    assert mean_overlap(found, truths) > 0.95 > 0.7 > mean_overlap(wrong, truths)
    assert agreement(maps, found) > agreement(maps, wrong)


@pytest.mark.parametrize("spoiled", [False, True])
def test_a_last_block_that_has_lost_its_objects_is_not_trusted(spoiled: bool) -> None:
    """Its patches lie anywhere, so that its own guesses agree with nothing but itself."""
    features, objects = photographs(30)
    blurred = features + 0.15 * torch.randn(features.shape)
    places = torch.randperm(12 * 16)
    last = features.flatten(2)[:, :, places].view(features.shape) if spoiled else features
    maps = [blurred, last]
    guesses = [initial_pseudo_labels(each) for each in maps]
    alike, best = choose_map(maps, guesses)
    assert alike is maps[0 if spoiled else 1]
    assert mean_overlap(best, objects) > 0.8
    joined = torch.cat(maps, 1)
    found = [each > 0.5 for each in object_maps(learn_linear_probe(joined, alike, best), joined)]
    assert mean_overlap(found, objects) > 0.8


@pytest.mark.parametrize("guess", [None, False])
def test_a_single_photograph_is_enough(guess: bool | None) -> None:
    """Also one without any guess."""
    features, objects = photographs(1)
    guesses = objects if guess is None else torch.zeros_like(objects)
    (found,) = object_maps(learn_linear_probe(features, features, guesses), features)
    assert torch.equal(found > 0.5, guesses[0])
