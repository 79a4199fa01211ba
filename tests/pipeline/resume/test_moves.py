"""A project may move, and an input may change at the same size: the same command then computes just what it must."""

import os
import shutil
import sqlite3
import tarfile
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pyarrow.parquet as pq
import pytest

import gwm
from gwm.cli.main import main
from gwm.commands.adapt import adapt
from gwm.commands.prepare import prepare
from gwm.commands.segment import segment
from gwm.commands.segment_plan import plan_segment
from gwm.common.load_config import load_config
from gwm.config import AdaptConfig, SegmentConfig
from gwm.formats.dataset import Dataset
from gwm.io import storage
from gwm.resume import rewritten
from gwm.tracking.mlflow_run import follow_store
from tests.helpers.paths import TESTS
from tests.helpers.stages import StagesOfPrepare, StagesOfSegment, moving_texture

pytestmark = pytest.mark.usefixtures("without_ray")
Run = Callable[..., tuple[int, list[str]]]


def put(path: Path, seed: int) -> None:
    """An uncompressed image, whose size does not depend on what it shows."""
    path.parent.mkdir(parents=True, exist_ok=True)
    cv2.imwrite(str(path), np.random.default_rng(seed).integers(0, 255, (32, 48, 3), np.uint8))


def put_frames(folder: Path, seed: int) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for number, frame in enumerate(moving_texture(4, 32, 48, seed)):
        cv2.imwrite(str(folder / f"{number:03d}.bmp"), frame)


def put_tar(path: Path, seed: int) -> None:
    put(image := path.with_suffix(".bmp"), seed)
    with tarfile.open(path, "w") as tar:
        tar.add(image, "x.bmp")
    image.unlink()


@pytest.fixture
def run(segment_stages: StagesOfSegment) -> Run:
    """Segments; returns the number of rows computed, and the sources of all rows."""

    def run(images: object, output: object, **values: Any) -> tuple[int, list[str]]:
        summary = segment(segment_stages.config(images=str(images), output=str(output), **values))
        shards = (pq.read_table(storage.open_read(url)) for url in Dataset(url=str(output)).shards())
        return summary["images"], sorted({name for shard in shards for name in shard["source"].to_pylist()})

    return run


@pytest.fixture
def project(tmp_path: Path) -> Path:
    put(tmp_path / "first/in/cat.bmp", 0)
    put(tmp_path / "first/in/sub/dog.bmp", 1)
    put_tar(tmp_path / "first/in/pack.tar", 2)
    (tmp_path / "first/in/list.txt").write_text("cat.bmp\nsub/dog.bmp\n")
    return tmp_path / "first"


@pytest.mark.parametrize("spec", ["in", "in/cat.bmp", "in/**/*.bmp", "in/list.txt", "in/pack.tar"])
@pytest.mark.parametrize("move", [shutil.move, shutil.copytree])
def test_a_moved_or_copied_project_computes_nothing_twice(
    spec: str, move: Any, project: Path, run: Run
) -> None:
    _, names = run(project / spec, project / "out")
    move(project, second := project.with_name("second"))
    assert run(second / spec, second / "out") == (0, names)
    assert Dataset.read(str(second / "out"), kind="masks").root == str(second / "in")


def test_inputs_may_be_renamed_and_grow_and_be_named_in_part(project: Path, run: Run) -> None:
    _, names = run(project / "in", project / "out")
    renamed = (project / "in").rename(project / "photos")
    put(renamed / "sub/ant.bmp", 3)
    assert run(renamed / "sub", project / "out") == (1, sorted([*names, "sub/ant.bmp"]))
    assert run(renamed, project / "out")[0] == 0


def test_other_images_with_the_same_names_and_sizes_are_no_move(project: Path, run: Run) -> None:
    _, names = run(project / "in", project / "out")
    shutil.rmtree(project / "in")
    put(project / "card/cat.bmp", 7)
    assert run(project / "card", project / "out") == (1, ["../card/cat.bmp", *names])


def test_a_project_goes_on_in_a_bucket_where_changes_are_noticed_too(
    project: Path, run: Run, s3: Any
) -> None:
    _, names = run(project / "in", project / "out")
    for path in filter(Path.is_file, project.rglob("*")):
        storage.write_bytes(f"{s3.url}/{path.relative_to(project)}", path.read_bytes())
    assert run(f"{s3.url}/in", f"{s3.url}/out") == (0, names)
    storage.write_bytes(f"{s3.url}/in/cat.bmp", (project / "in/sub/dog.bmp").read_bytes())
    assert run(f"{s3.url}/in", f"{s3.url}/out") == (1, names)


def test_an_export_finds_the_images_that_moved_with_the_masks(project: Path, run: Run) -> None:
    run(project / "in", project / "out")
    second = project.rename(project.with_name("second"))
    assert main(["export", str(second / "out"), str(second / "pairs"), "format=webdataset"]) == 0
    assert [*(second / "pairs").glob("*.tar")]


