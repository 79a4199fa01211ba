"""A rerun keeps an output true when inputs were renamed, may have changed, or were away for a moment."""

import os
import shutil
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import cv2
import pytest

from gwm.cli.dry_run import describe
from gwm.commands.prepare import prepare
from gwm.commands.segment import segment
from gwm.flow.decode_clip import DecodeClip
from gwm.flow.plan_clips import PlanClips
from gwm.formats.manifest import name_hash
from gwm.io import storage
from gwm.masks.load_chunk import LoadChunk
from gwm.masks.plan_chunks import PlanChunks
from gwm.resume.verify import verify
from tests.helpers.input_files import pack, put, rows
from tests.helpers.stages import StagesOfPrepare, StagesOfSegment, moving_texture

pytestmark = pytest.mark.usefixtures("without_ray")

Run = Callable[..., dict[str, Any]]


def picture(seed: int) -> bytes:
    """All have the same number of bytes."""
    return cv2.imencode(".bmp", moving_texture(1, 16, 24, seed)[0])[1].tobytes()


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return tmp_path / "videos"


@pytest.fixture
def run(stages: StagesOfPrepare, segment_stages: StagesOfSegment, folder: Path, tmp_path: Path) -> Run:
    """Runs a command from `folder` into `output`."""

    def run(command: str, inputs: Path = folder, **options: Any) -> dict[str, Any]:
        options = {"output": str(tmp_path / "output"), **options}
        if command == "prepare":
            return prepare(replace(stages.config(videos=str(inputs)), **options))
        return segment(replace(segment_stages.config(images=str(inputs), fast_path=False), **options))

    return run


@pytest.fixture
def make(make_video: Any, make_frame_folder: Any, folder: Path) -> Callable[[str], Path]:
    """Puts one input of the kind that its name says into `folder`."""

    def make(name: str) -> Path:
        if name.endswith(".mp4"):
            make_video(name, num_frames=6)
        elif name.endswith(".tar"):
            pack(folder / name, {"x.bmp": picture(0), "y.bmp": picture(1)})
        elif name.endswith(".bmp"):
            put(folder, {name: picture(0)})
        else:
            make_frame_folder(name, num_frames=6)
        return folder / name

    return make


def rows_by_input(output: Path | str) -> Counter[str]:
    """The number of rows without an error that each input has."""
    return Counter(row.get("source") or row["video"] for row in rows(str(output)) if not row.get("error"))


KINDS = [
    ("segment", "a.bmp"),
    ("prepare", "a.mp4"),
    *(
        pytest.param(*case, marks=pytest.mark.variant)
        for case in (("segment", "a.mp4"), ("segment", "a.tar"), ("segment", "a"), ("prepare", "a"))
    ),
]


@pytest.mark.parametrize(("command", "name"), KINDS)
def test_a_renamed_input_has_its_rows_once(
    command: str, name: str, run: Run, make: Any, tmp_path: Path
) -> None:
    file, output = make(name), tmp_path / "output"
    run(command)
    before = rows_by_input(output)
    os.renames(file, file.with_name("sorted") / f"new-{name}")
    assert "gone" not in run(command)
    assert rows_by_input(output) == {f"sorted/new-{source}": count for source, count in before.items()}
    assert not [*output.glob("a.*/*.png"), *output.glob("a.*.png"), *output.glob("a.mp4")]
    assert verify(str(output)) == []


@pytest.mark.parametrize("order", ["12", "21"])
def test_an_input_that_is_renamed_into_another_part_has_one_row(order: str, run: Run, folder: Path) -> None:
    old, new = (
        next(name for name in map("{}x.bmp".format, "abcdefgh") if name_hash(name) % 2 == n) for n in (0, 1)
    )
    put(folder, {old: picture(0), "other.bmp": picture(1)})
    run("segment")
    (folder / old).rename(folder / new)
    for part in order:
        output = run("segment", part=f"{part}/2")["output"]
    assert rows_by_input(output) == {new: 1, "other.bmp": 1}


def test_a_deleted_input_stays_beside_a_new_one_of_its_size(run: Run, folder: Path) -> None:
    put(folder, {"a.bmp": picture(0)})
    run("segment")
    put(folder, {"b.bmp": picture(1)})
    (folder / "a.bmp").unlink()
    summary = run("segment")
    assert (summary["gone"], rows_by_input(summary["output"])) == (1, {"a.bmp": 1, "b.bmp": 1})


