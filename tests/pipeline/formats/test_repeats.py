"""Two simultaneous jobs with other chunks write the same masks twice, and every reader still gives each once."""

import shutil
import tarfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import gwm
from gwm.cli.main import main
from gwm.commands import segment_plan
from gwm.formats.dataset import Dataset
from gwm.formats.model_kinds import KINDS
from gwm.formats.shard_index import ShardIndex
from gwm.library import masks as library
from gwm.library.shards import ReadUnits
from gwm.masks import job as masks_job
from tests.helpers import toy_model

pytestmark = pytest.mark.usefixtures("without_ray")

NUM_IMAGES = 10


@pytest.fixture(autouse=True)
def _inputs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The same images as loose files in `stills`, as a video in `frames`, and in `pack.tar`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(KINDS, toy_model.KEY, "tests.helpers.toy_model")
    toy_model.save(tmp_path / "model", "foreground")
    Path("frames/walk").mkdir(parents=True)
    Path("stills").mkdir()
    for number in range(NUM_IMAGES):
        image = np.zeros((32, 48, 3), np.uint8)
        image[8:16, number : number + 8] = 255
        cv2.imwrite(f"frames/walk/{number:05}.png", image)
        cv2.imwrite(f"stills/{number * 7919:x}x.png", image)
    with tarfile.open("pack.tar", "w") as archive:
        for file in sorted(Path("stills").iterdir(), reverse=True):
            archive.add(file, file.name)


def segment(inputs: str, chunk_images: int) -> int:
    options = f"chunk_images={chunk_images} frames={inputs == 'frames'} fast_path=false write_files=false"
    return main(
        f"segment {inputs} masks model=model {options} report.num_samples=0 tracking.uri=none".split()
    )


def segment_twice(inputs: str, sizes: tuple[int, int]) -> None:
    """Leaves the shards of two jobs, neither of which has seen the other's."""
    assert segment(inputs, sizes[0]) == 0
    Path("masks/shards").rename("aside")
    assert segment(inputs, sizes[1]) == 0
    shutil.copytree("aside", "masks/shards", dirs_exist_ok=True)
    assert max(counts(stored_rows()).values()) == 2


def stored_rows() -> list[dict[str, Any]]:
    return pq.read_table([*Path("masks/shards").iterdir()]).to_pylist()


def counts(rows: list[dict[str, Any]]) -> Counter[tuple[str, int | None]]:
    return Counter((row["source"], row["frame_index"]) for row in rows)


@pytest.fixture
def _rows_without_ray(monkeypatch: pytest.MonkeyPatch) -> None:
    def rows(_name: str, shards: ShardIndex, read: ReadUnits, _row_bytes: int) -> list[dict[str, Any]]:
        tables: Iterator[pa.Table] = read([*shards.units()])
        found = pa.concat_tables(tables).to_pylist()
        assert len(found) == shards.num_rows.sum(), "Ray counts the rows without reading them"
        return found

    monkeypatch.setattr(library, "lazy_dataset", rows)


@pytest.mark.usefixtures("_rows_without_ray")
@pytest.mark.parametrize(
    ("inputs", "sizes"),
    [
        ("stills", (3, 4)),
        ("frames", (5, 6)),  # as many chunks
        pytest.param("frames", (2, 4), marks=pytest.mark.variant),
        pytest.param("pack.tar", (2, 4), marks=pytest.mark.variant),
        pytest.param("pack.tar", (5, 6), marks=pytest.mark.variant),
    ],
)
def test_readers_give_each_image_once_and_a_rerun_removes_the_other(
    inputs: str, sizes: tuple[int, int]
) -> None:
    def assert_read_once(export: str) -> None:
        assert main(["export", "masks", export]) == 0
        for rows in (gwm.read_masks("masks"), pq.read_table(export).to_pylist()):
            assert [*counts(rows).values()] == [1] * NUM_IMAGES

    segment_twice(inputs, sizes)
    assert_read_once("with-inputs.parquet")
    Path(inputs).rename("gone")
    assert_read_once("without-inputs.parquet")
    Path("gone").rename(inputs)
    shards = set(Path("masks/shards").iterdir())
    assert segment(inputs, sizes[0]) == 0
    assert set(Path("masks/shards").iterdir()) <= shards
    assert [*counts(stored_rows()).values()] == [1] * NUM_IMAGES


@pytest.mark.variant
def test_a_video_that_was_segmented_twice_is_scored_once() -> None:
    segment_twice("frames", (5, 6))
    shutil.copytree("frames/walk", "truth/JPEGImages/walk")
    shutil.copytree("frames/walk", "truth/Annotations/walk")
    scores = gwm.evaluate("masks", "truth", dataset="fbms59", output="scores", tracking={"uri": "none"})
    assert scores["frames"] == NUM_IMAGES


def test_an_export_among_the_shards_is_no_shard() -> None:
    assert segment("stills", 4) == 0
    assert main(["export", "masks", "first.parquet"]) == 0
    shutil.copy("first.parquet", "masks/shards/all.parquet")
    assert main(["export", "masks", "second.parquet"]) == 0
    assert pq.read_metadata("second.parquet").num_rows == NUM_IMAGES


def test_a_job_joins_an_output_that_another_has_just_created_with_other_chunks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert segment("stills", 4) == 0
    for module in (segment_plan, masks_job):  # when this job was planned, there was no output yet
        monkeypatch.setattr(module, "read_record", lambda _: None)
    monkeypatch.setattr("gwm.engine.job.read_record", lambda _: None)
    assert segment("stills", 3) == 0
    assert Dataset(url="masks").added_chunk_sizes() == [3]
    assert main(["export", "masks", "all.parquet"]) == 0
