"""Checks the config of `gwm distill` and reads its examples, before anything is computed."""

import json
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import islice

import numpy as np

from gwm.adaptation.examples.files import ExampleLabels, read_examples
from gwm.adaptation.examples.fitting import SIDE_PX, BoxedExamples, read_boxed_examples
from gwm.adaptation.examples.images import InputSearch
from gwm.adaptation.plan import inputs_of
from gwm.common.console import counted, printable
from gwm.common.errors import GwmError
from gwm.config import AdaptConfig, DistillConfig, SegmentConfig
from gwm.engine.job import Job
from gwm.engine.resolve import resolve
from gwm.engine.run import SharedOptions
from gwm.extras.distill.detector.scale import SCALE
from gwm.extras.distill.layout import DISTILLATION
from gwm.formats import ownership
from gwm.formats.model import Model
from gwm.formats.model_folder import has_model
from gwm.formats.record import read_record, update_record
from gwm.formats.validation import FEW_OBJECTS
from gwm.inputs.file_kinds import READ_AT_ONCE
from gwm.inputs.kinds import Source
from gwm.io import config_paths, storage
from gwm.labels.truth.objects import ObjectTruth, check_num_classes
from gwm.resume.moves import follow_inputs, listing_digest, stamps_digest
from gwm.roi import RegionsOfInterest
from gwm.tracking.registered_model import is_builtin, model_folder
from gwm_model.detector.objects import Category
from gwm_model.postprocessing.boxes import size

WORK = "work"
"""The folder of the output that is deleted when the detector is finished."""
TEACHER = "teacher"
"""The folder of the output with the teacher that was trained on the videos, or fitted to the examples."""
FEW_OF_A_CLASS = 5
"""A class with fewer example objects is named in a warning."""
TILED_SAMPLE_SIZE = 32
"""The default of `max_frames` for a teacher that was fitted to examples and needs tiles."""
WHAT_TEACHES = "give examples= with the boxes of three images, or model= with the output of gwm train"


@dataclass(frozen=True, slots=True, kw_only=True)
class DistillPlan:
    """The checked job of one command. Its `model` is the one that the user gave, if any."""

    job: Job[DistillConfig]
    labels: ExampleLabels
    options: SharedOptions
    first_inputs: Sequence[Source]

    @property
    def config(self) -> DistillConfig:
        """The job's config."""
        return self.job.config

    @property
    def classes(self) -> tuple[Category, ...]:
        """The classes that the detector tells apart: none, or at least two."""
        classes = self.labels.objects.classes if self.labels.objects else ()
        return classes if len(classes) > 1 else ()

    @property
    def uses_motion(self) -> bool:
        """Whether motion corrects the labels. Examples win over it, since they may mean only some of what moves."""
        return self.config.examples is None

    @property
    def trains_teacher(self) -> bool:
        """Whether the teacher is first trained on the videos, because neither a model nor examples are given."""
        return self.config.model is None and self.config.examples is None

    @property
    def teacher_url(self) -> str:
        """The folder for a teacher that the command trains or fits."""
        return storage.join(self.config.output, TEACHER)

    @property
    def is_finished(self) -> bool:
        """Whether the detector is written."""
        return has_model(self.config.output)

    def work_url(self, *parts: str) -> str:
        """Returns the URL of something that is needed only until the detector is finished."""
        return storage.join(self.config.output, WORK, *parts)

    def sample_size(self, tiles: int) -> int:
        """Returns how many images a teacher with these tiles labels at most.

        Tiles multiply the cost of a label, and beside examples, the pseudo-labels of small objects add little.
        """
        max_frames = self.config.max_frames
        is_default = max_frames == DistillConfig(images="", output="").max_frames
        if is_default and tiles > 1 and self.config.examples is not None:
            return TILED_SAMPLE_SIZE
        return max_frames

    def fit_config(self) -> AdaptConfig:
        """Returns the config with which `gwm adapt` would fit the teacher to the examples."""
        config = self.config
        fit = AdaptConfig(
            images=config.images,
            output=self.teacher_url,
            model=config.model,
            examples=config.examples,
            classes=config.classes,
        )
        return self.options.applied_to(fit)

    def teacher_options(self) -> SharedOptions:
        """Returns the options for the jobs that train the teacher. Only the detector is registered in MLflow."""
        return replace(self.options, tracking=replace(self.options.tracking, registered_model=None))

    def begin(self) -> None:
        """Creates or reopens an unfinished output, and records its inputs so that a rerun notices changes."""
        record = self.job.begin().output.record
        ownership.mark_nested(self.work_url())
        if not record.listing:
            digests = {
                "listing": listing_digest(self.first_inputs),
                "stamps": stamps_digest(self.first_inputs),
            }
            update_record(self.config.output, record.values, **digests)

    def few_examples_warning(self) -> str:
        """Returns a warning if the examples are too few in all, or of some classes, and otherwise an empty string."""
        return " ".join(filter(None, (self._few_boxes_warning(), self.rare_class_warning())))

    def _few_boxes_warning(self) -> str:
        truth = self.labels.objects
        if self.config.use_teacher or truth is None:
            return ""
        num_boxes = truth.counts.total()
        num_images = sum(bool(image.objects) for image in truth.images)
        if num_boxes >= FEW_OBJECTS and num_images > 1:
            return ""
        return (
            f"The examples have {counted(num_boxes, 'object')} in {counted(num_images, 'image')}, which is too "
            f"little to trust a detector without a teacher, or its counts: label at least {FEW_OBJECTS} objects in "
            "three images, or leave use_teacher=false out."
        )

    def rare_class_warning(self) -> str:
        """Returns a warning that names the classes with too few examples, or an empty string."""
        counts = self.labels.objects.counts if self.labels.objects else dict[str, int]()
        rare = [f"{name} ({counts[name]})" for _, name in self.classes if counts[name] < FEW_OF_A_CLASS]
        if not rare:
            return ""
        return printable(
            f"The examples have fewer than {FEW_OF_A_CLASS} objects of {', '.join(rare)}, so the detector may miss or "
            "confuse them: label more images that show them."
        )


