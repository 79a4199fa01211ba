"""Fits a linear probe to photographs, by the method in `still_image_probe.py`."""

from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from gwm.adaptation.examples.probe import typical_images
from gwm.adaptation.see_photographs import Photographs, SeenPhotograph, SeePhotographs
from gwm.adaptation.still_image_probe import (
    agreement,
    choose_map,
    confirmed_by,
    have_halo,
    learn_linear_probe,
    object_logits,
    object_maps,
    without_halo,
)
from gwm.common.errors import GwmError
from gwm.config import AdaptConfig
from gwm.engine.job_run import JobRun
from gwm.formats import ownership
from gwm.formats.model import Model, fresh_segmenter, write_segmenter, write_typical
from gwm.inputs.kinds import Source
from gwm.io import storage
from gwm_model import provenance
from gwm_model.networks.general import general_probe
from gwm_model.networks.segmenter import Segmenter

BATCH_SIZE = 8
"""The number of photographs that a worker processes together."""
NUM_TYPICAL = 15
"""The number of photographs that are suggested to the user to label first."""

Measured = dict[str, float]
"""The values of a label-free metric under the keys `before` and `after` a training step."""
CachedLogits = dict[str, Tensor]
"""Patch logits by image digest, in the form of `ObjectFinder.cached_logits`."""


def learn_from_photographs(
    run: JobRun, model: Model | None, photographs: Sequence[Source]
) -> tuple[Segmenter, Measured, CachedLogits]:
    """Fits a linear probe to photographs, and returns the segmenter, its `agreement` before and after, and its logits.

    Without a model, a fresh segmenter gets the probe, and no agreement is measured. A given model gets the probe only
    if that is better; otherwise it is returned unchanged, without logits. The photographs that are best to label first
    are listed in the output.
    """
    config: AdaptConfig = run.job.config
    has_learned = model is not None
    if model is None:
        fresh = fresh_segmenter(replace(config.segmenter, architecture="linear", num_masks=2))
        start = storage.join(run.job.output.url, "work", "start")
        # The model is written for Ray's workers, so that they need not download the backbone's weights.
        model = Model.of(
            fresh, start, write_segmenter(fresh, ownership.mark_nested(start)) if run.executor.on_ray else ""
        )
    seen = seen_photographs(run, model, photographs, has_learned=has_learned)
    features = [torch.from_numpy(each.features) for each in seen]
    pseudo_labels = [[*map(torch.from_numpy, each.pseudo_labels)] for each in seen]
    segmenter = model.segmenter()
    channels = segmenter.backbone.channels if segmenter.backbone else []
    by_url = {photograph.url: photograph for photograph in photographs}
    typical = typical_images([each[-channels[-1] :] for each in features], NUM_TYPICAL)
    write_typical(run.job.output.url, config.images, [by_url[seen[number].url] for number in typical])
    maps = zip(*(torch.split(each, channels) for each in features), strict=True)
    compared, best = choose_map([*maps], [*zip(*pseudo_labels, strict=True)])
    general = general_probe(segmenter.backbone) if config.segmenter.uses_general_model else None
    if general is not None:
        segmenter.rests_on |= {provenance.BUILTIN}
    if general is not None and not has_learned:
        best = confirmed_by(general, features, best)
    pictures = [each.picture for each in seen]
    first = learn_linear_probe(features, compared, best, general)
    probe = without_halo(first, features, pictures, general)
    logits = dict(zip((each.digest for each in seen), object_logits(probe, features), strict=True))
    if not has_learned:
        return segmenter.with_linear_probe(probe), {}, logits
    wide, narrow = ([one > 0.5 for one in object_maps(each, features)] for each in (first, probe))
    loses_halo = have_halo(best, wide, narrow)  # a gain that `agreement` would count as a loss
    measured = {
        "before": agreement(compared, best),
        "after": agreement(compared, wide if loses_halo else narrow),
    }
    if loses_halo or measured["after"] > measured["before"]:
        return segmenter.with_linear_probe(probe), measured, logits
    return segmenter, measured, {}


def seen_photographs(
    run: JobRun, model: Model, photographs: Sequence[Source], *, has_learned: bool
) -> list[SeenPhotograph]:
    """Returns the features and pseudo-labels of the readable photographs, in input order.

    Raises GwmError if none can be read.
    """
    urls = [photograph.url for photograph in photographs]
    starts = range(0, len(urls), BATCH_SIZE)
    left = {first: Photographs(first=first, urls=urls[first : first + BATCH_SIZE]) for first in starts}
    stage = SeePhotographs(run.job, model, has_learned=has_learned)
    done = dict[int, Sequence[SeenPhotograph]]()
    for seen in run.executor.run([stage], lambda: [*left.values()]):
        del left[seen.photographs.first]
        run.progress.advance(len(seen.photographs.urls))
        done[seen.photographs.first] = seen.readable
    if not any(done.values()):
        raise GwmError(f"None of the images in {run.job.config.images} can be read.")
    return [each for first in sorted(done) for each in done[first]]
