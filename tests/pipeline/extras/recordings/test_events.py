"""Tests the tables and the report of recordings: nothing is lost, and no failure looks like an empty video."""

import csv
import io
import json
import re
import shutil
import tarfile
from pathlib import Path
from unittest.mock import Mock
from urllib.parse import unquote

import av
import cv2
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch

import gwm
from gwm.cli.main import main
from gwm.common.errors import DONE, PARTIAL
from gwm.config import DecodeLimits, EventsConfig, ExportConfig
from gwm.extras.export.tables import Table
from gwm.extras.recordings import check
from gwm.extras.recordings.events import collect_activity
from gwm.extras.recordings.export.track_rows import track_sums
from gwm.extras.recordings.report import event_files, section
from gwm.extras.recordings.report import pages as recordings
from gwm.formats.model import Model
from gwm.formats.rle import encode_mask
from gwm.formats.side_files import StudentRecord
from gwm.formats.validation import Checks, write_validation
from gwm.media.ffmpeg.clock import Clock
from gwm.resume.verify import verify
from gwm_model.detector.interface import NetworkOutput
from gwm_model.images import as_pixels
from gwm_model.inference.object_finder import ObjectFinder

SCENERY = cv2.resize(np.random.default_rng(0).integers(30, 130, (6, 8, 3), np.uint8), (64, 48))
COLOURS = {"x": (255, 255, 255), "r": (255, 0, 0)}
AGREEMENTS = check.motion_agreements
REPORT = "report.num_samples=2"


@pytest.fixture(autouse=True)
def finds_white(without_ray, tmp_path, monkeypatch, tiny_model):
    def predict(_, images, **__):
        pixels = [*map(as_pixels, images)]
        white = (torch.from_numpy(each.min(2) > 190).float() for each in pixels)
        return [NetworkOutput(torch.empty(0), torch.empty(0), each) for each in white]

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(ObjectFinder, "predict", predict)
    monkeypatch.setattr(ObjectFinder, "needs_anchors", False)
    monkeypatch.setattr(Model, "needs_anchors", False)
    monkeypatch.setattr(check, "motion_agreements", lambda _, rows, *__: [0.9] * len(rows))
    shutil.copytree(tiny_model, "model")


def record(name, script, ticks=None):
    """Writes a video at 10 fps. A square of 10 pixels moves 2 a frame, and is white at each x, and red at each r."""
    (path := Path("videos", name)).parent.mkdir(parents=True, exist_ok=True)
    with av.open(path, "w") as container:
        stream = container.add_stream("libx264", 10, {"qp": "0", "g": "10", "sc_threshold": "0"})
        stream.height, stream.width, stream.pix_fmt = 48, 64, "yuv444p"
        for number, letter in enumerate(script):
            picture, left = SCENERY.copy(), 2 * (number % 28)
            if letter in COLOURS:
                picture[20:30, left : left + 10] = COLOURS[letter]
            frame = av.VideoFrame.from_ndarray(picture)
            frame.pts = ticks[number] if ticks else number
            container.mux(stream.encode(frame))
        container.mux(stream.encode())
    return path


def segment(*options):
    plain = "model=model", "report.num_samples=0", "write_files=false", "chunk_images=8", "fast_path=false"
    return main(["segment", "videos", "masks", *plain, *options])


def exported(name, columns, *options):
    assert main(["export", "masks", name, *options]) in (DONE, PARTIAL)
    with Path(name).open(newline="", encoding="utf-8") as file:
        return [" ".join(row[column] for column in columns.split()) for row in csv.DictReader(file)]


def statuses(*options):
    return dict(map(str.split, exported("videos.csv", "video status", *options)))


def test_the_limits_apply_to_the_whole_of_an_event_across_files():
    scripts = {0: "........xx", 1: "..........", 2: "xxx.......", 20: ".......xxx", 40: "xxx......."}
    for second, script in scripts.items():
        record(f"door/2024-05-28_10-00-{second:02d}.mp4", script)
    record("yard/2024-05-28_10-00-21.mp4", "xxx.......")
    assert segment() == DONE
    assert exported("events.csv", "event start_s end_s event_id") == ["1 0.8 1.0 1", "1 0.0 0.3 1"]
    assert exported("videos.csv", "events marked_frames")[:4] == ["1 2", "0 0", "1 3", "0 3"]
    assert not exported("events.csv", "event", "events.max_pause_s=0.9")
    table = gwm.events("masks", events={"min_length_s": 0})
    assert table.columns[-1].to_pylist() == [1, 1, 2, 3, 4]


