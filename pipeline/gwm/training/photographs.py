"""Photographs teach a layer of the segmenter by what they have in common: the method is `gwm_model/photographs.py`."""

from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from gwm.common import storage
from gwm.common.errors import GwmError
from gwm.common.local_ray import is_running
from gwm.config import AdaptConfig
from gwm.datasets.model import Model, fresh_segmenter, write_segmenter
from gwm.media.sources import Source
from gwm.runtime.engine import in_rounds, run_stages
from gwm.runtime.run import Run
from gwm.stages.see_photographs import Photographs, SeenPhotograph, SeePhotographs
from gwm_model.photographs import (
    agreement,
    choose_map,
    have_fringe,
    learn_photo_layer,
    object_logits,
    object_maps,
    without_fringe,
)
from gwm_model.segmenter import Segmenter

BATCH_SIZE = 8
"""Photographs that a worker sees together."""

Measured = dict[str, float]
"""A measure without labels, `before` and `after`."""
Known = dict[str, Tensor]
"""As `ObjectFinder.known`."""


def learn_from_photographs(
    run: Run, model: Model | None, photographs: Sequence[Source]
) -> tuple[Segmenter, Measured, Known]:
    """The model, or a fresh segmenter, with a layer that photographs teach, if that is better; and what this knows."""
    config: AdaptConfig = run.job.config
    has_learned = model is not None
    if model is None:
        fresh = fresh_segmenter(replace(config.segmenter, architecture="linear", num_masks=2))
        start = storage.join(run.job.output.url, "work", "start")
        # Ray's workers need not fetch the backbone's weights
        model = Model.of(fresh, start, write_segmenter(fresh, start) if is_running() else "")
    seen = seen_photographs(run, model, photographs, has_learned=has_learned)
    features = [torch.from_numpy(each.features) for each in seen]
    guesses = [[*map(torch.from_numpy, each.guesses)] for each in seen]
    segmenter = model.segmenter()
    channels = segmenter.backbone.channels if segmenter.backbone else []
    maps = zip(*(torch.split(each, channels) for each in features), strict=True)
    alike, best = choose_map([*maps], [*zip(*guesses, strict=True)])
    pictures = [each.picture for each in seen]
    first = learn_photo_layer(features, alike, best)
    layer = without_fringe(first, features, pictures)
    known = dict(zip((each.digest for each in seen), object_logits(layer, features), strict=True))
    if not has_learned:
        return segmenter.with_photo_layer(layer), {}, known
    wide, narrow = ([found > 0.5 for found in object_maps(each, features)] for each in (first, layer))
    loses_fringe = have_fringe(best, wide, narrow)  # a gain that `agreement` would count as a loss
    found = {"before": agreement(alike, best), "after": agreement(alike, wide if loses_fringe else narrow)}
    if loses_fringe or found["after"] > found["before"]:
        return segmenter.with_photo_layer(layer), found, known
    return segmenter, found, {}


def seen_photographs(
    run: Run, model: Model, photographs: Sequence[Source], *, has_learned: bool
) -> list[SeenPhotograph]:
    """What the model's backbone sees in each photograph that can be read: in their order, whichever worker is first."""
    urls = [photograph.url for photograph in photographs]
    starts = range(0, len(urls), BATCH_SIZE)
    left = {first: Photographs(first=first, urls=urls[first : first + BATCH_SIZE]) for first in starts}
    stage = SeePhotographs(run.job, model, has_learned=has_learned)
    done = dict[int, Sequence[SeenPhotograph]]()
    for seen in in_rounds(lambda: run_stages([stage], [*left.values()], run.job.config.placement)):
        del left[seen.photographs.first]
        run.progress.advance(len(seen.photographs.urls))
        done[seen.photographs.first] = seen.readable
    if not any(done.values()):
        raise GwmError(f"None of the photographs in {run.job.config.images} can be read.")
    return [each for first in sorted(done) for each in done[first]]
