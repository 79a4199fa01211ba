"""Files of regions as users save and name them."""

from pathlib import Path

import pytest

from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits, FrameSelection
from gwm.extras.recordings.zones import Zones
from gwm.inputs.kinds import Source
from gwm.roi import RegionsOfInterest
from gwm.roi.files import parse_polygons, read_regions
from tests.helpers.input_files import put


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_saved_file_has_the_clean_regions(encoding: str, tmp_path: Path) -> None:
    put(tmp_path, {"a.txt": "1,\N{NO-BREAK SPACE}2, 30, 40\r\n\r\n".encode(encoding)})
    assert read_regions(str(tmp_path / "a.txt"), DecodeLimits()) == {"a": parse_polygons("1,2,30,40", "a")}


@pytest.mark.parametrize("text", ["600,400,200,100", "10,400,200,100", "60%,10%,20%,50%", "1,2,3,4;5,5,5,9"])
def test_a_rectangle_whose_edges_are_reversed_is_refused(text: str) -> None:
    with pytest.raises(UnitError, match="and not x, y, width and height"):
        parse_polygons(text, "decode.roi")


def check(option: str, file: str, video: str, folder: Path) -> None:
    """Checks a folder with one file of regions against a video that it does not fit."""
    spec = put(folder / "regions", {f"{file}.txt": "0 0 9 9", "used.txt": "0 0 9 9"})
    names = [video, "used.mp4"]
    if option == "zones":
        Zones.read(spec, DecodeLimits(), names)
        return
    decode = FrameSelection(ignore=spec)
    videos = [Source(url=name, name=name, kind="video") for name in names]
    RegionsOfInterest.given(decode).check_names(videos, decode, str(folder / "masks"))


@pytest.mark.parametrize("option", ["ignore", "zones"])
@pytest.mark.parametrize(
    ("file", "video"),
    [
        ("cam3", "cam2.mp4"),
        ("cam1", "cam12/2024-01-01.mp4"),
        ("cam3", "cam/cam2.mp4"),
        ("cam_a", "cam_b.mp4"),
        ("east-gate", "west-gate.mp4"),
        ("north", "south/1.mp4"),
        ("yard", "barn.mp4"),
    ],
)
def test_a_camera_without_footage_may_have_a_file(option: str, file: str, video: str, tmp_path: Path) -> None:
    check(option, file, video, tmp_path)


@pytest.mark.parametrize("option", ["ignore", "zones"])
@pytest.mark.parametrize(
    ("file", "video"),
    [
        ("Gate", "gate.mp4"),
        ("gaet", "site/gate/1.mp4"),
        ("entrence", "entrance.mp4"),
        ("cam_01", "cam1.mp4"),
        ("camera 1", "cam1.mp4"),
        ("frontdoor", "Front Door.mp4"),
        ("gate_mask", "gate.mp4"),
        ("cam1", "cam1_2024-05-01.mp4"),
    ],
)
def test_a_name_that_resembles_a_video_without_a_file_is_refused(
    option: str, file: str, video: str, tmp_path: Path
) -> None:
    with pytest.raises(GwmError, match=f"has a file for {file}, but no input has that name, and {video} has"):
        check(option, file, video, tmp_path)
