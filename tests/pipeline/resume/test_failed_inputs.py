"""With `max_failed_share`, a few broken inputs are reported and do not fail a job."""

import json
import shlex
import shutil
import tarfile
from pathlib import Path
from typing import Any

import pytest
import yaml
from PIL import Image

from gwm.cli.main import main
from tests.helpers.paths import PROJECT

QUICK = ["refine.method=none", "write_files=false", "report.num_samples=0", "tracking.uri=none"]

pytestmark = pytest.mark.usefixtures("without_ray")


def photos(folder: Path, num_good: int, num_broken: int = 0) -> str:
    folder.mkdir()
    for number in range(num_good):
        Image.new("RGB", (16 + number, 16)).save(folder / f"{folder.name}{number}x.jpg")
    for number in range(num_broken):
        (folder / f"broken{number}x.jpg").write_bytes(b"no image")
    return str(folder)


def test_the_manifests_job_and_its_rerun_succeed_and_name_a_broken_image(
    tmp_path: Path, tiny_model: str, capsys: Any
) -> None:
    entrypoint = yaml.safe_load((PROJECT / "infra/kuberay/job-segment.yaml").read_text())["spec"][
        "entrypoint"
    ]
    words = [word for word in shlex.split(entrypoint)[1:] if not word.startswith("placement.")]
    words = [word.replace("s3://gwm", str(tmp_path)) for word in words]
    photos(tmp_path / "photos", 99, 1)
    shutil.copytree(tiny_model, tmp_path / "model")
    for _ in range(2):
        assert main([*words, *QUICK]) == 0
        printed = capsys.readouterr()
        assert "1 of 100 inputs failed, which max_failed_share allows: broken0x.jpg." in printed.err
        assert json.loads(printed.out)["errors"] == 1
    assert main([*words, *QUICK, "max_failed_share=0.009"]) == 2
    assert main([*words, *QUICK, "max_failed_share=0"]) == 2


def test_the_inputs_of_another_job_do_not_dilute_the_failures(tmp_path: Path, tiny_model: str) -> None:
    words = [str(tmp_path / "masks"), f"model={tiny_model}", "max_failed_share=0.3", *QUICK]
    assert main(["segment", photos(tmp_path / "a", 8), *words]) == 0
    assert main(["segment", photos(tmp_path / "b", 1, 1), *words]) == 2


def test_a_broken_archive_counts_for_as_many_inputs_as_the_others_have(
    tmp_path: Path, tiny_model: str, capsys: Any
) -> None:
    (tmp_path / "tars").mkdir()
    with tarfile.open(tmp_path / "tars/a.tar", "w") as archive:
        archive.add(photos(tmp_path / "photos", 5), "photos")
    (tmp_path / "tars/b.tar").write_bytes(b"no archive" * 100)
    words = [str(tmp_path / "tars"), str(tmp_path / "masks"), f"model={tiny_model}", "max_failed_share=0.3"]
    assert main(["segment", *words, *QUICK]) == 2
    found = json.loads(capsys.readouterr().out)["failed_inputs"]
    assert found == {"failed": 5, "in_all": 10, "examples": ["b.tar"], "is_tolerated": False}


def test_a_video_counts_once_however_many_clips_it_has(make_video: Any, tmp_path: Path, capsys: Any) -> None:
    videos = make_video(num_frames=24).parent
    (videos / "broken.mp4").write_bytes(b"no video")
    options = [
        "estimate_flow.estimator=dis",
        "decode.clip_frames=8",
        "decode.short_side_px=48",
        "tracking.uri=none",
    ]
    words = ["prepare", str(videos), str(tmp_path / "flow"), *options]
    assert main([*words, "max_failed_share=0.5"]) == 0
    assert "1 of 2 inputs failed, which max_failed_share allows: broken.mp4." in capsys.readouterr().err
    assert main([*words, "max_failed_share=0.4"]) == 2
