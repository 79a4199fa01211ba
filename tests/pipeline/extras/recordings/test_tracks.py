"""Tests tracking, MOT files and their scores through whole commands, with a model that segments white pixels."""

import json
import subprocess
import sys
import zipfile
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import cv2
import numpy as np
import pytest
import torch

from gwm.cli.main import main
from gwm.common.errors import DONE, PARTIAL, UnitError
from gwm.common.torch_setup import keeping_torch_settings
from gwm.extras.recordings.algorithms.tracks import fine_tuning
from gwm.extras.recordings.tracks import stages
from gwm.extras.render.mask_runs import MaskRuns
from gwm.formats import ownership
from gwm.formats.rle import decode_mask, encode_mask
from gwm.resume.verify import verify
from tests.helpers.hiding_ball import OBJECTS, film, hide_and_seek, picture
from tests.helpers.white_objects import (
    SIZE,
    files_of,
    mask_of,
    rows,
    segment,
    shard_bytes,
)

pytestmark = pytest.mark.usefixtures("seen")


def track_ids():
    return {track_id for row in rows() for track_id in row["object_ids"]}


def interrupt(patch, name, calls):
    original, counter = getattr(stages, name), count()

    def call(*arguments):
        if next(counter) == calls:
            raise KeyboardInterrupt
        return original(*arguments)

    patch.setattr(stages, name, spy := Mock(side_effect=call))
    return spy


@pytest.fixture
def passing(seen, monkeypatch):
    """Writes a video in which two balls touch as they pass each other."""
    monkeypatch.setattr(fine_tuning, "NUM_STEPS", 4)
    film([picture((12 + step, 18), (52 - step, 29)) for step in range(40)])


@pytest.mark.usefixtures("passing")
def test_objects_that_touch_divide_the_mask():
    assert segment(OBJECTS) == DONE
    assert cv2.connectedComponents(mask_of(rows()[20]).view(np.uint8))[0] == 2
    for step, row in enumerate(rows()):
        assert row["object_ids"] == [1, 2]
        one, other = (decode_mask(rle, *SIZE) for rle in row["objects_rle"])
        assert np.array_equal(one.astype(int) + other, mask_of(row))
        assert (
            one[18, 12 + step]
            == other[29, 52 - step]
            == decode_mask(rows()[0]["objects_rle"][0], *SIZE)[18, 12]
        )


@pytest.mark.usefixtures("passing")
def test_an_interrupted_tracking_resumes_to_the_same_bytes(monkeypatch):
    with keeping_torch_settings():
        torch.set_num_threads(2)
        assert segment(OBJECTS, output="whole") == DONE
    spies = [
        interrupt(monkeypatch, *each)
        for each in (("survey_masks", 0), ("detect", 20), ("unite_by_track_id", 20))
    ]
    for _ in spies:
        assert segment(OBJECTS) == 130
        assert main(["export", "masks", "tracks.csv", "allow_unfinished=true"]) == 1
    for _ in range(2):
        assert segment(OBJECTS) == DONE
        assert [spy.call_count for spy in spies] == [2, 21 + 24, 21 + 40]
    assert shard_bytes("masks") == shard_bytes("whole")
    assert files_of("masks/tracks") == files_of("whole/tracks")
    assert not verify("masks")


@pytest.mark.parametrize(("rate", "shown"), [(10, 4), (60, 9)])
def test_a_hidden_object_keeps_its_id_at_any_frame_rate(rate, shown, monkeypatch):
    monkeypatch.setattr(fine_tuning, "SeparatorFineTuning", None)  # nothing touches
    hide_and_seek(rate, shown)
    assert segment(OBJECTS) == DONE
    assert track_ids() == {1}


def test_changed_options_repeat_only_linking_and_drawing(monkeypatch):
    hide_and_seek()
    assert segment(OBJECTS, "write_files=true") == DONE
    first, marked = shard_bytes("masks"), Path("masks/cam.mp4").read_bytes()
    monkeypatch.setattr(stages, "detect", None)
    interrupt(monkeypatch, "unite_by_track_id", 34)
    assert segment(OBJECTS, "tracks.max_hidden_s=0.5") == 130
    assert main(["export", "masks", "tracks.csv", "allow_unfinished=true"]) == 1, "it has IDs of both runs"
    assert segment(OBJECTS, "tracks.max_hidden_s=0.5", "write_files=true") == DONE
    assert track_ids() == {1, 2}
    assert Path("masks/cam.mp4").read_bytes() != marked
    for options in (["tracks.num_objects=1"], [], ["tracks.max_hidden_s=4", "tracks.num_objects=null"]):
        assert segment(OBJECTS, *options) == DONE
        assert shard_bytes("masks") == first
    assert not verify("masks")


def test_damaged_detections_are_recomputed_and_finished_tracks_need_none(monkeypatch, capsys):
    hide_and_seek()
    assert segment(OBJECTS) == DONE
    for file in Path("masks/tracks").glob("*.parquet"):
        file.write_bytes(b"damaged")
        break
    assert segment(OBJECTS, "tracks.num_objects=2") == PARTIAL
    assert "was damaged" in capsys.readouterr().err
    assert segment(OBJECTS, "tracks.num_objects=2") == DONE
    for file in Path("masks/tracks").glob("*.*"):  # all but the marker
        file.unlink()
    monkeypatch.setattr(stages, "survey_masks", None)
    assert segment(OBJECTS) == DONE


