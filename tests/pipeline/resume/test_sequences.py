"""Inputs change at random between reruns and exports. Each result equals that of a fresh run, or gwm has said why not.

Only the command line and the files that it writes are used, so these tests also run against other versions of gwm.
"""

import io
import json
import shutil
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout
from functools import partial
from itertools import count
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import av
import cv2
import pyarrow.parquet as pq
import pytest
import torch
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    precondition,
    rule,
    run_state_machine_as_test,
)

from gwm.cli.main import main
from gwm.common.console import say_once
from gwm_model import load_segmenter, save_segmenter
from tests.helpers.stages import moving_texture
from tests.helpers.untrained import with_edges

pytestmark = pytest.mark.usefixtures("without_ray")

ANY = st.integers(0, 5)
"""Chooses one of the inputs, however many there are."""
MOST_INPUTS = 5
NOTE = "notes/mine.md"


class Answer(NamedTuple):
    """What a command has ended with."""

    code: int
    summary: dict[str, Any]
    words: str


def gwm(*arguments: object) -> Answer:
    say_once.cache_clear()  # as in a new process
    with redirect_stdout(io.StringIO()) as out, redirect_stderr(io.StringIO()) as errors:
        code = main([*map(str, arguments)])
    assert "unexpected" not in errors.getvalue()
    summary = json.loads(out.getvalue() or "{}")
    lines = [line for line in errors.getvalue().splitlines() if line.startswith("gwm: ")]
    return Answer(code, summary, " ".join([*lines, summary.get("warning", "")]))


def rows_of(output: Path, *columns: str) -> list[tuple[Any, ...]]:
    tables = (pq.read_table(shard, columns=[*columns]) for shard in output.glob("shards/*.parquet"))
    return sorted(tuple(row.values()) for table in tables for row in table.to_pylist())


def content_of(export: Path) -> dict[str, Any]:
    """The visible files of a folder by their names, or the annotations of a COCO file by their images' names."""
    if export.suffix != ".json":
        files = (path for path in export.rglob("[!.]*") if path.is_file())
        return {path.relative_to(export).as_posix(): path.read_bytes() for path in files}
    coco = json.loads(export.read_text()) if export.exists() else {"images": []}
    found = {
        image["file_name"]: [
            each["segmentation"] for each in coco["annotations"] if each["image_id"] == image["id"]
        ]
        for image in coco["images"]
    }
    assert len(found) == len(coco["images"])
    return found


