"""A perfect track scores 1, however its tool counts frames and pixels."""

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

from gwm.config import EvaluateConfig
from gwm.extras.evaluate.evaluate import evaluate
from tests.helpers.annotated_images import write

pytestmark = pytest.mark.usefixtures("without_ray")


@pytest.fixture(autouse=True)
def _untracked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MLFLOW_TRACKING_URI", "none")


def track(frames: Iterable[int], *, first_frame: int = 1, first_pixel: int = 1) -> str:
    """The lines of an object that is 16 pixels wide, and moves 6 pixels a frame."""
    return "".join(
        f"{frame + first_frame},1,{6 * frame + first_pixel},{first_pixel},16,16,1,1,1\n" for frame in frames
    )


def hota(tracks: Path, truth: Path) -> Any:
    config = EvaluateConfig(masks=str(tracks), data=str(truth), output=f"{truth}-scores")
    return evaluate(config)["sequences"]["cam"]


@pytest.mark.parametrize(
    ("frames", "file", "beside", "first_frame"),
    [
        (range(9), "cam/gt/gt.txt", "cam/gt/labels.txt", 1),
        (range(9), "cam.txt", "notes.md", 0),
        (range(4, 9), "cam/gt.txt", "cam/seqinfo.ini", 0),
        (range(9), "cam/gt.txt", "cam/seqinfo.ini", 1),
    ],
    ids=["cvat", "frame 0", "anylabeling", "anylabeling of images that count from 1"],
)
def test_files_that_count_from_0(
    frames: range, file: str, beside: str, first_frame: int, tmp_path: Path
) -> None:
    standard = write(tmp_path / "standard", {"cam.txt": track(frames)})
    shifted = write(
        tmp_path / "shifted", {file: track(frames, first_frame=first_frame, first_pixel=0), beside: ""}
    )
    assert hota(standard, shifted) == pytest.approx(1)
    assert hota(shifted, standard) == pytest.approx(1)


def test_boxes_without_a_track_are_neither_right_nor_wrong(tmp_path: Path, capfd: Any) -> None:
    untracked = "1,-1,100,100,9,9,1,1,1\n1,-1,200,200,9,9,1,1,1\n"
    truth = write(tmp_path / "truth", {"cam.txt": track(range(9)) + untracked})
    tracks = write(tmp_path / "tracks", {"cam.txt": track(range(9)) + "1,2,100,100,9,9,1,1,1\n"})
    assert hota(tracks, truth) == pytest.approx(1)
    assert "have the ID -1, so they belong to no track" in capfd.readouterr().err