@pytest.mark.parametrize("images", ["in", "in/SEQ-01", "in/SEQ-01/img1"])
def test_a_sequence_of_motchallenge_keeps_its_name(images):
    Path("in/SEQ-01/img1").mkdir(parents=True)
    for number in range(1, 5):
        cv2.imwrite(f"in/SEQ-01/img1/{number:06d}.png", picture((20 + number, 20)))
    assert segment(OBJECTS, "frames=true", images=images) == DONE
    assert main(["export", "masks", "mot", "format=mot"]) == DONE
    assert {path.name: path.read_text().count("\n") for path in Path("mot").glob("[!.]*")} == {
        "SEQ-01.txt": 4
    }


@pytest.mark.smoke
def test_mot_files_have_hidden_objects_and_are_scored():
    hide_and_seek()
    assert segment(OBJECTS) == DONE
    for name in ("mot", "cvat_mot"):
        assert main(["export", "masks", name, f"format={name}"]) == DONE
    assert Path("mot/cam.txt").read_text().splitlines()[18] == "19,1,15,14,15,15,1,-1,-1,-1"
    with zipfile.ZipFile("cvat_mot/cam.zip") as archive:
        archive.extractall("truth/cam")
    assert Path("truth/cam/gt/gt.txt").read_text().splitlines()[13:15] == [
        "14,1,13,13,15,15,1,1,1",  # CVAT counts pixels from 0
        "15,1,13,13,15,15,1,1,0",
    ]
    assert segment(OBJECTS, "tracks.max_hidden_s=0") == DONE
    halves = (28 / 37 * 14 / 37) ** 0.5, 28 / 65
    for *given, scores in (
        ("mot", "truth", (1, 1)),
        ("masks", "mot", halves),
        ("masks", "truth/cam/gt/gt.txt", halves),
    ):
        assert main(["evaluate", *given, "output=scores"]) == DONE
        summary = json.loads(Path("scores/summary.json").read_text())
        assert (summary["sequences"]["cam"], summary["idf1"]) == pytest.approx(scores)


@pytest.mark.parametrize(
    ("name", "text", "words"),
    [
        ("a", "1,1,0,0,5,5\n2,1,0,0,nan,5", "Line 2 of"),
        ("a", "frame,id", "Line 1 of"),
        ("a", "1,1,0,0,5,5\n1,1,9,9,5,5", "object 1 twice in frame 1"),
        ("a", "1,-1,0,0,5,5\n1,-1,9,9,5,5", "all its boxes have the ID -1"),
        ("b", "", "No sequence of truth"),
    ],
)
def test_bad_mot_files_are_refused(name, text, words, capsys):
    Path("truth").mkdir()
    Path("truth/a.txt").write_text("1,1,0,0,5,5")
    Path(f"{name}.txt").write_text(text)
    assert main(["evaluate", f"{name}.txt", "truth"]) == 1
    assert words in capsys.readouterr().err


@pytest.mark.parametrize("share", [0.01, 0.5, 0.99, 1])
def test_runs_are_shrunk_and_divided_like_pixels(share):
    mask = np.random.default_rng(0).random((60, 90)) < share
    runs, labels = (
        MaskRuns(encode_mask(mask), 60, 90),
        np.random.default_rng(1).integers(1, 3, (20, 30), np.int32),
    )
    assert np.array_equal(runs.shrunk(60, 90), mask)
    assert np.array_equal(runs.shrunk(20, 30), mask[1::3, 1::3])
    assert runs.divided(labels) == [
        encode_mask(mask & (labels.repeat(3, 0).repeat(3, 1) == n)) for n in (1, 2)
    ]
    with pytest.raises(UnitError, match="damaged"):
        MaskRuns(encode_mask(mask)[:-1], 60, 90)


def test_an_object_that_a_post_cuts_stays_one(monkeypatch):
    monkeypatch.setattr(fine_tuning, "NUM_STEPS", 4)
    frames = np.stack([picture((12 + step / 2, 20)) for step in range(80)])
    frames[:, :, 31:33] = 0
    film(frames)
    assert segment(OBJECTS) == DONE
    assert track_ids() == {1}
    assert all(decode_mask(row["objects_rle"][0], *SIZE).sum() > 0.95 * mask_of(row).sum() for row in rows())


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_ray_workers_resume_to_the_same_bytes_as_one_process(monkeypatch):
    meeting = [picture((12 + step, 18), (52 - step, 29)) for step in range(40)]
    film(meeting + [picture()] * 520 + meeting)
    assert segment(OBJECTS, output="whole") == DONE
    interrupt(monkeypatch, "survey_masks", 0)
    assert segment(OBJECTS) == 130
    ownership.write_file("masks", "validation.json", Path("whole/validation.json").read_bytes())
    program = "import gwm.engine.workload as e, gwm.cli.main as m, sys; "
    program += "e.FEW_VIDEO_BYTES = e.FEWEST_CORES_FOR_VIDEOS = 0; "
    program += "assert m.main(sys.argv[1:]) == 0 and 'ray.data' in sys.modules"
    words = "model=model", "report.num_samples=0", "write_files=false", "chunk_images=16", "tracking.uri=none"
    subprocess.run(
        [sys.executable, "-c", program, "segment", "cam.mp4", "masks", OBJECTS, *words], check=True
    )
    assert shard_bytes("masks") == shard_bytes("whole")
    assert files_of("masks/tracks") == files_of("whole/tracks")
