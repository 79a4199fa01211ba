"""Tests long videos: times and boxes, frame selection, regions of interest, the fast path, tracks and events."""

import csv
import json
import re
import shutil
import tarfile
from datetime import datetime, timedelta
from fractions import Fraction
from pathlib import Path
from unittest.mock import Mock

import av
import cv2
import numpy as np
import pyarrow.parquet as pq
import pytest
import torch

from gwm.adaptation.motion import uncached_loader
from gwm.cli.main import main
from gwm.common.errors import DONE
from gwm.config import DecodeLimits, FrameSelection, SegmentConfig
from gwm.extras.recordings.algorithms.cameras import distillation
from gwm.extras.recordings.algorithms.cameras.student import Student
from gwm.extras.recordings.algorithms.cameras.training import TrainingResult
from gwm.extras.recordings.students import model_teacher
from gwm.extras.recordings.students import stored as camera_networks
from gwm.extras.recordings.students.stages import Segment
from gwm.formats.flow_reader import FrameReader, open_flow_dataset
from gwm.formats.model import Model
from gwm.formats.validation import read_validation, write_validation
from gwm.io import storage
from gwm.masks import unfinished_videos
from gwm.masks.plan_chunks import PlanChunks
from gwm.resume.verify import verify
from gwm.roi import RegionsOfInterest
from gwm.training.batches import Share
from gwm_model.config import ObjectiveConfig
from gwm_model.inference import postprocess
from tests.helpers.paths import TESTS
from tests.helpers.white_objects import (
    SCENERY,
    SIZE,
    files_of,
    mask_of,
    rows,
    segment,
    shard_bytes,
)

pytestmark = pytest.mark.usefixtures("seen")

VISITS = (range(20, 50), range(70, 100))
"""Frames in which a white square of 10 pixels moves from the left border to the right; ten make a second."""


def truth(number):
    mask = np.zeros(SIZE, bool)
    for visit in VISITS:
        if number in visit:
            left = 2 * (number - visit.start)
            mask[20:30, left : left + 10] = True
    return mask


def record(path="cam.mp4", times_s=None, scenery=lambda _: SCENERY, **metadata):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    with av.open(path, "w") as container:
        container.metadata.update(metadata)
        stream = container.add_stream("libx264", 10, {"qp": "0", "g": "30"})
        stream.height, stream.width, stream.pix_fmt = *SIZE, "yuv444p"
        stream.codec_context.time_base = Fraction(1, 1000)
        for number, time_s in enumerate(np.arange(120) / 10 if times_s is None else times_s):
            frame = av.VideoFrame.from_ndarray(
                np.where(truth(number)[..., None], np.uint8(255), scenery(number))
            )
            frame.pts, frame.time_base = round(1000 * time_s), Fraction(1, 1000)
            container.mux(stream.encode(frame))
        container.mux(stream.encode())


def exported(name, *options):
    assert main(["export", "masks", name, *options]) == DONE
    with Path(name).open(newline="") as file:
        return [*csv.DictReader(file)]


def test_rows_have_the_time_stamps_and_the_boxes_of_their_masks():
    times_s = np.cumsum(np.random.default_rng(1).integers(20, 300, 24)) / 1000
    record("cam.mkv", times_s)
    assert segment("write_objects=true", images="cam.mkv") == DONE
    found = rows()
    assert [row["pts_s"] for row in found] == pytest.approx(times_s)
    assert [row["box"] for row in found[19:22]] == [None, [0, 20, 9, 29], [2, 20, 11, 29]]
    assert [row["object_boxes"] for row in found[19:21]] == [[], [[0, 20, 9, 29]]]


def test_a_kept_column_keeps_its_name():
    record()
    Path("list.csv").write_text("url,box,pts_s\ncam.mp4,mine,too\n")
    assert segment("keep_columns=[box,pts_s]", images="list.csv") == DONE
    row = rows()[20]
    assert (row["box"], row["pts_s"], row["gwm_box"], row["gwm_pts_s"]) == (
        "mine",
        "too",
        [0, 20, 9, 29],
        2.0,
    )
    assert [event["start_s"] for event in exported("events.csv")] == ["2.0", "7.0"]


