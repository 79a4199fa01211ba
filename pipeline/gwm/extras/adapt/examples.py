"""Fits a model to example masks: the method is `gwm_model/extras/adapt/examples.py`."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import cast

from gwm.common.console import inform
from gwm.common.errors import GwmError, UnitError, as_gwm_error
from gwm.common.torch_setup import usable_gpus
from gwm.config import AdaptConfig, DecodeLimits
from gwm.engine.job import Job
from gwm.engine.resources import torch_device
from gwm.extras.adapt.example_images import some_pictures
from gwm.formats.model import (
    LABELLED,
    TYPICAL,
    Model,
    builtin_segmenter,
    expectation,
    read_supervision,
    write_segmenter,
)
from gwm.formats.truth.pictures import Picture
from gwm.formats.validation import read_validation, write_validation
from gwm.inputs.kinds import Source
from gwm.io import storage
from gwm_model.config import CONFIG_FILE, InferencePrecision, Supervision
from gwm_model.extras.adapt.examples import Example, ExampleLearner
from gwm_model.networks.segmenter import Segmenter

WITHOUT_EXAMPLES = "without-examples"
"""In the folder of a model that has seen labels: the model that it started from."""
NUM_UNLABELLED = 32
"""Pictures that tell what is usual in the corpus."""


def without_examples(model: Model) -> Segmenter:
    """The model as it was before it saw any label: a fit that starts from an earlier one could not be checked."""
    if read_supervision(model.url) is None:
        return model.segmenter()
    earlier = storage.join(model.url, WITHOUT_EXAMPLES)
    if storage.exists(storage.join(earlier, CONFIG_FILE)):
        return Model.open(earlier).segmenter()
    return builtin_segmenter()


def example_learner(
    start: Segmenter,
    photographs: Sequence[Source],
    videos: Sequence[Source],
    limits: DecodeLimits,
    *,
    device: str,
    precision: InferencePrecision,
) -> ExampleLearner:
    """A learner that has seen some of the unlabelled inputs; GwmError if no backbone can be had."""
    unlabelled = []
    for picture in some_pictures(photographs, videos, NUM_UNLABELLED, limits):
        with suppress(UnitError):
            unlabelled.append(picture.read(limits)[0])
    if not unlabelled:
        raise GwmError("None of the images and videos can be read.")
    with as_gwm_error(ValueError):
        return ExampleLearner(start.to(device), unlabelled, precision)


def fit_to_examples(
    job: Job[AdaptConfig],
    start: Segmenter,
    examples: Mapping[Picture, Example],
    photographs: Sequence[Source],
    videos: Sequence[Source],
) -> Segmenter:
    """The model that the examples make of `start`; the output gets what must lie beside it."""
    config, url = job.config, job.output.url
    inform(f"gwm: fitting the model to {len(examples)} example{'s' * (len(examples) > 1)}.")
    write_segmenter(start, storage.join(url, WITHOUT_EXAMPLES))
    device = torch_device(config.placement.see_photographs)
    device = device if usable_gpus() else "cpu"  # the driver of a cluster may have none
    learner = example_learner(
        start, photographs, videos, config.decode, device=device, precision=config.precision
    )
    fitted = learner.learn([*examples.values()]).cpu()
    record = asdict(cast("Supervision", fitted.supervision))
    earlier = {} if record["is_fitted"] else read_validation(url)
    write_validation(url, earlier | {"examples": record})
    storage.write_json(
        storage.join(url, LABELLED), [(each.source.name, each.frame_index) for each in examples]
    )
    if job.model is not None and storage.exists(typical := storage.join(job.model.url, TYPICAL)):
        storage.write_bytes(storage.join(url, TYPICAL), storage.read_bytes(typical))
    inform(f"gwm: {expectation(record)}")
    return fitted
