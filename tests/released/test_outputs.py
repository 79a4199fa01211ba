"""Whatever a release has stored opens whole, and a rerun on it goes on, or says what to do and changes nothing."""

import json
import re
import shutil
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import replace
from io import BytesIO
from pathlib import Path
from typing import Any, NamedTuple

import botocore.session
import numpy as np
import pyarrow.parquet as pq
import pytest
from PIL import Image
from pycocotools import mask as coco

from gwm.adaptation.plan import objective_of
from gwm.cli.main import main
from gwm.common.console import say_once
from gwm.common.errors import DONE, PARTIAL
from gwm.formats.flow_reader import FrameReader, open_flow_dataset
from gwm.formats.names import sequence_name
from gwm.formats.record import read_record
from gwm.io import storage
from gwm.resume.verify import verify
from gwm.training import loop
from gwm_model.detector import examples
from tests.helpers.released import LATEST, RELEASED
from tests.helpers.released_outputs import CLOSED, ROWS, Folder, Row, cases
from tests.helpers.trainings import skip_sam

pytestmark = pytest.mark.usefixtures("without_ray")

BRIEF_TRAINING = "num_steps=2 batch_size=2 instance_steps=0"
SMALL_UNET = (
    "segmenter.architecture=unet segmenter.height_px=32 segmenter.width_px=32 segmenter.hidden_channels=8"
)
REFUSAL = re.compile(
    r"gwm: (\S+) was made by an earlier gwm and stays readable, but cannot be continued: choose a new output"
    r"(?:, and add (\S+(?: allow_unfinished=true)?) to keep what it has learned)?\.\n"
)


class Result(NamedTuple):
    code: int
    summary: dict[str, Any]
    messages: str


Run = Callable[..., Result]


def of_command(*names: str) -> list[tuple[Folder, Row]]:
    return [(folder, row) for folder, row in ROWS if row.command.split()[0] in names]


MASKS = [(folder, row) for folder, row in of_command("segment") if (folder.path_of(row) / "shards").exists()]
MODELS = [
    (folder, row)
    for folder, row in of_command("train", "adapt", "distill")
    if row.advice or row.new_units is not CLOSED or folder.path_of(row) == LATEST / "detector"
]
REFUSED = [(folder, row) for folder, row in ROWS if row.new_units is CLOSED]
CONTINUED = [(folder, row) for folder, row in ROWS if row.new_units is not CLOSED]
GROWING = [(folder, row) for folder, row in CONTINUED if row.output in ("shared", "loose-flow")]


