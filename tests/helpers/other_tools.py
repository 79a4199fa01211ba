"""Installs other projects' tools into environments of their own, which are kept between runs of the tests."""

import fcntl
import hashlib
import os
import subprocess
import sys
import sysconfig
import venv
from collections.abc import Sequence
from pathlib import Path

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "gwm-tests"


def environment(
    requirements: Sequence[str], *, without_dependencies: Sequence[str] = (), is_isolated: bool = False
) -> Path:
    """Returns a Python with these packages. Unless it `is_isolated`, it also sees those of this environment."""
    own = sysconfig.get_path("purelib")
    key = repr((own, sys.version, [*requirements], [*without_dependencies], is_isolated))
    folder = CACHE / hashlib.sha256(key.encode()).hexdigest()[:16]
    python, complete = folder / "bin" / "python", folder / "complete"
    CACHE.mkdir(parents=True, exist_ok=True)
    with folder.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not complete.exists():
            venv.create(folder, clear=True)
            if not is_isolated:
                (packages,) = (folder / "lib").glob("python*/site-packages")
                (packages / "dependencies.pth").write_text(own + "\n")
            install = [sys.executable, "-m", "pip", "--python", str(python), "install", "-q", "--no-compile"]
            subprocess.run([*install, *requirements], env=variables(), check=True)
            if without_dependencies:
                subprocess.run([*install, "--no-deps", *without_dependencies], env=variables(), check=True)
            complete.touch()
    return python


def dataset_tools() -> Path:
    """Returns a Python with Datumaro, supervision, Ultralytics and Label Studio's SDK."""
    return environment(
        ("datumaro>=1.13", "label-studio-sdk>=2.1", "supervision>=0.34"),
        without_dependencies=("ultralytics>=8.4", "ultralytics-thop"),  # it asks for another build of OpenCV
    )


def variables(**more: str) -> dict[str, str]:
    """Returns the environment variables for a tool: this process's without PYTHONPATH, and `more`."""
    return {name: value for name, value in os.environ.items() if name != "PYTHONPATH"} | more


def run_program(python: Path, program: str, folder: Path, **more: str) -> str:
    """Runs a program's text in a folder, with `more` environment variables, and returns what it prints."""
    done = subprocess.run(
        [python, "-c", program],
        cwd=folder,
        env=variables(**more),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout
