"""Tests per-camera networks (students) that are trained on pseudo-labels, with the real labeller and backbone."""

import gc
import json
import os
import shutil
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import av
import cv2
import numpy as np
import psutil
import pyarrow.parquet as pq
import pytest
import torch

from gwm.adaptation import plan, steps
from gwm.cli.main import main
from gwm.common.errors import DONE, GwmError
from gwm.extras.demo.scenes import write_video
from gwm.extras.recordings import check
from gwm.extras.recordings.algorithms.cameras import fallback_model, pseudo_label_training, teacher
from gwm.extras.recordings.algorithms.cameras.views import thumbnail
from gwm.extras.recordings.students.masks import enlarged_mask_columns
from gwm.extras.recordings.students.stages import Segment
from gwm.formats.model import fresh_segmenter
from gwm.formats.rle import decode_mask, encode_mask
from gwm.media import sizes
from gwm.resume.verify import verify
from gwm_model.config import SegmenterConfig
from gwm_model.images import InputSize, encode_image
from gwm_model.networks.segmenter import Segmenter
from gwm_model.postprocessing.components import iou
from tests.helpers.fixed_camera import SIZE, footage
from tests.helpers.pretended_gpu import pretended_gpu
from tests.helpers.same_bytes import assert_same_files

COMMAND = sys.executable, "-m", "gwm", "segment", "videos", "masks", "report.num_samples=0"


@pytest.fixture
def clips(tmp_path, monkeypatch, dinov2_weights):
    """Writes two clips of one view, each too short for a student of its own."""
    monkeypatch.chdir(tmp_path)
    Path("videos").mkdir()
    for name, visit in (("a", range(10, 50)), ("b", range(0))):
        write_video(Path(f"videos/{name}.mp4"), footage(60, visit=visit)[0])


@pytest.fixture
def small(clips, without_ray, monkeypatch):
    """Sets small inputs and few steps, and makes the full training end the command with an error."""
    monkeypatch.setattr(Segmenter, "inputs", lambda *_: InputSize((84, 126), 14))
    monkeypatch.setattr(teacher, "LABELLER_PX", SIZE)
    monkeypatch.setattr(teacher, "MAX_UPSCALING", 1.0)
    monkeypatch.setattr(pseudo_label_training, "NUM_TRAINING_FRAMES", 8)
    monkeypatch.setattr(pseudo_label_training, "FIRST_STEPS", 60)
    monkeypatch.setattr(pseudo_label_training, "FURTHER_STEPS", 20)
    monkeypatch.setattr(pseudo_label_training, "UNCERTAINTY_CANDIDATES", 4)
    monkeypatch.setattr(fallback_model, "STEPS_FOR_ONE_CAMERA", 12)
    monkeypatch.setattr(plan, "load_estimator", Mock())
    monkeypatch.setattr(steps, "learn_from_motion", Mock(side_effect=GwmError("By the full method.")))


@pytest.fixture
def barely_trained(small, monkeypatch):
    """Skips most training and the check against motion, for tests that ignore the quality of masks."""
    monkeypatch.setattr(check, "motion_agreements", lambda *_: [0.9])
    monkeypatch.setattr(pseudo_label_training, "FIRST_STEPS", 4)
    monkeypatch.setattr(pseudo_label_training, "FURTHER_STEPS", 4)
    monkeypatch.setattr(pseudo_label_training, "RETRAIN_BELOW", -1.0)
    monkeypatch.setattr(pseudo_label_training, "MIN_AGREEMENT", -1.0)


def segment(*options, output="masks"):
    return main(["segment", "videos", output, "report.num_samples=0", *options])


def masks_of(video):
    rows = pq.read_table("masks/shards", filters=[("source", "=", video)]).sort_by("frame_index")
    return np.stack([decode_mask(rle, *SIZE) for rle in rows["mask_rle"].to_pylist()])


def result(output="masks"):
    patterns = "shards/*.parquet", "students/*.*", "model/segmenter.*", "*.mp4"
    paths = (path for each in patterns for path in Path(output).glob(each) if not path.name.startswith("."))
    return {path.name: path.read_bytes() for path in paths}


def students():
    return [*Path("masks/students").glob("*.safetensors")]


