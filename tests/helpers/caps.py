"""Runs gwm with the little memory and time in which it must refuse an input past a limit."""

import os
import resource
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from tests.helpers.servers import free_port

MAX_MEMORY_BYTES, MAX_CPU_S = 2 * 10**9, 10
MAX_SERVER_CPU_S = 60
"""A server's start counts too, and with it `gwm review` needs more than MAX_CPU_S on a busy machine."""
ENVIRONMENT = {"OMP_NUM_THREADS": "1", "ARROW_DEFAULT_MEMORY_POOL": "system"}
"""Arrow's usual allocator reserves a gigabyte that it does not use, and that would count."""
WITHOUT_RAY = (
    "import sys; sys.modules['ray'] = None; from gwm.cli.main import main; sys.exit(main(sys.argv[1:]))"
)


def set_caps(max_cpu_s: int = MAX_CPU_S) -> None:
    resource.setrlimit(resource.RLIMIT_DATA, (MAX_MEMORY_BYTES, resource.RLIM_INFINITY))
    resource.setrlimit(resource.RLIMIT_CPU, (max_cpu_s, resource.RLIM_INFINITY))


def started(folder: Path, *arguments: str, max_cpu_s: int = MAX_CPU_S) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-c", WITHOUT_RAY, *arguments],
        cwd=folder,
        env=os.environ | ENVIRONMENT,
        preexec_fn=partial(set_caps, max_cpu_s),
        stderr=subprocess.PIPE,
        text=True,
    )


def capped(folder: Path, *arguments: str) -> tuple[int, str]:
    """Runs a command in a folder. Returns its exit code, and what it has said."""
    with started(folder, *arguments) as process:
        _, said = process.communicate()
    assert "unexpected" not in said, said
    return process.returncode, said


@contextmanager
def capped_server(folder: Path, *arguments: str) -> Iterator[str]:
    """Runs a command that serves a page, and yields the address that it prints."""
    with started(folder, *arguments, f"port={free_port()}", max_cpu_s=MAX_SERVER_CPU_S) as server:
        try:
            words = (word for line in server.stderr for word in line.split())
            yield next(word for word in words if word.startswith("http://127.0.0.1")).rstrip(";")
        finally:
            server.kill()
