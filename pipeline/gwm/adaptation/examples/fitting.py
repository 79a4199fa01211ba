"""Fits a model to example masks, or its instance head to boxes, and records what to expect of it."""

import posixpath
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import asdict
from functools import partial
from typing import Any, NamedTuple, cast

import numpy as np
from PIL import UnidentifiedImageError

from gwm.adaptation.examples.images import some_pictures
from gwm.adaptation.examples.probe import Example, ExampleLearner
from gwm.common.console import Progress, counted, inform, printable, say, without_secrets
from gwm.common.errors import GwmError, UnitError, as_gwm_error
from gwm.common.torch_setup import flush_denormals, set_up_torch, usable_gpus
from gwm.config import AdaptConfig, DecodeLimits
from gwm.engine.executor import Executor
from gwm.engine.job import Job
from gwm.engine.resources import torch_device
from gwm.engine.stage import Stage
from gwm.formats import ownership
from gwm.formats.model import (
    LABELLED,
    TYPICAL,
    Model,
    read_supervision,
    write_segmenter,
)
from gwm.formats.model_folder import has_model
from gwm.formats.validation import GUIDE, read_validation, what_to_expect, write_validation
from gwm.inputs.kinds import Source
from gwm.inputs.sandbox import sandboxed
from gwm.io import storage
from gwm.labels.truth.files import UNNAMED
from gwm.labels.truth.objects import ImageObjects, ObjectTruth, cropped_objects
from gwm.labels.truth.pairing import ROBOFLOW, Pairing
from gwm.labels.truth.pictures import SAME_VIEW, Picture, image_at, likeness
from gwm_model import provenance
from gwm_model.config import InferencePrecision, Supervision
from gwm_model.detector.examples import Expectation, fit_to_boxes, outliner_for
from gwm_model.detector.labels.boxes import BoxExample, to_outline
from gwm_model.detector.network import InstanceHead
from gwm_model.images import as_pixels, encode_image
from gwm_model.inference.object_finder import default_finder
from gwm_model.networks.segmenter import Segmenter

WITHOUT_EXAMPLES = "without-examples"
"""The subfolder in which a model that was fitted to labels keeps the model that it started from."""
NUM_UNLABELLED = 32
"""The number of unlabelled pictures from which the statistics of the inputs' features are estimated."""
SIDE_PX = 2048
"""Examples with a longer side than this are downscaled. All are kept as JPEG, so that 200 of them fit into memory."""
PARTIAL = (
    "The examples seem to be labelled only in part, and an object without a box trains the model to miss such "
    f"objects: label all objects of each image, as {GUIDE} says."
)
FITTED_BEFORE = (
    f"The given model was fitted to examples before, and this copy of it lacks the folder {WITHOUT_EXAMPLES}: give the "
    "output of gwm train as model=, or model=builtin."
)


class BoxedExamples(NamedTuple):
    """The labels of the examples, their images, and the inputs that they show."""

    truth: ObjectTruth
    images: list[BoxExample]
    inputs: list[Picture]

    def longest_side_px(self) -> int:
        """Returns the longest side of all the images, as they were read."""
        return max(int(max(as_pixels(example.image).shape[:2])) for example in self.images)

    def class_name(self) -> str | None:
        """Returns the examples' class name, or None unless all their objects are of one class that has a name."""
        name, *others = self.truth.counts
        return None if others or name == UNNAMED or name.isdecimal() else name

    def rests_on(self) -> provenance.RestsOn:
        """Returns SAM 2's entry in a model's list of pretrained weights, if it has to outline any of the boxes."""
        return frozenset({provenance.SAM2} if any(map(to_outline, self.images)) else ())

    def names_by_identity(self) -> dict[str, str]:
        """Returns the `example_images` of a model that has learned from these examples."""
        own_images = [Picture(image_at(labels.url)) for labels in self.truth.images if labels.url]
        return _names_by_identity([*own_images, *self.inputs])


def without_examples(model: Model) -> Segmenter:
    """Returns a model as it was before it was fitted to labels. Raises GwmError if that state was not kept.

    A fit that starts from an earlier fit could not be validated.
    """
    earlier = storage.join(model.url, WITHOUT_EXAMPLES)
    if has_model(earlier):
        inform(f"gwm: the fit starts from {earlier}, so earlier examples count only if they are given again.")
        return Model.open(earlier).segmenter()
    if read_supervision(model.url) is None and not model.segmenter().is_fitted_to_boxes:
        return model.segmenter()
    raise GwmError(FITTED_BEFORE)