def test_a_frame_counts_while_it_is_shown_but_not_through_a_break_in_the_recording():
    record("break.mkv", "x" * 10, [*range(5), *range(900, 905)])
    record("flicker.mkv", "x........x........x")
    record("night.mkv", "........xx..", [*range(8), 20, 40, 60, 80])
    assert segment() == DONE
    assert exported("events.csv", "video start_s end_s") == [
        "break.mkv 0.0 0.5",
        "break.mkv 90.0 90.5",
        "night.mkv 2.0 6.0",
    ]


def test_a_failed_video_is_never_reported_as_empty(capsys):
    record("half.mp4", "." * 12)
    assert segment("write_objects=true") == DONE
    shard = next(Path("masks/shards").iterdir())
    record("seen.mp4", "x" * 6)
    record("grown.mp4", "....")
    Path("videos/unread.mp4").write_bytes(record("still.mp4", "....").read_bytes()[:500])
    with tarfile.open("videos/a.tar", "w") as archive:
        for name in ("still.mp4", "unread.mp4"):
            archive.add(f"videos/{name}", name)
    Path("videos/frames").mkdir()
    for number in range(8):
        cv2.imwrite(f"videos/frames/{number:05d}.png", SCENERY)
    Path("videos/frames/00003.png").write_bytes(b"broken")
    assert segment("write_objects=true", "frames=true") == PARTIAL
    shard.unlink()
    record("grown.mp4", "....xxxxxx")
    record("new.mp4", "....")
    untrusted = dict.fromkeys(("unread.mp4", "a.tar/unread.mp4", "frames"), "failed")
    untrusted |= dict.fromkeys(("half.mp4", "grown.mp4", "new.mp4"), "unfinished")
    assert main(["export", "masks", "videos.csv"]) not in (DONE, PARTIAL)  # it has lost a shard
    trusted = {"seen.mp4": "events", "still.mp4": "empty", "a.tar/still.mp4": "empty"}
    assert statuses("allow_unfinished=true") == untrusted | trusted
    for words in (["events.csv"], ["tracks.parquet"], ["objects.csv"], ["mot", "format=mot"]):
        capsys.readouterr()
        assert main(["export", "masks", *words, "allow_unfinished=true"]) == PARTIAL
        said = capsys.readouterr().err
        assert all(f"{name} ({status})" in said for name, status in untrusted.items())


def test_a_video_whose_masks_min_quality_drops_is_doubtful(monkeypatch):
    monkeypatch.setattr("gwm_model.inference.postprocess.quality_of", lambda _: 0.6)
    record("a.mp4", "xxxxx")
    assert segment() == DONE
    assert statuses("min_quality=0.7") == {"a.mp4": "doubtful"}


def time_lapse(name, script):
    """Writes the frames that `record` would into a folder, which states no rate."""
    Path("videos", name).mkdir(parents=True)
    with av.open(path := record("scratch.mp4", script)) as container:
        for number, frame in enumerate(container.decode(video=0)):
            frame.to_image().save(f"videos/{name}/{number:05d}.png")
    path.unlink()


def test_a_video_with_marked_frames_is_never_empty():
    record("brief.mp4", "....xx....")
    record("still.mp4", "....")
    assert segment() == DONE
    assert exported("videos.csv", "status events marked_frames") == ["doubtful 0 2", "empty 0 0"]
    assert "2 marked frames" in exported("videos.csv", "reason")[0]
    assert statuses("events.min_length_s=0")["brief.mp4"] == "events"
    assert statuses("events.min_length_s=0", "events.min_area=0.5")["brief.mp4"] == "doubtful"


def test_objects_without_a_track_are_marked_but_no_event():
    row = {"height_px": 2, "width_px": 2, "objects_rle": [encode_mask(np.eye(2) > 0)], "object_ids": [0]}
    row |= {"frame_index": 0, "time_s": 0.0, "duration_s": 1.0, "quality": 1.0}
    video = Mock(has_head_objects=True, clock=Clock(0.0, 1.0, ""), rows=lambda _: [[row]])
    activity = collect_activity(video, EventsConfig(), DecodeLimits())
    assert (activity.num_marked, activity.candidates) == (1, {})


def test_no_limit_in_seconds_applies_to_frames_without_a_rate(capsys):
    time_lapse("visited", "..xxxxxxxx..x...")
    time_lapse("glimpse", "...x....")
    time_lapse("still", "....")
    assert segment("frames=true", "write_objects=true", "tracks.min_length_s=1") == DONE
    assert "tracks.min_length_s has no effect on videos that state no frame rate" in capsys.readouterr().err
    assert statuses() == {"visited": "events", "glimpse": "events", "still": "empty"}
    events = exported("events.csv", "video first_frame last_frame", "events.min_length_s=9")
    assert sorted(events) == ["glimpse 3 3", "visited 12 12", "visited 2 9"]
    assert exported("objects.csv", "video first_frame")[:2] == ["glimpse 3", "visited 2"]


