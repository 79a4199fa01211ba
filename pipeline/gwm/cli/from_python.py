"""`gwm.segment`, `gwm.events` and `gwm.tracks`: commands, called from Python."""

from pathlib import Path
from typing import Any

import pyarrow as pa

from gwm.cli.command_line import read_command_line
from gwm.cli.effects import warn_of_idle_options
from gwm.cli.unfinished import wait_for_earlier_jobs
from gwm.common.load_config import as_overrides, load_config
from gwm.common.local_ray import local_ray_environment
from gwm.common.torch_setup import keeping_torch_settings
from gwm.config import ExportConfig


def segment(images: str | Path, output: str | Path | None = None, **values: Any) -> dict[str, Any]:
    """Segments images and videos as `gwm segment` does, and returns its summary.

    `values` are the command's options: `model="masks/model"`, `cutouts=True`, `decode={"timeout_s": 60}`.
    Raises GwmError where the command ends with an error message. The caller's torch and Ray Data settings are
    preserved. If this call starts Ray, Ray keeps running afterwards.
    """
    paths = {"images": images} if output is None else {"images": images, "output": output}
    config = read_command_line("segment", None, [*as_overrides(paths | values)])
    wait_for_earlier_jobs("segment", config)
    with local_ray_environment(config.placement.address), keeping_torch_settings():
        from gwm.commands.segment import segment as run  # Ray reads the environment when it is imported

        summary = run(config)
        warn_of_idle_options(config, [*as_overrides(values)], summary)
        return summary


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
