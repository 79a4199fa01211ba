"""Commands as Python functions: `gwm.prepare`, `gwm.train`, `gwm.segment`, `gwm.evaluate`, and two tables of exports.

The four jobs take the command's arguments, its config file as `config`, and its options as keywords, with a dict for a
section: `decode={"timeout_s": 60}`. They return the summary that the command prints, and raise GwmError where it ends
with an error message. The caller's settings of torch and Ray Data are preserved. A Ray that they start keeps running.
"""

import json
from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pyarrow as pa

from gwm.cli.command_line import MEDIA_COMMANDS, kept_by_output, left_out, read_config
from gwm.cli.effects import warn_of_idle_options
from gwm.cli.places import PATHS, key_of, tidy_path
from gwm.cli.running import run_command
from gwm.cli.schema import CONFIGS, PLACES
from gwm.cli.unfinished import wait_for_earlier_jobs
from gwm.common.console import say
from gwm.common.errors import GwmError
from gwm.common.load_config import TO_BE_GIVEN, Options, load_config, merged_values, python_options
from gwm.common.local_ray import local_ray_environment
from gwm.common.torch_setup import default_torch_modes, keeping_torch_settings, rare_garbage_collections
from gwm.config import ExportConfig
from gwm.formats.dataset import check_writable
from gwm.formats.input_lists import stored_list
from gwm.formats.output_kinds import check_kind

Place = str | Path
"""A path, a glob pattern or a URL."""
Places = Place | Iterable[Place]
"""One of these, or a list of files or of outputs of `prepare`."""


def prepare(
    videos: Places | None = None, output: Place | None = None, *, config: Place | None = None, **values: Any
) -> dict[str, Any]:
    """Computes the optical flow of videos as `gwm prepare` does, and returns its summary."""
    return _run("prepare", {"videos": videos, "output": output}, config, values)


def train(
    flow: Places | None = None,
    output: Place | None = None,
    *,
    config: Place | None = None,
    **values: Any,
) -> dict[str, Any]:
    """Trains a model on one or several outputs of `prepare` as `gwm train` does, and returns its summary."""
    return _run("train", {"flow": flow, "output": output}, config, values)


def segment(
    images: Places | None = None, output: Place | None = None, *, config: Place | None = None, **values: Any
) -> dict[str, Any]:
    """Segments images and videos as `gwm segment` does, and returns its summary."""
    return _run("segment", {"images": images, "output": output}, config, values)


def evaluate(
    masks: Place | None = None, data: Place | None = None, *, config: Place | None = None, **values: Any
) -> dict[str, Any]:
    """Scores masks, or a model, against the ground truth in `data` as `gwm evaluate` does, and returns its summary."""
    key = "masks" if masks is None else key_of(PLACES["evaluate"]["MASKS"], str(masks))
    return _run("evaluate", {key: masks, "data": data}, config, values)


def _run(
    command: str, places: Mapping[str, object], config_file: Place | None, values: Mapping[str, Any]
) -> dict[str, Any]:
    """Runs a command. Those of its `places` that are None come from the config file, or have their default."""
    given = {key: place for key, place in places.items() if place is not None}
    path = None if config_file is None else str(config_file)
    options = _options_of({**given, **values})
    with ExitStack() as stack:
        if command in MEDIA_COMMANDS and isinstance(options.get(key := next(iter(places))), list):
            output = _output_for_list(command, path, {**options, key: "list"})
            options[key] = stack.enter_context(stored_list(options[key], output))
        config = read_config(command, path, [], options)
        with (
            rare_garbage_collections(),
            local_ray_environment(config.placement.address),
            keeping_torch_settings(),
            default_torch_modes(),
        ):
            summary = dict(run_command(command, config, [*options]))
    if warning := summary.get("warning"):
        say(f"gwm: warning: {warning}")
    return summary


def _options_of(keywords: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the options of a call, with each path spelled as the command line spells it."""
    return {
        key: tidy_path(value) if key in PATHS and value and isinstance(value, str) else value
        for key, value in python_options(keywords).items()
    }


def _output_for_list(command: str, path: str | None, options: Options) -> str:
    """Returns the output of a job whose inputs are a list. Raises GwmError if it or another option is wrong."""
    if merged_values(CONFIGS[command], path, [], options)["output"] == TO_BE_GIVEN:
        raise GwmError("Name an output too: gwm cannot derive one from a list of inputs.")
    output: str = load_config(CONFIGS[command], path, [], options).output
    check_kind(command, output)
    check_writable(output)
    return output


def events(output: str | Path, **values: Any) -> pa.Table:
    """Returns the table of `gwm export OUTPUT events.csv`. `values` are its options: `events={"max_pause_s": 5}`."""
    return _table("events", output, values)


def tracks(output: str | Path, **values: Any) -> pa.Table:
    """Returns the table of `gwm export OUTPUT tracks.csv`. `values` are its options, such as `hidden=True`."""
    return _table("tracks", output, values)


def _table(name: str, masks: str | Path, values: dict[str, Any]) -> pa.Table:
    from gwm.commands.export import with_changes  # it loads the codecs
    from gwm.extras.recordings.export.times import arrow_table

    options = _options_of(values | {"format": name, "masks": masks, "output": f"{name}.parquet"})
    config = load_config(ExportConfig, None, [], options)
    kept = kept_by_output("export", config, left_out("export", config, None, [], options))
    config = load_config(ExportConfig, None, [], {**options, **kept})
    unfinished = wait_for_earlier_jobs("export", config)
    table = arrow_table(with_changes(config))
    warn_of_idle_options(config, [*options], {"command": "export"})
    return (
        table.replace_schema_metadata({"unfinished_inputs": json.dumps(unfinished)}) if unfinished else table
    )
