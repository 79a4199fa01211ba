"""Starts real servers on loopback, and skips tests for what cannot be downloaded."""

import os
import random
import signal
import socket
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

import psutil
import pytest

START_TIMEOUT_S = 600.0
TIED_TO_STDIN = ("bash", "-c", '(trap "" TERM; read -r; kill -KILL 0) <&0 & exec "$@" < /dev/null', "server")
"""Runs the command that follows, and kills its process group once stdin is closed: however the tests' process ends."""
LOOPBACK = ("127.0.0.1", "::1", "::ffff:127.0.0.1")


def missing_download(reason: str) -> NoReturn:
    """Skips a test for what could not be downloaded. Where `CI` is set it fails, or the run would prove too little."""
    if os.environ.get("CI"):
        pytest.fail(reason, pytrace=False)
    pytest.skip(reason)


@dataclass(frozen=True, slots=True)
class Bucket:
    """An empty bucket on the S3 server."""

    name: str

    @property
    def url(self) -> str:
        """The bucket as a URL, without a slash at the end."""
        return f"s3://{self.name}"


@contextmanager
def running_server(
    command: list[str],
    log: Path,
    is_ready: Callable[[], bool],
    environment: dict[str, str] | None = None,
    *,
    seconds_to_end: float = 5.0,
) -> Iterator[int]:
    """Starts a server in its own process group, yields its process ID once it is ready, and then ends the group."""
    with log.open("wb") as output:
        process = subprocess.Popen(
            [*TIED_TO_STDIN, *command],
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=output,
            cwd=log.parent,
            start_new_session=True,
            env=environment,
        )
    try:
        deadline = time.monotonic() + START_TIMEOUT_S
        while not is_ready():
            if process.poll() is not None or time.monotonic() > deadline:
                pytest.fail(f"{command[0]} did not start:\n{log.read_text(errors='replace')[-3000:]}")
            time.sleep(0.1)
        check_loopback(process.pid)
        yield process.pid
        check_loopback(process.pid)  # some ports open later
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGTERM)
            with suppress(subprocess.TimeoutExpired):
                process.wait(seconds_to_end)
        process.communicate()  # closes its stdin


def check_loopback(pid: int) -> None:
    """Fails if a process or its children listen on another interface, as the admin ports of some builds of weed do."""
    ports = []
    with suppress(psutil.NoSuchProcess):
        for process in (psutil.Process(pid), *psutil.Process(pid).children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                listening = (
                    each.laddr for each in process.net_connections() if each.status == psutil.CONN_LISTEN
                )
                ports += [(process.name(), *each) for each in listening if each.ip not in LOOPBACK]
    if ports:
        pytest.fail(f"A server of the tests listens beyond loopback: {ports}")


def ports_of(worker: int, num_workers: int) -> Iterator[int]:
    """The ports that one of pytest's workers may use, each once and in random order. No two workers share one."""
    ports = list(range(12000, 22000)[worker::num_workers])
    random.SystemRandom().shuffle(ports)
    return iter(ports)


UNUSED_PORTS = ports_of(
    int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")),
    int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")),
)
"""A port seems free until its server has started, so none may be given out twice."""


def free_port() -> int:
    """A port that is free together with the one 10000 above it, where SeaweedFS puts a server's gRPC."""
    while True:
        port = next(UNUSED_PORTS)
        try:
            for number in (port, port + 10000):
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", number))
        except OSError:
            continue
        return port


def answers(url: str) -> bool:
    try:
        with urllib.request.urlopen(url, timeout=60) as response:
            return bool(response.status == 200)
    except OSError:
        return False