def test_a_model_knows_the_images_it_was_trained_on_in_another_place(
    dinov2_weights: str, tmp_path: Path
) -> None:
    shutil.copytree(TESTS / "released/fb2ae98/photos", tmp_path / "first/in")

    def adapted(images: str, model: str) -> dict[str, Any]:
        small = ["segmenter.height_px=56", "segmenter.width_px=84", "report.num_samples=0"]
        words = [f"images={tmp_path / images}", f"output={tmp_path / model}", *small]
        return adapt(load_config(AdaptConfig, None, words))

    adapted("first/in", "first/model")
    shutil.copytree(tmp_path / "first", tmp_path / "second")
    assert adapted("second/in", "second/model")["units"]["skipped"] == 1
    put(tmp_path / "third/in/cat.bmp", 0)
    with pytest.raises(gwm.GwmError, match="was made from"):
        adapted("third/in", "second/model")


def test_flow_follows_its_videos_and_notices_their_changes(stages: StagesOfPrepare, tmp_path: Path) -> None:
    put_frames(tmp_path / "first/in/walk", 0)
    prepare(stages.config(videos=str(tmp_path / "first/in"), output=str(tmp_path / "first/flow")))
    shutil.copytree(tmp_path / "first", tmp_path / "second")
    config = stages.config(videos=str(tmp_path / "second/in"), output=str(tmp_path / "second/flow"))
    assert prepare(config)["rows"] == 0
    put_frames(tmp_path / "second/in/walk", 1)
    summary = prepare(config)
    assert summary["rows"] == summary["dataset"]["num_rows"] == 4


@pytest.mark.parametrize(
    ("name", "write", "num_rows"), [("cat.bmp", put, 1), ("pack.tar", put_tar, 1), ("walk", put_frames, 4)]
)
@pytest.mark.parametrize("keeps_ledger", [True, False])
def test_a_change_at_the_same_size_and_time_is_computed_again(
    name: str, write: Any, num_rows: int, keeps_ledger: bool, project: Path, run: Run
) -> None:
    write(path := project / "in" / name, 0)
    _, names = run(project / "in", project / "out")
    before = path.stat()
    write(path, 9)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    if not keeps_ledger:
        shutil.rmtree(project / "out/ledger")
    assert run(project / "in", project / "out") == (num_rows, names)
    assert run(project / "in", project / "out") == (0, names)


def test_touched_inputs_are_read_once_and_not_computed(
    project: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    read, checksum = [], rewritten.checksum
    monkeypatch.setattr(rewritten, "checksum", lambda source: read.append(source.name) or checksum(source))
    _, names = run(project / "in", project / "out")
    assert (run(project / "in", project / "out")[0], read) == (0, [])
    for path in (project / "in").rglob("*"):
        os.utime(path, (1, 1))
    assert (run(project / "in", project / "out")[0], len(read)) == (0, len(names))
    put(project / "in/cat.bmp", 5)
    assert run(project / "in", project / "out")[0] == 1
    read.clear()
    assert main(["verify", str(project / "out")]) == 0
    assert (run(project / "in", project / "out")[0], read) == (0, [])


def test_an_mlflow_store_that_has_moved_keeps_its_artifacts_beside_it(tmp_path: Path) -> None:
    import mlflow

    first, second = tmp_path / "first", tmp_path / "second"
    first.mkdir()
    client = mlflow.MlflowClient(f"sqlite:///{first}/mlflow.db")
    experiment = client.create_experiment("gwm", (first / "mlflow_artifacts").as_uri())
    client.create_run(experiment, tags={"gwm.output": str(first)})
    shutil.copytree(first, second)
    follow_store(second / "mlflow.db", (second / "mlflow_artifacts").as_uri())
    with closing(sqlite3.connect(second / "mlflow.db")) as store:
        assert not [line for line in store.iterdump() if str(first) in line]


def test_a_large_new_corpus_of_images_gets_large_chunks(
    tmp_path: Path, tiny_model: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gwm.commands.segment_plan.MANY_IMAGES", 3)

    def chunk_images(output: str, **values: Any) -> int:
        plan = plan_segment(
            SegmentConfig(
                images=str(tmp_path / "in"), output=str(tmp_path / output), model=tiny_model, **values
            )
        )
        return int(plan.job.begin(plan.inputs.root).config.chunk_images)

    for name in ("ant", "bee"):
        put(tmp_path / f"in/{name}.bmp", 0)
    assert chunk_images("small") == 64
    put(tmp_path / "in/cat.bmp", 0)
    assert [chunk_images("small"), chunk_images("large"), chunk_images("own", chunk_images=8)] == [64, 256, 8]
    (tmp_path / "in/cat.bmp").unlink()
    assert chunk_images("large") == 256
