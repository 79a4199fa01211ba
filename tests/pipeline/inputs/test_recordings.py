"""Clips of one file, a sequence in two resolutions and identical copies are one recording."""

import shutil
import tarfile
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from gwm.adaptation.plan import chosen_inputs, inputs_of
from gwm.commands.prepare import prepare
from gwm.common.console import say_once
from gwm.config import AdaptConfig, DecodeLimits, PrepareConfig
from gwm.formats.dataset import Dataset
from gwm.inputs.recordings import recording_of, recordings_of
from gwm.inputs.sources import find_images, find_videos, unpacked
from gwm.resume.to_do import JobInputs
from tests.helpers.input_files import FRAMES, Said, pack, put, rows

pytestmark = pytest.mark.usefixtures("without_ray")


@pytest.fixture(autouse=True)
def _nothing_said_yet() -> None:
    say_once.cache_clear()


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


DAVIS = {
    f"DAVIS/JPEGImages/{sequence}/{number:05d}.jpg": frame
    for sequence in ("1080p/bear", "1080p/only", "480p/bear", "Full-Resolution/bear")
    for number, frame in enumerate(FRAMES)
}


@pytest.mark.parametrize("find", [find_videos, find_images])
@pytest.mark.parametrize("spec", ["", "DAVIS", "DAVIS/JPEGImages", "DAVIS/JPEGImages/*/*", "a.zip", "a.tar"])
def test_davis_is_read_in_one_resolution(spec: str, find: Any, tmp_path: Path, capsys: Said) -> None:
    if spec.startswith("a."):
        pack(tmp_path / spec, DAVIS)
    else:
        put(tmp_path, DAVIS)
    found = unpacked(find(str(tmp_path / spec), archives=True), DecodeLimits(), 9, frames=True)
    assert sorted(each.name.removesuffix(".frames").split("/")[-2:] for each in found) == [
        ["1080p", "only"],
        ["480p", "bear"],
    ]
    assert "JPEGImages/480p has the same sequences in another resolution" in capsys.readouterr().err


@pytest.mark.parametrize("spec", ["1080p", "{480p,1080p}/bear"])
def test_a_resolution_that_is_named_is_read(spec: str, tmp_path: Path, capsys: Said) -> None:
    assert len([*find_videos(f"{put(tmp_path, DAVIS)}/DAVIS/JPEGImages/{spec}")]) == 2
    assert "resolution" not in capsys.readouterr().err.replace(str(tmp_path), "")


def sampled(stages: Any, max_frames: int, videos: Path) -> PrepareConfig:
    return replace(stages.config(videos=str(videos), decode={"clip_frames": 32}), max_frames=max_frames)


@pytest.mark.parametrize(
    "twin",
    [
        "copy",
        "resolution",
        *(pytest.param(each, marks=pytest.mark.slow) for each in ("listed copy", "frames", "archive")),
    ],
)
def test_a_copy_gets_no_share_of_the_budget(
    twin: str, stages: Any, make_video: Any, make_frame_folder: Any, tmp_path: Path, capsys: Said
) -> None:
    make_video("other.mp4", num_frames=13)
    if twin == "frames":
        shutil.copytree(make_frame_folder("walk", num_frames=12), tmp_path / "videos/x")
    else:
        video = make_video("walk.mp4", num_frames=12)
        if twin == "resolution":
            make_video("walk_1080p.mp4", num_frames=12, height_px=96, width_px=128)
        elif twin == "archive":
            shutil.copy(
                pack(video.with_name("walk.tar"), {"1.mp4": video.read_bytes()}).url, video.with_name("x.tar")
            )
            video.unlink()
        else:
            shutil.copy(video, video.with_name("x.mp4"))
    put(tmp_path, {"videos/list.txt": "other.mp4\nwalk.mp4\nx.mp4\n"})
    config = sampled(stages, 8, tmp_path / ("videos/list.txt" if twin == "listed copy" else "videos"))
    prepare(config := replace(config, frames=True))
    assert Counter(row["video"][:5].strip(".") for row in rows(config.output)) == {"other": 4, "walk": 4}
    said = capsys.readouterr().err
    assert ("1 input got no share" in said, "used up" in said) == (True, False)
    assert prepare(config)["rows"] == 0


def test_the_clips_of_a_file_have_one_share_of_the_budget(
    stages: Any, make_video: Any, tmp_path: Path
) -> None:
    make_video("a.mp4", num_frames=75)
    make_video("b.mp4", num_frames=40)
    put(tmp_path, {"videos/list.csv": 'path,clips\na.mp4,"[[0,1],[1,2],[2,3]]"\nb.mp4,\n'})
    config = sampled(stages, 24, tmp_path / "videos/list.csv")
    prepare(config)
    assert [*Counter(recording_of(row["video"]) for row in rows(config.output)).values()] == [12, 12]
    assert len({row["video"] for row in rows(config.output)}) == 4
    assert prepare(replace(config, max_frames=10**30))["dataset"]["num_rows"] == 115


def test_adapt_takes_every_file_before_further_clips_and_keeps_their_times(
    stages: Any, tmp_path: Path
) -> None:
    clips = "".join(f"a.mp4,{start},{start + 1}\n" for start in range(80))
    put(tmp_path, {"list.csv": f"path,start,end\nb.mp4,5,6\n{clips}c.mp4,,\n"})
    config = AdaptConfig(images=str(tmp_path / "list.csv"), output=str(tmp_path / "model"), max_frames=80)
    _, videos = chosen_inputs(config, inputs_of(config))
    assert Counter(recording_of(each.name) for each in videos) == {"a.mp4": 3, "b.mp4": 1, "c.mp4": 1}
    for_flow = [*JobInputs(stages.config(videos=config.images), videos)]
    assert [each.span_s for each in for_flow] == [each.span_s for each in videos]
    assert len({each.name for each in for_flow}) == 5
