"""Starts the web server of `gwm serve` or `gwm review`."""

import os

from aiohttp import web

from gwm.common.console import LOGGER, printable
from gwm.common.errors import GwmError


def listen(app: web.Application, host: str, port: int, sentence: str) -> None:
    """Runs a web server until it is stopped, and prints `sentence`, with any token in it, once it listens.

    Raises GwmError if it cannot listen on the port.
    """
    line = printable(f"gwm: {sentence}")
    try:
        web.run_app(app, host=host, port=port, print=lambda _: LOGGER.info(line), access_log=None)
    except OSError as error:
        reason = os.strerror(error.errno or 0).lower()
        raise GwmError(
            f"Cannot listen on {host}:{port} ({reason}): choose another port, as port={port % 65535 + 1}."
        ) from error
