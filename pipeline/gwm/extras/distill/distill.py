"""gwm distill: videos, or images with a teacher or example boxes -> a compact detector.

<output>/segmenter.json, segmenter.safetensors   the detector
<output>/distillation.json, report.html          how good it is, beside any teacher
<output>/teacher                                 the teacher, if it was trained on the videos or fitted to examples
<output>/work                                    flow, the sample, labels and checkpoints, until the end
"""

import time
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from gwm.adaptation.examples.fitting import BoxedExamples, chosen_class_id, write_labelled
from gwm.adaptation.plan import say_if_outdated
from gwm.common.console import Progress, inform, say, without_secrets
from gwm.common.errors import GwmError, parsing
from gwm.common.torch_setup import flush_denormals
from gwm.config import DistillConfig, TrainConfig
from gwm.engine.marking import marks_output
from gwm.engine.progress import JobProgress, write_summary
from gwm.engine.run import Run, open_run
from gwm.engine.workload import Workload
from gwm.extras.distill.assessment import Assess, Assessment
from gwm.extras.distill.classes import class_faults, class_warning
from gwm.extras.distill.detector.model import CompactDetector
from gwm.extras.distill.detector.network import CompactNetwork
from gwm.extras.distill.layout import DISTILLATION
from gwm.extras.distill.motion import correct_by_motion
from gwm.extras.distill.motion_check import MotionCheck, motion_warning
from gwm.extras.distill.motion_report import record_motion
from gwm.extras.distill.own_teacher import train_own_teacher
from gwm.extras.distill.plan import DistillPlan, plan_distillation, read_example_images
from gwm.extras.distill.report import (
    SCORED_ON,
    comparison_in_words,
    failure_warning,
    keep_teacher_warning,
    roles_of,
    write_distillation_report,
    write_pictures,
)
from gwm.extras.distill.separation_check import SeparationCheck, sam_for_check, separation_warning
from gwm.extras.distill.stills import relabel_stills
from gwm.extras.distill.teacher import (
    LabelledSample,
    copy_sample,
    existing_teacher,
    label_sample,
    obtain_teacher,
)
from gwm.extras.distill.training import (
    initial_network,
    outline_examples,
    train_detector,
    train_on_examples,
    training_config,
)
from gwm.extras.distill.training_set import pyramid_for
from gwm.extras.distill.validation import ValidationBoxes
from gwm.formats import ownership
from gwm.formats.checkpoints import TrainingState
from gwm.formats.dataset import Dataset
from gwm.formats.model import LABELLED, Model, read_labelled, write_segmenter
from gwm.formats.provenance import DISTILLATION_FILE, model_rests_on, predictions_rest_on
from gwm.formats.validation import read_validation
from gwm.io import storage
from gwm.training.loop import METRICS_FILE
from gwm_model.provenance import with_terms


class _Trained(NamedTuple):
    teacher: Model | None
    sample: LabelledSample
    state: TrainingState
    record: dict[str, Any]
    """The fields of DISTILLATION_FILE that say what the detector has learned from."""


@marks_output
def distill(config: DistillConfig) -> dict[str, Any]:
    """Trains a compact detector; returns the summary. A rerun resumes, or leaves a finished detector as it is."""
    flush_denormals()  # before a model is loaded, which starts torch's threads
    began_s = time.monotonic()
    plan = plan_distillation(config)
    output = plan.config.output
    validation = ValidationBoxes.open(plan.config) if config.validation else None
    training = None if plan.is_finished else training_config(plan)
    if warning := plan.few_examples_warning():
        say(f"gwm: warning: {warning}")
    network = initial_network(plan) if training else None
    if training and plan.trains_teacher:
        plan.begin()
        train_own_teacher(plan)
    with open_run(plan.job, plan.options, Workload()) as run:
        if training and network:
            _make_detector(run, plan, training, network)
        else:
            say_if_outdated(plan.config, plan.first_inputs)
        ownership.delete_temporary_files(output, DISTILLATION)
        detector = Model.open(output)
        record = _validated_record(run, plan, detector, validation)
        run.logger.log_metrics(_metrics(record), step=record["steps"])
        verdict = _verdict(plan, record)
        stored = run.store_model(
            detector, record["steps"], is_new=training is not None, warning=verdict.get("warning", "")
        )
        summary = write_summary(
            plan.job,
            counts={"done" if training else "skipped": 1},
            seconds={"total": time.monotonic() - began_s},
            rests_on=with_terms(model_rests_on(detector)),
            **{**record, **verdict, **stored},
        )
        if config.report.num_samples:
            write_distillation_report(output, plan.config.images, summary)
        run.logger.log_result(summary)
    JobProgress(plan.job.command, output, unit="steps", total=record["steps"]).write_finished()
    return summary


