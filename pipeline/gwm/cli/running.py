"""Runs a command with its config, in the same way for the command line and for Python programs."""

from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from typing import Any

IN_COMMANDS = ("prepare", "train", "segment", "adapt", "export")
"""The commands in `commands/`. Any other one is `extras/NAME/NAME.py`."""

Implementation = Callable[..., Mapping[str, Any]]
"""The function of a command, which takes its config and returns its summary."""


def function_of(name: str) -> Implementation:
    """Imports and returns the function that implements a command, whose libraries take seconds to import."""
    module = f"commands.{name}" if name in IN_COMMANDS else f"extras.{name}.{name}"
    function: Implementation = getattr(import_module(f"gwm.{module}"), name)
    return function


def run_command(
    name: str, config: Any, words: Sequence[str], load: Callable[[str], Implementation] = function_of
) -> Mapping[str, Any]:
    """Runs a command once its inputs are finished, and returns its summary.

    `words` are the arguments that the user gave. Those that had no effect get a warning.
    """
    # These load the codecs, which help and usage errors do not wait for.
    from gwm.cli.effects import warn_of_idle_options
    from gwm.cli.unfinished import wait_for_earlier_jobs
    from gwm.engine.marking import mark_of, marked

    with marked(name, config):  # already while it waits, and while its libraries are imported
        unfinished = wait_for_earlier_jobs(name, config)
        if unfinished and (mark := mark_of(config.output)):
            mark.record_unfinished(unfinished)
        summary = load(name)(config)
    warn_of_idle_options(config, words, summary)
    return {**summary, "unfinished_inputs": unfinished} if unfinished else summary
