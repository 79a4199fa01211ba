"""Clips of one file, a sequence in two resolutions and identical copies are one recording."""

import shutil
import tarfile
from pathlib import Path
from typing import Any

import pytest

from gwm.formats.dataset import Dataset
from gwm.inputs.recordings import recording_of, recordings_of


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("walk.mp4/0-1.5.mp4", "walk.mp4/10-inf.mp4"),
        ("walk.mp4/0-1.mp4", "walk.mp4"),
        ("bear/0-1.frames", "bear"),
        ("cdn.example.org/v/abc/0-1.mp4", "cdn.example.org/v/abc/1-2.mp4"),
        ("JPEGImages/480p/bear", "JPEGImages/1080p/bear"),
        ("JPEGImages/480p/bear", "JPEGImages/Full-Resolution/bear"),
        ("DAVIS.zip/JPEGImages/480p/bear.frames", "DAVIS.zip/JPEGImages/1080p/bear.frames"),
        ("640x360/walk.mp4", "4K/walk.mp4/2-4.mp4"),
        ("walk_720p.mp4", "walk.mp4"),
    ],
)
def test_names_of_one_recording(one: str, other: str) -> None:
    assert recording_of(one) == recording_of(other)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("door/10-12.mp4", "door/12-14.mp4"),
        ("a.tar/door/10-12.frames", "a.tar/door/12-14.frames"),
        ("480p/bear", "480p/camel"),
        ("monday/walk.mp4", "tuesday/walk.mp4"),
        ("cam_100p.mp4", "cam_101p.mp4"),
        ("480p.mp4", "720p.mp4"),
    ],
)
def test_names_of_two_recordings(one: str, other: str) -> None:
    assert recording_of(one) != recording_of(other)


def test_a_copy_of_one_resolution_belongs_to_the_other_too() -> None:
    found = recordings_of({"z/copy": 2, "480p/b": 1, "1080p/b": 2, "a": 1, "c": None, "d": None})
    assert found == {"z/copy": "a", "480p/b": "a", "1080p/b": "a", "a": "a", "c": "c", "d": "d"}


def test_a_flow_dataset_knows_its_copies(stages: Any, make_video: Any, tmp_path: Path) -> None:
    one, other = make_video("a.mp4", num_frames=4), make_video("b.mp4", num_frames=5)
    shutil.copy(one, one.with_name("copy.mp4"))
    with tarfile.open(tmp_path / "videos/x.tar", "w") as tar:
        tar.add(one, "1.mp4")
        tar.add(other, "2.mp4")
    shutil.copy(tmp_path / "videos/x.tar", tmp_path / "videos/y.tar")
    stages.run(config := stages.config())
    assert recordings_of(Dataset(url=config.output).video_contents()) == {
        "a.mp4": "a.mp4",
        "copy.mp4": "a.mp4",
        "b.mp4": "b.mp4",
        **{f"{tar}.tar/{name}": f"x.tar/{name}" for tar in "xy" for name in ("1.mp4", "2.mp4")},
    }
