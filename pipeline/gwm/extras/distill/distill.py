"""gwm distill: images or videos, and a teacher or example boxes -> a compact detector.

<output>/segmenter.json, segmenter.safetensors   the detector
<output>/distillation.json, report.html          how it compares with its teacher
<output>/teacher                                 the teacher, if it was fitted to examples
<output>/work                                    the sample, its labels and checkpoints, until the detector is written
"""

import time
from collections.abc import Mapping
from typing import Any

from gwm.common.console import Progress, inform, say, without_secrets
from gwm.common.errors import GwmError, parsing
from gwm.common.torch_setup import flush_denormals
from gwm.config import DistillConfig, TrainConfig
from gwm.engine.progress import JobProgress, write_summary
from gwm.engine.run import Run, open_run
from gwm.engine.workload import Workload
from gwm.extras.adapt.plan import say_if_outdated
from gwm.extras.distill.assessment import Assess, Assessment
from gwm.extras.distill.classes import class_faults, class_warning
from gwm.extras.distill.plan import DistillPlan, plan_distillation, read_example_images
from gwm.extras.distill.report import (
    ROLES,
    SCORED_ON,
    comparison_in_words,
    failure_warning,
    keep_teacher_warning,
    write_distillation_report,
    write_pictures,
)
from gwm.extras.distill.teacher import existing_teacher, label_sample, obtain_teacher
from gwm.extras.distill.training import initial_network, train_detector, training_config
from gwm.extras.distill.training_set import pyramid_for
from gwm.extras.distill.validation import ValidationBoxes
from gwm.formats import ownership
from gwm.formats.model import LABELLED, Model, read_labelled, write_segmenter
from gwm.formats.validation import read_validation
from gwm.io import storage
from gwm.training.loop import METRICS_FILE
from gwm_model.detector.compact.model import CompactDetector

RECORD = "distillation.json"
"""The part of the summary that a rerun cannot compute again."""


def distill(config: DistillConfig) -> dict[str, Any]:
    """Trains a compact detector; returns the summary. A rerun resumes, or leaves a finished detector as it is."""
    flush_denormals()  # before a model is loaded, which starts torch's threads
    began_s = time.monotonic()
    plan = plan_distillation(config)
    output = plan.config.output
    validation = ValidationBoxes.open(plan.config) if config.validation else None
    training = None if plan.is_finished else training_config(plan)
    if warning := plan.rare_class_warning():
        say(f"gwm: warning: {warning}")
    with open_run(plan.job, plan.options, Workload()) as run:
        if training:
            _make_detector(run, plan, training)
        else:
            say_if_outdated(plan.config, plan.first_inputs)
        ownership.delete_temporary_files(output, "distill")
        detector = Model.open(output)
        record = _validated_record(run, plan, detector, validation)
        run.logger.log_metrics(_metrics(record), step=record["steps"])
        stored = run.store_model(detector, record["steps"], is_new=training is not None)
    summary = write_summary(
        plan.job,
        counts={"done" if training else "skipped": 1},
        seconds={"total": time.monotonic() - began_s},
        **{**record, **_verdict(plan, record), **stored},
    )
    if config.report.num_samples:
        write_distillation_report(output, plan.config.images, summary)
    JobProgress(plan.job.command, output, unit="steps", total=record["steps"]).write_finished()
    return summary


def _make_detector(run: Run, plan: DistillPlan, training: TrainConfig) -> None:
    """Takes all steps from the examples to the detector. Each goes on where an earlier run has stopped."""
    network = initial_network(plan)
    examples = None
    if truth := plan.labels.objects:
        examples = read_example_images(plan, truth)
        inform(f"gwm: the examples are {truth.in_words(with_classes=True)}")
    plan.begin()
    teacher = obtain_teacher(run, plan, examples)
    sample = label_sample(run, plan, teacher, examples)
    untrained = CompactDetector(
        network=network,
        pyramid=pyramid_for(sample),
        classes=plan.classes,
        class_name=None if plan.classes else teacher.segmenter().class_name,
        class_id=None if plan.classes else teacher.segmenter().class_id,
        example_images=teacher.segmenter().example_images,
    )
    state = train_detector(run, training, untrained, sample, teacher)
    with Progress("calibration", unit="per cent", total=100, per_unit=100) as progress:
        assessment: Assessment = run.executor(Workload.of(())).run_single(Assess(plan, teacher), sample)
        progress.ended("")

    output = plan.config.output
    record = {
        "teacher": without_secrets(teacher.url),
        "class_names": [category.name for category in plan.classes],
        "labelled_images": len(sample.titles),
        "steps": state.step,
        "most_different": [difference.title for difference in assessment.differences],
        **assessment.figures,
    }
    write_pictures(output, assessment.differences)
    ownership.write_json(storage.join(output, LABELLED), read_labelled(teacher.url))
    ownership.write_json(storage.join(output, METRICS_FILE), state.history)
    ownership.write_json(storage.join(output, RECORD), record)
    write_segmenter(assessment.detector, output)


def _validated_record(
    run: Run, plan: DistillPlan, detector: Model, validation: ValidationBoxes | None
) -> dict[str, Any]:
    """Returns the output's record, after adding the scores on any validation images to it."""
    url = storage.join(plan.config.output, RECORD)
    with parsing(url):
        record = dict(storage.read_json(url))
    if validation:
        if (teacher := existing_teacher(plan)) is None:
            raise GwmError(
                f"The teacher in {record['teacher']} is gone: score the detector alone with gwm evaluate."
            )
        record["validation"] = validation.score(run, teacher, plan.config.tiles, detector)
        ownership.write_json(url, record)
    return record


def _metrics(record: Mapping[str, Any]) -> dict[str, float]:
    """Returns the figures of both models under their names in MLflow."""
    metrics = {f"seconds_per_image_{role}": record["seconds_per_image"][role] for role in ROLES}
    for key in SCORED_ON:
        for role in ROLES:
            metrics |= {
                f"{key}_{name}_{role}": value for name, value in record.get(key, {}).get(role, {}).items()
            }
    return metrics


def _verdict(plan: DistillPlan, record: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the summary's `comparison`, `keep_teacher`, failed classes and any `warning`."""
    keep_teacher = keep_teacher_warning(record)
    about_examples = read_validation(plan.fit_config().output).get("warning")
    verdict = {"comparison": comparison_in_words(record), "keep_teacher": bool(keep_teacher)}
    faults = keep_teacher, failure_warning(record), class_warning(record)
    if warning := " ".join(filter(None, (*faults, plan.rare_class_warning(), about_examples))):
        verdict["warning"] = warning
    return verdict | class_faults(record)
