"""Tests the time of day from names and containers, and which files continue each other."""

from types import SimpleNamespace

import av
import numpy as np
import pytest

from gwm.common.console import say_once
from gwm.config import ClockConfig
from gwm.extras.recordings.file_names import parse_recording_name
from gwm.extras.recordings.time_of_day import start_times
from gwm.inputs.kinds import Source
from gwm.media.ffmpeg.clock import Clock
from gwm.media.video import probe

# Spelled as in each make's documentation, in the named reports on GitHub, or in public programs that read its files.
NAMES = {
    "Dahua camera": ("2025-01-10/001/dav/08/08.00.00-08.59.59[M][0@0][0].dav", "2025-01-10T08:00:00"),
    "Dahua recorder": ("NVR_ch1_main_20230131000000_20230131010000.dav", "2023-01-31T00:00:00"),
    "Reolink": (
        "2024-08-27/RecM02_DST20240827_090302_090334_0_800_800_033C820000_61B6F0.mp4",
        "2024-08-27T09:03:02",
    ),
    "Foscam": ("MDAlarm_20240115-143022.mp4", "2024-01-15T14:30:22"),
    "Frigate": ("2023-04-14/07/front/38.34.mp4", "2023-04-14T07:38:34+00:00"),
    "ATOM Cam": ("record/20260101/12/34.mp4", "2026-01-01T12:34:00"),
    "Tesla": ("2019-04-10_16-40-00/2019-04-10_16-33-38-left_repeater.mp4", "2019-04-10T16:33:38"),
    "BlackVue": ("20250911_162008_NF.mp4", "2025-09-11T16:20:08"),
    "DJI": ("DJI_20251126100756_0001_D.MP4", "2025-11-26T10:07:56"),
    "Viofo, RobXYZ/viofosync 24": ("2024_0315_143022_0001F.MP4", "2024-03-15T14:30:22"),
    "Yi, roleoroleo/yi-hack-Allwinner-v2 895": ("2022Y03M09D14H/22M37S23.mp4", "2022-03-09T14:22:37"),
    "ZLMediaKit, ZLMediaKit/ZLMediaKit 679": ("2021-01-07/01-41-28.mp4", "2021-01-07T01:41:28"),
    "Blink, lurume84/bling-desktop 47": ("Roof_2020-11-09T10_30_54-0800.mp4", "2020-11-09T10:30:54-08:00"),
    "Blueye, BluEye-Robotics/blueye.sdk 57": (
        "video_BYEDP000105_2019-08-13_103035.mp4",
        "2019-08-13T10:30:35",
    ),
    "Pixel, photostructure/exiftool-vendored.js 113": (
        "PXL_20220831_003137144.mp4",
        "2022-08-31T00:31:37.144000+00:00",
    ),
    "UniFi, danielfernau/unifi-protect-video-downloader 14": (
        "Door - 2-19-2020, 11.21.12pm.mp4",
        "2020-02-19T23:21:12",
    ),
}
NOON = "2024-05-28T12:00:00+00:00"


@pytest.fixture(autouse=True)
def nothing_said():
    say_once.cache_clear()


def video(name, began="", length_s=60.0, start_s=0.0, root="/videos", **clock):
    own = Clock(start_s, 0.1, began, length_s=length_s, **clock)
    return SimpleNamespace(name=name, path=f"{root}/{name}", size_px=(48, 64), clock=own)


def starts(*videos, **options):
    every = [video(each) if isinstance(each, str) else each for each in videos]
    found = start_times(every[::-1], ClockConfig(**options))
    return [found[each.name] for each in every]


def times(*videos, **options):
    return [each.began and each.began.isoformat() for each in starts(*videos, **options)]


@pytest.mark.parametrize(("name", "expected"), NAMES.values(), ids=NAMES)
def test_the_names_of_known_recorders_give_their_times(name, expected):
    assert times(name) == [expected]


@pytest.mark.parametrize(
    "name",
    [
        "Front Door - 2-9-2020, 11.21.12pm.mp4",
        "05062024101112.mp4",
        "240506_101112.mp4",
        "20240528_0012.mp4",
        "20240528/000123.mp4",
        "2024-05-28_1_14-30-00.mp4",
        "VID-20240528-WA0001.mp4",
        "2024-05-28_10-00-00/clip.mp4",
        "20240231_101112.mp4",
        "19700101_000000_NF.mp4",
        "1705281030.mp4",
    ],
)
def test_an_ambiguous_name_has_no_time(name):
    assert times(name) == [None]


@pytest.mark.parametrize(
    ("name", "pattern"),
    [
        ("a (1) - 2-9-2020, 11.21.12pm.mp4", "%m-%d-%Y, %I.%M.%S%p"),
        ("09.02.20/door_232112.mp4", "%d.%m.%y/*_%H%M%S.mp4"),
        ("2020/2020-040_23-21-12/clip.mp4", "%Y/%Y-%j_%H-%M-%S/"),
        ("1581290472000.mp4", "%s"),
    ],
)
def test_a_pattern_reads_the_time_from_a_name(name, pattern, capsys):
    assert times(name, "other.mp4", pattern=pattern, time_zone="UTC") == ["2020-02-09T23:21:12+00:00", None]
    assert "no time in the path of other.mp4" in capsys.readouterr().err


@pytest.mark.parametrize(
    "option", [{"pattern": "%H%M"}, {"pattern": "%Y%m%d%H%q"}, {"time_zone": "Berlin"}, {"time_zone": ""}]
)
def test_bad_clock_options_are_refused(option):
    with pytest.raises(ValueError, match=next(iter(option))):
        ClockConfig(**option)


