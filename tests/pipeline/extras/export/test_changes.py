"""When inputs change after their masks or flow were made, no export or evaluation takes old results for current."""

import json
import shutil
import tarfile
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest

from gwm.commands.export import FLOW_FORMATS, MASK_FORMATS, WITH_IMAGES
from gwm.commands.segment import segment
from gwm.common.console import say_once
from gwm.common.errors import GwmError
from gwm.config import DecodeLimits, EvaluateConfig, ReportConfig
from gwm.extras.demo.scenes import write_video
from gwm.extras.evaluate.evaluate import evaluate
from gwm.extras.recordings.export.times import TABLES
from gwm.formats.dataset import Dataset
from gwm.inputs import checksums
from gwm.resume.input_changes import find_changes
from gwm.resume.verify import verify
from tests.helpers.exports import exported
from tests.helpers.stages import moving_texture

pytestmark = pytest.mark.usefixtures("without_ray")

TRACK_FORMATS = {*TABLES, "mot", "cvat_mot"}
VIDEO_FORMATS = TRACK_FORMATS | {"davis", "youtube_vos", "youtube_vis"}
SUFFIXES = {"image": ".bmp", "tar": ".tar", "frames": "", "video": ".mp4"}


@dataclass
class TwoInputs:
    """The two inputs `cat` and `dog` of one kind, named by their folder or by a list."""

    folder: Path
    kind: str
    is_listed: bool

    def __post_init__(self) -> None:
        (self.folder / "sorted").mkdir(parents=True)
        self.put("cat", 0)
        self.put("dog", 1)

    @property
    def spec(self) -> str:
        """Returns the folder, or writes a list of the inputs that exist now and returns its path."""
        if not self.is_listed:
            return str(self.folder)
        paths = (path for name in ("cat", "dog", "elk") for path in self.folder.rglob(self.path(name).name))
        (self.folder / "list.txt").write_text("".join(f"{path.relative_to(self.folder)}\n" for path in paths))
        return str(self.folder / "list.txt")

    @property
    def num_images(self) -> int:
        """Returns the number of images or frames in one input."""
        return 3 if self.kind in ("frames", "video") else 1

    def path(self, name: str) -> Path:
        return self.folder / f"{name}{SUFFIXES[self.kind]}"

    def put(self, name: str, seed: int) -> None:
        """Writes an input. Except for a video, every seed gives a file of the same size."""
        path, frames = self.path(name), moving_texture(3, 48, 64, seed)
        if self.kind == "video":
            write_video(path, frames)
        elif self.kind == "frames":
            path.mkdir(exist_ok=True)
            for number, pixels in enumerate(frames):
                cv2.imwrite(str(path / f"{number}.bmp"), pixels)
        else:
            cv2.imwrite(str(image := path.with_suffix(".bmp")), frames[0])
        if self.kind == "tar":
            with tarfile.open(path, "w") as archive:
                archive.add(image, image.name)
            image.unlink()

    def change(self, change: str) -> None:
        dog = self.path("dog")
        match change:
            case "touched":
                shutil.copytree(self.folder, copy := self.folder.with_name("copy"))
                shutil.rmtree(self.folder)
                copy.rename(self.folder)
            case "added":
                self.put("elk", 2)
            case "replaced":
                self.put("dog", 2)
            case "deleted":
                dog.rename(self.folder.with_name("trash"))
            case "moved" | "moved and rerun":
                dog.rename(self.folder / "sorted" / dog.name)
        assert self.spec