@pytest.mark.usefixtures("small")
@pytest.mark.slow
def test_clips_share_a_student_with_later_ones_until_the_last_is_pruned(capsys):
    assert segment() == DONE
    assert iou(masks_of("a.mp4"), footage(60)[1]) > 0.7
    assert not masks_of("a.mp4")[:10].any()
    assert not masks_of("b.mp4").any()
    assert "gwm adapt" not in capsys.readouterr().err
    before, (student,) = result(), students()

    frames, truth = footage(30, visit=range(5, 25))
    write_video(Path("videos/0-later.mp4"), frames)
    write_video(Path("videos/other.mp4"), footage(4, seed=1, visit=range(4))[0])
    assert segment() == DONE
    assert "fallback model, which" in capsys.readouterr().err
    ways = json.loads(Path("masks/summary.json").read_text())["ways"]
    assert ways == {"0-later.mp4": "direct", "a.mp4": "direct", "b.mp4": "direct", "other.mp4": "full"}
    assert iou(masks_of("0-later.mp4"), truth) > 0.7
    assert before.items() <= result().items()
    assert not verify("masks")
    for name in ("a", "b", "0-later"):
        assert students() == [student]
        Path(f"videos/{name}.mp4").unlink()
        assert segment("prune=true") == DONE
    assert not students()


@pytest.mark.usefixtures("barely_trained")
def test_an_interruption_and_more_threads_change_no_byte(monkeypatch):
    monkeypatch.setattr("joblib.cpu_count", lambda **_: 1)
    assert segment(output="whole") == DONE
    monkeypatch.setattr("joblib.cpu_count", lambda **_: 2)
    write = Segment.write_record

    def write_one(*arguments, **found):
        write(*arguments, **found)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(Segment, "write_record", write_one)
        assert segment("decode.start_s=0.1") == 130, "nothing of this stays"
        assert segment() == 130
    assert segment() == DONE
    assert result() == result("whole")


@pytest.mark.usefixtures("barely_trained")
def test_the_small_overlay_needs_no_second_decoding_and_grows_on_request(monkeypatch):
    def shown():
        with av.open("masks/a.mp4") as container:
            return [(frame.width, frame.time) for frame in container.decode()]

    monkeypatch.setattr(sizes, "SMALL_SIDE_PX", 48)
    with monkeypatch.context() as patch:
        patch.setattr("gwm.media.frames.FrameList.stream", Mock(side_effect=AssertionError))
        assert segment("chunk_images=16") == DONE
    first, small = result(), shown()
    assert [width for width, _ in small] == [48] * 60
    Path("masks/a.mp4").unlink()
    assert segment() == DONE
    assert result() == first
    assert segment("write_files=true") == DONE
    assert shown() == [(96, time_s) for _, time_s in small]
    assert not [*Path("masks/overlays").iterdir()]


@pytest.mark.usefixtures("barely_trained")
@pytest.mark.parametrize(
    "cause", ["fewer than 100", "no fixed view", "check has failed", "lacked memory", "fast_path=false"]
)
def test_a_clip_without_a_student_needs_the_full_training(cause, monkeypatch, capsys):
    Path("videos/b.mp4").unlink()
    frames = footage(60 if "fewer" in cause else 110)[0]
    write_video(
        Path("videos/a.mp4"), np.stack([np.roll(f, n * ("view" in cause), 1) for n, f in enumerate(frames)])
    )
    monkeypatch.setattr(pseudo_label_training, "MIN_AGREEMENT", 0.9)  # which so few steps do not reach
    if "memory" in cause:
        monkeypatch.setattr(pseudo_label_training, "train_student", Mock(side_effect=torch.OutOfMemoryError))
    assert segment(*[cause] * ("=" in cause)) == 1
    said = capsys.readouterr().err
    assert "By the full method" in said
    assert cause in said or "=" in cause
    assert not students()


@pytest.mark.usefixtures("barely_trained")
def test_a_student_that_runs_out_of_memory_once_is_trained_again(monkeypatch):
    teach, errors = pseudo_label_training.train_student, [torch.OutOfMemoryError("out of memory")]

    def flaky(*arguments):
        if errors:
            raise errors.pop()
        return teach(*arguments)

    monkeypatch.setattr(pseudo_label_training, "train_student", flaky)
    assert segment() == DONE
    assert not errors
    assert json.loads(Path("masks/summary.json").read_text())["ways"] == {
        "a.mp4": "direct",
        "b.mp4": "direct",
    }


@pytest.mark.usefixtures("barely_trained")
@pytest.mark.parametrize(
    "error",
    [
        pytest.param(torch.OutOfMemoryError("out of memory"), marks=pytest.mark.slow),
        torch.AcceleratorError("CUDA error"),
    ],
)
def test_a_rerun_trains_the_student_that_a_failed_device_could_not(error, monkeypatch, capsys):
    with monkeypatch.context() as patch:
        patch.setattr(pseudo_label_training, "train_student", failing := Mock(side_effect=error))
        assert segment() == 1
    assert failing.call_count == 2
    assert ("By the full method" if "memory" in str(error) else "CUDA error") in capsys.readouterr().err
    assert segment() == DONE
    assert len(students()) == 1


