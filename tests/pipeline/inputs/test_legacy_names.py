"""Files whose names are not UTF-8, as old zip files leave them, get all that other files get."""

import csv
import shutil
from pathlib import Path

import cv2
import numpy as np
import pytest

from gwm.cli.main import main
from gwm.extras.demo.scenes import render_scene, write_video
from gwm.inputs.legacy_names import escaped, input_url
from gwm.io import storage

pytestmark = pytest.mark.usefixtures("without_ray", "in_own_folder")

GREEN = b"gr\xfcn".decode(errors="surrogateescape")
FRAMES = render_scene(1, num_frames=4, height_px=64, width_px=96).frames


@pytest.fixture
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def write_image(path: str, image: np.ndarray) -> None:
    storage.write_bytes(path, cv2.imencode(Path(path).suffix, image)[1].tobytes())


def count(folder: str, suffix: str) -> int:
    return len([*Path(folder).rglob(f"*{suffix}")])


@pytest.mark.parametrize("name", [GREEN, f"{GREEN}/a", f"{GREEN}\n", f"old\\new\\{GREEN}", r"\udcfc", "grün"])
def test_an_input_is_found_by_the_name_in_its_row(name: str, tmp_path: Path) -> None:
    storage.write_bytes(f"{tmp_path}/{name}", b"")
    in_row = escaped(name).encode().decode()
    assert input_url(str(tmp_path), in_row) == f"{tmp_path}/{name}"


def test_photographs_get_cutouts_exports_and_scores(tiny_model: str) -> None:
    for name, frame in zip(("plain", GREEN), FRAMES, strict=False):
        write_image(f"set/images/{name}.jpg", frame)
        write_image(f"set/masks/{name}.png", np.full(frame.shape[:2], 255, np.uint8))
    segment = ["segment", "set/images", "out", f"model={tiny_model}", "write_objects=true"]
    assert main(segment) == 0
    assert main([*segment, "cutouts=true"]) == 0
    assert count("out/cutouts", ".png") == 2
    for name, suffix in {"yolo": ".jpg", "images": ".jpg", "cutouts": ".png"}.items():
        assert main(["export", "out", name, f"format={name}"]) == 0
        assert count(name, suffix) == 2
    for number, scored in enumerate(("out", tiny_model)):
        assert main(["evaluate", scored, "set", f"output=scores{number}"]) == 0
        assert storage.read_json(f"scores{number}/summary.json")["frames"] == 2


def test_videos_and_their_frames_reach_exports_after_a_move(tiny_model: str) -> None:
    for number, frame in enumerate(FRAMES):
        write_image(f"in/{GREEN}/{GREEN}{number:05d}.jpg", frame)
    write_video(Path("video.mp4"), FRAMES)
    shutil.move("video.mp4", f"in/{GREEN}.mp4")
    assert main(["segment", "in", "out", f"model={tiny_model}", "write_objects=true", "frames=true"]) == 0
    shutil.move("in", "moved")
    assert main(["export", "out", "images", "format=images", "images=moved"]) == 0
    assert count("images", ".jpg") == 2 * len(FRAMES)
    assert main(["export", "out", "counts.csv", "images=moved"]) == 0
    assert len([*csv.DictReader(Path("counts.csv").read_text().splitlines())]) == 2 * len(FRAMES)


def test_a_region_of_interest_finds_its_image(tiny_model: str, capsys: pytest.CaptureFixture[str]) -> None:
    write_image(f"in/{GREEN}.jpg", FRAMES[0])
    write_image(f"regions/{GREEN}.png", np.full(FRAMES[0].shape[:2], 255, np.uint8))
    assert main(["segment", "in", "out", f"model={tiny_model}", "decode.roi=regions"]) == 0
    assert "decode.roi" not in capsys.readouterr().err
