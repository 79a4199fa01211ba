"""`gwm.prepare`, `gwm.train`, `gwm.segment` and `gwm.evaluate` do what their commands do."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet as pq
import pytest
import yaml

import gwm
from gwm.cli.main import main
from gwm.extras.demo.scenes import render_scene, write_davis_layout, write_video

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