@pytest.mark.parametrize("change", ["touched", "added", "replaced", "deleted", "moved", "moved and rerun"])
@pytest.mark.parametrize(
    ("kind", "is_listed"),
    [
        pytest.param(kind, is_listed, marks=[pytest.mark.slow] * (kind != "image" or is_listed))
        for kind in SUFFIXES
        for is_listed in (False, True)
    ],
)
def test_an_export_leaves_out_or_reports_outdated_results(
    kind: str,
    is_listed: bool,
    change: str,
    stages: Any,
    segment_stages: Any,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    inputs = TwoInputs(tmp_path / "inputs", kind, is_listed)
    formats = [*MASK_FORMATS, *FLOW_FORMATS]
    unfit = {"label_studio"} if kind in ("tar", "video") else set()
    unfit |= set() if inputs.num_images > 1 else {*VIDEO_FORMATS, *FLOW_FORMATS}
    for step in (change, None) if change == "moved and rerun" else (change,):
        segment_stages.run(segment_stages.config(images=inputs.spec, write_objects=inputs.num_images > 1))
        if inputs.num_images > 1:
            stages.run(stages.config(videos=inputs.spec))
        if step:
            inputs.change(step)

    for name in (each for each in formats if each not in unfit):
        source = "flow" if name in FLOW_FORMATS else "masks"
        capsys.readouterr()
        summary = exported(name, tmp_path / f"as-{name}", **{source: str(tmp_path / source)})
        said = [line for line in capsys.readouterr().err.splitlines() if "rerun" in line or "elk" in line]
        is_left_out = name not in TRACK_FORMATS if change == "replaced" else name in WITH_IMAGES
        is_left_out &= change in ("replaced", "deleted", "moved")
        found = summary["videos"] * 3 if name in TRACK_FORMATS else summary.get("images") or summary["frames"]
        assert found == (2 - is_left_out) * inputs.num_images, name
        assert summary.get("errors", 0) == is_left_out * inputs.num_images, name
        if change == "touched":
            assert not said
        elif change != "moved and rerun":
            assert [line for line in said if ("elk" if change == "added" else "dog") in line], name


def test_if_all_inputs_were_moved_an_export_is_refused_and_the_advice_helps(
    segment_stages: Any, tmp_path: Path
) -> None:
    inputs = TwoInputs(tmp_path / "inputs", "image", is_listed=False)
    segment_stages.run(config := segment_stages.config(images=inputs.spec))
    for name in ("cat", "dog"):
        inputs.path(name).rename(inputs.folder / "sorted" / f"{name}.bmp")
    with pytest.raises(GwmError, match=r"2 inputs .* deleted or moved .* prune=true\. .* images="):
        exported("yolo", tmp_path / "yolo", masks=config.output)
    assert not (tmp_path / "yolo").exists()
    moved = str(inputs.folder / "sorted")
    assert exported("yolo", tmp_path / "yolo", masks=config.output, images=moved)["images"] == 2


def test_inputs_of_another_run_into_the_output_are_not_taken_for_deleted(
    segment_stages: Any, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    inputs = TwoInputs(tmp_path / "inputs", "image", is_listed=False)
    for name in ("cat", "dog"):
        segment_stages.run(config := segment_stages.config(images=str(inputs.folder / f"{name[0]}*.bmp")))
    assert exported("yolo", tmp_path / "yolo", masks=config.output)["images"] == 2
    assert "rerun" not in capsys.readouterr().err
    inputs.put("dog", 2)
    assert exported("yolo", tmp_path / "yolo", masks=config.output)["outdated"] == 1


@pytest.mark.parametrize(
    ("rows", "cause", "count"),
    [("cat.bmp,1\n", "taken off the list", 1), ("cat.bmp,1\ndog.bmp,3\n", "given another key", 2)],
)
def test_an_edited_list_is_reported_and_the_advice_helps(
    rows: str, cause: str, count: int, segment_stages: Any, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    listed = TwoInputs(tmp_path / "inputs", "image", is_listed=False).folder / "list.csv"
    listed.write_text("path,key\ncat.bmp,1\ndog.bmp,2\n")
    segment(config := segment_stages.config(images=str(listed)))
    listed.write_text(f"path,key\n{rows}")
    exported("webdataset", tmp_path / "tars", masks=config.output)
    said = capsys.readouterr().err
    assert f"dog.bmp, was {cause} since" in said
    segment(replace(config, prune="prune=true" in said))
    capsys.readouterr()
    assert exported("webdataset", tmp_path / "tars", masks=config.output)["images"] == count
    assert "rerun" not in capsys.readouterr().err


@pytest.mark.parametrize(
    "truth",
    [
        "masks",
        "boxes",
        *(pytest.param(each, marks=pytest.mark.slow) for each in ("frames", "stored frames", "tracks")),
    ],
)
def test_evaluate_refuses_the_masks_of_replaced_inputs_and_counts_moved_ones_once(
    truth: str, stages: Any, segment_stages: Any, tmp_path: Path
) -> None:
    inputs = TwoInputs(
        tmp_path / "inputs", "image" if truth in ("masks", "boxes") else "frames", is_listed=False
    )
    data, mask = tmp_path / "truth", np.full((48, 64), 255, np.uint8)
    for name in ("cat", "dog"):
        pictures = {
            "masks": [f"images/{name}.png", f"masks/{name}.png"],
            "boxes": [f"images/{name}.png"],
            "tracks": [],
        }.get(
            truth, [f"{top}/480p/{name}/{n}.png" for top in ("JPEGImages", "Annotations") for n in range(3)]
        )
        texts = {"boxes": {f"labels/{name}.txt": "0 0.5 0.5 1 1"}, "tracks": {f"{name}.txt": "1,1,1,1,9,9,1"}}
        files = dict.fromkeys(pictures, cv2.imencode(".png", mask)[1].tobytes())
        for path, content in (
            files | {key: text.encode() for key, text in texts.get(truth, {}).items()}
        ).items():
            (data / path).parent.mkdir(parents=True, exist_ok=True)
            (data / path).write_bytes(content)

    def rerun() -> dict[str, str]:
        if truth == "stored frames":
            stages.run(stages.config(videos=inputs.spec))
            return {"flow": str(tmp_path / "flow"), "model": segment_stages.model}
        segment_stages.run(segment_stages.config(images=inputs.spec, write_objects=truth == "tracks"))
        return {"masks": str(tmp_path / "masks")}

    def scores() -> bytes:
        evaluate(config)
        return (tmp_path / "scores/scores.parquet").read_bytes()

    report = ReportConfig(num_samples=0)
    config = EvaluateConfig(data=str(data), output=str(tmp_path / "scores"), report=report, **rerun())
    inputs.change("replaced")
    with pytest.raises(GwmError, match=r"such as dog.* was changed since, .* out of date: rerun its gwm"):
        scores()
    rerun()
    before = scores()
    inputs.change("moved")
    rerun()
    evaluate(replace(config, report=ReportConfig(num_samples=1)))
    assert (tmp_path / "scores/report.html").exists() == (truth != "tracks")  # tracks have only a table
    assert scores() == before
    assert not (tmp_path / "scores/report.html").exists()


@pytest.mark.parametrize("corrected", ["truth/masks", "predictions"])
def test_corrected_masks_are_scored_again(corrected: str, tmp_path: Path) -> None:
    mask = np.tri(8, dtype=np.uint8) * 255
    for folder in ("truth/images", "truth/masks", "predictions"):
        (tmp_path / folder).mkdir(parents=True)
        cv2.imwrite(str(tmp_path / folder / "a.png"), mask)
    places = {"masks": "predictions", "data": "truth", "output": "scores"}
    config = EvaluateConfig(**{key: str(tmp_path / name) for key, name in places.items()})
    assert evaluate(config)["j_mean"] == 1
    cv2.imwrite(str(tmp_path / corrected / "a.png"), mask.T)
    assert evaluate(config)["j_mean"] == 8 / 64
    assert ">12.5<" in (tmp_path / "scores/report.html").read_text()


def test_an_output_that_names_no_inputs_is_not_compared_with_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    cv2.imwrite("unrelated.jpg", moving_texture(1, 48, 64, 0)[0])
    output = Dataset.open(str(tmp_path / "masks"), kind="masks", values={})
    changes = find_changes(output, None, DecodeLimits())
    assert (changes.is_listed, changes.num_new) == (False, 0)


def names_in_coco(masks: str, **values: Any) -> list[str]:
    exported("coco", output := Path(masks).with_name("coco.json"), masks=masks, **values)
    return sorted(image["file_name"] for image in json.loads(output.read_text())["images"])


@pytest.mark.parametrize(
    "folder", ["cat", *(pytest.param(each, marks=pytest.mark.slow) for each in ("", "cat/*.bmp"))]
)
def test_a_folder_that_is_read_as_frames_and_then_as_stills_has_each_image_once(
    folder: str, segment_stages: Any, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    spec, count = (
        str(TwoInputs(tmp_path / "inputs", "frames", is_listed=False).folder / folder),
        3 if folder else 6,
    )
    for frames in (True, False, True):
        segment(config := segment_stages.config(images=spec, frames=frames, write_files=True))
        assert [frame is not None for _, frame in segment_stages.masks(config)] == [frames] * count
        assert not [*Path(config.output).rglob("*.png" if frames else "*.mp4")]
        assert len(names_in_coco(config.output)) == count
    assert "prune" not in capsys.readouterr().err
    assert verify(config.output) == []


@pytest.mark.parametrize("order", [1, -1])
def test_a_frame_that_is_also_a_still_image_is_exported_once(
    order: int, segment_stages: Any, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A run that names only some frames must not remove the video's masks."""
    inputs = TwoInputs(tmp_path / "inputs", "frames", is_listed=False)
    for pattern, frames in [("", None), ("*/1.bmp", False)][::order]:
        segment(config := segment_stages.config(images=str(inputs.folder / pattern), frames=frames))
    assert names_in_coco(config.output) == [f"{name}/{n}.bmp" for name in ("cat", "dog") for n in range(3)]
    assert "taken off" not in capsys.readouterr().err


@pytest.mark.parametrize("is_listed", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize("kind", ["image", "tar", "frames"])
def test_an_edit_between_the_samples_of_a_checksum_is_processed_again(
    kind: str,
    is_listed: bool,
    segment_stages: Any,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def warnings(command: Any, given: Any) -> list[str]:
        say_once.cache_clear()
        command(given)
        return [line for line in capsys.readouterr().err.splitlines() if "may have changed" in line]

    limits = (
        {"MAX_FRAMES": 3} if kind == "frames" else {"SMALL_BYTES": 999, "NUM_SAMPLES": 2, "SAMPLE_BYTES": 9}
    )
    for name, value in limits.items():
        monkeypatch.setattr(checksums, name, value)
    inputs = TwoInputs(tmp_path / "inputs", kind, is_listed)
    config, dog = segment_stages.config(images=inputs.spec), inputs.path("dog")
    assert not warnings(segment, config) + warnings(names_in_coco, config.output)
    with (dog / "1.bmp" if kind == "frames" else dog).open("r+b") as file:
        file.seek(5000)
        file.write(bytes(500))
    (line,) = warnings(names_in_coco, config.output)
    assert f"touched: {dog.name}. " in line
    assert [segment(config)["images"] for _ in range(2)] == [inputs.num_images, 0]
    assert not warnings(names_in_coco, config.output)


@pytest.mark.parametrize(
    ("kind", "is_listed", "line", "expected"),
    [
        ("image", False, "dog.bmp", ["dog.bmp"]),
        ("image", False, "../inputs/dog.bmp", ["dog.bmp"]),
        ("image", True, "dog.bmp", ["dog.bmp"]),
        ("tar", False, "dog.tar/dog.bmp", ["dog.tar/dog.bmp"]),
        ("frames", False, "{}/inputs/dog/1.bmp", ["dog/1.bmp"]),
        ("video", False, "dog.mp4/00002.jpg", ["dog.mp4/00002.jpg"]),
        ("video", False, "dog.mp4", [f"dog.mp4/0000{n}.jpg" for n in range(3)]),
    ],
)
def test_a_list_chooses_what_is_exported(
    kind: str,
    is_listed: bool,
    line: str,
    expected: list[str],
    segment_stages: Any,
    tmp_path: Path,
    capsys: Any,
) -> None:
    inputs = TwoInputs(tmp_path / "inputs", kind, is_listed)
    segment_stages.run(config := segment_stages.config(images=inputs.spec))
    inputs.put("cat", 3)
    (few := tmp_path / "masks/few.txt").write_text(f"{line.format(tmp_path)}\nelk.jpg\n")
    assert names_in_coco(config.output, images=str(few)) == expected
    summary = exported("yolo", tmp_path / "yolo", masks=config.output, images=str(few))
    assert len([*tmp_path.glob("yolo/images/*.jpg")]) == summary["images"] == len(expected)
    assert "errors" not in summary
    if kind == "video":
        assert exported("videos", tmp_path / "v.csv", masks=config.output, images=str(few))["videos"] == 1
    said = capsys.readouterr().err
    assert "such as elk.jpg" in said
    assert "rerun" not in said
    few.write_text("elk.jpg\n")
    with pytest.raises(GwmError, match="has no result for 1 line"):
        names_in_coco(config.output, images=str(few))


def test_yolo_has_one_folder_without_clashes_unless_it_lies_beside_the_images(
    segment_stages: Any, tmp_path: Path
) -> None:
    names = ["a__b", "a/b", "a/b/c", "a__b/c", "a/b__c", "a_/d", "a/_d", f"{'ü' * 99}/{'x' * 99}"]
    for name in names:
        (path := tmp_path / f"set/images/{name}.jpg").parent.mkdir(parents=True, exist_ok=True)
        cv2.imwrite(str(path), moving_texture(1, 48, 64)[0])
    segment_stages.run(config := segment_stages.config(images=str(tmp_path / "set/images")))
    for output in ("yolo", "set"):
        exported("yolo_boxes", tmp_path / output, masks=config.output)
    flat = {path.stem for path in tmp_path.glob("yolo/images/*.jpg")}
    assert len(flat) == len([*tmp_path.glob("set/**/*.jpg")]) == len(names)
    assert flat > {"a__b", "a__b__c"}
    assert all((tmp_path / f"set/labels/{name}.txt").exists() for name in names)
