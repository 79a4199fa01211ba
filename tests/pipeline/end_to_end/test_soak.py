"""Long runs: thousands of inputs through prepare and segment, with memory, files and spilling watched from outside.

Run by hand (`pytest -m by_hand tests/pipeline/end_to_end/test_soak.py`).
"""

import json
import os
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from statistics import mean

import cv2
import numpy as np
import psutil
import pytest

from gwm.extras.demo.scenes import write_video

NUM_VIDEOS, NUM_IMAGES = 3000, 20000
SECONDS_BETWEEN_LOOKS = 1.0
GROWTH = 1.1
"""The mean of the last quarter is at most this times the mean of the second."""

pytestmark = [pytest.mark.by_hand, pytest.mark.timeout(7200)]

Curves = dict[str, list[float]]


def look(driver: psutil.Process, curves: Curves) -> None:
    """Adds memory and open files: of the driver, and of the worker that has most."""
    own, files = defaultdict(int), []
    for process in (driver, *driver.children(recursive=True)):
        with suppress(psutil.Error):  # it has just ended
            kind = "driver" if process == driver else "largest worker"
            if kind == "driver" or process.name().startswith("ray::"):
                memory = process.memory_info()
                # The object store, which all share, is not part of it.
                own[kind] = max(own[kind], memory.rss - memory.shared)
                files.append(process.num_fds())
    for name, value in (own | {"open files": max(files, default=0)}).items():
        curves[name].append(value)


def soak(words: list[str], temporary: Path, title: str) -> None:
    """Runs a command with a Ray of its own to its end: memory and open files stay level, nothing is spilled."""
    environment = os.environ | {"RAY_TMPDIR": str(temporary)}
    curves, began = defaultdict(list), time.monotonic()
    with (temporary / "output").open("wb") as output:
        command = [sys.executable, "-m", "gwm", *words]
        process = subprocess.Popen(command, stdout=output, stderr=output, env=environment)
        while process.poll() is None:
            with suppress(psutil.Error):
                look(psutil.Process(process.pid), curves)
            time.sleep(SECONDS_BETWEEN_LOOKS)
    assert process.returncode == 0, (temporary / "output").read_text()[-3000:]
    growth = {}
    for name, series in curves.items():
        quarter = len(series) // 4
        growth[name] = round(mean(series[-quarter:]) / mean(series[quarter : 2 * quarter]), 3)
    print(json.dumps({"soak": title, "seconds": round(time.monotonic() - began), "growth": growth}))
    assert all(value <= GROWTH for value in growth.values()), growth
    assert not [path for path in temporary.rglob("ray_spilled_objects*") if any(path.iterdir())]


@pytest.fixture
def short(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Ray's sockets need a short path."""
    return tmp_path_factory.mktemp("r")


def test_thousands_of_videos_through_prepare(tmp_path: Path, short: Path) -> None:
    folder, output = tmp_path / "videos", tmp_path / "flow"
    folder.mkdir()
    texture = np.random.default_rng(0).integers(0, 255, (20, 24, 3)).astype(np.uint8)
    texture = cv2.resize(texture, (192, 160))
    for number in range(NUM_VIDEOS):
        frames = [texture[t + number % 80 :][:64, 2 * t :][:, :96] for t in range(4)]
        write_video(folder / f"{number:05d}.mp4", np.ascontiguousarray(frames))
    soak(["prepare", f"videos={folder}", f"output={output}", "estimate_flow.estimator=dis"], short, "prepare")
    summary = json.loads((output / "summary.json").read_text())
    assert summary["units"] == {"done": NUM_VIDEOS, "skipped": 0, "quarantined": 0}


def test_thousands_of_images_through_segment(tmp_path: Path, short: Path, tiny_model: str) -> None:
    folder, output = tmp_path / "images", tmp_path / "masks"
    folder.mkdir()
    generator = np.random.default_rng(0)
    for number in range(NUM_IMAGES):
        picture = cv2.resize(generator.integers(0, 255, (6, 8, 3)).astype(np.uint8), (64, 48))
        cv2.imwrite(str(folder / f"{number:05d}-picture.jpg"), picture)
    soak(["segment", f"images={folder}", f"model={tiny_model}", f"output={output}"], short, "segment")
    summary = json.loads((output / "summary.json").read_text())
    assert (summary["images"], summary["units"]["quarantined"], summary["errors"]) == (NUM_IMAGES, 0, 0)