@pytest.mark.parametrize(
    ("options", "numbers"),
    [
        (["decode.stride=7"], range(0, 120, 7)),
        (["decode.fps=2", "decode.start_s=2", "decode.end_s=9"], range(20, 90, 5)),
    ],
)
def test_chosen_frames_keep_their_numbers(options, numbers):
    record("cam.ts", 5000 + np.arange(120) / 10)  # a player begins at 0:00 all the same
    assert segment(*options, "chunk_images=4", "write_files=true", images="cam.ts") == DONE
    assert [row["frame_index"] for row in rows()] == [*numbers]
    assert all(np.array_equal(mask_of(row), truth(row["frame_index"])) for row in rows())
    with av.open("masks/cam.ts.mp4") as marked:
        assert [frame.time for frame in marked.decode()] == pytest.approx(
            (np.array(numbers) - numbers[0]) / 10
        )


def test_a_start_after_the_end_of_all_videos_is_reported(capsys):
    record()
    assert segment("decode.start_s=60") == 1
    assert "from decode.start_s=60 on" in capsys.readouterr().err


def test_regions_come_as_images_polygons_and_outlines_for_all_videos_or_for_each(capsys):
    for name in ("a.mp4", "b.mp4", "door/c.mp4", "d.mp4"):
        record(f"videos/{name}", np.arange(40) / 10)
    Path("roi").mkdir()
    cv2.imwrite("roi/a.png", np.repeat([[255] + [0] * 3], 3, 0).astype(np.uint8))  # of another size
    Path("roi/door.txt").write_text("0 0 32 0 32 48 0 48\n")
    shape = {"shape_type": "rectangle", "points": [[0, 0], [24, 48]], "label": "x"}
    Path("roi/b.mp4.json").write_text(json.dumps({"shapes": [shape], "imageHeight": 48, "imageWidth": 64}))
    Path("roi/d_mask.txt").write_text("0 0 9 9")
    options = "decode.roi=roi", "decode.ignore=0,0,64,22"
    assert segment(*options, images="videos") == 1
    assert "has a file for d_mask, but no input has that name, and d.mp4 has" in capsys.readouterr().err
    assert not Path("masks").exists()
    Path("roi/d_mask.txt").rename("roi/idle.txt")
    assert segment(*options, images="videos") == DONE
    for row in rows():
        expected = truth(row["frame_index"])
        expected[:22] = expected[:, {"a": 16, "b": 24, "door/c": 32, "d": 64}[row["source"][:-4]] :] = False
        assert np.array_equal(mask_of(row), expected), (row["source"], row["box"], row["frame_index"])

    record("videos/typo.mp4", np.arange(4) / 10)
    Path("roi/typo.txt").write_text("0 0 8 8")
    assert segment(*options, images="videos") == DONE, "a new video may bring its region"
    Path("videos/typo.mp4").unlink()
    assert segment(*options, images="videos") == DONE, "its file may stay when it goes"
    Path("roi/d.txt").write_text("0 0 9 9")
    assert segment(*options, images="videos") == 1
    assert "another decode.roi or decode.ignore for d.mp4" in capsys.readouterr().err
    assert not verify("masks")


@pytest.mark.parametrize(
    "command",
    [
        "segment model=model",
        "segment model=model part=1/2",
        "segment",
        "prepare estimate_flow.estimator=dis",
        "adapt",
        "distill",
    ],
)
def test_every_command_refuses_a_mistyped_exclusion(command, capsys):
    record(times_s=[0])
    with tarfile.open("videos.tar", "w") as archive:
        archive.add("cam.mp4", "gate.mp4")
    Path("ignore").mkdir()
    Path("ignore/gaet.txt").write_text("0 0 9 9")
    name, *options = command.split()
    assert main([name, "videos.tar", "out", "decode.ignore=ignore", *options]) == 1
    assert "a file for gaet, but no input has that name, and videos.tar/gate.mp4" in capsys.readouterr().err
    assert not Path("out").exists()


@pytest.mark.parametrize("region", ["missing.png", "1,2,3", "black.png"])
def test_a_bad_region_is_refused_before_any_work(region, capsys):
    record(times_s=[0])
    cv2.imwrite("black.png", np.zeros((4, 4), np.uint8))
    assert segment(f"decode.roi={region}") == 1
    assert f"decode.roi={region}: " in capsys.readouterr().err
    assert not Path("masks").exists()