@pytest.fixture
def all_are_large(monkeypatch: pytest.MonkeyPatch) -> None:
    """Checksums cover only the first and the last byte of a file, and the first frame of a folder."""
    for name, value in {"SMALL_BYTES": 4, "NUM_SAMPLES": 2, "SAMPLE_BYTES": 1, "MAX_FRAMES": 1}.items():
        monkeypatch.setattr(f"gwm.inputs.checksums.{name}", value)


@pytest.mark.usefixtures("all_are_large")
@pytest.mark.parametrize(("command", "name"), KINDS)
def test_a_large_input_that_was_written_again_is_processed_again(
    command: str, name: str, run: Run, make: Any
) -> None:
    file = make(name)
    done = run(command)["units"]["done"]
    os.utime(max(file.iterdir()) if file.is_dir() else file, (0, 0))
    assert [run(command)["units"]["done"] for _ in range(2)] == [done, 0]


@pytest.mark.usefixtures("all_are_large")
def test_large_inputs_of_a_copied_project_stay_finished_in_every_part(
    run: Run, segment_stages: StagesOfSegment, folder: Path
) -> None:
    put(folder, {f"{name}x.bmp": picture(seed) for seed, name in enumerate("abcd")})
    output = run("segment")["output"]
    copy = shutil.copytree(folder, folder.with_name("copy"))
    shutil.rmtree(folder)
    assert (
        describe(segment_stages.config(images=str(copy), output=output, fast_path=False))["inputs"]["left"]
        == 0
    )
    assert [run("segment", copy, part=part)["images"] for part in ("1/2", "2/2")] == [0, 0]


@pytest.mark.usefixtures("all_are_large")
def test_a_corrected_row_leaves_no_doubt_about_a_large_input(run: Run, folder: Path) -> None:
    put(folder, {"a.bmp": picture(0)})
    for label, num_segmented in (("ball", 1), ("cube", 0)):
        put(folder, {"list.csv": f"path,label\na.bmp,{label}\n"})
        summary = run("segment", folder / "list.csv", keep_columns=("label",))
        assert (summary["images"], rows(summary["output"])[0]["label"]) == (num_segmented, label)
    os.utime(folder / "a.bmp", (0, 0))
    assert run("segment", folder / "list.csv", keep_columns=("label",))["images"] == 1


@pytest.mark.variant
def test_a_listed_file_in_a_bucket_is_processed_when_it_changes_or_comes(
    run: Run, folder: Path, s3: Any
) -> None:
    urls = [f"{s3.url}/photos/{name}.bmp" for name in ("ant", "bee", "cat")]
    for seed, url in enumerate(urls[:2]):
        storage.write_bytes(url, picture(seed))
    put(folder, {"list.txt": "\n".join(urls)})
    assert run("segment", folder / "list.txt")["errors"] == 1
    assert run("segment", folder / "list.txt")["images"] == 0
    for seed, url in enumerate(urls[1:], 5):
        storage.write_bytes(url, picture(seed))
    summary = run("segment", folder / "list.txt")
    assert (summary["images"], summary["errors"], len(rows(summary["output"]))) == (2, 0, 3)


@contextmanager
def away_from(stage: Any, folder: Path) -> Iterator[None]:
    """Takes a folder away when a stage begins to work, and brings it back with unchanged files."""
    work, elsewhere = stage.work, folder.with_name("away")

    def work_without_folder(self: Any, unit: Any) -> Any:
        if folder.exists():
            folder.rename(elsewhere)
        return work(self, unit)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stage, "work", work_without_folder)
        yield
    elsewhere.rename(folder)


@pytest.mark.parametrize("step", ["planning", "decoding"])
@pytest.mark.parametrize(("command", "name"), KINDS)
def test_an_input_that_was_away_is_processed_by_a_plain_rerun(
    command: str, name: str, step: str, run: Run, make: Any, folder: Path
) -> None:
    make(name)
    planning, decoding = (PlanClips, DecodeClip) if command == "prepare" else (PlanChunks, LoadChunk)
    with away_from(planning if step == "planning" else decoding, folder):
        failed = run(command)
    assert failed["units"]["quarantined"] or failed["errors"]
    summary = run(command)
    assert (summary["units"]["quarantined"], summary.get("errors", 0)) == (0, 0)
    assert rows_by_input(summary["output"]).total() == len(rows(summary["output"])) > 0