class Changes(RuleBasedStateMachine):
    """A folder of inputs that a user changes, and the output and the exports that are made of it again and again."""

    suffix: str
    columns: tuple[str, ...]
    """Those of a result that are compared; the first is the input's name."""

    def __init__(self, new_folder: Callable[[], Path], table: str | None) -> None:
        super().__init__()
        self.folder, self.numbers = new_folder(), count()
        self.inputs, self.output = self.folder / "inputs", self.folder / "output"
        self.labels: dict[str, str] = {}
        """Of each input, by its name."""
        self.table = table
        """The name of the list or the metadata file."""
        self._fresh: Path | None = None
        self.inputs.mkdir()

    def write_input(self, path: Path, number: int) -> None:
        raise NotImplementedError

    def run(self, output: Path, *options: str) -> Answer:
        raise NotImplementedError

    def begin(self) -> None:
        self.add()
        self.add()
        assert self.run(self.output).code == 0

    @property
    def spec(self) -> Path:
        return self.inputs / "list.csv" if self.table == "list.csv" else self.inputs

    def changed(self) -> None:
        self._fresh = None
        if self.table:
            lines = "".join(f"{name},{label}\n" for name, label in self.labels.items())
            (self.inputs / self.table).write_text(f"file_name,label\n{lines}")

    def name(self, which: int) -> str:
        return [*self.labels][which % len(self.labels)]

    def fresh(self) -> Path:
        """The output of a first run on the inputs as they are now."""
        if self._fresh is None:
            self._fresh = self.folder / f"fresh-{next(self.numbers)}"
            assert self.run(self._fresh).code == 0
        return self._fresh

    @precondition(lambda self: len(self.labels) < MOST_INPUTS)
    @rule()
    def add(self) -> None:
        number = next(self.numbers)
        self.labels[name := f"{'abcdefghijklmnopqrstuvwxyz'[number % 26]}{number}{self.suffix}"] = "first"
        self.write_input(self.inputs / name, number)
        self.changed()

    @rule(which=ANY)
    def replace(self, which: int) -> None:
        self.write_input(self.inputs / self.name(which), next(self.numbers))
        self.changed()

    @rule(which=ANY)
    def move_into_a_subfolder(self, which: int) -> None:
        name = self.name(which)
        self.labels[moved := f"sorted/{name}"] = self.labels.pop(name)
        (self.inputs / moved).parent.mkdir(parents=True, exist_ok=True)
        (self.inputs / name).rename(self.inputs / moved)
        self.changed()

    @precondition(lambda self: len(self.labels) > 1)
    @rule(which=ANY)
    def delete(self, which: int) -> None:
        (self.inputs / (name := self.name(which))).unlink()
        del self.labels[name]
        self.changed()

    def rerun(self) -> tuple[Answer, list[tuple[Any, ...]], list[tuple[Any, ...]]]:
        """The answer, the rows of the inputs that exist, and a fresh run's. Rows of other inputs must be told of."""
        answer = self.run(self.output)
        assert answer.code == 0, answer.words
        rows = rows_of(self.output, *self.columns)
        present = [row for row in rows if row[0] in self.labels]
        assert present == rows or answer.summary.get("gone") or "prune=true" in answer.words
        return answer, present, rows_of(self.fresh(), *self.columns)

    @rule()
    def prune(self) -> None:
        assert self.run(self.output, "prune=true").code == 0
        assert {name for (name,) in rows_of(self.output, self.columns[0])} <= {*self.labels}

    def check_export(self, name: str, remedy: str, is_current: bool, *options: str) -> None:
        """Exports to the same place as before, and compares that with a first export of a fresh run."""
        place, expected = self.folder / name, self.folder / f"{next(self.numbers)}-{name}"
        if not place.suffix:
            (place / NOTE).parent.mkdir(parents=True, exist_ok=True)
            (place / NOTE).write_text("mine")
        assert gwm("export", self.fresh(), expected, *options).code == 0
        answer = gwm("export", self.output, place, *options)
        found, wanted = content_of(place), content_of(expected)
        assert place.suffix or found.pop(NOTE) == b"mine"
        if found != wanted:
            assert not is_current, f"{sorted(found)} are not {sorted(wanted)}"
            assert remedy in answer.words
        if answer.code != 1:
            of_all_images = {
                "train.txt",
                "val.txt",
                "data.yaml",
            }  # the last names the splits that have images
            of_one_image = (found.keys() & wanted.keys()) - of_all_images
            assert not [each for each in of_one_image if found[each] != wanted[each]]

    def teardown(self) -> None:
        shutil.rmtree(self.folder)


class Photographs(Changes):
    """gwm segment on a folder with a metadata file, or on a list. All photographs have the same number of bytes."""

    suffix, columns = ".bmp", ("source", "mask_rle", "quality", "label")

    def __init__(self, new_folder: Callable[[], Path], table: str | None, model: str) -> None:
        super().__init__(new_folder, table)
        self.model = model

    def write_input(self, path: Path, number: int) -> None:
        cv2.imwrite(str(path), moving_texture(1, 48, 64, number)[0])

    def run(self, output: Path, *options: str) -> Answer:
        plain = "refine.method=none", "write_files=false", "report.num_samples=0", "batch_size=1"
        own = f"model={self.model}", "keep_columns=[label]", "frames=false", "chunk_images=2"
        return gwm("segment", self.spec, output, *plain, *own, *options)

    @initialize()
    def first_run(self) -> None:
        self.begin()
        assert len({*rows_of(self.output, "quality")}) == 2
        assert gwm("export", self.output, self.folder / "export", "format=yolo").code == 0

    @rule(which=ANY)
    def correct_a_label(self, which: int) -> None:
        self.labels[self.name(which)] = f"corrected-{next(self.numbers)}"
        self.changed()

    @rule()
    def segment(self) -> None:
        answer, found, wanted = self.rerun()
        assert [row[:-1] for row in found] == [row[:-1] for row in wanted]
        assert found == wanted or (str(self.table) in answer.words and "change" in answer.words)

    @rule(name=st.sampled_from(["yolo", "png", "cutouts", "coco"]), is_strict=st.booleans())
    def export(self, name: str, is_strict: bool) -> None:
        wanted = rows_of(self.fresh(), *self.columns[:-1])
        lowest = median(quality for *_, quality in wanted) if is_strict else 0
        self.check_export(
            "coco.json" if name == "coco" else "export",
            "gwm segment",
            rows_of(self.output, *self.columns[:-1]) == wanted,
            *(f"format={name}", f"min_quality={lowest:.17f}"),
        )