def _make_detector(run: Run, plan: DistillPlan, training: TrainConfig, network: CompactNetwork) -> None:
    """Takes all steps from the examples to the detector. Each goes on where an earlier run has stopped."""
    examples = None
    if truth := plan.labels.objects:
        examples = read_example_images(plan, truth)
        inform(f"gwm: the examples are {truth.in_words(with_classes=True)}")
    plan.begin()
    if examples and not plan.config.use_teacher:
        trained = _train_without_teacher(run, plan, training, network, examples)
    else:
        trained = _train_with_teacher(run, plan, training, network, examples)
    with Progress("calibration", unit="per cent", total=100, per_unit=100) as progress:
        stage = Assess(plan, trained.teacher, sam_for_check(plan, trained.sample))
        assessment: Assessment = run.executor(Workload.of(())).run_single(stage, trained.sample)
        progress.ended("")

    output = plan.config.output
    record = {
        **trained.record,
        "class_names": [category.name for category in plan.classes],
        "steps": trained.state.step,
        "most_different": [difference.title for difference in assessment.differences],
        **assessment.figures,
    }
    write_pictures(output, assessment.differences)
    ownership.write_json(output, METRICS_FILE, trained.state.history)
    ownership.write_json(output, DISTILLATION_FILE, record)
    rests_on = Dataset.read(output, kind="model").record.rests_on  # an earlier version may have begun it
    trained_on = assessment.detector.trained_on
    if trained.teacher:
        rests_on |= predictions_rest_on(trained.teacher)
        trained_on |= trained.teacher.segmenter().trained_on
    if examples:
        rests_on |= examples.rests_on()
    write_segmenter(replace(assessment.detector, rests_on=rests_on, trained_on=trained_on), output)


def _train_with_teacher(
    run: Run,
    plan: DistillPlan,
    training: TrainConfig,
    network: CompactNetwork,
    examples: BoxedExamples | None,
) -> _Trained:
    teacher = obtain_teacher(run, plan, examples)
    sample = label_sample(run, plan, teacher, examples)
    if sample.references:
        sample = correct_by_motion(run, plan, sample)
        sample = relabel_stills(run, training, network, sample)
    untrained = CompactDetector(
        network=network,
        pyramid=pyramid_for(sample),
        classes=plan.classes,
        class_name=None if plan.classes else teacher.segmenter().class_name,
        class_id=None if plan.classes else teacher.segmenter().class_id,
        example_images=teacher.segmenter().example_images,
    )
    state = train_detector(run, training, untrained, sample, teacher)
    ownership.write_json(plan.config.output, LABELLED, read_labelled(teacher.url))
    record: dict[str, Any] = {"teacher": without_secrets(teacher.url), "labelled_images": len(sample.titles)}
    if sample.references:
        record["motion"] = record_motion(sample, plan.config)._asdict()
    return _Trained(teacher, sample, state, record)


def _train_without_teacher(
    run: Run, plan: DistillPlan, training: TrainConfig, network: CompactNetwork, examples: BoxedExamples
) -> _Trained:
    sample = copy_sample(run, plan, examples)
    untrained = CompactDetector(
        network=network,
        pyramid=pyramid_for(sample.only_examples()),
        classes=plan.classes,
        class_name=examples.class_name(),
        class_id=chosen_class_id(examples.truth, plan.config.classes),
        example_images=examples.names_by_identity(),
    )
    pieces = outline_examples(run, plan, untrained, sample)
    state = train_on_examples(run, training, untrained, sample, pieces)
    write_labelled(plan.config.output, examples.inputs)
    record = {"teacher": None, "labelled_images": len(examples.images)}
    return _Trained(None, sample, state, record)


def _validated_record(
    run: Run, plan: DistillPlan, detector: Model, validation: ValidationBoxes | None
) -> dict[str, Any]:
    """Returns the output's record, after adding the scores on any validation images to it."""
    url = storage.join(plan.config.output, DISTILLATION_FILE)
    with parsing(url):
        record = dict(storage.read_json(url))
    if validation:
        teacher = existing_teacher(plan)
        if teacher is None and plan.config.use_teacher:
            raise GwmError(
                f"The teacher in {record['teacher']} is gone: score the detector alone with gwm evaluate."
            )
        record["validation"] = validation.new_to(detector).score(run, teacher, plan.config.tiles, detector)
        ownership.write_by_product(plan.config.output, DISTILLATION_FILE, storage.encode_json(record))
    return record


def _metrics(record: Mapping[str, Any]) -> dict[str, float]:
    """Returns the figures of the detector and of any teacher under their names in MLflow."""
    metrics = {f"seconds_per_image_{role}": record["seconds_per_image"][role] for role in roles_of(record)}
    for key in SCORED_ON:
        for role in roles_of(record):
            metrics |= {
                f"{key}_{name}_{role}": value for name, value in record.get(key, {}).get(role, {}).items()
            }
    return metrics


def _verdict(plan: DistillPlan, record: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the summary's `comparison`, `keep_teacher`, the faults of any classes, and any `warning`."""
    keep_teacher = keep_teacher_warning(record)
    warnings = [
        keep_teacher,
        failure_warning(record),
        motion_warning(MotionCheck.of(record)),
        separation_warning(SeparationCheck.of(record), record["teacher"]),
        class_warning(record),
        plan.few_examples_warning(),
        read_validation(plan.teacher_url).get("warning"),
    ]
    verdict = {
        "comparison": comparison_in_words(record),
        "keep_teacher": bool(keep_teacher),
        **class_faults(record),
    }
    if warning := " ".join(filter(None, warnings)):
        verdict["warning"] = warning
    return verdict
