"""Tests times and regions through whole commands, also in outputs that earlier versions started."""

from dataclasses import replace
from pathlib import Path

import av
import cv2
import numpy as np
import pyarrow.parquet as pq
import pytest
import tifffile

from gwm.cli.main import main
from gwm.common.errors import DONE, PARTIAL
from gwm.config import DecodeLimits
from gwm.engine import planning
from gwm.extras.recordings.videos import VideoMasks, shards_by_video
from gwm.formats.dataset import Dataset
from gwm.media.ffmpeg.clock import Clock
from gwm.media.video import probe
from tests.helpers.timed_videos import record
from tests.helpers.white_objects import (
    SCENERY,
    segment,
)

pytestmark = [
    pytest.mark.usefixtures("seen"),
    pytest.mark.filterwarnings("ignore:__array__:DeprecationWarning"),
]
TICKS = [0, 1, 2, 3, 100, 101, 102, 103, 113, 123, 133, 134]


def timed(name):
    """Returns the frames' numbers, times and durations."""
    output = Dataset.read("masks", kind="masks")
    video = VideoMasks(output, shards_by_video(output.entries())[name], DecodeLimits())
    rows = [row for some in video.rows([]) for row in some]
    return [[round(row[key], 3) for row in rows] for key in ("frame_index", "time_s", "duration_s")]


def test_a_mask_lasts_until_the_next_but_not_over_a_missing_shard():
    record(Path("a.avi"), "mjpeg", TICKS, 10)
    assert segment("chunk_images=4", images="a.avi") == DONE
    assert timed("a.avi")[1:] == [[tick / 10 for tick in TICKS], [*np.diff([*TICKS, 135]) / 10]]
    output = Dataset.read("masks", kind="masks")
    first, _, last = VideoMasks(output, output.entries(), DecodeLimits()).shards_around(5)
    rows = next(VideoMasks(output, [first, last], DecodeLimits()).rows([]))
    assert rows[-1]["duration_s"] == pytest.approx(0.1)


@pytest.mark.parametrize("name", ["frames", "a.mp4"])
def test_a_true_rate_decides_selection_times_and_the_overlay_video(name):
    record(Path("a.mp4"), "mpeg4", range(12))
    Path("frames").mkdir()
    for number in range(12):
        cv2.imwrite(f"frames/{number:03d}.png", SCENERY)
    options = (
        "decode.frame_rate=0.1",
        "decode.fps=0.025",
        "decode.start_s=20",
        "write_files=true",
        "frames=true",
    )
    assert segment(*options, images=name) == DONE
    assert timed(name) == [[2, 6, 10], [20, 60, 100], [40, 40, 20]]
    with av.open(str(next(Path("masks").glob("*.mp4")))) as marked:
        assert [frame.time for frame in marked.decode()] == pytest.approx([0, 40, 80])


@pytest.mark.parametrize("options", [(), pytest.param(("decode.frame_rate=0.1",), marks=pytest.mark.variant)])
def test_tables_have_the_seconds_of_frames_only_if_they_are_known(options):
    frames = np.stack([SCENERY] * 16)
    for number, frame in enumerate(frames):
        frame[10:30, number : number + 20] = 255
    Path("stacks").mkdir()
    tifffile.imwrite("stacks/stated.tif", frames, imagej=True, metadata={"axes": "TYXS", "finterval": 10})
    tifffile.imwrite("stacks/unstated.tif", frames, imagej=True, metadata={"axes": "TYXS"})
    for folder in ("stacks/plain", "stacks/mot/img1", "stacks/mot/depth"):
        Path(folder).mkdir(parents=True)
        for number, frame in enumerate(frames):
            cv2.imwrite(f"{folder}/{number:06d}.png", frame)
    Path("stacks/mot/seqinfo.ini").write_text("[Sequence]\nname=mot\nimDir=img1\nframeRate=0.1\n")
    assert segment(*options, "write_objects=true", "frames=true", images="stacks") == DONE
    span = "start", "end", "start_s", "end_s", "duration_s"
    times_by_table = {
        "videos": ("length", "length_s", "events_s"),
        "events": (*span, "clearest_s"),
        "tracks": ("time_s",),
        "objects": (*span, "seen_s", "speed_px_per_s", "seconds_1"),
    }
    for table, times in times_by_table.items():
        assert main(["export", "masks", f"{table}.parquet", "zones=0,0,40,40"]) == DONE
        rows = pq.read_table(f"{table}.parquet").to_pylist()
        last_rows = {row["video"]: row | {"video": "", "event_id": 0} for row in rows}
        stated = last_rows["stated.tif"]
        assert None not in [stated[name] for name in times]
        assert last_rows["mot/img1"] == stated
        for name in ("unstated.tif", "plain", "mot/depth"):
            assert last_rows[name] == stated | dict.fromkeys(() if options else times)
    assert (stated["duration_s"], stated["speed_px_per_s"]) == (160, 0.1)


