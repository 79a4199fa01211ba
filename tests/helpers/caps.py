"""Runs gwm with the little memory and time in which it must refuse an input past a limit."""

import os
import resource
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.helpers.servers import free_port

MAX_MEMORY_BYTES, MAX_CPU_S = 2 * 10**9, 10
ENVIRONMENT = {"OMP_NUM_THREADS": "1", "ARROW_DEFAULT_MEMORY_POOL": "system"}
"""Arrow's usual allocator reserves a gigabyte that it does not use, and that would count."""
WITHOUT_RAY = (
    "import sys; sys.modules['ray'] = None; from gwm.cli.main import main; sys.exit(main(sys.argv[1:]))"
)


def set_caps() -> None:
    resource.setrlimit(resource.RLIMIT_DATA, (MAX_MEMORY_BYTES, resource.RLIM_INFINITY))
    resource.setrlimit(resource.RLIMIT_CPU, (MAX_CPU_S, resource.RLIM_INFINITY))


def started(folder: Path, *arguments: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-c", WITHOUT_RAY, *arguments],
        cwd=folder,
        env=os.environ | ENVIRONMENT,
        preexec_fn=set_caps,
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
    with started(folder, *arguments, f"port={free_port()}") as server:
        try:
            words = (word for line in server.stderr for word in line.split())
            yield next(word for word in words if word.startswith("http://127.0.0.1")).rstrip(";")
        finally:
            server.kill()
