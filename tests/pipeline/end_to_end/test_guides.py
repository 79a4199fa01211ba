"""Pages do what they say: their blocks are run, in order, in a folder with videos, flow, a model and masks.

Blocks of `bash`, `python` and `sql` run; those of python share their names. A block that needs what a test does not
have says so on the line above it, in a comment that readers do not see: `<!-- needs Docker -->`. What is only to be
read is a block of no language, or of another.
"""

import json
import logging
import os
import re
import runpy
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import duckdb
import fsspec
import pyarrow.dataset as pads
import pyarrow.parquet as pq
import pytest
import torch
from torchvision.utils import draw_bounding_boxes, draw_segmentation_masks

import gwm
from gwm.cli.main import main
from gwm.common.console import LOGGER
from gwm.common.errors import DONE, PARTIAL
from gwm_model import postprocess
from tests.helpers import tour
from tests.helpers.few_workers import WORDS
from tests.helpers.guide_blocks import BLOCKS, EXAMPLES, NEED, PAGES, RUNS, Block
from tests.helpers.paths import PROJECT
from tests.helpers.servers import free_port

NEEDS = {
    "AWS",
    "Docker",
    "Kubernetes",
    "Ray",
    "a Ray cluster",
    "a network",
    "credentials",
    "its data set",
    "weights",
    "your bucket",
}
COMMAND = re.compile(
    r"^(gwm|infra/scripts/\S+|pip|python|export|docker|kubectl|ray|import|from|select) ", re.M
)


def commands(text: str) -> list[list[str]]:
    """The words of a block's lines, with continued lines as one."""
    lines = text.replace("\\\n", " ").splitlines()
    return [words for line in lines if (words := shlex.split(line, comments=True))]