def example_learner(
    start: Segmenter, inputs: Sequence[Source], limits: DecodeLimits, precision: InferencePrecision
) -> ExampleLearner:
    """Returns an `ExampleLearner` that is set up with a sample of the unlabelled inputs.

    Raises GwmError if no input can be read, or if no backbone can be loaded.
    """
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
    """Fits a model's foreground to example masks, and writes the scores of the fit into the output."""
    config, url = job.config, job.output.url
    inform(f"gwm: fitting the model to {counted(len(examples), 'example')}.")
    write_segmenter(start, ownership.mark_nested(storage.join(url, WITHOUT_EXAMPLES)))
    # The driver of a cluster may have no GPU.
    device = torch_device(config.placement.see_photographs) if usable_gpus() else "cpu"
    learner = example_learner(start.to(device), inputs, config.decode, config.precision)
    fitted = learner.learn([*examples.values()]).cpu()
    fitted.example_images = _names_by_identity(examples)
    record = asdict(cast("Supervision", fitted.supervision))
    earlier = {} if record["is_fitted"] else read_validation(url)
    _record_fit(job, earlier | {"examples": record}, [*examples])
    return fitted


def read_boxed_examples(
    truth: ObjectTruth, pairing: Pairing, config: AdaptConfig, side_px: int = SIDE_PX
) -> BoxedExamples:
    """Reads the image of each example with boxes: the one that comes with its labels, or else the input that it names.

    Raises GwmError if an example has neither, unless it is empty.
    """
    paths = [labels.path for labels in truth.images if not labels.url]
    named_inputs = dict(zip(paths, pairing.pair([(path, "") for path in paths], truth.root), strict=True))
    examples = BoxedExamples(truth, [], [])
    for labels in truth.images:
        same_input = _input_like(labels, pairing, config.decode) if labels.url else named_inputs[labels.path]
        # Roboflow stretches its copies, so the original is the better example.
        prefers_input = not labels.url or (same_input is not None and ROBOFLOW.search(labels.path))
        picture = same_input if prefers_input else Picture(image_at(labels.url))
        if picture is not None:
            examples.images.append(_box_example(labels, picture, config.decode, side_px))
        elif labels.objects or labels.others:
            raise GwmError(
                f"The example {printable(labels.path)} has no image near its labels or in {config.images}."
            )
        else:
            say(f"gwm: the empty example {labels.path} has no image, and is left out.")
        if same_input is not None:
            examples.inputs.append(same_input)
    return examples


def _input_like(labels: ImageObjects, pairing: Pairing, limits: DecodeLimits) -> Picture | None:
    """Returns the input that has the name of an example's own image and shows the same view, if there is one."""
    namesakes = pairing.fitting(labels.path, labels.url)
    if len(namesakes) == 1 and (likeness(labels.url, namesakes[0], limits) or 0) >= SAME_VIEW:
        return namesakes[0]
    if namesakes:
        inform(f"gwm: the example is {labels.url}, and not the input {namesakes[0].title}.")
    return None


def _box_example(labels: ImageObjects, picture: Picture, limits: DecodeLimits, side_px: int) -> BoxExample:
    """Reads an example's image, and sorts its boxes into objects, crowds and objects of other classes."""
    kinds = ["crowd" if labelled.is_crowd else "object" for labelled in labels.objects]
    kinds += ["other"] * len(labels.others)
    subject = printable(f"The example {labels.path} cannot be used with {picture.title}")
    with as_gwm_error((UnitError, ValueError, UnidentifiedImageError), subject):
        image, size_px = picture.read(limits, side_px)
        all_labels = labels._replace(objects=[*labels.objects, *labels.others], url=picture.file)
        box_fractions, masks = sandboxed(limits, cropped_objects, all_labels, size_px)
    boxes = (box_fractions * np.tile(image.shape[1::-1], 2)).astype(np.float32)
    kind_of_box = np.array(kinds, str)
    return BoxExample(
        image=encode_image(image),
        boxes=boxes[kind_of_box == "object"],
        masks=[mask for mask, kind in zip(masks, kinds, strict=True) if kind == "object"],
        ignored=boxes[kind_of_box == "crowd"],
        others=boxes[kind_of_box == "other"],
        categories=[labelled.category for labelled in labels.objects if not labelled.is_crowd],
    )


