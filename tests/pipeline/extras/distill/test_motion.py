"""Without examples, `gwm distill` learns from what moves, also where its teacher is blind or has yet to be trained."""

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest

import gwm
from gwm.common.fingerprint import result_values
from gwm.config import TrainConfig
from gwm.extras.demo.scenes import write_video
from gwm.extras.distill import motion
from gwm.extras.distill.motion_check import MotionCheck, motion_warning
from gwm.extras.distill.sample import Draw, with_references
from gwm.extras.distill.separation_check import SeparationCheck, separation_warning
from gwm.formats.checkpoints import CHECKPOINTS
from gwm.formats.dataset import Dataset
from gwm.formats.instance_record import InstanceRecord
from gwm.inputs.kinds import Source
from gwm.io import storage
from gwm_model import save_segmenter
from gwm_model.detector.training import new_head
from gwm_model.networks.segmenter import general_segmenter
from gwm_model.postprocessing.boxes import ious
from tests.helpers.distillation import run, summary_of
from tests.helpers.paths import TESTS
from tests.helpers.street import street, walkers

pytestmark = pytest.mark.usefixtures("without_ray")

BRIEFLY = ("max_frames=8", "num_steps=2", "batch_size=2", "tracking.uri=none")
RAFT = "weights/raft-small.pth"
MODEL_FILES = ("segmenter.safetensors", "segmenter.json")


def write_street(path: Path, seed: int = 0) -> Path:
    path.parent.mkdir(exist_ok=True)
    write_video(path, np.stack([street(time, seed) for time in range(60)]))
    return path


@pytest.fixture(scope="module")
def blind_teacher(dinov2_weights: str, tmp_path_factory: pytest.TempPathFactory) -> str:
    """The option that names a teacher whose instance head finds nothing."""
    teacher = general_segmenter()
    teacher.config = replace(teacher.config, height_px=56, width_px=56)
    teacher.instance_head = head = new_head(teacher.backbone.channels, seed=0)
    head.add_prototypes(teacher.backbone.channels[-1])
    head.settings = head.settings.calibrated(threshold=0.999)
    folder = tmp_path_factory.mktemp("teacher")
    save_segmenter(teacher, folder)
    return f"model={folder}"


def test_motion_teaches_what_the_teacher_misses_and_only_stills_of_its_scene_are_relabelled(
    blind_teacher: str, tmp_path: Path
) -> None:
    write_street(tmp_path / "inputs/street.mp4")
    for name, time_of_still in (("early", 70), ("late", 75)):
        cv2.imwrite(str(tmp_path / f"inputs/{name}.png"), street(time_of_still)[..., ::-1])
    shutil.copy(TESTS / "released/fb2ae98/photos/duck.jpg", tmp_path / "inputs")
    options = "max_frames=12", "num_steps=120", "batch_size=4", "tracking.uri=none"
    assert run("distill", tmp_path / "inputs", tmp_path / "detector", blind_teacher, *options) == 0

    find = gwm.load(tmp_path / "detector")
    for new_time in (81, 88, 95):
        overlaps = ious(find(street(new_time)).boxes.astype(float), np.array(walkers(new_time), float))
        assert (overlaps > 0.5).sum(0).tolist() == [1, 1]
        assert len(overlaps) == 2
    summary = summary_of(tmp_path / "detector")
    assert (summary["motion"]["added_objects"], summary["motion"]["relabelled_stills"]) == (2 * 9, 2)
    assert summary["motion_check"]["found_share"] > 0.9
    assert summary["motion_check"]["still_share"] < 0.1
    assert summary["agreement"]["teacher"]["ap50"] == 0
    assert "warning" not in summary
    report = (tmp_path / "detector/report.html").read_text()
    assert "motion has added 18 objects" in report
    assert len([*tmp_path.glob("detector/pictures/*-motion.jpg")]) == 6
    assert not (tmp_path / "detector/work").exists()


