"""`gwm.segment`: the command, called from Python."""

from pathlib import Path
from typing import Any

from gwm.cli.command_line import read_command_line
from gwm.common.load_config import as_overrides
from gwm.common.local_ray import keep_ray_to_this_machine


def segment(images: str | Path, output: str | Path | None = None, **values: Any) -> dict[str, Any]:
    """Writes the masks of photographs and videos as `gwm segment` does, and returns its summary.

    `values` are the command's options: `model="masks/model"`, `cutouts=True`, `decode={"timeout_s": 60}`.
    Raises GwmError where the command ends with an error message.
    """
    paths = {"images": images} if output is None else {"images": images, "output": output}
    config = read_command_line("segment", None, [*as_overrides(paths | values)])
    keep_ray_to_this_machine(config.placement.address)
    from gwm.commands.segment import segment as run  # Ray reads the environment when it is imported

    return run(config)
