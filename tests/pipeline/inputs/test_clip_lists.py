"""The columns by which lists give the start and the end of clips."""

from pathlib import Path

import pytest

from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits, FrameSelection
from gwm.extras.demo.scenes import write_video
from gwm.inputs.clip_lists import times_in
from gwm.inputs.kinds import Source
from gwm.inputs.recordings import recording_of
from gwm.inputs.sources import find_images
from gwm.media.video import probe
from tests.helpers.input_files import encoded, put
from tests.helpers.stages import moving_texture


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Holds a video of 30 frames, at 24 a second."""
    path = tmp_path_factory.mktemp("clips")
    write_video(path / "a.mp4", moving_texture(30, 32, 48))
    return path


def clip_of(folder: Path, headings: str, cells: str, name: str = "list.csv") -> Source:
    row = {"path": "a.mp4"} | dict(zip(headings.split(","), cells.split(","), strict=True))
    put(folder, {name: encoded(name, [row])})
    (clip,) = find_images(str(folder / name))
    return clip


def frames_of(clip: Source, **options: float) -> list[int]:
    return probe(clip).selected(FrameSelection(**options)).tolist()


@pytest.mark.parametrize(
    ("headings", "cells", "expected"),
    [
        ("start,duration", "0.25,0.5", range(6, 18)),
        ("Start (s),Length (s)", "0.25,0.5", range(6, 18)),
        ("start_time,duration", "0:00:00.25,0.5", range(6, 18)),
        ("start,stop", "0.25,0.75", range(6, 18)),
        ("begin,end", "0.25,0.75", range(6, 18)),
        ("start,end_time", "0.25,0.75", range(6, 18)),
        ("start_ms,end_ms", "250,750", range(6, 18)),
        (
            "start_timestamp,stop_timestamp,start_frame,stop_frame",
            "00:00:00.25,00:00:00.75,1,2",
            range(6, 18),
        ),
        ("start,duration,end", "0.25,9,0.75", range(6, 18)),
        ("start,end,duration", "0.25,,0.5", range(6, 18)),
        ("start_frame,end_frame", "6,18", range(6, 18)),
        ("start_frame,duration_frames", "6.0,12.0", range(6, 18)),
        ("start_frame,end_frame", "6.000e+00,1.8E+01", range(6, 18)),
        ("first_frame,last_frame", "6,17", range(6, 18)),
        ("start_frame,end_frame", "6,", range(6, 30)),
        ("start,duration", ",0.5", range(12)),
        ("end", "0.5", range(12)),
    ],
)
def test_a_clip_has_the_frames_that_its_row_names(
    headings: str, cells: str, expected: range, folder: Path
) -> None:
    assert frames_of(clip_of(folder, headings, cells)) == [*expected]


@pytest.mark.parametrize("name", ["list.jsonl", "list.parquet"])
def test_a_clip_by_frames_is_named_so_and_keeps_them_at_any_rate(name: str, folder: Path) -> None:
    clip = clip_of(folder, "start_frame,end_frame", "6,10", name)
    assert clip.name == "a.mp4/frames-6-10.mp4"
    assert (recording_of(clip.name), times_in(clip.name)) == ("a.mp4", "frames-6-10")
    assert frames_of(clip, frame_rate=2, stride=2) == [6, 8]


@pytest.mark.parametrize(
    ("headings", "cells"),
    [("duration", "0.5"), ("start,end,duration", ",,0.5"), ("first_frame,length", "a.jpg,3")],
)
def test_a_row_that_only_describes_its_video_selects_no_clip(headings: str, cells: str, folder: Path) -> None:
    assert clip_of(folder, headings, cells).name == "a.mp4"


@pytest.mark.parametrize("headings", ["start,until", "start_frame,duration", "start_time,end_frame"])
def test_a_start_without_a_known_end_is_refused_unless_clips_are_turned_off(
    headings: str, folder: Path
) -> None:
    with pytest.raises(
        GwmError, match=f"gives the {headings.split(',', maxsplit=1)[0]} of its clips, but no end"
    ):
        clip_of(folder, headings, "1,2")
    (whole,) = find_images(str(folder / "list.csv"), limits=DecodeLimits(clip_column="none"))
    assert whole.name == "a.mp4"


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.csv", "path,start,end\na.mp4,0,1\na.mp4,1\n"),
        ("a.jsonl", '{"path": "a.mp4", "start": 0, "end": 1}\n{"path": "a.mp4", "start": 1}'),
    ],
)
def test_a_row_may_omit_the_end_that_others_have(name: str, content: str, folder: Path) -> None:
    put(folder, {name: content})
    assert [each.name for each in find_images(str(folder / name))] == ["a.mp4/0-1.mp4", "a.mp4/1-inf.mp4"]


def test_a_list_of_images_may_have_a_column_start(tmp_path: Path) -> None:
    put(tmp_path, {"a.csv": "path,start\na.jpg,1\n"})
    assert [each.name for each in find_images(str(tmp_path / "a.csv"))] == ["a.jpg"]


@pytest.mark.parametrize(
    ("cells", "reason"),
    [
        ("1.000,2.000", "start_frame '1.000', but gwm needs whole numbers"),
        ("5,5", "no start before"),
        ("30,40", "which is 29"),
    ],
)
def test_frames_that_make_no_clip_fail_their_row(cells: str, reason: str, folder: Path) -> None:
    with pytest.raises(UnitError, match=reason):
        probe(clip_of(folder, "start_frame,end_frame", cells))


def test_each_bad_time_fails_by_itself_with_its_row_and_value(folder: Path) -> None:
    put(folder, {"a.csv": 'path,start,end\na.mp4,0,"0,500"\na.mp4,"1,200","1,202"\na.mp4,0,soon\n'})
    good, ambiguous, wrong = find_images(str(folder / "a.csv"))
    assert good.span_s == (0, 0.5)
    with pytest.raises(UnitError, match="row 2 has the start '1,200', but gwm needs seconds without a mark"):
        probe(ambiguous)
    with pytest.raises(UnitError, match="row 3 has the end 'soon'"):
        probe(wrong)
    assert recording_of(wrong.name) == "a.mp4"


@pytest.mark.parametrize("start", ["1,200.5", "1.200,5", "1\N{NO-BREAK SPACE}200,5"])
def test_a_mark_that_can_only_separate_thousands_is_read(start: str, folder: Path) -> None:
    put(folder, {"a.csv": f'path,start,end\na.mp4,"{start}",1 202\n'})
    assert [clip.span_s for clip in find_images(str(folder / "a.csv"))] == [(1200.5, 1202)]


def test_a_comma_is_a_decimal_one_in_a_list_with_semicolons(folder: Path) -> None:
    put(folder, {"a.csv": "path;start;end\na.mp4;1,200;12,345\n"})
    assert [clip.span_s for clip in find_images(str(folder / "a.csv"))] == [(1.2, 12.345)]