def test_a_given_rate_makes_the_limits_apply():
    time_lapse("visited", "..x.x.....x.")
    assert segment("frames=true", "decode.frame_rate=0.1", "decode.end_s=100") == DONE
    assert exported("events.csv", "start_s end_s", "events.max_pause_s=10") == ["20.0 50.0"]


def test_the_check_looks_at_every_frame_without_a_rate(monkeypatch):
    monkeypatch.setattr(
        check, "motion_agreements", lambda _, rows, *__: [0.0 for row in rows if row.frame_index == 101]
    )
    time_lapse("missed", "." * 101 + "r" + "." * 98)
    assert segment("frames=true", "chunk_images=64") == DONE
    assert statuses() == {"missed": "doubtful"}


@pytest.mark.parametrize("option", ["decode.fps", "decode.start_s", "decode.end_s"])
def test_frames_without_a_rate_are_not_selected_in_seconds(option):
    time_lapse("lapse", "." * 30)
    record("timed.mp4", "x" * 30)
    assert segment("frames=true", f"{option}=1") == PARTIAL
    assert statuses() == {"lapse": "failed", "timed.mp4": "events"}
    assert f"states no frame rate, which {option} needs" in exported("videos.csv", "reason")[0]


def test_a_video_that_was_begun_with_a_selection_in_seconds_goes_on(monkeypatch):
    time_lapse("lapse", "x" * 32)
    with monkeypatch.context() as earlier:
        earlier.setattr("gwm.masks.plan_chunks.check_rate", Mock())
        assert segment("frames=true", "decode.fps=12") == DONE
    next(Path("masks/shards").iterdir()).unlink()
    assert segment("frames=true", "decode.fps=12") == DONE
    assert exported("videos.csv", "frames") == ["16"]


def test_a_clip_in_seconds_needs_a_rate():
    time_lapse("lapse", "x" * 6)
    Path("clips.csv").write_text("path,start,end\nvideos/lapse,20,40\n")
    words = "model=model", "report.num_samples=0", "write_files=false", "fast_path=false"
    assert main(["segment", "clips.csv", "refused", *words]) != DONE
    assert "which a clip in seconds needs" in next(Path("refused/quarantine").iterdir()).read_text()
    assert main(["segment", "clips.csv", "masks", "decode.frame_rate=0.1", *words]) == DONE
    assert exported("events.csv", "first_frame last_frame") == ["2 3"]


def test_masks_of_a_raw_stream_have_no_time_stamps():
    Path("videos").mkdir()
    Path("videos/a.mjpeg").write_bytes(cv2.imencode(".jpg", SCENERY)[1].tobytes() * 3)
    assert segment() == DONE
    assert pq.read_table("masks/shards")["pts_s"].to_pylist() == [None] * 3


def test_exports_start_from_the_options_of_their_job(capsys):
    record("03-04-2026_143000.mp4", "xxxxx" + "." * 20 + "xxxxx")
    assert segment("clock.pattern=%d-%m-%Y_%H%M%S", "events.max_pause_s=3") == DONE
    (start,) = exported("events.csv", "clock_start")
    assert start.startswith("2026-04-03")
    assert gwm.events("masks")["clock_start"].to_pylist() == [start]
    assert exported("events.csv", "clock_start", "events.max_pause_s=1")[0] == start
    assert len(gwm.events("masks", events={"max_pause_s": 1})) == 2
    assert exported("events.csv", "clock_start", "clock.from_names=false") == [""]

    Path("more").mkdir()  # a copy of the first folder would count as the same job
    record("other.mkv", "x" * 6).rename("more/03-04-2026_143000.mkv")
    assert (
        main(["segment", "more", "masks", "model=model", "fast_path=false", "clock.pattern=%d-%m-%Y_%H%M%S"])
        == DONE
    )
    capsys.readouterr()
    assert main(["export", "masks", "events.csv"]) not in (DONE, PARTIAL)
    assert "events.max_pause_s=1.0 or events.max_pause_s=3.0" in capsys.readouterr().err
    assert exported("events.csv", "clock_start", "events.max_pause_s=3") == [start] * 2


def test_videos_are_listed_even_if_none_has_masks():
    record("a.mp4", ".").write_bytes(b"broken")
    segment()
    assert statuses() == {"a.mp4": "failed"}


