"""The servers that tests start end with the tests."""

import os
import signal
import subprocess
import sys
from pathlib import Path
from select import select

import pytest

from tests.helpers.paths import PROJECT

TESTS_WITH_A_SERVER = """
import os, signal, sys
from pathlib import Path
from tests.helpers.servers import running_server

ready = Path(sys.argv[1], "ready")
stubborn = ["bash", "-c", "trap '' TERM; exec 3> held; sleep 600 & touch ready; wait"]
with running_server(stubborn, ready.with_name("log"), ready.exists, seconds_to_end=0):
    os.kill(os.getpid(), int(sys.argv[2]))
    signal.pause()
"""
"""Starts a server whose processes hold the named pipe `held` open, and then sends itself a signal."""


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_no_server_outlives_an_interrupted_or_killed_run(number: signal.Signals, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "held")
    command = [sys.executable, "-c", TESTS_WITH_A_SERVER, str(tmp_path), str(int(number))]
    with subprocess.Popen(command, cwd=PROJECT) as tests, (tmp_path / "held").open() as held:
        assert tests.wait() == -number
        is_closed, _, _ = select([held], [], [], 120)
        assert is_closed
