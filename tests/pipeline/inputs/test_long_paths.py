"""A file whose path is longer than the system allows fails alone."""

import os
from contextlib import chdir
from pathlib import Path

import cv2
import pytest

from gwm.cli.main import main
from gwm.common.errors import PARTIAL
from tests.helpers.white_objects import SCENERY, rows


@pytest.mark.variant
@pytest.mark.usefixtures("without_ray")
def test_only_the_inputs_past_the_longest_path_fail(
    tiny_model: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("in").mkdir()
    with chdir("in"):
        cv2.imwrite("near.png", SCENERY)
        for _ in range(25):
            Path("n" * 200).mkdir()
            os.chdir("n" * 200)
        for name in ("far.png", "far.tif"):
            cv2.imwrite(name, SCENERY)
        Path("far.mp4").write_bytes(b"video")
        Path("far.zip").write_bytes(b"archive")
        Path("loop").symlink_to("..")
    assert main(["segment", "in", "masks", f"model={tiny_model}", "report.num_samples=0"]) == PARTIAL
    assert [row["source"] for row in rows() if row["mask_rle"]] == ["near.png"]
    reasons = [row["error"] for row in rows() if row["error"]]
    reasons += [file.read_text() for file in Path("masks/quarantine").iterdir()]
    assert ["path is longer than the system allows" in reason for reason in reasons] == [True] * 4
