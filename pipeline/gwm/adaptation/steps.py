"""Runs the training steps of `gwm adapt`, each of which takes a model and returns one.

Videos train the head by their motion, as in `gwm train`. Photographs train a linear probe by what they have in common.
The probe finds the object in still images and leaves videos to the head. If both are given, videos come first, and
their segmenter makes the photographs' pseudo-labels. Last, the model is fitted to `examples`, if there are any.
Examples with boxes train the instance head of the given or the built-in model, and nothing else is trained.

If a part of the model does not improve by a label-free metric, that part of the given model is kept.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, cast

from gwm.adaptation.examples.fitting import fit_instance_head, fit_to_examples, without_examples
from gwm.adaptation.layout import ADAPTATION
from gwm.adaptation.motion import input_scale, learn_from_motion
from gwm.adaptation.photographs import CachedLogits, Measured, learn_from_photographs
from gwm.adaptation.plan import LearningPlan, forecast
from gwm.adaptation.report import write_adaptation_report
from gwm.common.console import inform, say
from gwm.engine.progress import JobProgress, write_summary
from gwm.engine.run import Run
from gwm.engine.workload import Workload
from gwm.formats import ownership
from gwm.formats.model import FALLBACK_MARK, Model, builtin_segmenter, describe_backbone, write_segmenter
from gwm.formats.record import update_record
from gwm.formats.validation import read_validation, write_validation
from gwm_model.networks.segmenter import Segmenter
from gwm_model.provenance import with_terms

HEAD_LOST = (
    "The adapted model could not keep the instance head, so its objects are the connected components of its masks: "
    "for separate objects, give examples= with boxes, or use gwm train."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Learned:
    """The result of a training step, which is passed to the next step."""

    model: Model | None
    """The current model. It is None before the first step, unless a model was given."""
    measured: Mapping[str, Measured] = field(default_factory=dict)
    """The label-free metrics before and after each step, by name, for the summary and the report."""
    logits: CachedLogits = field(default_factory=dict)
    """This model's logits for the photographs that it was trained on, if they are known."""

    @property
    def segmenter(self) -> Segmenter:
        """The model's network."""
        return cast("Model", self.model).segmenter()


Step = Callable[[Run, LearningPlan, Learned], Learned]


def steps_of(plan: LearningPlan) -> list[Step]:
    """Returns the training steps for which a plan has inputs, in the order in which they run."""
    if plan.only_fits_examples:
        return [forget_examples, from_examples]
    steps = ((from_motion, plan.videos), (from_photographs, plan.photographs), (from_examples, plan.examples))
    return [step for step, inputs in steps if inputs]


def learn(
    run: Run, plan: LearningPlan, steps: Sequence[Step] | None = None
) -> tuple[Learned, dict[str, Any]]:
    """Runs the given steps, or else the plan's, and writes the model, its report and its summary.

    Returns the last step's result with the written model, and the summary.
    """
    if steps is None and not plan.only_fits_examples:
        ownership.delete_file(plan.job.output.url, FALLBACK_MARK)  # a killed run may have left it
        inform(f"gwm: {forecast(plan.job.config, len(plan.photographs), len(plan.videos))}")
    began, job = time.monotonic(), plan.job.begin()
    if plan.listing and not job.output.record.listing:
        update_record(job.output.url, job.output.record.values, listing=plan.listing, stamps=plan.stamps)
    plan, learned = replace(plan, job=job), Learned(model=job.model)
    for step in steps or steps_of(plan):
        learned = step(run, plan, learned)

    url, segmenter, num_photographs = job.output.url, learned.segmenter, len(plan.photographs)
    segmenter.rests_on |= job.output.record.rests_on  # an earlier version may have begun it
    if job.model is not None and job.model.finds_instances and not segmenter.finds_instances:
        say(f"gwm: {HEAD_LOST}")
        found = read_validation(url)
        write_validation(url, found | {"warning": f"{HEAD_LOST} {found.get('warning', '')}".strip()})
    write_adaptation_report(job, segmenter, [*plan.photographs, *plan.videos], learned.measured)
    model, validation = Model.of(segmenter, url, write_segmenter(segmenter, url)), read_validation(url)
    last_step = num_photographs + (job.config.num_steps if plan.videos else 0)  # after the training's metrics
    if "motion_agreement" in validation:
        run.logger.log_metrics({"motion_agreement": validation["motion_agreement"]}, step=last_step)
    stored = run.store_model(model, last_step, warning=validation.get("warning", ""))
    ownership.delete_temporary_files(url, ADAPTATION)
    summary = write_summary(
        job,
        counts={"done": 1},
        seconds={"total": time.monotonic() - began},
        photographs=num_photographs,
        videos=len(plan.videos),
        measured=learned.measured,
        backbone=describe_backbone(segmenter),
        rests_on=with_terms(segmenter.rests_on),
        **validation,
        **stored,
    )
    JobProgress(job.command, url, unit="photographs", total=num_photographs).write_finished()
    return replace(learned, model=model), summary


def from_motion(run: Run, plan: LearningPlan, before: Learned) -> Learned:
    """Trains the head on the videos' flow."""
    model, measured = learn_from_motion(
        run, replace(plan.job, model=before.model), plan.objective, plan.videos, input_scale(plan)
    )
    return Learned(model=model, measured={**before.measured, "unexplained_flow": measured})


def from_photographs(run: Run, plan: LearningPlan, before: Learned) -> Learned:
    """Fits the linear probe to the photographs' pseudo-labels."""
    workload, total = Workload.of(plan.photographs), len(plan.photographs)
    with run.start(plan.job, workload, unit="photographs", total=total, is_last=False) as running:
        segmenter, measured, logits = learn_from_photographs(running, before.model, plan.photographs)
    return Learned(
        model=Model.of(segmenter, "", ""), measured={**before.measured, "agreement": measured}, logits=logits
    )


def forget_examples(_run: Run, _plan: LearningPlan, before: Learned) -> Learned:
    """Returns the model as it was before it was fitted to labels, or the built-in model if none was given."""
    return Learned(
        model=Model.of(without_examples(before.model) if before.model else builtin_segmenter(), "", "")
    )


def from_examples(run: Run, plan: LearningPlan, before: Learned) -> Learned:
    """Fits the model to the example masks, or its instance head to the example boxes."""
    if plan.boxes:
        inform(f"gwm: fitting the instance head to {plan.boxes.truth.in_words()}")
        executor = run.executor(plan.workload, plan.job)
        segmenter = fit_instance_head(executor, plan.job, before.segmenter, plan.boxes)
        return Learned(model=Model.of(segmenter, "", ""))
    segmenter = fit_to_examples(plan.job, before.segmenter, plan.examples, [*plan.photographs, *plan.videos])
    return Learned(model=Model.of(segmenter, "", ""), measured=before.measured)