def test_a_rerun_watches_only_the_videos_that_are_left_and_a_failed_detector_is_warned_of(
    blind_teacher: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for seed in range(2):
        write_street(tmp_path / f"inputs/{seed}.mp4", seed)
    assert run("distill", tmp_path / "inputs", tmp_path / "whole", blind_teacher, *BRIEFLY) == 0
    assert "of the things that move" in summary_of(tmp_path / "whole")["warning"]
    assert not summary_of(tmp_path / "whole")["keep_teacher"]

    write = motion.write_corrections
    written = []

    def dying_at_the_second(url: str, *content: Any) -> None:
        written.append(Path(url).stem[-1])
        if len(written) == 2:
            sys.exit()
        write(url, *content)

    monkeypatch.setattr(motion, "write_corrections", dying_at_the_second)
    words = "distill", tmp_path / "inputs", tmp_path / "resumed", blind_teacher, *BRIEFLY
    with pytest.raises(SystemExit):
        run(*words)
    assert run(*words) == 0
    assert written == ["0", "1", "1"]
    for name in MODEL_FILES:
        assert (tmp_path / "resumed" / name).read_bytes() == (tmp_path / "whole" / name).read_bytes()


def test_the_sample_finds_a_rare_visitor_by_the_teachers_flow(blind_teacher: str, tmp_path: Path) -> None:
    empty = np.median([street(time) for time in range(9)], 0).astype(np.uint8)
    visit = range(200, 212)
    (tmp_path / "inputs").mkdir()
    write_video(
        tmp_path / "inputs/a.mp4", np.stack([street(time) if time in visit else empty for time in range(400)])
    )
    flow = "estimate_flow.estimator=dis", "max_frames=64", "tracking.uri=none"
    assert run("prepare", tmp_path / "inputs", tmp_path / "flow", *flow) == 0
    teacher = shutil.copytree(blind_teacher.removeprefix("model="), tmp_path / "teacher")
    values = result_values(TrainConfig(flow=str(tmp_path / "flow"), output=str(teacher)))
    Dataset.open(str(tmp_path / "training"), kind="model", values=values)
    shutil.copy(tmp_path / "training/dataset.json", teacher)
    assert run("distill", tmp_path / "inputs", tmp_path / "detector", f"model={teacher}", *BRIEFLY) == 0
    assert summary_of(tmp_path / "detector")["motion"]["added_objects"] >= 4


@pytest.mark.parametrize(("num_videos", "wanted"), [(3, [24] * 3), (12, [16] * 12), (64, [12] * 16)])
def test_the_reference_frames_are_bounded(num_videos: int, wanted: list[int]) -> None:
    draws = [Draw(number, Source(url="", name="", kind="video"), 1) for number in range(num_videos)]
    draws.append(Draw(num_videos, Source(url="", name="", kind="image"), 1))
    assert [draw.num_references for draw in with_references(draws, 64) if draw.num_references] == wanted


@pytest.mark.parametrize(
    ("movers", "found_share", "objects", "still_share", "words"),
    [
        (40, 0.9, 50, 0.2, ""),
        (40, 0.1, 0, None, "finds only 10 % of the things that move."),
        (0, None, 50, 0.7, "70 % of the detector's objects do not move."),
        (3, 0.0, 3, 1.0, ""),
    ],
)
def test_the_warning_names_what_fails_if_there_is_evidence(
    movers: int, found_share: float | None, objects: int, still_share: float | None, words: str
) -> None:
    warning = motion_warning(MotionCheck(24, movers, found_share, objects, still_share))
    assert words in warning
    assert ("examples=" in warning) == bool(words)


@pytest.mark.parametrize(
    ("objects", "merged_share", "labels", "advice"),
    [
        (50, 0.5, "components", "gwm train with instance_labels=sam2"),
        (50, 0.5, "sam2", "confirms that, draw boxes"),
        (50, 0.1, "components", None),
        (4, 0.5, "components", None),
    ],
)
def test_merged_objects_are_warned_of_with_advice_that_suits_the_teacher(
    objects: int, merged_share: float, labels: Any, advice: str | None, tmp_path: Path
) -> None:
    InstanceRecord(labels=labels).write(str(tmp_path))
    warning = separation_warning(SeparationCheck(objects, merged_share), str(tmp_path))
    assert advice in warning if advice else not warning


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_videos_alone_are_enough_and_a_kill_in_each_step_changes_no_weight(
    dinov2_weights: str, test_data: Path, tmp_path: Path
) -> None:
    script = """
import sys
sys.modules["ray"] = None
from gwm.cli.main import main
from gwm.extras.distill import teacher, training
teacher.CHUNK_IMAGES_ON_CPU = 2
training.CHECKPOINT_EVERY_STEPS = 3
sys.exit(main(sys.argv[1:]))
"""
    for seed in range(2):
        write_street(tmp_path / f"videos/{seed}.mp4", seed)
    options = "max_frames=8", "num_steps=12", "batch_size=2", "tracking.uri=none"

    def start(output: Path) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-c", script, "distill", tmp_path / "videos", output, *options]
        return subprocess.Popen(command, env={**os.environ, "GWM_RAFT_WEIGHTS": str(test_data / RAFT)})

    whole, killed = tmp_path / "whole", tmp_path / "killed"
    assert start(whole).wait() == 0
    in_work = ("labels/shards/*", "corrections/*", f"{CHECKPOINTS}/*")
    for sign in ("work/flow/shards/*", f"teacher/{CHECKPOINTS}/step*", *(f"work/{each}" for each in in_work)):
        process = start(killed)
        while process.poll() is None and not [*killed.glob(sign)]:
            time.sleep(0.01)
        process.kill()
        assert process.wait() == -signal.SIGKILL
    assert start(killed).wait() == 0
    for name in (*MODEL_FILES, "teacher/segmenter.safetensors"):
        assert (killed / name).read_bytes() == (whole / name).read_bytes()
    assert summary_of(killed)["teacher"] == str(killed / "teacher")
    assert not (killed / "work").exists()


@pytest.fixture(scope="module")
def raft_on_cluster(test_data: Path) -> Iterator[None]:
    """Names RAFT's weights in the environment that a cluster's nodes inherit."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GWM_RAFT_WEIGHTS", str(test_data / RAFT))
        yield


@pytest.mark.timeout(1500)
def test_submitted_videos_in_a_bucket_become_a_detector(
    dinov2_weights: str, raft_on_cluster: None, ray_cluster: Any, s3: Any, tmp_path: Path
) -> None:
    storage.write_bytes(f"{s3.url}/videos/street.mp4", write_street(tmp_path / "street.mp4").read_bytes())
    places = f"{s3.url}/videos", f"{s3.url}/detector"
    options = *BRIEFLY, "placement.segment_images.num_actors=1", "--address", ray_cluster.address, "--follow"
    ended = subprocess.run(
        [sys.executable, "-m", "gwm", "submit", "distill", *places, *options],
        capture_output=True,
        text=True,
        env=ray_cluster.environment,
        check=False,
    )
    assert ended.returncode == 0, ended.stdout[-4000:] + ended.stderr
    assert summary_of(f"{s3.url}/detector")["motion"]["corrected_frames"] == 8
    assert storage.exists(f"{s3.url}/detector/teacher/segmenter.json")