def test_no_block_escapes() -> None:
    for block in BLOCKS:
        if block.language in RUNS:
            assert block.need is None or block.need in NEEDS, f"{block.page}: what is {block.need}?"
        else:
            shown = block.text.strip()
            assert not COMMAND.search(shown), f"{block.page} shows commands that no test looks at: {shown}"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_readers_see_no_marker_and_each_stands_at_a_block(page: Path) -> None:
    assert not re.findall(r"\(needs\s[^)]*\)|<!--\s*needs.*", NEED.sub("", page.read_text()))


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_every_command_is_taken(
    page: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """Also those that a test cannot run."""
    monkeypatch.chdir(PROJECT)
    text = "".join(block.text for block in BLOCKS if (block.page, block.language) == (page.name, "bash"))
    for program, *words in commands(text):
        given = [word for word in words if word.partition("=")[0] not in ("submit", "--follow", "--address")]
        if program == "gwm" and given[0] in ("prepare", "train", "adapt", "segment", "evaluate"):
            assert main([*given, "--print-config"]) == 0, capfd.readouterr().err
            shown = capfd.readouterr().out.replace("output: ???", "")  # without a name it gets one
            assert "???" not in shown, words
        elif program.startswith("infra/"):
            assert os.access(PROJECT / program, os.X_OK), program


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The inputs of the tour, with flow of all their frames, a small U-Net and its masks; made without Ray."""
    folder = tour.render_inputs(tmp_path_factory.mktemp("guides"))
    videos, flow, model, masks = (str(folder / name) for name in ("videos", "flow", "model", "masks"))
    unet = ("architecture=unet", "num_masks=3", "height_px=48", "width_px=80", "hidden_channels=8")
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "ray", None)
        for words in (
            ("prepare", videos, flow, "decode.clip_frames=6", "estimate_flow.estimator=dis"),
            ("train", flow, model, *(f"segmenter.{word}" for word in unet), "num_steps=4", "batch_size=2"),
            (
                "segment",
                videos,
                masks,
                f"model={model}",
                "chunk_images=8",
                "batch_size=4",
                "write_files=true",
            ),
        ):
            made = tour.answer(*words)
            assert made.code in (DONE, PARTIAL), made.err
    return folder


@pytest.fixture
def material(made: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Folder of `videos`, `my.mp4`, `flow`, `masks`, `model`, `DAVIS`, `photo.jpg`, `conf`; `gwm` is on the path."""
    for name in ("flow", "masks", "model"):
        shutil.copytree(made / name, tmp_path / name)
    (tmp_path / "videos").mkdir()
    for name in tour.SEQUENCES:
        shutil.copy(made / "videos" / f"{name}.mp4", tmp_path / "videos")
    shutil.copy(tmp_path / "videos" / "camel.mp4", tmp_path / "my.mp4")
    (tmp_path / "DAVIS").symlink_to(made / "DAVIS")
    (tmp_path / "photo.jpg").symlink_to(tmp_path / "DAVIS" / "JPEGImages" / "480p" / "camel" / "00000.jpg")
    (tmp_path / "conf").symlink_to(PROJECT / "conf")
    program = tmp_path / "bin" / "gwm"
    program.parent.mkdir()
    source = os.pathsep.join(map(str, (PROJECT, PROJECT / "pipeline")))
    program.write_text(f'#!/bin/sh\nexec env PYTHONPATH="{source}" "{sys.executable}" -m gwm "$@"\n')
    program.chmod(0o755)
    programs = (program.parent, Path(sys.executable).parent, os.environ["PATH"])
    monkeypatch.setenv("PATH", os.pathsep.join(map(str, programs)))
    monkeypatch.chdir(tmp_path)
    return tmp_path


SLOW_SECTIONS = ("Cut-outs", "Serve a model over HTTP")
OTHERS = {block.page for block in BLOCKS if block.runs} - {"cluster.md", "export.md"}


def of_page(page: str) -> list[Block]:
    return [block for block in BLOCKS if block.page == page and block.section not in SLOW_SECTIONS]


def of_section(section: str) -> list[Block]:
    return [block for block in BLOCKS if block.section == section]


@pytest.mark.parametrize("page", sorted(OTHERS))
@pytest.mark.variant
def test_every_block_runs(page: str, material: Path, without_ray: None) -> None:
    run_blocks(of_page(page), {})


@pytest.mark.parametrize("section", SLOW_SECTIONS)
@pytest.mark.slow
def test_every_block_of_a_slow_section_runs(section: str, material: Path, without_ray: None) -> None:
    run_blocks(of_section(section), {"8000": str(free_port())})


def test_the_page_on_clusters_runs_no_block_outside_the_sections_that_have_a_test() -> None:
    assert {block.section for block in of_page("cluster.md") if block.runs} == {"Buckets", "MLflow"}


@pytest.mark.variant
def test_the_names_that_pages_show_without_a_block_work(material: Path, without_ray: None) -> None:
    found = gwm.load("model", min_confidence=0.5, tiles=2, refine={"colour_cut": False})("photo.jpg")
    assert found.probability.shape == found.mask.shape
    assert 0 <= found.quality <= 1
    assert found.object_score is None
    assert len(found.objects) == len(found.boxes)
    picture = torch.from_numpy(found.image).permute(2, 0, 1)
    picture = draw_segmentation_masks(picture, torch.from_numpy(found.masks), alpha=0.4)
    assert draw_bounding_boxes(picture, torch.from_numpy(found.boxes)).shape[1:] == found.mask.shape

    finder, photo = gwm.load_object_finder("model"), gwm.read_image("photo.jpg")
    image = finder.downscaler(photo.permute(1, 2, 0).numpy())
    (output,) = finder.predict([image])
    prediction = postprocess(output, photo.shape[1:], image, finder.refine)
    assert (prediction.mask == finder.find(photo).numpy()).all()

    reader = gwm.FrameReader(gwm.open_flow_dataset("flow"))
    frame = reader.read(reader.flow.num_frames - 1)
    assert frame.image.shape[:2] == frame.flow.shape[2:]
    assert logging.getLogger("gwm") is LOGGER


@pytest.mark.slow
def test_every_block_about_exports_runs_and_the_example_reads_its_graph(
    material: Path, without_ray: None
) -> None:
    run_blocks(of_page("export.md"), {})
    names = runpy.run_path(str(EXAMPLES / "onnx_segmenter.py"))
    assert names["mask"].shape == names["photo"].shape[:2]


@pytest.mark.slow
def test_every_block_about_buckets_runs(material: Path, s3: Any, ray_local: None) -> None:
    """The same commands as the tour's, and as long."""
    fsspec.filesystem("s3").put(f"{material}/videos/", f"{s3.url}/videos/", recursive=True)
    run_blocks(of_section("Buckets"), {"s3://bucket": s3.url})
    bucket = fsspec.filesystem("s3")
    bucket.invalidate_cache()
    shards = bucket.glob(f"{s3.url}/try/masks/shards/*.parquet")
    assert len(pads.dataset(shards, filesystem=bucket).to_table()["mask_rle"])


@pytest.mark.slow
def test_every_block_that_needs_ray_runs(material: Path, ray_local: None) -> None:
    names: dict[str, Any] = {"__name__": "guide"}
    blocks = [block for block in BLOCKS if block.need == "Ray"]
    assert blocks
    for block in blocks:
        exec(compile(block.text, block.page, "exec"), names)


@pytest.mark.slow
def test_every_block_about_mlflow_runs(
    material: Path, mlflow_server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server of masks that the page starts ends with the test."""
    shutil.rmtree(material / "model")
    shutil.rmtree(material / "masks")
    monkeypatch.setenv("MLFLOW_TRACKING_URI", mlflow_server)
    monkeypatch.setattr(sys, "path", list(sys.path))  # MLflow adds the code of a model that it loads
    briefly = "--config conf/train_unet.yaml num_steps=20 batch_size=4 picture_every_steps=10"
    places = {
        "5001": str(free_port()),
        "http://127.0.0.1:5000": mlflow_server,
        "registered_model=gwm": f"registered_model=gwm {briefly}",
        "2>&1 &": "2>&1 & echo $! > serve.pid",
        "do sleep": "do kill -0 $!; sleep",  # a server that has died is not waited for
    }
    try:
        names = run_blocks(of_section("MLflow"), places)
    finally:
        with suppress(FileNotFoundError, ProcessLookupError):
            print((material / "serve.log").read_text())
            os.kill(int((material / "serve.pid").read_text()), signal.SIGKILL)
    assert (material / "masks" / "models" / "gwm" / "1" / "segmenter.json").is_file()
    (answer,) = json.loads((material / "answer.json").read_text())["predictions"]
    (row,) = pq.read_table(next(material.glob("masks/shards/*.parquet"))).to_pylist()
    assert row["mask_rle"].decode() == answer["mask_rle"]
    assert json.loads((material / "predicted.json").read_text())["predictions"] == [answer]
    model = names["mlflow"].pyfunc.load_model("models:/gwm@champion")
    assert model.predict([{"image": (material / "photo.jpg").read_bytes()}]) == [answer]
    assert names["predictions"][0]["error"] is None


def run_blocks(blocks: Sequence[Block], places: Mapping[str, str]) -> dict[str, Any]:
    """Runs the blocks that say no need, with a test's places for theirs, and returns Python's names."""
    names: dict[str, Any] = {"__name__": "guide"}
    running = [block for block in blocks if block.runs]
    assert running
    for block in running:
        page, text = block.page, block.text
        for theirs, ours in places.items():
            text = text.replace(theirs, ours)
        if block.language == "python":
            exec(compile(text, page, "exec"), names)
        elif block.language == "sql":
            assert duckdb.sql(text).fetchall(), text
        elif re.search(r"[$|<>;&]", text) or any(words[0] != "gwm" for words in commands(text)):
            done = subprocess.run(["bash", "-euc", text], capture_output=True, text=True, check=False)
            assert done.returncode == 0, f"{page}: {text.strip()}\n{done.stderr}"
        else:  # commands of gwm alone run in this process, which has imported what they need
            for _, command, *words in commands(text):
                given = [command, *words, *(() if "--dry-run" in words else WORDS.get(command, ()))]
                assert main(given) == 0, f"{page}: gwm {shlex.join(given)}"
    return names
