"""The program `gwm`, which `python -m gwm` runs too."""

import os
import sys

from gwm.cli import interrupts
from gwm.common.errors import INTERRUPTED


def main() -> int:
    """Imports the command line, runs it, and returns its exit code."""
    interrupts.set_handler(interrupts.leave)
    try:
        from gwm.cli.main import main as run_command_line
    except (
        ModuleNotFoundError
    ) as error:  # in a job, `python` is whatever the PATH of the cluster's machine says
        sys.exit(
            f"gwm: {sys.executable} has no {error.name}: put the environment in which gwm is installed first on the "
            "PATH of `ray start`."
        )
    code = run_command_line()
    interrupts.set_handler(lambda *_: os._exit(code))  # all is said, and libraries may take seconds to end
    if code == INTERRUPTED:  # libraries that were stopped halfway complain as the process ends
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stderr.fileno())
    return code


if __name__ == "__main__":
    sys.exit(main())
