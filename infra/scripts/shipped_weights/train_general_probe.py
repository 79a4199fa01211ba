"""Fits the built-in model, without any label and without its former weights: see infra/scripts/weights.

1. A first probe learns from normalised cuts of the photographs of objects, as in `gwm adapt`.
2. It is refitted to its own masks after refinement by colour, and to scenes without any object, which teach it that
   clutter is background.
3. The last fit adds composites of its clearest objects on those scenes. Their masks are exact, and their objects are
   smaller than those that people photograph.

The values were chosen on the stills of actors, fish, streets and camouflage, on frames of FBMS and of DAVIS's training
videos, and on 144 images of DUTS that are not scored. Logistic regression was 2 to 5 points worse than least squares.
A building or a tree that is a photograph's subject belongs among the objects. As scenes, such photographs gained 2
points on FBMS, but cost 3.5 on DUTS, where houses, signs and benches then got no mask.
"""

import argparse
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import cast

import numpy as np
import torch
from photograph_files import files_of
from probe_composites import CutOut, composite, is_whole_and_clear
from torch import Tensor
from torch.nn import functional as F

from gwm.adaptation.still_image_probe import (
    PICTURE_PATCH_PX,
    choose_map,
    fit_probe,
    initial_pseudo_labels,
    learn_linear_probe,
    mask_of_logits,
    object_logits,
    without_halo,
)
from gwm_model.config import RefineConfig, SegmenterConfig
from gwm_model.images import Image, resize_image
from gwm_model.inference.object_finder import ObjectFinder, read_image
from gwm_model.inference.predictor import pixels_of_tensor
from gwm_model.networks.backbone import Backbone
from gwm_model.networks.general import save_general_probe
from gwm_model.networks.heads import LinearProbe, joined
from gwm_model.networks.segmenter import Segmenter

MASK_BIAS = 0.25
"""Added to the logits before they become the next fit's masks, which would otherwise lose parts."""
FINAL_BIAS = 0.1
"""Added to the last probe's logits, because the empty scenes make it miss parts of bodies."""
SCENE_WEIGHT = 0.4
COMPOSITES = 150
COMPOSITE_WEIGHT = 3.0


@dataclass(frozen=True)
class Seen:
    """An image at the network's input size, with the backbone's joined feature maps."""

    image: Image
    features: Tensor

    @property
    def thumbnail(self) -> Image:
        """The image with a few pixels for each patch."""
        _, rows, columns = self.features.shape
        return resize_image(self.image, PICTURE_PATCH_PX * rows, PICTURE_PATCH_PX * columns)


@dataclass(frozen=True)
class Example:
    """An image's features, the share of each patch that an object covers, and the image's weight in a fit."""

    features: Tensor
    target: Tensor
    weight: float = 1.0

    @staticmethod
    def of(seen: Seen, mask: np.ndarray, weight: float = 1.0) -> "Example":
        """Returns the example of an image and its mask, which may have any size."""
        _, rows, columns = seen.features.shape
        target = F.adaptive_avg_pool2d(torch.from_numpy(mask).float()[None], (rows, columns))[0]
        return Example(seen.features, target, weight)


def see(finder: ObjectFinder, image: Image) -> Seen:
    """Runs the backbone on an image."""
    resized = finder.resize(image, still=True)
    (output,) = finder.predict([image], features="all")
    features = joined([each[None] for each in output.maps])[0].half()
    return Seen(np.ascontiguousarray(resized.transpose(1, 2, 0)), features)


def see_files(finder: ObjectFinder, files: Iterable[Path]) -> list[Seen]:
    """Runs the backbone on photographs."""
    return [see(finder, pixels_of_tensor(read_image(file))) for file in files]


def first_probe(objects: Sequence[Seen], channels: list[int]) -> LinearProbe:
    """Fits a probe to the photographs' normalised cuts."""
    features = [each.features for each in objects]
    maps = [*zip(*(torch.split(each, channels) for each in features), strict=True)]
    cuts = [[initial_pseudo_labels(each[None].float())[0] for each in block] for block in maps]
    compared, best = choose_map(maps, cuts)
    probe = learn_linear_probe(features, compared, best)
    return without_halo(probe, features, [each.thumbnail for each in objects])


def logits_of(probe: LinearProbe, objects: Sequence[Seen]) -> list[Tensor]:
    """Returns the logits from which the photographs' masks are made."""
    return [logits + MASK_BIAS for logits in object_logits(probe, [each.features for each in objects])]


def self_labelled(probe: LinearProbe, objects: Sequence[Seen]) -> list[Example]:
    """Returns the photographs with the probe's masks, refined by colour."""
    return [
        Example.of(each, mask_of_logits(logits, each.thumbnail, RefineConfig()))
        for each, logits in zip(objects, logits_of(probe, objects), strict=True)
    ]


def cut_outs(probe: LinearProbe, objects: Sequence[Seen]) -> list[CutOut]:
    """Returns the objects that the probe finds clearly, and that their photographs show whole."""
    return [
        CutOut.of(each.image, mask_of_logits(logits, each.image, RefineConfig()))
        for each, logits in zip(objects, logits_of(probe, objects), strict=True)
        if is_whole_and_clear(logits.numpy())
    ]


def fit(examples: Sequence[Example]) -> LinearProbe:
    """Fits a probe by weighted least squares."""
    return fit_probe(
        [each.features for each in examples],
        [each.target for each in examples],
        weights=[each.weight for each in examples],
    )


@torch.no_grad()
def learn(finder: ObjectFinder, objects: Sequence[Seen], scenes: Sequence[Seen]) -> LinearProbe:
    """Runs all three steps."""
    probe = first_probe(objects, cast("Backbone", finder.segmenter.backbone).channels)

    empty = [Example.of(each, np.zeros((1, 1)), SCENE_WEIGHT) for each in scenes]
    labelled = self_labelled(probe, objects)
    probe = fit([*labelled, *empty])

    random = np.random.default_rng(0)
    things = cut_outs(probe, objects)
    backgrounds = [each.image for each in scenes]
    drawn = (composite(things, backgrounds, random) for _ in range(COMPOSITES))
    pasted = [Example.of(see(finder, image), mask, COMPOSITE_WEIGHT) for image, mask in drawn]
    probe = fit([*labelled, *empty, *pasted])
    cast("Tensor", probe.linear.bias).add_(FINAL_BIAS)
    return probe


def main() -> None:
    """Replaces the built-in model's file."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("photographs", type=Path)
    folder = parser.parse_args().photographs
    untrained = Segmenter(SegmenterConfig(architecture="linear")).eval()
    no_refinement = RefineConfig(method="none", remove_bars=False, crop_refinement=False)
    finder = ObjectFinder(segmenter=untrained, refine=no_refinement)
    objects = see_files(finder, files_of(folder, "objects"))
    scenes = see_files(finder, files_of(folder, "scenes"))
    save_general_probe(cast("Backbone", untrained.backbone), learn(finder, objects, scenes))


if __name__ == "__main__":
    main()