def test_training_uses_the_chosen_time_and_no_motion_outside_the_region(stages):
    record("videos/cam.mp4")
    config = stages.config(decode={"start_s": 1.6, "end_s": 4.8, "roi": "0,0,24,48"})
    RegionsOfInterest.given(config.decode).keep_in(stages.job(config).output)
    stages.run(config)
    assert stages.table(config)["frame_index"].to_pylist() == [*range(16, 40)], (
        "then the square has left the region"
    )
    flow = open_flow_dataset(config.output)
    (frame,) = (each for each in range(16) if FrameReader(flow).read_image(each)[1] == 30)
    with uncached_loader(Model.open("model").segmenter(), flow, ObjectiveConfig()) as loader:
        speed = loader.batch([frame], 0, Share()).flow[0, 0].float().norm(dim=0)
    left = round(24 / 64 * speed.shape[1])
    assert speed[:, :left].max() > 1 > 2 * speed[:, left:].max()


def test_a_config_can_be_built_from_decode_limits_alone():
    config = SegmentConfig(images="", output="", decode=DecodeLimits(timeout_s=3))
    assert config.decode == FrameSelection(timeout_s=3)


@pytest.fixture
def short_segments(monkeypatch):
    monkeypatch.setattr(camera_networks, "MIN_DISTILLED_FRAMES", 100)
    monkeypatch.setattr(camera_networks, "DISTILLED_SECTION_FRAMES", 32)
    monkeypatch.setattr(model_teacher, "FRAMES_PER_CANDIDATE", 2)
    monkeypatch.setattr(distillation, "NUM_TRAINING_FRAMES", 8)
    monkeypatch.setattr(distillation, "STEPS_PER_FRAME", 10)


@pytest.mark.usefixtures("short_segments")
def test_a_student_replaces_the_model_where_the_camera_is_static(seen):
    others = np.random.default_rng(2).integers(0, 180, (120, 6, 8, 3), np.uint8)
    record(scenery=lambda number: SCENERY if number < 96 else cv2.resize(others[number], SIZE[::-1]))
    assert segment() == DONE
    summary = json.loads(Path("masks/summary.json").read_text())
    assert summary["fast_path"] == {"student": 0.8, "full_model": 0.2, "agreement": pytest.approx(1, abs=0.1)}
    assert len(seen) < 24 + 20
    found, expected = (np.stack([*each]) for each in (map(mask_of, rows()), map(truth, range(120))))
    assert (found & expected).sum() > 0.75 * (found | expected).sum()
    assert not found[~expected.any((1, 2))].any()
    assert not verify("masks")

    whole, num_seen = shard_bytes("masks"), len(seen)
    for name in sorted(whole)[::2]:
        Path("masks/shards", name).unlink()
    assert segment() == DONE
    assert shard_bytes("masks") == whole
    assert len(seen) - num_seen <= 24, "the student is kept"


@pytest.mark.usefixtures("short_segments")
@pytest.mark.parametrize("option", ["fast_path=false", "write_alpha=true"])
def test_options_turn_the_fast_path_off(option, seen):
    record()
    assert segment(option, "every_frame=true") == DONE
    assert len(seen) == 120
    assert not Path("masks/students").exists()


@pytest.mark.slow
@pytest.mark.usefixtures("short_segments")
def test_an_interrupted_distillation_ends_in_the_same_bytes(monkeypatch):
    record()
    assert segment(output="whole") == DONE
    with monkeypatch.context() as patch:
        patch.setattr(Segment, "write_record", Mock(side_effect=KeyboardInterrupt))
        assert segment() == 130
    assert [path.suffix for path in Path("masks/students").glob("*.*")] == [".safetensors"]
    assert segment() == DONE
    assert shard_bytes("masks") == shard_bytes("whole")
    assert files_of("masks/students") == files_of("whole/students")


@pytest.mark.usefixtures("short_segments")
def test_the_full_model_takes_over_where_distilling_lacks_memory(monkeypatch, seen, capsys):
    record()
    with tarfile.open("videos.tar", "w") as archive:
        archive.add("cam.mp4")
    monkeypatch.setattr(distillation, "distil", failing := Mock(side_effect=torch.OutOfMemoryError))
    assert segment("every_frame=true", images="videos.tar") == DONE
    assert failing.call_count == 2, "it is retried first"
    assert "videos.tar/cam.mp4 will be segmented by the full model" in capsys.readouterr().err
    assert len(seen) == len(rows()) == 120


