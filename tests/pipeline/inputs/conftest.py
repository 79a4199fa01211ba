"""Photographs, and the command that segments them in this process."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pyarrow.parquet as pq
import pytest

from gwm.cli.main import main


@pytest.fixture(scope="session")
def jpegs() -> list[bytes]:
    """Eleven different photographs."""
    noise = np.random.default_rng(0).integers(0, 255, (11, 4, 6, 3), np.uint8)
    images = (cv2.resize(each, (60 + number, 40)) for number, each in enumerate(noise))
    return [cv2.imencode(".jpg", image)[1].tobytes() for image in images]


class Segmented:
    """What `gwm segment` has left."""

    def __init__(self, code: int, output: Path) -> None:
        self.code, self.output = code, output
        self.summary = json.loads((output / "summary.json").read_text()) if code != 1 else {}
        self.rows: list[dict[str, Any]] = pq.read_table(output / "shards").to_pylist() if code != 1 else []
        self.by_key = {row.get("key"): row for row in self.rows}
        self.errors = {row["source"]: row["error"] for row in self.rows if row["error"]}


@pytest.fixture
def run_segment(tiny_model: str, tmp_path: Path, without_ray: None) -> Callable[..., Segmented]:
    def run(images: object, *words: str, output: str = "out") -> Segmented:
        plain = [f"model={tiny_model}", "chunk_images=4", "refine.method=none", "report.num_samples=0"]
        return Segmented(
            main(["segment", str(images), str(tmp_path / output), *plain, *words]), tmp_path / output
        )

    return run
