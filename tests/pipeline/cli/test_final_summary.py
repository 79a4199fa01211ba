"""What a command says when it is done."""

import json
import os
import pty
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from gwm.cli.final_summary import result_lines
from gwm.cli.jobs import result_in_words
from gwm.common.fingerprint import result_values
from gwm.config import PrepareConfig
from gwm.formats.dataset import Dataset

DONE = {"done": 3, "skipped": 0, "quarantined": 0}
PHOTOGRAPHS = {"num_rows": 1000, "num_photographs": 1000, "num_videos": 0}
VIDEO = {"num_rows": 85, "num_photographs": 0, "num_videos": 1}


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A folder with the flow of some videos, and with a report of masks."""
    monkeypatch.chdir(tmp_path)
    values = result_values(PrepareConfig(videos="my videos", output=""))
    Dataset.open("flow", kind="flow", values=values)
    Path("masks").mkdir()
    Path("masks/report.html").touch()


@pytest.mark.parametrize(
    ("summary", "source", "output", "lines"),
    [
        (
            {"command": "prepare", "dataset": VIDEO},
            "cat.mp4",
            "flow",
            (
                "Optical flow of 1 video (85 frames), in 4 min.",
                "Nothing failed; the results are in flow.",
                "Next: gwm train flow flow-model",
            ),
        ),
        (
            {"command": "train"},
            "flow",
            "model",
            (
                "Trained a model on flow, in 4 min.",
                "Nothing failed; the results are in model.",
                "Next: gwm segment 'my videos' 'my videos-masks' model=model",
            ),
        ),
        (
            {"command": "segment", "dataset": PHOTOGRAPHS, "errors": 2},
            "photos",
            "masks",
            (
                "Masks of 998 images, in 4 min.",
                "2 failures: masks/report.html says why.",
                "Open masks/report.html",
            ),
        ),
        (
            {"command": "export", "format": "coco", "errors": 1, "low_quality": 3},
            "masks",
            "masks.json",
            (
                "masks as coco, in 4 min.",
                "Left out: 1 image without a mask and 3 images below min_quality. The column error of the mask "
                "shards says why.",
                "Open masks.json",
            ),
        ),
        (
            {"command": "evaluate", "j_mean": 0.7, "frames": 9, "sequences": {"dog": 0.9, "cow": 0.5}},
            "masks",
            "scores",
            (
                "J, the overlap with the ground truth, is 70.0 per cent: 2 videos (9 frames), in 4 min.",
                "The lowest are cow (50.0), dog (90.0).",
                "Open scores",
            ),
        ),
    ],
)
def test_three_lines_end_in_what_to_open_or_type(
    summary: dict[str, Any], source: str, output: str, lines: tuple[str, str, str]
) -> None:
    assert result_lines({"units": DONE, "errors": 0, **summary}, source, output, 240.0) == lines


def test_a_terminal_gets_the_lines_and_a_program_json() -> None:
    summary = {"command": "export", "format": "coco"}
    show = f"from gwm.cli.final_summary import show_result; show_result({summary}, 'masks', '[x].json', 1.0)"
    parent, child = pty.openpty()
    subprocess.run([sys.executable, "-c", show], stdout=child, check=True, env=os.environ | {"COLUMNS": "20"})
    os.close(child)
    shown = os.read(parent, 100_000).decode().splitlines()
    os.close(parent)
    assert shown == [
        "masks as coco, in 1 s.",
        "Nothing failed; the results are in [x].json.",
        "Open [x].json",
    ]
    piped = subprocess.run([sys.executable, "-c", show], capture_output=True, text=True, check=True)
    assert json.loads(piped.stdout) == summary | {"next": "open [x].json"}


def test_a_followed_job_ends_in_the_same_words() -> None:
    summary = {"command": "prepare", "units": DONE, "dataset": VIDEO}
    config = PrepareConfig(videos="videos", output="flow")
    said = result_in_words(f"gwm: computing on 2 CPUs\n{json.dumps(summary)}\n", config, 240.0)
    assert said.splitlines() == [*result_lines(summary, "videos", "flow", 240.0)]
    assert result_in_words("gwm: There is no video in videos.\n", config, 1.0) == ""
