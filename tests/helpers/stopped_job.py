"""Runs a gwm command without Ray, and stops it at a chosen point: `stopped_job.py HOW COMMAND…`.

| HOW              | what happens                                                                      |
|------------------|-----------------------------------------------------------------------------------|
| `kill`           | it is killed after its first unit of work                                         |
| `kill-in-checks` | it is killed before it has looked at its inputs                                   |
| `pause`          | after its first unit, it prints a line and waits for one, as on another machine   |

On that machine, the clock is ten minutes behind.
"""

import os
import signal
import socket
import sys
import time
from typing import Any


def run(how: str, words: list[str]) -> int:
    sys.modules["ray"] = None  # type: ignore[assignment]
    from gwm.cli.main import main
    from gwm.engine.progress import UnitTotals
    from gwm.resume.to_do import JobInputs

    def kill(*_: Any) -> None:
        os.kill(os.getpid(), signal.SIGKILL)

    def add_and_stop(totals: UnitTotals, outcome: Any) -> None:
        add(totals, outcome)
        if outcome.status == "done" and totals.units["done"] == 1:
            if how == "kill":
                kill()
            print("paused", file=sys.__stdout__, flush=True)
            sys.stdin.readline()

    add, UnitTotals.add = UnitTotals.add, add_and_stop
    if how == "kill-in-checks":
        JobInputs.__init__ = kill
    if how == "pause":
        from gwm.engine import liveness

        liveness.HEARTBEAT_S = 0.1
        liveness.time = type("Clock", (), {"time": lambda: time.time() - 600})
        socket.gethostname = lambda: "another"
    return main(words)


if __name__ == "__main__":
    sys.exit(run(sys.argv[1], sys.argv[2:]))