def checked_examples(config: DistillConfig) -> ExampleLabels:
    """Reads the labels of the examples. Raises GwmError if they cannot be used."""
    if not config.use_teacher:
        _check_without_teacher(config)
    if config.examples is None:
        if config.classes and config.validation is None:
            raise GwmError(
                "classes= chooses among the categories of examples= or validation=: give one of them."
            )
        return ExampleLabels()
    as_in_segment = SegmentConfig(
        images=config.images,
        output=config.output,
        examples=config.examples,
        classes=config.classes,
        decode=config.decode,
        write_objects=True,
    )
    labels = read_examples(as_in_segment, keep_empty=config.keep_empty)
    if labels.objects is None:
        raise GwmError(
            f"examples={config.examples} has mask files, which do not tell objects apart: give boxes or outlines in "
            "the format of COCO, YOLO, Pascal VOC or LabelMe."
        )
    check_num_classes(labels.objects, config.examples)
    return labels


def _check_without_teacher(config: DistillConfig) -> None:
    """Raises GwmError if there are no examples, or options of a teacher."""
    if config.examples is None:
        raise GwmError(
            "use_teacher=false learns from examples alone: give examples= with the boxes of three images."
        )
    for name, value in (("model", config.model), ("tiles", config.tiles)):
        if value is not None:
            raise GwmError(
                f"{name}= is for the teacher, and use_teacher=false has none: leave one of them out."
            )


def plan_distillation(config: DistillConfig) -> DistillPlan:
    """Returns the plan. Raises GwmError if the command cannot work, or if its output was begun with other options."""
    labels = checked_examples(config)
    first_inputs = [*islice(inputs_of(config), READ_AT_ONCE)]
    model = _given_model(config)
    check_can_learn(config)
    RegionsOfInterest.given(config.decode).check_names(inputs_of(config), config.decode, config.output)
    config = config_paths.with_absolute_paths(replace(config, model=model.url if model else None))
    follow_inputs(config.output, config.images, first_inputs)
    contents = {
        "model_sha256": model.sha256 if model else None,
        "examples_sha256": labels.digest,
        "classes": json.dumps(labels.objects.classes if labels.objects else []),
    }
    begun = read_record(config.output)
    job = resolve("distill", config, begun, contents, layout=DISTILLATION, model=model, sources=first_inputs)
    job.check_output()
    options = replace(SharedOptions.of(config), decode=job.config.decode)
    return DistillPlan(job=job, labels=labels, options=options, first_inputs=first_inputs)


def check_can_learn(config: DistillConfig) -> None:
    """Raises GwmError if there are only still images, without a teacher or examples. An archive may hold videos."""
    if config.examples is not None or not (config.model is None or is_builtin(config.model)):
        return
    if all(source.kind == "image" for source in inputs_of(config)):
        raise GwmError(
            f"{config.images} has no video, so gwm distill has nothing to learn from: {WHAT_TEACHES}."
        )


def _given_model(config: DistillConfig) -> Model | None:
    if config.model is None or is_builtin(config.model):
        return None
    model = Model.open(model_folder(config.model, config.tracking, config.output))
    if not model.capabilities.has_features:
        raise GwmError(
            f"model={config.model} is {model.capabilities.name}, which cannot be a teacher: give its teacher instead."
        )
    if not model.finds_instances and config.examples is None:
        raise GwmError(
            f"model={config.model} has no instance head, so it cannot label objects: {WHAT_TEACHES}."
        )
    return model


def read_example_images(plan: DistillPlan, truth: ObjectTruth) -> BoxedExamples:
    """Finds the images of the examples, and reads them at the resolution that their objects need."""
    config = plan.fit_config()
    search = InputSearch([labels.path for labels in truth.images], config.decode)
    without_image = [labels.path for labels in truth.images if not labels.url]
    deque(search.watch_until_found(inputs_of(plan.config), without_image), maxlen=0)
    pairing = search.pairing()
    examples = read_boxed_examples(truth, pairing, config)
    median_px = float(np.median(size(np.concatenate([example.boxes for example in examples.images]))))
    if examples.longest_side_px() < SIDE_PX or median_px >= SCALE.usual_px:
        return examples
    return read_boxed_examples(truth, pairing, config, round(SIDE_PX * SCALE.usual_px / median_px))
