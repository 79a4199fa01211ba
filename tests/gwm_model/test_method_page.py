"""The page about the method is true: its table leads to the equations' functions, and its program finds an object."""

import re
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

import cv2
import pytest
import torch

from gwm_model.config import RAFT_VARIABLE
from tests.helpers.paths import PROJECT

PAGE = PROJECT / "gwm_model" / "README.md"
EQUATION = re.compile(r"^\| (\d) \|.*\| \[`([\w.]+)`\]\(([\w/]+)\.py\)", re.MULTILINE)
PROGRAM = re.compile(r"^```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)
VIDEO = "car-shadow"
WIDTH_PX = 320
HEIGHT_PX = 176


def test_each_equation_links_to_the_file_that_defines_its_function() -> None:
    rows = EQUATION.findall(PAGE.read_text())
    assert [int(number) for number, _, _ in rows] == [1, 2, 3, 4, 5, 6]
    for _, name, path in rows:
        module = "gwm_model." + path.replace("/", ".")
        function = resolve_name(f"{module}:{name}")
        assert callable(function)
        assert function.__module__ == module


def test_the_program_is_short_and_needs_only_the_method() -> None:
    (program,) = PROGRAM.findall(PAGE.read_text())
    assert len(program.splitlines()) <= 35
    assert set(re.findall(r"^(?:from|import) (\w+)", program, re.MULTILINE)) == {"torch", "gwm_model"}


@pytest.mark.usefixtures("dinov2_weights")
def test_the_program_learns_a_car_from_two_frames(
    test_data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    davis = test_data / "DAVIS2016"
    for index in range(2):
        frame = cv2.imread(str(davis / f"JPEGImages/480p/{VIDEO}/{index:05}.jpg"))
        frame = cv2.resize(frame, (WIDTH_PX, HEIGHT_PX), interpolation=cv2.INTER_AREA)
        cv2.imwrite(str(tmp_path / f"frame{index}.jpg"), frame)
    monkeypatch.setenv(RAFT_VARIABLE, str(test_data / "weights/raft-small.pth"))
    monkeypatch.chdir(tmp_path)

    (program,) = PROGRAM.findall(PAGE.read_text())
    names: dict[str, Any] = {}
    exec(compile(program, PAGE.name, "exec"), names)

    assert names["flow"].shape == (1, 2, HEIGHT_PX, WIDTH_PX)
    losses = [float(line) for line in capsys.readouterr().out.split()]
    assert losses[-1] < losses[0] / 4
    mask = names["mask"]
    annotation = cv2.imread(str(davis / f"Annotations/480p/{VIDEO}/00000.png"), cv2.IMREAD_GRAYSCALE)
    car = torch.from_numpy(cv2.resize(annotation, mask.shape[::-1], interpolation=cv2.INTER_NEAREST) > 0)
    assert (mask & car).sum() / (mask | car).sum() > 0.6
