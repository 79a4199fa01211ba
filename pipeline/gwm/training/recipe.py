"""Settles the options of a training that are `auto`: they follow the head, and the amount of video."""

from dataclasses import fields, replace
from typing import Any, TypeVar

from gwm.common.fingerprint import NEUTRAL
from gwm.config import TrainConfig
from gwm.formats.flow_reader import STEP_FRAMES, FlowDataset
from gwm.formats.model import Model
from gwm.formats.record import DatasetRecord
from gwm.training.split import with_recordings
from gwm_model.config import unless_auto
from gwm_model.recipe import SMALLEST, Recipe, recipe_for

Section = TypeVar("Section")


def as_recorded(section: Section, name: str, existing: DatasetRecord | None) -> Section:
    """Returns a config's section with the value that an existing output has recorded for each `auto`."""
    if existing is None:
        return section
    recorded: dict[str, Any] = {}
    for field in fields(section):  # type: ignore[arg-type]
        key = f"{name}.{field.name}"
        if getattr(section, field.name) in ("auto", None):
            recorded[field.name] = existing.values.get(key, NEUTRAL.get(key, getattr(section, field.name)))
    return replace(section, **recorded)  # type: ignore[type-var]


def with_auto_options(
    config: TrainConfig, flow: FlowDataset, existing: DatasetRecord | None, model: Model | None
) -> TrainConfig:
    """Returns the config with a value for each `auto`. An initial `model` brings the sizes of its head.

    An existing output keeps the values that it has recorded, however its flow or the recipe has changed since.
    """
    if existing is not None:
        return replace(
            config,
            segmenter=as_recorded(config.segmenter, "segmenter", existing),
            objective=as_recorded(config.objective, "objective", existing),
            optimizer=as_recorded(config.optimizer, "optimizer", existing),
        )
    recipe = _recipe_of(flow)
    head = replace(config.segmenter, architecture=_architecture(config))
    if model is not None:
        head = model.segmenter().config
    sizes = head.head_sizes(recipe)
    learning_rate, weight_decay = config.optimizer.rate_and_decay(recipe if sizes.reduced_channels else None)
    return replace(
        config,
        segmenter=head.with_sizes(sizes) if model is None else config.segmenter,
        objective=config.objective.resolved(is_residual=head.architecture == "residual"),
        optimizer=replace(config.optimizer, learning_rate=learning_rate, weight_decay=weight_decay),
    )


def expects_residual_head(config: TrainConfig, existing: DatasetRecord | None) -> bool:
    """Whether a training without an initial model has the default head. An existing output keeps its own."""
    segmenter = as_recorded(config.segmenter, "segmenter", existing)
    if segmenter.architecture != "auto":
        return segmenter.architecture == "residual"
    has_learned_features = segmenter.backbone.frozen and segmenter.backbone.weights != "none"
    return has_learned_features and config.objective.suits_residual_head


def _architecture(config: TrainConfig) -> Any:
    """Returns the architecture of a new training without an initial model, which is never `auto`."""
    usual = "residual" if expects_residual_head(config, None) else "maskformer"
    return unless_auto(config.segmenter.architecture, usual)


def with_recipe_steps(config: TrainConfig, flow: FlowDataset, existing: DatasetRecord | None) -> TrainConfig:
    """Gives a MaskFormer from scratch with `reduced_channels` its default steps. A larger batch takes fewer.

    An existing output keeps its steps, unless it is a trial with fewer than any recipe has, which is then extended.
    """
    if (
        config.num_steps
        or config.segmenter.reduced_channels is None
        or expects_residual_head(config, existing)
    ):
        return config
    if existing is not None and not 0 < existing.number("num_steps") < SMALLEST.num_steps:
        return replace(config, num_steps=existing.number("num_steps"))
    num_steps = _recipe_of(flow).num_steps * STEP_FRAMES // config.batch_size
    return replace(config, num_steps=max(SMALLEST.num_steps, num_steps))


def _recipe_of(flow: FlowDataset) -> Recipe:
    return recipe_for(with_recordings(flow).num_recordings(), flow.num_frames)
