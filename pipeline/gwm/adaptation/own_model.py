"""Plans and checks the model that `gwm segment` trains on its own inputs when it is given none."""

from typing import TYPE_CHECKING

from gwm.adaptation.examples.files import read_examples
from gwm.common.console import inform
from gwm.common.errors import GwmError
from gwm.config import AdaptConfig, ReportConfig, SegmentConfig
from gwm.engine.job import Job
from gwm.engine.run import SharedOptions
from gwm.formats.dataset import Dataset
from gwm.io import storage
from gwm.masks.job import own_model
from gwm.resume.moves import change_since_training, follow_inputs
from gwm.resume.to_do import JobInputs

if TYPE_CHECKING:
    from gwm.adaptation.plan import LearningPlan


def check_learned(config: SegmentConfig, images: JobInputs) -> None:
    """Raises GwmError if the output's own model was trained on other inputs, or started from another model.

    If files have only changed within the same inputs, it tells the user so.
    """
    record = Dataset.read(own_model(config), kind="model").record
    learned_from = record.inputs
    if learned_from != storage.absolute(config.images) and not follow_inputs(
        own_model(config), config.images, images, masks=images.output, writes=not images.is_dry
    ):
        raise GwmError(
            f"{config.output}/model was trained on {learned_from}: add model={config.output}/model to use it for "
            f"{config.images}, or choose another output."
        )
    if change := change_since_training(record, config.images, images):
        inform(
            f"gwm: {change} since {config.output}/model was trained. That model makes the new masks too; another "
            "output gets one that is trained on today's inputs."
        )
    if config.model is not None and not images.is_dry:
        learning_plan(config, images)


def learning_plan(config: SegmentConfig, images: JobInputs, *, needs_flow: bool = True) -> "LearningPlan":
    """Returns the plan by which `gwm segment` trains its own model. Raises GwmError if it cannot train one."""
    from gwm.adaptation.plan import plan_learning

    learning = AdaptConfig(
        images=config.images,
        output=own_model(config),
        model=config.model,
        examples=config.examples,
        classes=config.classes,
        precision=config.precision,
        report=ReportConfig(num_samples=0),  # the masks' report shows the same
    )
    learning = SharedOptions.of(config).applied_to(learning)
    return plan_learning(learning, images, needs_flow=needs_flow, labels=read_examples(config))


def decided_by_learning(job: Job[SegmentConfig], begun: Dataset | None) -> list[str]:
    """Returns the keys of an existing output's recorded values that cannot be checked until the model is trained.

    There are such keys only if the output was made by its own model, which somebody has deleted since.
    """
    if begun is None or begun.record.text("model") != job.values["model"]:
        return []
    keys = {*begun.record.values, *job.values}
    by_examples = [key for key in keys if key.startswith("refine.") and job.config.examples]
    return ["model_sha256", *by_examples]


def check_examples(config: SegmentConfig, begun: Dataset | None, now: str | None) -> None:
    """Raises GwmError if the output or its model was started with other examples than those with the digest `now`."""
    before = begun.record.text("examples_sha256") if begun else now
    if before != now:
        made = "without examples" if before is None else "with other examples" if now else "with examples"
        start = (
            f", and add model={config.output}/model to start from its model"
            if now and config.model is None
            else ""
        )
        raise GwmError(
            f"{config.output} was made {made}, and an output cannot mix the masks of two models: choose another "
            f"output{start}."
        )
