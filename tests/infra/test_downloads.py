"""Small downloads of the paper's data sets, arranged, and read as gwm reads them."""

import importlib.util
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest
from torchvision.transforms.functional import center_crop, to_pil_image

from gwm.common.errors import GwmError
from gwm.extras.evaluate.layouts import SEGTRACK, read_layout
from tests.helpers.paths import PROJECT

MODULE = PROJECT / "infra/benchmarks/paper" / "downloads.py"
SPEC = importlib.util.spec_from_file_location("paper_downloads", MODULE)
downloads: Any = importlib.util.module_from_spec(SPEC)
sys.modules["paper_downloads"] = downloads  # dataclasses look for their module there
SPEC.loader.exec_module(downloads)

Write = Callable[[str, np.ndarray], None]
PICTURE = np.full((6, 8, 3), 90, np.uint8)


@pytest.fixture
def write(tmp_path: Path) -> Write:
    """Writes pixels, grey or BGR, as a file of the download; its name says in which format."""

    def to(name: str, pixels: np.ndarray) -> None:
        path = tmp_path / "raw" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        assert cv2.imwrite(str(path), pixels)

    return to


@pytest.fixture
def arrange(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., bool]:
    """Arranges tmp_path/raw into tmp_path/target, with other numbers expected than the real ones."""

    def run(name: str, *, partly: bool = False, **counts: int) -> bool:
        monkeypatch.setitem(downloads.DOWNLOADS, name, replace(downloads.DOWNLOADS[name], **counts))
        return downloads.arrange(name, str(tmp_path / "raw"), str(tmp_path / "target"), partly=partly)

    return run


def grey(*levels: int) -> np.ndarray:
    """A mask with these levels in its first row, else black."""
    mask = np.zeros((6, 8), np.uint8)
    mask[0, : len(levels)] = levels
    return mask