@pytest.fixture
def barely_distilled(short_segments, monkeypatch):
    """Gives each segment an untrained student that has passed in its first section; returns the mock that does."""

    def distil(frame_at, *_):
        student = Student(torch.from_numpy(frame_at(0))[None])
        return TrainingResult(student=student, agreements={0: [1.0]}, num_training_frames=1)

    monkeypatch.setattr(distillation, "distil", mock := Mock(side_effect=distil))
    return mock


def ways():
    return json.loads(Path("masks/summary.json").read_text())["ways"]


def test_videos_in_archives_get_their_students_before_any_mask(barely_distilled, monkeypatch):
    record("inputs/cam.mp4")
    with tarfile.open("inputs/more.tar", "w") as archive:
        archive.add("inputs/cam.mp4", "other.mp4")
    cv2.imwrite("inputs/a.png", SCENERY)
    with monkeypatch.context() as patch:
        patch.setattr(PlanChunks, "work", Mock(side_effect=KeyboardInterrupt))
        assert segment(images="inputs") == 130
    assert barely_distilled.call_count == 2
    assert segment(images="inputs") == DONE
    assert barely_distilled.call_count == 2
    assert ways() == {"cam.mp4": "distilled", "more.tar/other.mp4": "distilled"}


@pytest.mark.variant
@pytest.mark.usefixtures("barely_distilled")
def test_the_search_for_videos_ends_in_a_corpus_of_photographs(monkeypatch):
    monkeypatch.setattr(unfinished_videos, "MAX_IMAGES_IN_A_ROW", 2)
    for name in ("a.mp4", "c.mp4", "e.mp4", "h.mp4"):
        record(f"inputs/{name}")
    for name in "bdfg":
        cv2.imwrite(f"inputs/{name}.png", SCENERY)
    Path("list.txt").write_text("\n".join(map(str, sorted(Path("inputs").iterdir()))))
    assert segment(images="list.txt") == DONE
    assert [*ways().values()] == ["distilled", "distilled", "distilled", "full"]


@pytest.mark.variant
def test_a_replacement_of_the_same_size_gets_a_student_of_its_own(barely_distilled):
    record(title="first")
    assert segment() == DONE
    size = Path("cam.mp4").stat().st_size
    record(title="other")
    assert Path("cam.mp4").stat().st_size == size
    assert segment() == DONE
    assert barely_distilled.call_count == 2
    assert ways() == {"cam.mp4": "distilled"}
    assert not verify("masks")


@pytest.mark.variant
def test_a_begun_video_gets_a_new_student_for_a_damaged_one(barely_distilled, capsys):
    record()
    assert segment() == DONE
    whole = shard_bytes("masks")
    for path in Path("masks/shards").glob("*.parquet"):
        if 0 in pq.read_table(path)["frame_index"].to_pylist():
            path.unlink()
    (weights,) = Path("masks/students").glob("*.safetensors")
    weights.write_bytes(weights.read_bytes()[:-9])
    assert segment() == 1
    assert f"{weights.name} is damaged: run gwm verify --repair" in capsys.readouterr().err
    main(["verify", "masks", "--repair"])
    assert segment() == DONE
    assert barely_distilled.call_count == 2
    assert shard_bytes("masks") == whole