def test_a_partly_segmented_video_is_not_reported_as_empty():
    record("long.mp4", "." * 10 + "x" * 10)
    record("short.mp4", "." * 5)
    assert segment("decode.end_s=1") == DONE
    assert statuses() == {"long.mp4": "unfinished", "short.mp4": "empty"}


@pytest.mark.parametrize("has_examples", [False, True])
def test_the_check_finds_a_short_visit_that_the_masks_lack(has_examples, monkeypatch):
    monkeypatch.setattr(check, "motion_agreements", AGREEMENTS)
    write_validation("model", {"examples": {}} if has_examples else {})
    record("missed.mp4", "." * 37 + "rrrrr" + "." * 38)
    record("still.mp4", "." * 8)
    assert segment() == DONE
    assert statuses() == {"missed.mp4": "doubtful", "still.mp4": "empty"}
    assert ("warning" in json.loads(Path("masks/summary.json").read_text())) != has_examples


def test_an_interrupted_check_resumes_until_every_video_is_checked(monkeypatch):
    for number in range(10):
        record(f"{number}.mp4", "x" * 8 if number == 9 else "..")
    monkeypatch.setattr(
        check, "motion_agreements", calls := Mock(side_effect=[[], KeyboardInterrupt, *[[]] * 8])
    )
    assert segment() == 130
    assert [*statuses("allow_unfinished=true").values()] == ["empty", *["unfinished"] * 8, "events"]
    students = {
        name: [StudentRecord(source=name, keys="", student="0" * 32, agreements=[score])]
        for name, score in {"8.mp4": 0.9, "9.mp4": 0.1}.items()
    }
    check_videos = check.check_videos
    monkeypatch.setattr(
        check,
        "check_videos",
        lambda running, images, records: check_videos(running, images, records | students),
    )
    assert segment() == segment() == DONE
    assert [*statuses().values()] == [*["empty"] * 9, "doubtful"]
    assert calls.call_count == 10, "a student's agreement spares only a video with events its check"


def test_zones_hidden_rows_and_the_sums_of_an_object():
    record("cam.mp4", "x" * 14 + "..." + "x" * 9)
    Path("zones.json").write_text(
        json.dumps(
            {
                "imageHeight": 48,
                "imageWidth": 64,
                "shapes": [
                    {"shape_type": "rectangle", "points": [[left, 0], [right, 48]], "label": label}
                    for label, left, right in (("=west", 0, 20), ("east", 30, 64))
                ],
            }
        )
    )
    assert segment("write_objects=true") == DONE
    zones = "zones=zones.json"
    assert exported("events.csv", "zone start_s end_s", zones) == ["'=west 0.0 1.0", "east 1.1 2.6"]
    assert len(gwm.tracks("masks")) == 23
    tracks = gwm.tracks("masks", hidden=True, zones="zones.json").to_pydict()
    assert tracks["left"] == [*range(0, 52, 2)]
    assert np.flatnonzero(tracks["hidden"]).tolist() == [14, 15, 16]
    assert tracks["zone"] == ["=west"] * 8 + [None] * 5 + ["east"] + [None] * 3 + ["east"] * 9
    columns = "start_s end_s seen_s path_px speed_px_per_s area_px entries_east seconds_east"
    assert exported("objects.csv", columns, zones) == ["0.0 2.6 2.3 50.0 20.0 100.0 1 1.0"]
    assert exported("objects.csv", "path_m speed_m_per_s area_m2", "metres_per_px=0.01") == ["0.5 0.2 0.01"]


def test_an_object_that_jitters_in_place_has_no_path_length():
    row = {"object_id": 1, "y": 5.0, "area_px": 400, "time_s": 0.0, "duration_s": 0.01, "hidden": False}
    assert track_sums(({**row, "x": 5.0 + number % 2} for number in range(101)), {})[1].path_px == 0


@pytest.mark.parametrize("decimal_comma", [False, True])
def test_no_cell_becomes_a_formula_with_any_delimiter(decimal_comma):
    starts = ("", " ", "x;", "x,", "x\t", "x\n", "x\r", 'x;"', "\u3000")
    names = [f"{start}{mark}1;" for start in starts for mark in "=+-@\uff1d\uff0b\uff0d\uff20"]
    config = ExportConfig(format="events", output="a.csv", decimal_comma=decimal_comma)
    Table(pa.schema({"a;=b": pa.string()}), [{"a;=b": name} for name in names]).write(config)
    for delimiter in ",;\t":
        for quoting in (csv.QUOTE_MINIMAL, csv.QUOTE_NONE):
            lines = csv.reader(
                io.StringIO(Path("a.csv").read_text("utf-8")), delimiter=delimiter, quoting=quoting
            )
            assert {cell.strip(' "')[:1] for line in lines for cell in line} <= {"", "a", "x", "'"}