class Videos(Changes):
    """gwm prepare on a folder or a list, with or without a budget."""

    suffix, columns = ".mp4", ("video", "frame_index", "image")
    budget: int | None = None

    def write_input(self, path: Path, number: int) -> None:
        with av.open(str(path), "w") as video:
            stream: Any = video.add_stream("libx264", 10, {"threads": "1"})
            stream.height, stream.width = 48, 64
            for pixels in moving_texture(6, 48, 64, number):
                video.mux(stream.encode(av.VideoFrame.from_ndarray(pixels, format="rgb24")))
            video.mux(stream.encode())

    def run(self, output: Path, *options: str) -> Answer:
        budget = [f"max_frames={self.budget}"] if self.budget else []
        quick = "estimate_flow.estimator=dis", "decode.short_side_px=null", "skip_motionless=false"
        return gwm("prepare", self.spec, output, *quick, *budget, *options)

    @initialize(budget=st.sampled_from([6, None]))
    def first_run(self, budget: int | None) -> None:
        self.budget = budget
        self.begin()

    @precondition(lambda self: self.budget)
    @rule()
    def raise_the_budget(self) -> None:
        self.budget = (self.budget or 0) + 2
        self.changed()

    @rule()
    def prepare(self) -> None:
        """A budget that was spent in steps may go to other frames than a fresh one, but to the same videos."""
        answer, found, wanted = self.rerun()
        assert found == wanted or self.budget
        assert {row[0] for row in found} >= {row[0] for row in wanted} or "max_frames" in answer.words
        images = {row[:2]: row[2] for row in wanted}
        assert not [row[:2] for row in found if images.get(row[:2], row[2]) != row[2]]

    @precondition(lambda self: not self.budget)
    @rule(name=st.sampled_from(["flo", "kitti"]))
    def export(self, name: str) -> None:
        is_current = rows_of(self.output, *self.columns) == rows_of(self.fresh(), *self.columns)
        self.check_export("export", "gwm prepare", is_current, f"format={name}")


@pytest.fixture(scope="module")
def model(tiny_model: str, tmp_path_factory: pytest.TempPathFactory) -> str:
    """The tiny model, made to give each picture another mask and another quality."""
    folder = tmp_path_factory.mktemp("edges")
    save_segmenter(with_edges(load_segmenter(tiny_model), torch.empty(0)), folder)
    return str(folder)


@pytest.mark.parametrize(
    ("inputs", "table", "num_sequences"),
    [
        ("photographs", "metadata.csv", 4),
        ("videos", None, 4),
        pytest.param("photographs", "metadata.csv", 20, marks=pytest.mark.slow),
        pytest.param("photographs", "list.csv", 20, marks=pytest.mark.slow),
        pytest.param("videos", None, 20, marks=pytest.mark.slow),
        pytest.param("videos", "list.csv", 20, marks=pytest.mark.slow),
    ],
)
def test_every_result_is_that_of_a_fresh_run_or_says_why_not(
    inputs: str, table: str | None, num_sequences: int, model: str, tmp_path_factory: pytest.TempPathFactory
) -> None:
    new_folder = partial(tmp_path_factory.mktemp, inputs)

    @seed(0)
    def machine() -> Changes:
        return Photographs(new_folder, table, model) if inputs == "photographs" else Videos(new_folder, table)

    run_state_machine_as_test(
        machine,
        settings=settings(
            max_examples=num_sequences,
            stateful_step_count=12,
            deadline=None,
            database=None,
            phases=[Phase.generate],  # shortening a failed sequence would take minutes
            suppress_health_check=[*HealthCheck],
        ),
    )