@pytest.mark.usefixtures("short_segments")
@pytest.mark.parametrize("is_replaced", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_nothing_stays_of_a_deleted_or_replaced_video(is_replaced):
    record("videos/door/1.mp4", np.arange(30) / 10)
    options = "write_objects=true", "report.num_samples=2"
    assert segment(*options, "write_files=true", images="videos") == DONE
    alone = files_of("masks")
    record("videos/yard/1.mp4")
    for with_overlay in (False, True):
        assert segment(*options, f"write_files={with_overlay}", images="videos") == DONE
    added = {
        name: each for name, each in files_of("masks").items() if name not in alone and "ledger" not in name
    }
    assert {name.split("/")[0] for name in added} >= {"shards", "students", "tracks", "events", "yard"}
    assert "yard/1.mp4" in read_validation("masks")["video_agreements"]
    (weights,) = Path("masks/students").glob("*.safetensors")
    weights.write_bytes(weights.read_bytes()[:-9])
    assert verify("masks") == [f"{weights.absolute().with_suffix('.json')}: it or its student is damaged"]

    Path("videos/yard/1.mp4").unlink()
    if is_replaced:
        record("videos/yard/1.mp4", np.arange(10) / 10)
    assert segment(*options, f"prune={not is_replaced}", images="videos") == DONE
    left = files_of("masks")
    unchanged = {name for name, _ in added.items() & left.items()}
    # A replacement gets the same validation.json, and so the same receipt for it.
    assert not [name for name in unchanged if not name.startswith(".gwm_files/")]
    assert not files_of("masks/students")
    if not is_replaced:
        assert not added.keys() & left.keys()
        assert not [name for name, content in left.items() if b"yard/" in content]
        assert {*pq.read_table("masks/ledger")["source"].to_pylist()} == {"door/1.mp4"}
    assert not verify("masks")


def test_videos_with_one_base_name_have_their_own_checks():
    for folder in ("door", "yard", "new"):
        record(f"videos/{folder}/1.mp4", np.arange(4) / 10)
    root = storage.absolute("videos").lstrip("/")
    write_validation("model", {"video_agreements": {f"{root}/door/1.mp4": 0.8, f"{root}/yard/1.mp4": 0.1}})
    assert segment(images="videos") == DONE
    found = read_validation("masks")
    assert found["video_agreements"] == {"door/1.mp4": 0.8, "yard/1.mp4": 0.1, "new/1.mp4": 0.9}
    assert "(yard/1.mp4)" in found["warning"]


@pytest.mark.smoke
def test_tables_say_when_and_where(monkeypatch):
    monkeypatch.setattr(postprocess, "quality_of", lambda _: 0.6)
    record("videos/=1+1.mp4", creation_time="2024-05-17T14:03:00Z")
    assert segment("write_objects=true", images="videos") == DONE
    first, second = exported("events.csv")
    assert (first["video"], first["start"], first["end"], second["start_s"]) == (
        "'=1+1.mp4",
        "00:00:02.000",
        "00:00:05.000",
        "7.0",
    )
    assert int(first["clearest_frame"]) in VISITS[0]
    assert datetime.fromisoformat(second["clock_end"]) == datetime(2024, 5, 17, 14, 3) + timedelta(seconds=10)
    assert [event["duration_s"] for event in exported("events.csv", "events.max_pause_s=2")] == ["8.0"]
    assert not exported("events.csv", "events.min_length_s=3.1")
    assert not exported("events.csv", "min_quality=0.7")

    assert main(["export", "masks", "tracks.parquet"]) == DONE
    table = pq.read_table("tracks.parquet").to_pylist()
    assert len(table) == len(exported("tracks.csv")) == 60
    assert [*table[31].values()] == ["=1+1.mp4", 71, pytest.approx(7.1), 2, 2, 20, 11, 29, 6.5, 24.5, 100]
    assert main(["export", "masks", "mot", "format=mot"]) == DONE
    assert Path("mot/=1+1.txt").read_text().splitlines()[31] == "72,2,3,21,10,10,1,-1,-1,-1"


def test_an_output_without_times_gets_them_from_its_videos(tmp_path):
    released = TESTS / "released/b34fb3d" / "recordings"
    shutil.copytree(released, tmp_path, dirs_exist_ok=True)
    events = exported("events.csv", "images=videos", "events.min_length_s=0")
    found = [row for row in events if row["video"] == "sound.mp4"]
    assert found
    for row in found:
        frames = int(row["first_frame"]), int(row["clearest_frame"]), int(row["last_frame"]) + 1
        times_s = [float(row[name]) for name in ("start_s", "clearest_s", "end_s")]
        assert times_s == pytest.approx([frame / 25 for frame in frames])


@pytest.mark.parametrize("is_marked", [True, False])
def test_the_report_leads_to_each_event(is_marked):
    record("videos/<b>#1.mp4")
    assert segment("report.num_samples=2", f"write_files={is_marked}", images="videos") == DONE
    page = Path("masks/report.html").read_text()
    assert "<h3>&lt;b&gt;#1.mp4: 2 events</h3>" in page
    links = re.findall(r'<a href="([^"]+)#t=([\d.]+)"><img', page)
    if is_marked:
        assert links == [("%3Cb%3E%231.mp4", "2.00"), ("%3Cb%3E%231.mp4", "7.00")]
    else:
        with av.open(f"masks/{links[1][0]}") as clip:
            assert len([*clip.decode()]) == 30
