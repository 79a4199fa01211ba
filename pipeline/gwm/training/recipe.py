"""Settles the options of a training that follow the amount of video, which are given as `auto`."""

from dataclasses import replace
from typing import Any

from gwm.common.fingerprint import flatten
from gwm.config import TrainConfig
from gwm.formats.flow_reader import STEP_FRAMES, FlowDataset
from gwm.formats.record import DatasetRecord
from gwm.training.split import with_recordings
from gwm_model.config import SegmenterConfig
from gwm_model.recipe import SMALLEST, Recipe, recipe_for

OPTIONS = (
    "segmenter.reduced_channels",
    "segmenter.hidden_channels",
    "optimizer.learning_rate",
    "optimizer.weight_decay",
)
"""The options that may be `auto`. Each ends with the name of its field in `Recipe`."""


def with_recipe(config: TrainConfig, flow: FlowDataset, existing: DatasetRecord | None) -> TrainConfig:
    """Returns the config with a number for each `auto`, and with the default steps of a reduced head.

    An existing output keeps the values that it has recorded, however its flow or the recipe has changed since.
    """
    given = flatten(config)
    has_recipe_steps = config.num_steps == 0 and config.segmenter.reduced_channels is not None
    if not has_recipe_steps and all(given[option] != "auto" for option in OPTIONS):
        return config

    recipe = _recipe_of_new_output(config, flow)
    if existing is not None:
        recipe = _as_recorded(recipe, existing)
    reduced_channels, hidden_channels = config.segmenter.head_channels(recipe)
    learning_rate, weight_decay = config.optimizer.rate_and_decay(recipe)
    return replace(
        config,
        segmenter=replace(
            config.segmenter, reduced_channels=reduced_channels, hidden_channels=hidden_channels
        ),
        optimizer=replace(config.optimizer, learning_rate=learning_rate, weight_decay=weight_decay),
        num_steps=recipe.num_steps if has_recipe_steps else config.num_steps,
    )


def _recipe_of_new_output(config: TrainConfig, flow: FlowDataset) -> Recipe:
    """Returns the recipe for a flow's recordings and frames. A larger batch takes fewer steps, down to the fewest."""
    recipe = recipe_for(with_recordings(flow).num_recordings(), flow.num_frames)
    num_steps = max(SMALLEST.num_steps, recipe.num_steps * STEP_FRAMES // config.batch_size)
    recipe = replace(recipe, num_steps=num_steps)
    if config.initial_model is None:
        return recipe
    usual = SegmenterConfig()  # default values count as not given, so the initial model keeps its sizes
    reduced_channels, hidden_channels = usual.head_channels()
    return replace(recipe, reduced_channels=reduced_channels, hidden_channels=hidden_channels)


def _as_recorded(recipe: Recipe, existing: DatasetRecord) -> Recipe:
    """Returns the recipe with which an output began. A trial with fewer steps than any recipe has is extended."""
    recorded: dict[str, Any] = {
        option.partition(".")[2]: existing.values[option] for option in OPTIONS if option in existing.values
    }
    num_steps = existing.number("num_steps")
    is_trial = 0 < num_steps < SMALLEST.num_steps
    if not is_trial:
        recorded["num_steps"] = num_steps
    return replace(recipe, **recorded)
