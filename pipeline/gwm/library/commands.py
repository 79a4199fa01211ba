"""Commands as Python functions: `gwm.prepare`, `gwm.train`, `gwm.segment`, `gwm.evaluate`, and two tables of exports.

The four jobs take the command's arguments, its config file as `config`, and its options as keywords, with a dict for a
section: `decode={"timeout_s": 60}`. They return the summary that the command prints, and raise GwmError where it ends
with an error message. The caller's settings of torch and Ray Data are preserved. A Ray that they start keeps running.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa

from gwm.cli.command_line import read_command_line
from gwm.cli.effects import warn_of_idle_options
from gwm.cli.places import key_of
from gwm.cli.running import run_command
from gwm.cli.schema import PLACES
from gwm.cli.unfinished import wait_for_earlier_jobs
from gwm.common.load_config import as_overrides, load_config
from gwm.common.local_ray import local_ray_environment
from gwm.common.torch_setup import keeping_torch_settings
from gwm.config import ExportConfig

Place = str | Path
"""A path, a glob pattern or a URL."""


def prepare(
    videos: Place | None = None, output: Place | None = None, *, config: Place | None = None, **values: Any
) -> dict[str, Any]:
    """Computes the optical flow of videos as `gwm prepare` does, and returns its summary."""
    return _run("prepare", {"videos": videos, "output": output}, config, values)


def train(
    flow: Place | Sequence[Place] | None = None,
    output: Place | None = None,
    *,
    config: Place | None = None,
    **values: Any,
) -> dict[str, Any]:
    """Trains a model on one or several outputs of `prepare` as `gwm train` does, and returns its summary."""
    if isinstance(flow, list | tuple) and len(flow) == 1:  # as text, a list of one would be a glob pattern
        flow = flow[0]
    return _run("train", {"flow": flow, "output": output}, config, values)


def segment(
    images: Place | None = None, output: Place | None = None, *, config: Place | None = None, **values: Any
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
    words = [*as_overrides({**given, **values})]
    config = read_command_line(command, None if config_file is None else str(config_file), words)
    with local_ray_environment(config.placement.address), keeping_torch_settings():
        return dict(run_command(command, config, words))


def events(output: str | Path, **values: Any) -> pa.Table:
    """Returns the table of `gwm export OUTPUT events.csv`. `values` are its options: `events={"max_pause_s": 5}`."""
    return _table("events", output, values)


def tracks(output: str | Path, **values: Any) -> pa.Table:
    """Returns the table of `gwm export OUTPUT tracks.csv`. `values` are its options, such as `hidden=True`."""
    return _table("tracks", output, values)


def _table(name: str, masks: str | Path, values: dict[str, Any]) -> pa.Table:
    from gwm.extras.export.export import with_changes  # it loads the codecs
    from gwm.extras.export.times import arrow_table

    words = [*as_overrides(values | {"format": name, "masks": masks, "output": f"{name}.parquet"})]
    config = load_config(ExportConfig, None, words)
    wait_for_earlier_jobs("export", config)
    table = arrow_table(with_changes(config))
    warn_of_idle_options(config, words, {"command": "export"})
    return table
