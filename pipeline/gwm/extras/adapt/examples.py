"""Fits a model to example masks, or its instance head to boxes: the methods are in `gwm_model/extras/adapt/`."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import Any, NamedTuple, cast

import numpy as np
from PIL import UnidentifiedImageError

from gwm.common.console import Progress, counted, inform, printable, say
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
    read_supervision,
    write_segmenter,
)
from gwm.formats.truth.files import UNNAMED
from gwm.formats.truth.objects import ImageObjects, ObjectTruth, cropped_objects
from gwm.formats.truth.pairing import ROBOFLOW, Pairing
from gwm.formats.truth.pictures import SAME_VIEW, Picture, image_at, likeness
from gwm.formats.validation import GUIDE, read_validation, what_to_expect, write_validation
from gwm.inputs.kinds import Source
from gwm.inputs.sandbox import sandboxed
from gwm.io import storage
from gwm_model.config import CONFIG_FILE, InferencePrecision, Supervision
from gwm_model.detector.examples import BoxedImage, fit_to_boxes
from gwm_model.extras.adapt.examples import Example, ExampleLearner
from gwm_model.images import encode_image
from gwm_model.networks.segmenter import Segmenter

WITHOUT_EXAMPLES = "without-examples"
"""In the folder of a model that has seen labels: the model that it started from."""
NUM_UNLABELLED = 32
"""Pictures that tell what is usual in the corpus."""
SIDE_PX = 2048
"""Larger examples are shrunk. All are kept as JPEG, so that 200 of them fit into memory."""
PARTIAL = (
    "The examples seem to be labelled only in part, and an object without a box teaches the model to miss such "
    f"objects: label all objects of each image, as {GUIDE} says."
)
NO_OUTLINES = (
    "SAM 2 could not be loaded, so the model has learned ellipses as the masks of the boxes: for outlines, install it "
    f"as {GUIDE} says, and choose another output."
)


class BoxedExamples(NamedTuple):
    """The labels of the examples, their images, and the inputs that they show."""

    truth: ObjectTruth
    images: list[BoxedImage]
    inputs: list[Picture]


def without_examples(model: Model) -> Segmenter:
    """The model as it was before it saw any label: a fit that starts from an earlier one could not be checked."""
    earlier = storage.join(model.url, WITHOUT_EXAMPLES)
    if storage.exists(storage.join(earlier, CONFIG_FILE)):
        inform(f"gwm: the fit starts from {earlier}, so earlier examples count only if they are given again.")
        return Model.open(earlier).segmenter()
    has_seen_labels = read_supervision(model.url) is not None or model.segmenter().calibration.is_of_examples
    return builtin_segmenter() if has_seen_labels else model.segmenter()


def example_learner(
    start: Segmenter, inputs: Sequence[Source], limits: DecodeLimits, precision: InferencePrecision
) -> ExampleLearner:
    """A learner that has seen some of the unlabelled inputs; GwmError if no backbone can be had."""
    unlabelled = []
    for picture in some_pictures(inputs, NUM_UNLABELLED, limits):
        with suppress(UnitError):
            unlabelled.append(picture.read(limits)[0])
    if not unlabelled:
        raise GwmError("None of the images and videos can be read.")
    with as_gwm_error(ValueError):
        return ExampleLearner(start, unlabelled, precision)


def fit_to_examples(
    job: Job[AdaptConfig], start: Segmenter, examples: Mapping[Picture, Example], inputs: Sequence[Source]
) -> Segmenter:
    """The model that the examples make of `start`; the output gets what must lie beside it."""
    config, url = job.config, job.output.url
    inform(f"gwm: fitting the model to {counted(len(examples), 'example')}.")
    device = _begin_fit(job, start)
    learner = example_learner(start.to(device), inputs, config.decode, config.precision)
    fitted = learner.learn([*examples.values()]).cpu()
    record = asdict(cast("Supervision", fitted.supervision))
    earlier = {} if record["is_fitted"] else read_validation(url)
    _record_fit(job, earlier | {"examples": record}, [*examples])
    return fitted


def read_boxed_examples(truth: ObjectTruth, pairing: Pairing, config: AdaptConfig) -> BoxedExamples:
    """Reads the image that each example brings, or else the input that it names. GwmError if there is none."""
    paths = [each.path for each in truth.images if not each.url]
    paired = dict(zip(paths, pairing.pair([(path, "") for path in paths]), strict=True))
    examples = BoxedExamples(truth, [], [])
    for each in truth.images:
        picture = shown = paired.get(each.path)
        if each.url:
            fitting = pairing.fitting(each.path, each.url)
            if len(fitting) == 1 and (likeness(each.url, fitting[0], config.decode) or 0) >= SAME_VIEW:
                shown = fitting[0]
            elif fitting:
                inform(f"gwm: the example is {each.url}, and not the input {fitting[0].title}.")
            # Roboflow stretches its copies, so the original is the better example.
            picture = shown if shown and ROBOFLOW.search(each.path) else Picture(image_at(each.url))
        if picture is not None:
            examples.images.append(_boxed_image(each, picture, config.decode))
            examples.inputs.extend([shown] if shown else [])
        elif each.objects or each.others:
            raise GwmError(
                f"The example {printable(each.path)} has no image near its labels or in {config.images}."
            )
        else:
            say(f"gwm: the empty example {each.path} has no image, and is left out.")
    return examples


def _boxed_image(labels: ImageObjects, picture: Picture, limits: DecodeLimits) -> BoxedImage:
    of_objects = ["crowd" if each.is_crowd else "object" for each in labels.objects]
    kinds = np.array(of_objects + ["other"] * len(labels.others), str)
    subject = printable(f"The example {labels.path} cannot be used with {picture.title}")
    with as_gwm_error((UnitError, ValueError, UnidentifiedImageError), subject):
        image, size_px = picture.read(limits, SIDE_PX)
        every = labels._replace(objects=[*labels.objects, *labels.others], url=picture.file)
        shares, masks = sandboxed(limits, cropped_objects, every, size_px)
    boxes = (shares * np.tile(image.shape[1::-1], 2)).astype(np.float32)
    return BoxedImage(
        image=encode_image(image),
        boxes=boxes[kinds == "object"],
        masks=[mask for mask, kind in zip(masks, kinds, strict=True) if kind == "object"],
        ignored=boxes[kinds == "crowd"],
        others=boxes[kinds == "other"],
    )


def fit_instance_head(job: Job[AdaptConfig], start: Segmenter, examples: BoxedExamples) -> Segmenter:
    """The model that the examples make of `start`; the output gets what must lie beside it."""
    inform(f"gwm: fitting the instance head to {examples.truth.in_words()}")
    device = _begin_fit(job, start)
    with as_gwm_error(ValueError), Progress("examples", unit="per cent", total=100) as progress:
        fitted, expected = fit_to_boxes(
            start.to(device),
            examples.images,
            lambda done: progress.reach(round(100 * done)),
            job.config.precision,
        )
    start.cpu()
    name, *more = examples.truth.counts
    fitted.class_name = None if more or name == UNNAMED or name.isdecimal() else name
    record = {"num_examples": len(examples.images), **examples.truth.summary(), **asdict(expected)}
    warning = " ".join([PARTIAL] * expected.seems_partial + [NO_OUTLINES] * (not expected.has_outlines))
    _record_fit(job, {"examples": record} | ({"warning": warning} if warning else {}), examples.inputs)
    if warning:
        say(f"gwm: {warning}")
    return fitted.cpu()


def _begin_fit(job: Job[AdaptConfig], start: Segmenter) -> str:
    """Keeps the model that a fit starts from, and returns the device to fit on."""
    write_segmenter(start, storage.join(job.output.url, WITHOUT_EXAMPLES))
    device = torch_device(job.config.placement.see_photographs)
    return device if usable_gpus() else "cpu"  # the driver of a cluster may have none


def _record_fit(job: Job[AdaptConfig], validation: Mapping[str, Any], examples: Sequence[Picture]) -> None:
    """Writes a fit's scores and the names of the labelled inputs beside the model, and says what to expect."""
    url = job.output.url
    write_validation(url, validation)
    storage.write_json(
        storage.join(url, LABELLED), [(each.source.name, each.frame_index) for each in examples]
    )
    if job.model is not None and storage.exists(typical := storage.join(job.model.url, TYPICAL)):
        storage.write_bytes(storage.join(url, TYPICAL), storage.read_bytes(typical))
    inform(f"gwm: {what_to_expect(validation['examples'])}")
