"""Puts what Ray tells a driver about lost workers and machines into one plain line each.

Ray would print a paragraph with colour codes, on the standard output that has a command's result.
"""

import pkgutil
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from gwm.common.console import say, say_once
from gwm.engine import ray_hooks

LOST_WORKER, LOST_MACHINE = "A worker died or was killed", "has been marked dead"
"""Parts of Ray's messages about these events."""
RETRIED_TASK = "so the task will be retried"
"""A part of Ray's message about each task of a lost worker."""


@contextmanager
def in_plain_lines() -> Iterator[None]:
    """Within this context, Ray's messages to the driver are gwm's warnings."""
    if not ray_hooks.OF_MESSAGES.are_there():
        yield
        return
    driver = pkgutil.resolve_name("ray._private.worker")
    original, driver.print_to_stdstream = driver.print_to_stdstream, _say_all
    try:
        yield
    finally:
        driver.print_to_stdstream = original


def _say_all(data: Mapping[str, Any], ignore_prefix: bool) -> None:  # noqa: ARG001
    for message in data["lines"]:
        _say(message)


def _say(message: str) -> None:
    if LOST_WORKER in message:
        process = re.search(r"Worker IP address: (\S+) .*Worker PID: (\d+)", message, re.DOTALL)
        where = f" (process {process[2]} on {process[1]})" if process else ""
        say(f"gwm: a Ray worker was lost{where}. Its unfinished work is repeated.")
    elif LOST_MACHINE in message:
        address = re.search(r"address: (\S+)", message)
        where = f" ({address[1]})" if address else ""
        say(f"gwm: a machine of the Ray cluster was lost{where}. Its unfinished work is repeated.")
    elif RETRIED_TASK not in message:
        say_once(f"gwm: Ray warns: {' '.join(message.split())}")