def first_row(path: Path) -> list[int]:
    """Where the first row of a written mask has an object."""
    mask = cv2.imread(str(path), cv2.IMREAD_UNCHANGED)
    assert set(np.unique(mask)) <= {0, 255}
    return (mask[0] // 255).tolist()


def test_fbms_has_objects_by_grey_level_and_on_white(write, arrange, tmp_path) -> None:
    levels = grey(0, 12, 13, 25, 26, 102, 103, 255)
    above = {
        "cars1": [0, 0, 0, 0, 1, 1, 1, 1],
        "marple7": [0, 0, 1, 1, 1, 1, 1, 1],
        "marple2": [0, 0, 0, 0, 0, 0, 1, 1],
    }
    for name in above:
        for number in (1, 2):
            write(f"Testset/{name}/{name}_0{number}.jpg", PICTURE)
        write(f"Testset/{name}/GroundTruth/{name}_02.pgm", levels)
    painted = np.full((6, 8, 3), 255, np.uint8)
    painted[0, :4] = [(255, 0, 0), (0, 0, 255), (0, 0, 0), (252, 252, 252)]
    write("Trainingset/bear01/bear01_0007.jpg", PICTURE)
    write("Trainingset/bear01/GroundTruth/bear01_0007_gt.ppm", painted)
    write("Trainingset/bear01/GroundTruth/bear01_0007_PROB_gt.ppm", PICTURE)
    write("Trainingset/bear01/GroundTruth/bear01_0007.pgm", levels)
    assert not arrange("fbms59", partly=True)  # 55 sequences are not there
    masks = tmp_path / "target" / "Annotations"
    assert {name: first_row(masks / name / "00002.png") for name in above} == above
    assert first_row(masks / "bear01" / "00007.png") == [1, 1, 0, 1, 0, 0, 0, 0]
    sequences = read_layout("fbms59", str(tmp_path / "target")).sequences
    assert {(sequence.name, sequence.frame_names) for sequence in sequences} == {
        (name, ("00001", "00002")) for name in above
    }
    frame = "cars1/cars1_01.jpg"
    copy = tmp_path / "target" / "JPEGImages" / "cars1" / "00001.jpg"
    assert copy.read_bytes() == (tmp_path / "raw" / "Testset" / frame).read_bytes()


def test_segtrack_has_all_objects_in_one_mask(write, arrange, tmp_path) -> None:
    for name in SEGTRACK.split():
        write(f"JPEGImages/{name}/{name}_05.bmp", PICTURE)
        for one in range(3 if name == "penguin" else 1):
            write(f"GroundTruth/{name}/{one + 1}/{name}_05.png", grey(*[0] * one, 255))
    write("GroundTruth/worm/1/worm_00.png", grey(255))  # it is published without a frame
    assert arrange("segtrackv2", num_images=14)
    assert first_row(tmp_path / "target/Annotations/penguin/00005.png") == [1, 1, 1, 0, 0, 0, 0, 0]
    write("JPEGImages/girl/girl_06.bmp", PICTURE)
    with pytest.raises(
        GwmError, match=r"girl_06.bmp has ground truth of 0 objects, other frames of 1. 1 more"
    ):
        arrange("segtrackv2", num_images=15)


@pytest.mark.parametrize("line", ["dog", "/JPEGImages/480p/dog/00000.jpg /Annotations/480p/dog/00000.png"])
def test_davis_has_the_sequences_that_are_listed(write, arrange, tmp_path, line: str) -> None:
    for name in ("dog", "bear"):
        write(f"JPEGImages/480p/{name}/00000.jpg", PICTURE)
        write(f"Annotations/480p/{name}/00000.png", grey(0, 1, 2, 3))
    with pytest.raises(GwmError, match=r"There is no .*ImageSets/2016 or .*ImageSets/480p: it lists"):
        arrange("davis2016")
    (tmp_path / "raw/ImageSets/480p").mkdir(parents=True)
    (tmp_path / "raw/ImageSets/480p/train.txt").write_text("")
    (tmp_path / "raw/ImageSets/480p/val.txt").write_text(f"{line}\n\n")
    assert arrange("davis2016", num_sequences=1, num_images=1)
    assert first_row(tmp_path / "target/Annotations/480p/dog/00000.png") == [0, 1, 1, 1, 0, 0, 0, 0]
    assert [path.name for path in (tmp_path / "target/JPEGImages/480p").iterdir()] == ["dog"]


def test_cub_has_the_centre_squares_of_its_test_images(write, arrange, tmp_path) -> None:
    random = np.random.default_rng(0)
    for name in ("001.A/A_01", "001.A/A_02"):
        write(f"images/{name}.jpg", random.integers(0, 255, (7, 10, 3), np.uint8))
        write(f"segmentations/{name}.png", random.integers(0, 255, (7, 10), np.uint8))
    (tmp_path / "raw/images.txt").write_text("1 001.A/A_01.jpg\n2 001.A/A_02.jpg\n")
    (tmp_path / "raw/train_val_test_split.txt").write_text("1 2\n2 0\n")
    assert arrange("cub", num_images=1)
    assert [path.name for path in (tmp_path / "target/images").iterdir()] == ["A_01.png"]
    for raw, written in (("images/001.A/A_01.jpg", "images"), ("segmentations/001.A/A_01.png", "masks")):
        whole = cv2.imread(str(tmp_path / "raw" / raw), cv2.IMREAD_UNCHANGED)
        expected = np.asarray(center_crop(to_pil_image(whole), [7]))
        found = cv2.imread(str(tmp_path / f"target/{written}/A_01.png"), cv2.IMREAD_UNCHANGED)
        assert np.array_equal(found, expected if written == "images" else 255 * (expected / 255 > 0.5))


def test_what_is_missing_or_wrong_is_one_sentence_and_a_rerun_goes_on(write, arrange, tmp_path) -> None:
    for name in "abc":
        write(f"images/{name}.jpg", PICTURE)
        write(f"ground_truth_mask/{name}.png", grey(0, 127, 128, 255))
    target, missing = tmp_path / "target", tmp_path / "raw/ground_truth_mask/c.png"
    missing.unlink()
    words = ["ecssd", str(tmp_path / "raw"), str(target)]
    assert downloads.main(words) == 1
    assert not target.exists()
    with pytest.raises(GwmError, match=r"There is no image .*ground_truth_mask/c\. --partial takes what is"):
        arrange("ecssd", num_images=2)
    assert downloads.main([*words, "--partial"]) == 2
    assert first_row(target / "masks/b.png") == [0, 0, 1, 1, 0, 0, 0, 0]
    before = (target / "images/a.jpg").stat().st_mtime_ns
    write("ground_truth_mask/c.png", grey(255)[:, :-1])
    with pytest.raises(GwmError, match=r"images/c.jpg and its ground truth .*c.png differ in size"):
        arrange("ecssd", num_images=3)
    missing.write_bytes(b"no image")
    with pytest.raises(GwmError, match=r"c.png is not an image that can be read\.$"):
        arrange("ecssd", num_images=3)
    write("ground_truth_mask/c.png", grey(255))
    assert arrange("ecssd", num_images=3)
    assert (target / "images/a.jpg").stat().st_mtime_ns == before
    (target / "images/holiday.jpg").write_bytes(b"mine")
    with pytest.raises(GwmError, match=r"images/holiday.jpg does not belong there: choose an empty folder"):
        arrange("ecssd", num_images=3)