@pytest.fixture
def root(
    request: pytest.FixtureRequest, folder: Folder, row: Row, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> str:
    """A folder, or as a parameter `s3` a bucket, with the row's output and all that its command reads."""
    if row.tier == "slow":
        request.getfixturevalue("dinov2_weights")
    monkeypatch.setattr("gwm.cli.unfinished.SILENT_AFTER_S", 0)  # killed jobs were on another machine
    is_on_s3 = getattr(request, "param", "disk") == "s3"
    url = request.getfixturevalue("s3").url if is_on_s3 else str(tmp_path / "project")
    folder.restore(row, url)
    monkeypatch.chdir(tmp_path if is_on_s3 else url)
    return url


@pytest.fixture
def run(root: str, capfd: pytest.CaptureFixture[str]) -> Run:
    """Runs a command as people type it, with `@` for the root. Its inputs may be damaged or unfinished."""

    def command(line: str, *, may_fail: bool = False) -> Result:
        words = [word.replace("@", f"{root}/") for word in line.split()]
        if words[0] not in ("prepare", "export", "verify"):
            words.append("report.num_samples=0")
        if words[0] in ("evaluate", "export") or (words[0] == "train" and "initial_model=" not in line):
            words.append("allow_unfinished=true")
        capfd.readouterr()
        say_once.cache_clear()
        code = main(words)
        printed = capfd.readouterr()
        assert may_fail or code in (DONE, PARTIAL), printed.err
        return Result(code, {} if may_fail else json.loads(printed.out.splitlines()[-1]), printed.err)

    return command


@pytest.fixture
def steps(monkeypatch: pytest.MonkeyPatch) -> list[dict[str, float]]:
    """The values of the training steps. Those after the sixth, which would show no more, only repeat it."""
    run_step, taken = loop.run_step, list[dict[str, float]]()

    def step(*given: Any, **named: Any) -> dict[str, float]:
        taken.append(run_step(*given, **named) if len(taken) < 6 else taken[-1])
        return dict(taken[-1])

    monkeypatch.setattr(loop, "run_step", step)
    return taken


def stored_rows(output: str) -> list[dict[str, Any]]:
    """Reads the rows of an output without gwm's readers."""
    shards = storage.list_files(f"{output}/shards")
    return [row for url in shards for row in pq.read_table(BytesIO(storage.read_bytes(url))).to_pylist()]


def stored_masks(output: str) -> dict[tuple[str, int | None], np.ndarray]:
    return {
        (row["source"], row["frame_index"]): coco.decode(
            {"size": [row["height_px"], row["width_px"]], "counts": row["mask_rle"]}
        )
        > 0
        for row in stored_rows(output)
        if row["mask_rle"]
    }


def versions_of(url: str) -> dict[str, Any]:
    """Returns what changes whenever a file in a folder or bucket is written, or on a disk one is added or deleted."""
    if storage.is_local(url):
        return {str(path): path.stat().st_mtime_ns for path in (Path(url), *Path(url).rglob("*"))}
    bucket, _, prefix = url.removeprefix("s3://").partition("/")
    listing = (
        botocore.session.get_session().create_client("s3").list_objects_v2(Bucket=bucket, Prefix=f"{prefix}/")
    )
    return {each["Key"]: (each["ETag"], each["LastModified"]) for each in listing["Contents"]}


def shard_versions(output: str) -> dict[str, Any]:
    return {
        name: each
        for name, each in versions_of(output).items()
        if re.search(r"/shards/|\.safetensors$", name)
    }


def assert_similar(old: np.ndarray, new: np.ndarray) -> None:
    assert (
        old != new
    ).sum() <= 0.1 * old.sum()  # CPUs differ in their last digits, and versions in their resizing


def test_only_the_outputs_of_ae297cf5_and_later_releases_go_on() -> None:
    for record in RELEASED.rglob("dataset.json"):
        is_recent = record.relative_to(RELEASED).parts[0].startswith(("ae297cf5", "ac4ec322"))
        assert read_record(str(record.parent)).is_closed != is_recent, record


def test_a_model_with_a_highest_frame_loss_is_trained_on_with_todays_objective(tmp_path: Path) -> None:
    record = json.loads((RELEASED / "fb2ae98/model/dataset.json").read_text())
    record["config"] |= {"objective.max_frame_loss": 0.01, "objective.motion_weight": 1e9}
    (tmp_path / "dataset.json").write_text(json.dumps(record))
    objective = objective_of(str(tmp_path))
    assert (objective.frame_loss_scale, objective.motion_weight) == (0.01, 1)


def test_the_table_has_every_stored_output() -> None:
    listed = {folder.path_of(row) for folder, row in ROWS} | {LATEST / "tiny-model"}
    assert [record for record in RELEASED.rglob("dataset.json") if listed.isdisjoint(record.parents)] == []
    assert len({folder.stored.partition("/")[0] for folder, _ in ROWS}) == 15


@pytest.mark.parametrize(("folder", "row"), cases(of_command("prepare")))
def test_flow_is_read_exported_and_trained_on(row: Row, root: str, run: Run) -> None:
    output = f"{root}/{row.output}"
    before, rows = versions_of(output), stored_rows(output)
    reader = FrameReader(open_flow_dataset(output))
    frames = [reader.read(frame_id) for frame_id in range(reader.flow.num_frames)]
    assert len(frames) == len(rows) > 0
    assert any(frame.flow.any() for frame in frames)

    run(f"export {output} @flo format=flo")
    assert len([*Path(root, "flo").rglob("*.flo")]) == sum(frame.has_flow.sum() for frame in frames)
    assert run(f"train {output} @trained {SMALL_UNET} {BRIEF_TRAINING}").summary["steps"] == 2
    assert versions_of(output) == before


def write_truth(mask: np.ndarray, image: Path, label: Path) -> None:
    for file in (image, label):
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(mask.astype(np.uint8) * 255).save(file, "PNG")


def write_still_as_truth(mask: np.ndarray, original: Path, dataset: Path) -> None:
    """Writes a dataset of one image. A copy of the original, if that is a file, tells it from its namesakes."""
    image = dataset / "images" / original.name.partition("?")[0]
    write_truth(mask, image, dataset / "masks" / f"{image.stem}.png")
    if original.is_file():
        shutil.copy(original, image)


def write_video_as_truth(masks: dict[int, np.ndarray], source: str, dataset: Path) -> None:
    """Writes a dataset of one video, of which only the frames with a mask are annotated."""
    for frame in range(max(masks) + 1):
        name = f"{sequence_name(source)}/{frame:05d}"
        label = dataset / f"Annotations/{name}.png"
        write_truth(masks.get(frame, masks[max(masks)]), dataset / f"JPEGImages/{name}.jpg", label)
        if frame not in masks:
            label.unlink()


@pytest.mark.parametrize(("folder", "row"), cases(MASKS))
def test_masks_are_scored_and_exported(row: Row, root: str, run: Run) -> None:
    """Each input's own masks are its ground truth. That names videos without their folders, so namesakes have none."""
    output = f"{root}/{row.output}"
    before, masks = versions_of(output), stored_masks(output)
    by_source = defaultdict(dict)
    for (source, frame), mask in masks.items():
        by_source[source][frame] = mask
    sequences = Counter(sequence_name(source) for source, own in by_source.items() if None not in own)
    for number, (source, own) in enumerate(by_source.items()):
        truth = Path(root, f"truth-{number}")
        if None in own:
            write_still_as_truth(own[None], Path(read_record(output).root, source), truth)
        elif sequences[sequence_name(source)] == 1:
            write_video_as_truth(own, source, truth)
        else:
            continue
        dataset = "images" if None in own else "fbms59"
        scores = run(f"evaluate {output} {truth} dataset={dataset} output=@scores-{number}").summary
        assert (scores["frames"], scores["j_mean"]) == (len(own), 1), source
    assert [*Path(root).glob("scores-*")]

    run(f"export {output} @png format=png")
    areas = [np.count_nonzero(Image.open(file)) for file in Path(root, "png").rglob("*.png")]
    assert sorted(areas) == sorted(mask.sum() for mask in masks.values())
    run(f"export {output} @table.parquet")
    table = pq.read_table(Path(root, "table.parquet")).to_pydict()
    assert Counter(zip(table["source"], table["frame_index"], strict=True)) == Counter(masks.keys())
    assert versions_of(output) == before


@pytest.mark.parametrize(
    ("folder", "row"), cases([each for each in MASKS if each[1].output != "signed-masks"], at_least="variant")
)
def test_the_originals_of_masks_are_found_unless_they_were_misread(row: Row, root: str, run: Run) -> None:
    result = run(f"export @{row.output} @pairs format=images")
    assert sorted(
        re.findall(r"gwm: (\S+) is left out, .*: segment it into a new output\.", result.messages)
    ) == [*row.left_out]
    kept = [
        source
        for source, frame in stored_masks(f"{root}/{row.output}")
        if frame is None or source not in row.left_out
    ]
    assert result.summary["images"] == len(kept)
    assert "new input" not in result.messages or row.new_units is not CLOSED


@pytest.mark.parametrize(("folder", "row"), cases(MODELS))
def test_models_and_checkpoints_segment(row: Row, root: str, run: Run) -> None:
    before = versions_of(f"{root}/{row.output}")
    allowed = "allow_unfinished=true" * bool("allow_unfinished" in row.advice or row.new_units)
    summary = run(f"segment {LATEST}/photos @new model=@{row.output} write_files=false {allowed}").summary
    assert (summary["images"], summary["errors"]) == (3, 0)
    assert versions_of(f"{root}/{row.output}") == before


@pytest.mark.parametrize(("folder", "row"), cases(REFUSED))
def test_a_closed_output_is_refused_unchanged_and_the_advice_works(
    row: Row,
    root: str,
    run: Run,
    steps: list[dict[str, float]],
    request: pytest.FixtureRequest,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    output = f"{root}/{row.output}"
    before = versions_of(output)
    refused = run(row.command, may_fail=True)
    sentence = REFUSAL.fullmatch(refused.messages)
    assert (refused.code, sentence and sentence.groups("")) == (
        1,
        (output, row.advice.replace("@", f"{root}/")),
    )
    if Path(output, "shards").exists():
        assert REFUSAL.fullmatch(run(f"verify {output} --repair", may_fail=True).messages)
        verify(output)

    command, inputs, _, *options = row.command.split()
    if row.output == "half-learned":
        monkeypatch.setenv(
            "GWM_RAFT_WEIGHTS", str(request.getfixturevalue("test_data") / "weights/raft-small.pth")
        )
    monkeypatch.setattr(examples, "FIT", replace(examples.FIT, num_composites=2, num_steps=2))
    monkeypatch.setattr(examples, "load_sam", skip_sam)
    briefly = BRIEF_TRAINING if command == "train" else ""
    summary = run(f"{command} {inputs} @new {' '.join(options)} {row.advice} {briefly}").summary
    assert summary["units"]["done"] > 0
    assert versions_of(output) == before
    if row.has_same_masks:
        today = stored_masks(f"{root}/new")
        for key, mask in stored_masks(output).items():
            assert_similar(mask, today[key])


ON_S3 = [
    pytest.param(folder, row, "s3", id=f"{folder.stored}/{row.output}-s3", marks=pytest.mark.slow)
    for folder, row in CONTINUED
    if folder.stored.startswith("ae297cf5")
]
ON_DISK = [pytest.param(*case.values, "disk", id=case.id, marks=case.marks) for case in cases(CONTINUED)]


@pytest.mark.parametrize(("folder", "row", "root"), [*ON_DISK, *ON_S3], indirect=["root"])
def test_a_rerun_goes_on_and_repeats_nothing(
    row: Row, root: str, run: Run, steps: list[dict[str, float]]
) -> None:
    output = f"{root}/{row.output}"
    before = shard_versions(output)
    assert run(row.command).summary["units"]["done"] == row.new_units
    assert before.items() <= shard_versions(output).items()
    is_stopped_training = row.command.startswith("train") and row.new_units
    assert len(steps) == (2 if is_stopped_training else 0)
    if storage.is_folder(f"{output}/shards"):
        assert verify(output) == []
    assert run(row.command).summary["units"]["done"] == 0


@pytest.mark.parametrize("root", ["disk", pytest.param("s3", marks=pytest.mark.slow)], indirect=True)
@pytest.mark.parametrize(("folder", "row"), cases(GROWING, at_least="variant"))
def test_an_output_grows_by_a_copy_of_an_input_and_by_another_job(row: Row, root: str, run: Run) -> None:
    command, inputs, _, *options = row.command.split()
    output, name = f"{root}/{row.output}", "6.mp4" if command == "prepare" else "IMG.jpg"
    before, num_rows = shard_versions(output), len(stored_rows(output))
    content = storage.read_bytes(f"{root}/{inputs[1:]}/{name}")
    storage.write_bytes(f"{root}/{inputs[1:]}/copy-{name}", content)
    storage.write_bytes(f"{root}/later/other-{name}", content)
    assert run(row.command).summary["units"]["done"] == 1
    assert run(f"{command} @later {output} {' '.join(options)}").summary["units"]["done"] == 1

    assert before.items() < shard_versions(output).items()
    assert len(stored_rows(output)) == num_rows + 2 * (3 if command == "prepare" else 1)
    assert verify(output) == []
    if command == "segment":
        masks = stored_masks(output)
        # Both are made by today's method, unlike the stored masks.
        assert_similar(masks[f"../../later/other-{name}", None], masks[f"copy-{name}", None])