@pytest.mark.slow
@pytest.mark.usefixtures("small")
def test_a_still_scene_gets_a_student_that_finds_a_later_object():
    shutil.copy("videos/b.mp4", "videos/a.mp4")
    assert segment() == DONE
    assert not masks_of("a.mp4").any()
    write_video(Path("videos/c.mp4"), footage(60)[0])
    assert segment() == DONE
    assert iou(masks_of("c.mp4"), footage(60)[1]) > 0.7


@pytest.mark.slow
@pytest.mark.usefixtures("barely_trained")
def test_on_a_gpu_frames_pass_the_backbone_in_batches():
    frames, batches = footage(60)[0], []
    pictures = [[encode_image(frames[n]), encode_image(frames[n + 1])] for n in range(0, 60, 2)]
    small = np.stack([thumbnail(frame.transpose(2, 0, 1)) for frame in frames[::2]])
    segmenter = fresh_segmenter(SegmenterConfig()).eval()
    segmenter.backbone.register_forward_pre_hook(lambda _, given: batches.append(len(given[0])))
    with pretended_gpu():
        trained = pseudo_label_training.train_student(
            teacher.Footage(pictures, small, [0] * 30, 120), segmenter.to("cuda")
        )
        assert trained.student.backgrounds.is_cuda
        assert len(fallback_model.stack_examples(trained.examples)["maps"]) == sum(batches) > 2 * len(batches)


@pytest.mark.usefixtures("barely_trained")
def test_the_backbones_features_are_freed_without_a_garbage_collection():
    gc.collect()
    gc.disable()
    try:
        assert segment() == DONE
        assert students()
        assert not sum(type(each) is teacher.PseudoLabeller for each in gc.get_objects())
    finally:
        gc.enable()


@pytest.mark.parametrize("size", [(96, 192), (50, 77), (12, 24)])
def test_enlarging_only_some_columns_gives_the_whole_mask(size):
    random = np.random.default_rng(0)
    for left, right in ((0, 0), (0, 32), (0, 3), (9, 14), (30, 32)):
        levels, watched = np.zeros((32, 16), np.uint8), random.random(size) < 0.9
        levels[left:right] = random.integers(0, 256, (right - left, 16))
        output = levels.T / np.float32(255)
        expected, found = (
            (cv2.resize(levels, size) > 127).T & watched,
            enlarged_mask_columns(output, size, watched),
        )
        assert (found["mask_rle"], found["area_fraction"]) == (encode_mask(expected), expected.mean())


@pytest.mark.slow
@pytest.mark.usefixtures("clips")
def test_kills_at_each_stage_give_the_bytes_of_two_workers_on_ray(ray_local, monkeypatch):
    assert (
        segment(
            "chunk_images=8",
            "placement.segment_images.num_actors=2",
            "placement.segment_images.num_cpus=0",
            "tracking.uri=none",
            output="whole",
        )
        == DONE
    )
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    for _ in range(int(os.environ.get("GWM_TEST_REPEATS", "1"))):  # more, to look for a rare mismatch
        shutil.rmtree("masks", ignore_errors=True)
        kill_within("teaching", "chunk_images=8")
        for sign in ("students/*.json", "model/segmenter.json", "shards/*.parquet", "*.mp4"):
            kill_at(sign, "chunk_images=8")
        subprocess.run([*COMMAND, "chunk_images=8"], check=True)
        assert_same_files(result(), result("whole"), Path.cwd())


@pytest.mark.slow
@pytest.mark.usefixtures("clips", "without_ray")
def test_a_kill_while_distilling_changes_no_byte():
    Path("videos/b.mp4").unlink()
    write_video(Path("videos/a.mp4"), footage(520, visit=range(100, 400))[0])
    kill_within("distillation", "model=builtin")
    assert not students()
    subprocess.run([*COMMAND, "model=builtin"], check=True)
    assert json.loads(Path("masks/summary.json").read_text())["ways"] == {"a.mp4": "distilled"}
    assert segment("model=builtin", output="whole") == DONE
    assert_same_files(result(), result("whole"), Path.cwd())


def kill_within(stage, *options):
    """Runs the command until its progress shows that this stage is under way."""
    with subprocess.Popen([*COMMAND, *options], stderr=subprocess.PIPE, text=True) as process:
        lines = (json.loads(line) for line in process.stderr if line.startswith("{"))
        assert any(each["stage"] == stage and 0 < each["done"] < each["total"] for each in lines)
        process.kill()


def kill_at(sign, *options):
    """Runs the command until such a file is in its output."""
    with psutil.Popen([*COMMAND, *options]) as process:
        while process.poll() is None and not any(Path("masks").glob(sign)):
            time.sleep(0.02)
        with suppress(psutil.NoSuchProcess):
            process.kill()