def test_spreadsheets_get_names_and_times_that_they_show():
    record("Süd 門/2024-05-28_10-00-00.mp4", "." * 12 + "x" * 9)
    assert segment() == DONE
    options = "spreadsheet=true", "decimal_comma=true", "clock.time_zone=Europe/Berlin"
    assert main(["export", "masks", "events.csv", *options]) == DONE
    head, row = Path("events.csv").read_text("utf-8").splitlines()
    assert head.startswith("\ufeffvideo;")
    assert row.startswith("Süd 門/2024-05-28_10-00-00.mp4;1;00:00:01;00:00:02;1,2;")
    assert ";2024-05-28 10:00:01;" in row


@pytest.fixture
def days(monkeypatch):
    """Segments videos of three days, with limits that give each its own page."""
    for name, value in {"MAX_FIRST_PAGE_ITEMS": 2, "MAX_PAGE_ITEMS": 3, "MAX_FIRST_PAGE_DAYS": 2}.items():
        monkeypatch.setattr(recordings, name, value)
    options = REPORT, "decode.roi=0,10,64,40", "events.max_pause_s=0"
    record("<b>#/2024-05-01_07-00-00.mp4", "xxxxx.xxxxx.xxxxx")
    record("<b>#/2024-05-02_08-00-00.mp4", "....")
    record("<b>#/2024-05-03_09-00-00.mp4", ".xxxxx")
    assert segment(*options) == DONE
    return options


def test_the_pages_hold_every_event_and_follow_the_inputs(days, monkeypatch):
    def pages():
        found = {path: path.read_text("utf-8") for path in Path("masks").rglob("*.html")}
        for path, page in found.items():
            assert "<script" not in page
            assert "<b>#" not in page
            for link, anchor in re.findall(r'(?:href|src)="(?!data:)([^"#]+)(?:#(v[-\d]+))?', page):
                assert anchor.encode() in (path.parent / unquote(link)).read_bytes()
        assert not verify("masks")
        return "".join(found.values())

    assert len(re.findall(r'#t=[\d.]+"><img', pages())) == 4
    assert "<h1>4 events in 3 videos" in pages()
    monkeypatch.setattr(event_files, "VideoMasks", opened := Mock(wraps=event_files.VideoMasks))
    record("new.mp4", "xxxxx")
    assert segment(*days) == DONE
    assert {call.args[1][0].source for call in opened.call_args_list} == {"new.mp4"}

    shutil.rmtree("videos/<b>#")
    assert segment(*days, "prune=true", "report.num_samples=0") == DONE
    assert not pages()
    assert len({path.name[:16] for path in Path("masks/events").iterdir()}) == 1
    assert Checks.read("masks") == Checks({"new.mp4": 0.9})
    next(Path("masks/events").glob("*.json")).write_text("{")
    assert segment(*days) == DONE
    assert "<h1>1 event in 1 video" in pages()


def test_the_hour_of_an_unreadable_video_is_marked_as_doubtful():
    record("2024-05-01_07-00-00.mp4", "..")
    record("2024-05-01_07-30-00.mp4", ".").write_bytes(b"broken")
    assert segment(REPORT) == PARTIAL
    assert re.findall(r'class="heat.*?>(.*?)<', Path("masks/report.html").read_text("utf-8")) == ["?"]


def test_samples_of_a_large_video_are_keyframes(monkeypatch):
    monkeypatch.setattr(section, "LARGE_VIDEO_PX", 1)
    record("cam.mp4", "." * 10 + "x" * 18)
    assert segment("report.num_samples=28") == DONE
    shown = re.findall(r"Enlarge cam.mp4, frame (\d+)", Path("masks/report.html").read_text("utf-8"))
    assert ({*shown[:2]}, shown[2:]) == ({"10", "20"}, ["0"]), "an empty frame comes last"


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("chromium"), reason="Chromium is not installed")
@pytest.mark.usefixtures("days")
def test_a_browser_leads_from_an_hour_to_the_clip_of_its_event():
    from playwright.sync_api import sync_playwright

    quiet = [
        f"--disable-{each}" for each in ("gpu", "quic", "background-networking", "component-update", "sync")
    ]
    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=quiet).new_page()
        page.goto(Path("masks/report.html").absolute().as_uri())
        page.click(".days .heat1")
        assert "2024-05-03 09:00:00" in page.inner_text(":target")
        assert page.locator(":target img").evaluate("image => image.decode().then(() => image.naturalWidth)")
        page.click(":target img")
        page.wait_for_function("() => document.querySelector('video')?.videoWidth > 0")
