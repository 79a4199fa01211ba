"""`gwm.prepare`, `gwm.train`, `gwm.segment` and `gwm.evaluate` do what their commands do."""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet as pq
import pytest
import torch
import yaml

import gwm
from gwm.cli.main import main
from gwm.extras.demo.scenes import render_scene, write_davis_layout, write_video
from gwm.formats.record import encode_record, parse_record
from gwm.io.config_paths import listed_places, with_absolute_paths
from tests.helpers.paths import TESTS

MODEL, PHOTO = TESTS / "released/fb2ae98/model", TESTS / "released/fb2ae98/photos/duck.jpg"
UNET = {"architecture": "unet", "height_px": 32, "width_px": 48, "hidden_channels": 8, "num_masks": 3}
NO_PICTURES = {"num_samples": 0}
VARYING = ("seconds", "network_busy", "busy_workers", "bottleneck", "rates")
"""How the keys of a summary end whose values depend on the clock."""


@pytest.fixture
def inputs(tmp_path: Path, without_ray: None) -> Path:
    """A folder with a `videos` folder, its `truth`, and a `train.yaml`."""
    scene = render_scene(0, num_frames=5, height_px=48, width_px=64)
    (tmp_path / "videos").mkdir()
    write_video(tmp_path / "videos/a.mp4", scene.frames)
    write_davis_layout(tmp_path / "truth", {"a": scene})
    training = {"segmenter": UNET, "num_steps": 3, "batch_size": 2, "report": NO_PICTURES}
    (tmp_path / "train.yaml").write_text(yaml.safe_dump(training))
    return tmp_path


def without_times(summary: dict[str, Any]) -> dict[str, Any]:
    """Returns a summary as JSON has it, without the values that depend on the clock."""
    return {key: value for key, value in json.loads(json.dumps(summary)).items() if not key.endswith(VARYING)}


def contents(folder: Path, pattern: str) -> dict[str, bytes]:
    found = {file.name: file.read_bytes() for file in folder.glob(pattern)}
    assert found
    return found