class FitToBoxes(Stage[Sequence[BoxExample], tuple[InstanceHead | None, Expectation]]):
    """The stage that fits an instance head. It carries its networks with it, so that no worker downloads weights."""

    has_network = True

    def __init__(
        self, start: Segmenter, examples: Sequence[BoxExample], precision: InferencePrecision
    ) -> None:
        self._start = start
        with as_gwm_error(ValueError):
            self._sam = outliner_for(examples)
        self._finder_of = partial(default_finder, precision=precision)

    def load(self, device: str, num_threads: int) -> None:
        """Sets up torch, and copies the networks to the device if that is a GPU."""
        flush_denormals()
        set_up_torch(num_threads, device)
        if device != "cpu":
            self._start = deepcopy(self._start).to(device)
            self._sam = self._sam and deepcopy(self._sam).to(device)

    def work(self, unit: Sequence[BoxExample]) -> Iterator[tuple[InstanceHead | None, Expectation]]:
        """Fits an instance head to the examples, and yields it with its expected quality."""
        with as_gwm_error(ValueError):
            extractor = self._finder_of(self._start).extractor
            fitted, expected = fit_to_boxes(extractor, unit, self._finder_of, Progress.within_unit, self._sam)
        yield fitted.cpu().instance_head, expected


def fit_instance_head(
    executor: Executor, job: Job[AdaptConfig], start: Segmenter, examples: BoxedExamples
) -> Segmenter:
    """Fits a model's instance head to example boxes on a worker, and writes the scores of the fit into the output."""
    write_segmenter(start, ownership.mark_nested(storage.join(job.output.url, WITHOUT_EXAMPLES)))
    stage = FitToBoxes(start, examples.images, job.config.precision)
    with Progress("examples", unit="per cent", total=100, per_unit=100) as progress:
        head, expected = executor.run_single(stage, tuple(examples.images))
        progress.ended("")
    fitted = deepcopy(start).eval()
    fitted.instance_head = head
    fitted.rests_on |= examples.rests_on()
    fitted.class_name = examples.class_name()
    fitted.example_images = examples.names_by_identity()
    fitted.class_id = chosen_class_id(examples.truth, job.config.classes)
    record = {"num_examples": len(examples.images), **examples.truth.summary(), **asdict(expected)}
    validation: dict[str, Any] = {"examples": record}
    if expected.seems_partial:
        validation["warning"] = PARTIAL
    _record_fit(job, validation, examples.inputs)
    if expected.seems_partial:
        say(f"gwm: {PARTIAL}")
    return fitted


def _names_by_identity(pictures: Iterable[Picture]) -> dict[str, str]:
    """Returns the pictures' file names by their identities, which a model records so that `gwm evaluate` knows them."""
    return {
        picture.identity(): printable(without_secrets(posixpath.basename(picture.title)))
        for picture in pictures
    }


def write_labelled(url: str, examples: Sequence[Picture]) -> None:
    """Writes the names of the labelled inputs beside a model."""
    ownership.write_json(url, LABELLED, [(each.source.name, each.frame_index) for each in examples])


def chosen_class_id(truth: ObjectTruth, chosen: Sequence[str]) -> int | None:
    """Returns the id of the examples' only class if `classes=` has chosen it among several, and None otherwise."""
    if chosen and len(truth.classes) == 1 and len(truth.category_ids) > 1:
        return truth.classes[0].id
    return None


def _record_fit(job: Job[AdaptConfig], validation: Mapping[str, Any], examples: Sequence[Picture]) -> None:
    """Writes a fit's scores and the names of the labelled inputs beside the model, and says what to expect."""
    url = job.output.url
    write_validation(url, validation)
    write_labelled(url, examples)
    if job.model is not None and storage.exists(typical := storage.join(job.model.url, TYPICAL)):
        ownership.write_file(url, TYPICAL, storage.read_bytes(typical))
    inform(f"gwm: {what_to_expect(validation['examples'])}")