def test_a_raw_stream_has_seconds_only_if_it_states_its_rate():
    Path("videos").mkdir()
    record(Path("videos/a.h264"), "libx264", range(4), 10)
    record(Path("videos/b.mjpeg"), "mjpeg", range(4), 10)
    assert segment(images="videos") == DONE
    assert main(["export", "masks", "videos.parquet"]) in (DONE, PARTIAL)
    assert pq.read_table("videos.parquet")["length_s"].to_pylist() == [0.4, None]


def test_the_report_gives_the_events_of_a_folder_in_frames():
    (folder := Path("cam_20240528143000")).mkdir()
    for number in range(16):
        frame = SCENERY.copy()
        frame[10:30, number : number + 20] = 255 * (number > 1)
        cv2.imwrite(f"{folder}/{number:05d}.png", frame)
    assert segment("report.num_samples=1", "frames=true", images=folder.name) == DONE
    page = Path("masks/report.html").read_text("utf-8")
    assert "frames 2 to 15" in page
    assert not any(words in page for words in ("00:00.", "Together they last", "2024-05-28 14:30"))


def test_masks_with_wrong_times_keep_their_frames_and_get_the_right_times(monkeypatch, capsys):
    Path("videos").mkdir()
    record(Path("videos/old.avi"), "mjpeg", TICKS, 10)
    options = "decode.fps=5", "chunk_images=2"
    with monkeypatch.context() as earlier:
        earlier.setattr(
            planning, "sandboxed", lambda _, __, video: replace(probe(video), pts_s=np.arange(12) / 10)
        )
        earlier.setattr(
            Clock, "as_metadata", lambda _: {b"clock": b'{"start_s": 0, "step_s": 0.2, "began": ""}'}
        )
        assert segment(*options, images="videos") == DONE
    assert timed("old.avi")[:2] == [[0, 2, 4, 6, 8, 10], [tick / 10 for tick in TICKS[::2]]]
    Path("videos/old.avi").unlink()
    timed("old.avi")
    said = capsys.readouterr().err
    assert "selected the frames of old.avi by wrong time stamps" in said
    assert "the times of old.avi come from an earlier version" in said


def test_a_misplaced_region_is_refused_at_once_and_fails_a_later_video_until_it_is_corrected(capsys):
    for folder in ("videos", "roi"):
        Path(folder).mkdir()
    for name, code in (("a", 1), ("b", PARTIAL)):
        record(Path(f"videos/{name}.mp4"), "mpeg4", range(2))
        Path(f"roi/{name}.txt").write_text("500,500,900,900")
        assert segment("decode.roi=roi", images="videos") == code
        assert f"decode.roi for {name} lies outside" in capsys.readouterr().err
        assert Path("masks").exists() == (name == "b")
        Path(f"roi/{name}.txt").write_text("5,5,40,40")
        assert segment("decode.roi=roi", images="videos") == DONE
        assert timed(f"{name}.mp4")[0] == [0, 1]