def test_each_function_gives_the_files_and_the_summary_of_its_command(
    inputs: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    typed, called = inputs / "typed", inputs / "called"
    called.mkdir()
    monkeypatch.chdir(called)
    printed = []
    for command in (
        "prepare ../videos flow estimate_flow.estimator=dis decode.short_side_px=48",
        "train flow model seed=2 --config ../train.yaml",
        "segment ../videos masks model=model fast_path=false refine.method=none report.num_samples=0",
        "evaluate masks ../truth report.num_samples=0",
        "evaluate model ../truth refine.method=none report.num_samples=0",
    ):
        assert main(command.split()) == 0
        printed.append(json.loads(capfd.readouterr().out))

    called.rename(typed)  # a fingerprint covers the paths of flow and models, so both runs have the same ones
    called.mkdir()
    monkeypatch.chdir(called)
    plain: dict[str, Any] = {"refine": {"method": "none"}, "report": NO_PICTURES}
    returned = [
        gwm.prepare("../videos", "flow", estimate_flow={"estimator": "dis"}, decode={"short_side_px": 48}),
        gwm.train([Path("flow")], "model", config=Path("../train.yaml"), seed=2),
        gwm.segment("../videos", "masks", model="model", fast_path=False, **plain),
        gwm.evaluate("masks", "../truth", report=NO_PICTURES),
        gwm.evaluate("model", "../truth", **plain),
    ]

    for one, other in zip(returned, printed, strict=True):
        other.pop("next", None)  # the command line adds which command may follow
        assert without_times(one) == without_times(other)
    for files in ("flow/shards/*", "model/segmenter.safetensors", "masks/shards/*"):
        assert contents(called, files) == contents(typed, files)
    for scores in ("masks-scores/scores.parquet", "model-scores/scores.parquet"):
        np.testing.assert_equal(*(pq.read_table(run / scores).to_pydict() for run in (called, typed)))


def test_a_config_file_may_name_input_and_output_and_any_thread_may_call(inputs: Path) -> None:
    places = {"videos": str(inputs / "videos"), "output": str(inputs / "flow")}
    (inputs / "prepare.yaml").write_text(yaml.safe_dump(places | {"estimate_flow": {"estimator": "dis"}}))
    with ThreadPoolExecutor(1) as thread:
        summary = thread.submit(gwm.prepare, config=inputs / "prepare.yaml").result()
    assert summary["rows"] == 5


def test_python_values_stay_as_they_are(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("gwm.library.commands.run_command", lambda _, config, _given: {"config": config})
    flows = ["runs/a,1", "runs/ b", 'runs/"c", [d]']
    config = gwm.train(map(Path, flows), "null", classes=["car, van", 7], device=torch.device("cpu"))[
        "config"
    ]
    assert listed_places(with_absolute_paths(config).flow) == [str(tmp_path / flow) for flow in flows]
    assert (config.output, config.classes, config.device) == ("null", ("car, van", "7"), "cpu")
    config = gwm.train(["a,1"], 2024, classes="car, van", optimizer=None, seed=np.int64(3))["config"]
    assert (config.flow, config.output, config.classes, config.seed) == ("a,1", "2024", ("car, van",), 3)
    config = gwm.evaluate("builtin", "truth/", input_scales=np.array([1, 1.5]), classes=None)["config"]
    assert (config.data, config.input_scales, config.classes) == ("truth", (1.0, 1.5), ())


def test_lists_of_files_share_an_output_that_finds_them_from_any_folder(
    inputs: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(inputs)
    files = [Path(shutil.copy(PHOTO, name)) for name in ("a, 1.jpg", "b.jpg", "c.jpg")]
    options = {"model": MODEL, "report": NO_PICTURES}
    counts = [
        gwm.segment(some, "masks", **options)["images"] for some in (files[:1], files[:2], iter(files[2:]))
    ]
    assert counts == [1, 1, 1]
    Path("masks").rename("moved")
    monkeypatch.chdir("videos")
    capfd.readouterr()
    assert main(["export", "../moved", "cutouts"]) == main(["verify", "../moved"]) == 0
    assert "taken off" not in capfd.readouterr().err
    assert {file.stem for file in Path("cutouts").rglob("*.png")} == {file.stem for file in files}


@pytest.mark.parametrize(
    ("videos", "output", "said"),
    [
        (["videos/a.mp4"], None, "Name an output too"),
        ([], "flow", "The list of inputs is empty"),
        (["videos"], "flow", "videos is a folder or a pattern"),
        ([np.zeros((2, 2, 3))], "flow", "must be a path or a URL"),
        (["http://me:secret@127.0.0.1/a.mp4"], "flow", "password or query of http://127.0.0.1/a.mp4"),
        (["videos/b.mp4"], "flow", "there is no"),
    ],
)
def test_a_wrong_list_is_refused_and_leaves_nothing(
    videos: Any, output: str | None, said: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("videos").mkdir()
    with pytest.raises(gwm.GwmError, match=said):
        gwm.prepare(videos, output)
    assert [*Path().rglob("*")] == [Path("videos")]


@pytest.mark.parametrize(
    ("typed", "root", "found"),
    [
        ("project/photos", "/home/project/photos", "/home/project/photos"),
        ("../photos/*/*.jpg", "/home/photos", "/home/photos/*/*.jpg"),
        ("a/a/list.txt", "/a/a/a", "/a/a/a/list.txt"),
        (".", "/home/photos", "/home/photos"),
        ("s3://bucket/2024-", "s3://bucket", "s3://bucket/2024-"),
    ],
)
def test_an_output_knows_its_inputs_in_any_working_folder(typed: str, root: str, found: str) -> None:
    assert parse_record(encode_record("masks", {"images": typed}, root)).inputs == found


@contextmanager
def in_float64() -> Iterator[None]:
    torch.set_default_dtype(torch.float64)
    try:
        yield
        assert torch.get_default_dtype() == torch.float64
    finally:
        torch.set_default_dtype(torch.float32)


def test_the_callers_modes_of_torch_change_no_training_and_stay(inputs: Path) -> None:
    flow, config = inputs / "flow,1", inputs / "train.yaml"
    gwm.prepare(
        [inputs / "videos/a.mp4"], flow, estimate_flow={"estimator": "dis"}, decode={"short_side_px": 48}
    )
    with torch.inference_mode(), torch.autocast("cpu"), in_float64(), torch.device("meta"):
        gwm.train([flow], inputs / "in-modes", config=config)
        assert (torch.is_inference_mode_enabled(), torch.is_grad_enabled()) == (True, False)
        assert (torch.is_autocast_enabled("cpu"), torch.get_default_device().type) == (True, "meta")
    gwm.train(flow, inputs / "plain", config=config)
    assert contents(inputs, "in-modes/segmenter.safetensors") == contents(
        inputs, "plain/segmenter.safetensors"
    )


def test_a_loss_has_gradients_after_it_was_computed_for_inference() -> None:
    masks, flow = torch.rand(1, 2, 11, 13).softmax(1).requires_grad_(), torch.rand(1, 2, 11, 13)
    with torch.inference_mode():
        gwm.motion_loss(masks, flow)
    gwm.motion_loss(masks, flow).backward()
    assert masks.grad.any()


def test_mistakes_raise_the_commands_sentence_and_leave_no_output(inputs: Path) -> None:
    with pytest.raises(gwm.GwmError, match="did you mean 'max_frames'"):
        gwm.prepare(inputs / "videos", inputs / "flow", max_frame=3)
    with pytest.raises(gwm.GwmError, match="There is no optical flow in"):
        gwm.train(inputs / "videos", inputs / "model")
    with pytest.raises(gwm.GwmError, match="TRUTH is missing"):
        gwm.evaluate("builtin")
    assert sorted(path.name for path in inputs.iterdir()) == ["train.yaml", "truth", "videos"]


def test_importing_gwm_and_its_functions_loads_neither_torch_nor_ray() -> None:
    program = """
import sys, gwm
assert not {"torch", "ray", "pyarrow"} & sys.modules.keys()
gwm.prepare, gwm.train, gwm.evaluate, gwm.read_flow, gwm.read_masks
assert not {"torch", "ray"} & sys.modules.keys()
"""
    subprocess.run([sys.executable, "-c", program], check=True)
