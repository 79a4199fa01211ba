"""Photographs and videos on one machine, where packages are missing that these do not need, or what only POSIX has."""

import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest

from gwm.common.errors import LEFT_OUT
from gwm.extras.demo.scenes import render_scene, write_video
from tests.helpers.paths import PROJECT

RELEASED = PROJECT / "tests/released/fb2ae98"

# Python executes it in each process that it starts, also in that which decodes.
WITHOUT = """
import builtins, os, signal
from importlib.machinery import PathFinder

find, import_ = PathFinder.find_spec, builtins.__import__
PathFinder.find_spec = lambda name, *more: None if name in {packages!r} else find(name, *more)

def import_for_gwm(name, globals=None, *more, **named):
    if name in {modules!r} and (globals or {{}}).get("__name__", "").startswith("gwm"):
        raise ModuleNotFoundError(f"No module named {{name!r}}", name=name)
    return import_(name, globals, *more, **named)

builtins.__import__ = import_for_gwm
for module, names in ((os, {of_os!r}), (signal, {of_signal!r})):
    for name in names:
        delattr(module, name)
"""
POSIX_MODULES = ("fcntl", "resource", "pwd", "grp", "termios")
"""Those that Windows lacks, and that gwm may not import; other packages know how to do without them."""
OF_OS = ("fork", "killpg", "pread", "preadv", "pwrite", "pwritev", "fstatvfs", "O_ASYNC")
OF_SIGNAL = ("setitimer", "getitimer", "ITIMER_REAL", "SIGALRM")

Run = Callable[..., subprocess.CompletedProcess[str]]


@pytest.fixture
def run(tmp_path: Path) -> Run:
    """Runs Python with these words where packages are missing, and as far as possible as on Windows."""
    site = tmp_path / "site"
    site.mkdir()
    hidden = {"modules": POSIX_MODULES, "of_os": OF_OS, "of_signal": OF_SIGNAL}
    (site / "sitecustomize.py").write_text(WITHOUT.format(packages=LEFT_OUT, **hidden))
    environment = {
        name: value for name, value in os.environ.items() if not name.startswith(("RAY_", "MLFLOW_"))
    }
    environment["PYTHONPATH"] = os.pathsep.join([str(site), str(PROJECT / "pipeline"), str(PROJECT)])

    def command(*words: str, code: int = 0) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(
            [sys.executable, *words],
            env=environment,
            cwd=tmp_path,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done

    return command


def summary_of(done: subprocess.CompletedProcess[str]) -> dict[str, Any]:
    return dict(json.loads(done.stdout.splitlines()[-1]))


@pytest.mark.slow
def test_photographs_and_a_video_have_their_masks_and_are_scored(run: Run, tmp_path: Path) -> None:
    """One photograph is broken."""
    shutil.copytree(RELEASED / "photos", tmp_path / "photos")
    frames = render_scene(0, num_frames=6, height_px=48, width_px=64).frames
    write_video(str(tmp_path / "photos" / "video.mp4"), frames)
    model = f"model={RELEASED / 'model'}"
    store = "tracking.uri=sqlite:///runs.db"
    done = run("-m", "gwm", "segment", "photos", "masks", model, "cutouts=true", store, code=2)
    assert (summary_of(done)["images"], summary_of(done)["errors"]) == (11, 1)
    made = {path.name for path in (tmp_path / "masks").iterdir()}
    assert {"apple.png", "bear.png", "cup.png", "duck.png", "video.mp4"} <= made
    cut_out = {path.name for path in (tmp_path / "masks" / "cutouts").iterdir()}
    assert {"apple.png", "bear.png", "cup.png", "duck.png", "video.mp4.mov"} == cut_out
    assert (
        done.stderr.count('not tracked: mlflow is not installed; this line adds it: pip install "mlflow') == 1
    )
    scores = run("-m", "gwm", "evaluate", "masks", str(RELEASED / "truth"), "output=scores")
    assert summary_of(scores)["frames"] == 4


SLOW = """
import re
from gwm.config import DecodeLimits
from gwm.inputs.sandbox import sandboxed
sandboxed(DecodeLimits(timeout_s=0.5), re.match, "(a+)+$", "a" * 60 + "b")
"""


def test_decoding_ends_in_time_without_alarms(run: Run) -> None:
    said = run("-c", SLOW, code=1).stderr.splitlines()[-1]
    assert said.endswith("UnitError: decoding took longer than decode.timeout_s (0.5 s)")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "package"),
    [
        (("segment", "s3://bucket/photos", "masks"), "s3fs"),
        (("segment", "https://localhost/photo.jpg", "masks"), "aiohttp"),
        (("segment", "photos", "--dry-run", "model=models:/a/1", "tracking.uri=http://localhost"), "mlflow"),
        (("status",), "ray"),
    ],
)
def test_a_command_that_misses_a_package_names_the_line_that_installs_it(
    words: tuple[str, ...], package: str, run: Run, tmp_path: Path
) -> None:
    (tmp_path / "photos").mkdir()
    cv2.imwrite(str(tmp_path / "photos" / "a.png"), np.zeros((8, 8, 3), np.uint8))
    *_, sentence = run("-m", "gwm", *words, code=1).stderr.splitlines()
    said = rf'gwm: {package} is not installed; this line adds it: pip install "{package}\b.*"'
    assert re.fullmatch(said, sentence)


def test_the_light_list_is_that_of_the_project_without_what_is_left_out() -> None:
    lines = (PROJECT / "infra" / "light.txt").read_text().splitlines()
    everything = tomllib.loads((PROJECT / "pyproject.toml").read_text())["project"]["dependencies"]
    light = [line for line in everything if re.split(r"[^\w-]", line)[0] not in LEFT_OUT]
    assert [line for line in lines if not line.startswith("#")] == light
    assert len(light) == len(everything) - len(LEFT_OUT)