@pytest.mark.parametrize(
    ("tags", "expected", "source"),
    [
        ({}, "12:00:00.000", "container"),
        ({"make": "NIKON"}, "12:00:00.000", "container"),
        ({"com.android.version": "14"}, "11:59:57.000+00:00", "container_end"),
        (
            {"com.android.version": "14", "com.samsung.android.utc_offset": "+0900"},
            "20:59:57.000+09:00",
            "container_end",
        ),
        ({"com.apple.quicktime.creationdate": "2024-05-28T09:00:00+0200"}, "09:00:00.000+02:00", "container"),
    ],
)
def test_a_containers_time_is_read_according_to_its_make(tags, expected, source, tmp_path):
    with av.open(url := str(tmp_path / "a.mp4"), "w", options={"movflags": "use_metadata_tags"}) as container:
        container.metadata.update(tags, creation_time=NOON)
        stream = container.add_stream("mpeg4", 1, width=16, height=16)
        for _ in range(3):
            container.mux(stream.encode(av.VideoFrame.from_ndarray(np.zeros((16, 16, 3), np.uint8))))
        container.mux(stream.encode())
    own = video("a.mp4")
    own.clock = probe(Source(url=url, name="a.mp4", kind="video")).clock([0])
    (start,) = starts(own)
    assert (start.time_of_day(0), start.source) == (f"2024-05-28T{expected}", source)


def test_the_times_of_name_and_container_are_reconciled(capsys):
    assert times(video("VID_20240528_135859.mp4", NOON, meaning="end")) == ["2024-05-28T13:58:59+02:00"]
    assert times(video("10-00-00.mp4", root="/2024-05-28")) == ["2024-05-28T10:00:00"]
    assert not capsys.readouterr().err
    converted = video("20200101_101112.mp4", NOON)
    assert times(converted) + times(converted, from_names=False) == ["2020-01-01T10:11:12", NOON[:19]]
    assert "different times for 20200101_101112.mp4" in capsys.readouterr().err


def test_files_around_a_clock_change_get_the_right_offset(capsys):
    first, second = starts("20241027_015930.mp4", "20241027_020030.mp4", time_zone="Europe/Berlin")
    assert first.time_of_day(3660) == "2024-10-27T02:00:30.000+01:00"
    assert second.time_of_day(0) == "2024-10-27T02:00:30.000+02:00"
    assert starts("20240331_015900.mp4", "20240331_030000.mp4", time_zone="Europe/Berlin")[1].follows
    assert times("PXL_20240101_100000000.mp4", time_zone="UTC-03:30") == ["2024-01-01T06:30:00-03:30"]
    assert times("20241027_023000.mp4", time_zone="Europe/Berlin") == ["2024-10-27T02:30:00"]
    assert "unknown for 20241027_023000.mp4:" in capsys.readouterr().err


def test_chapters_get_their_own_start_times(capsys):
    expected = ["2024-05-28T12:00:00", "2024-05-28T12:01:00", "2024-05-28T12:02:00"]
    assert times(*(video(f"GX0{n}0042.MP4", NOON) for n in (1, 2, 3, 5, 6))) == [*expected, None, None]
    assert times(*(video(f"{n}0042.MP4", NOON) for n in ("GOPR", "GP01", "GP02"))) == expected
    assert times(*(video(f"dive{n}.mp4", NOON, timecode_s=60 * n) for n in range(3))) == expected
    assert starts("a9.ts", video("a10.ts", start_s=60))[1].follows == "a9.ts"
    assert not starts(video("a1.mp4", NOON), video("a2.mp4", NOON))[1].follows
    assert "may be wrong for a2.mp4" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("names", "follows"),
    [
        (
            "2024-05-28/001/dav/23/23.59.00-00.00.00[M][0@0][0].dav "
            "2024-05-29/001/dav/00/00.00.00-00.01.00[R][0@0][0].dav",
            True,
        ),
        ("2024/05/31/door_01_20240531235900.mp4 2024/06/01/door_01_20240601000001.mp4", True),
        ("2024-05-28/09/door/59.00.mp4 2024-05-28/10/door/00.00.mp4", True),
        (
            "RecM02_20230515_071811_071911_6D28900_13CE8C7.mp4 RecM02_20230515_071908_072008_6D28808_98336F.mp4",
            True,
        ),
        ("20240528_100000_NF.mp4 20240528_100100_EF.mp4", True),
        ("2024_0528_100000_0001F.MP4 2024_0528_100100_0002F.MP4", True),
        ("8-20240528100000.mkv 9-20240528100100.mkv 10-20240528100200.mkv", True),
        ("2024_0528_100000_0001F.MP4 2024_0528_100100_0002R.MP4", False),
        ("2024-05-28/09/door/59.00.mp4 2024-05-28/10/yard/00.00.mp4", False),
        ("ch1_20240528100000.mp4 ch2_20240528100100.mp4 ch3_20240528100200.mp4", False),
        ("1/20240528100000.mp4 2/20240528100100.mp4", False),
        ("20240528100000.mp4 20240528100110.mp4", False),
    ],
)
def test_only_files_of_one_camera_follow_each_other(names, follows):
    names = names.split()
    expected = [name if follows else None for name in names[:-1]]
    assert [each.follows for each in starts(*names)[1:]] == expected, [*map(parse_recording_name, names)]
