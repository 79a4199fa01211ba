"""A command waits for the job that still writes its input, and refuses that input if the job has died."""

import json
import os
import shutil
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import gwm
from gwm.cli import unfinished
from gwm.cli.main import main
from gwm.engine import liveness, progress
from gwm.formats.job_states import read_progress, read_states, write_state
from gwm.formats.migrate import FORMAT_VERSION
from tests.helpers.advice import options_of
from tests.helpers.paths import TESTS
from tests.helpers.released import restore_latest

REFUSAL = "is unfinished"
CHECKPOINT_ADVICE = "or use its latest checkpoint with allow_unfinished=true"


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unfinished, "SECONDS_BETWEEN_LOOKS", 0.01)


@pytest.fixture
def masks(tmp_path: Path) -> Path:
    return shutil.copytree(TESTS / "released/55b0ec29", tmp_path / "project") / "masks"


def report(output: Path, name: str = "progress.json", **values: Any) -> None:
    """Writes the progress file of a job that runs on another machine."""
    running = {"command": "segment", "state": "running", "updated": time.time(), "host": "other", "pid": 1}
    (output / "new").write_text(json.dumps(running | values))
    (output / "new").replace(output / name)


def export(masks: Path) -> int:
    return main(["export", str(masks), str(masks.with_name("counts.csv"))])


@pytest.mark.parametrize(
    ("command", "option", "released"),
    [
        ("train", "flow", "flow"),
        ("train", "initial_model", "half"),
        ("segment", "model", "half"),
        ("evaluate", "masks", "masks"),
        ("export", "masks", "masks"),
    ],
)
def test_a_command_waits_until_the_job_before_it_ends(
    command: str, option: str, released: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    earlier = shutil.copytree(TESTS / "released/fb2ae98" / released, tmp_path / "earlier")
    report(earlier)
    states = ["running", "running", "finished"]
    clock = SimpleNamespace(time=time.time, monotonic=time.monotonic)

    def work(_: float) -> None:
        report(earlier, state=states.pop(0))
        if not states and released == "half":
            shutil.copy(TESTS / "released/fb2ae98/model/segmenter.json", earlier)

    clock.sleep = work
    monkeypatch.setattr(unfinished, "time", clock)
    config = SimpleNamespace(output=str(tmp_path / "new"), **{option: str(earlier)})
    unfinished.wait_for_earlier_jobs(command, config)
    said = capsys.readouterr().err
    assert not states
    assert said.count("waiting for") == 1


def test_a_resumed_training_does_not_wait_for_more_flow(tmp_path: Path, capsys: Any) -> None:
    flow = shutil.copytree(TESTS / "released/fb2ae98/flow", tmp_path / "flow")
    report(flow)
    config = SimpleNamespace(flow=str(flow), output=str(TESTS / "released/fb2ae98/half"))
    unfinished.wait_for_earlier_jobs("train", config)
    assert not capsys.readouterr().err


@pytest.mark.parametrize("sign", ["silence", "no process", "this process", "a clock that is ahead"])
def test_the_output_of_a_dead_job_is_refused(
    sign: str, masks: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    with subprocess.Popen(["true"]) as ended:
        pass
    values = {
        "silence": {"updated": time.time() - 61},
        "no process": {"host": socket.gethostname(), "pid": ended.pid},
        "this process": {"host": socket.gethostname(), "pid": os.getpid()},
        "a clock that is ahead": {"updated": time.time() + 3600},
    }
    report(masks, **values[sign])
    must_watch = sign in ("silence", "a clock that is ahead")  # another machine's time proves nothing
    if must_watch:
        monkeypatch.setattr(unfinished, "SILENT_AFTER_S", 0.1)
    assert export(masks) == 1
    said = capsys.readouterr().err
    assert REFUSAL in said
    assert not masks.with_name("counts.csv").exists()
    assert ("waiting for" in said) == must_watch


def test_a_command_that_has_waited_for_a_training_does_not_take_its_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    half = shutil.copytree(TESTS / "released/fb2ae98/half", tmp_path / "half")
    report(half, command="train")
    clock = SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: report(half, state="interrupted"))
    monkeypatch.setattr(unfinished, "time", clock)
    config = SimpleNamespace(output=str(tmp_path / "new"), model=str(half))
    for _ in range(2):
        with pytest.raises(gwm.GwmError, match=CHECKPOINT_ADVICE):
            unfinished.wait_for_earlier_jobs("segment", config)
    config.allow_unfinished = True
    assert unfinished.wait_for_earlier_jobs("segment", config) == [str(half)]


@pytest.mark.parametrize(
    "command",
    [
        "segment {released}/photos new model=half",
        "adapt {released}/photos new model=half",
        "distill {released}/photos new model=half",
        "train {released}/flow new initial_model=half",
        "evaluate half {released}/truth output=new",
        "export half new format=onnx",
        "serve model=half",
    ],
)
def test_an_unfinished_training_is_no_model_by_default(
    command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    released = TESTS / "released/fb2ae98"
    report(shutil.copytree(released / "half", tmp_path / "half"), command="train", state="interrupted")
    monkeypatch.chdir(tmp_path)
    assert main(command.format(released=released).split()) == 1
    assert CHECKPOINT_ADVICE in capsys.readouterr().err
    assert not Path("new").exists()
    assert "allow_unfinished" in options_of(command.partition(" ")[0])


def test_python_loads_an_unfinished_training_only_on_request() -> None:
    half = TESTS / "released/fb2ae98/half"
    for load in (gwm.load, gwm.AddMasks):
        with pytest.raises(gwm.GwmError, match=CHECKPOINT_ADVICE):
            load(half)
    assert gwm.load(half, allow_unfinished=True)(np.zeros((8, 8, 3), np.uint8)).mask.shape == (8, 8)


@pytest.fixture
def stopped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working folder, with `flow` and `masks` whose jobs were interrupted."""
    restore_latest(tmp_path, ["photos", "videos", "flow", "masks", "tiny-model"])
    monkeypatch.chdir(tmp_path)
    for output in ("flow", "masks"):
        record = Path(output, "dataset.json")  # it is opened, so that a rerun could finish it
        record.write_text(json.dumps(json.loads(record.read_text()) | {"schema_version": FORMAT_VERSION}))
        (job,) = read_states(output)
        write_state(output, replace(job, state="interrupted"))
    shutil.copytree("photos", "truth/images")
    shutil.copytree(
        "masks", "truth/masks", ignore=lambda _, names: [name for name in names if ".png" not in name]
    )
    return tmp_path


@pytest.mark.parametrize(
    "command",
    [
        "train flow new",
        "train [flow,flow] new",
        "segment videos new model=tiny-model flow=flow refine.use_flow=true",
        "evaluate masks truth output=new",
        "evaluate tiny-model truth flow=flow output=new",
        "export masks new format=png",
        "export flow new format=flo",
    ],
)
def test_every_command_refuses_an_unfinished_output(command: str, stopped: Path, capsys: Any) -> None:
    assert main(command.split()) == 1
    assert "was interrupted: run that command to finish it" in capsys.readouterr().err
    assert not (stopped / "new").exists()


@pytest.mark.usefixtures("stopped")
@pytest.mark.parametrize("name", ["read_flow", "open_flow_dataset", "read_masks", "events", "tracks"])
def test_every_reader_refuses_an_unfinished_output(name: str) -> None:
    with pytest.raises(gwm.GwmError, match=REFUSAL):
        getattr(gwm, name)("flow" if "flow" in name else "masks")


@pytest.mark.usefixtures("without_ray")
def test_scores_and_exports_record_that_they_took_an_unfinished_output(stopped: Path, capsys: Any) -> None:
    expected = [str(stopped / "masks")]
    assert gwm.open_flow_dataset("flow", allow_unfinished=True).num_frames
    gwm.evaluate("masks", "truth", output="scores", allow_unfinished=True, tracking={"uri": "none"})
    assert read_progress("scores", "summary.json")["unfinished_inputs"] == expected
    capsys.readouterr()
    assert main(["export", "masks", "labels.json", "allow_unfinished=true"]) == 0
    assert json.loads(capsys.readouterr().out)["unfinished_inputs"] == expected
    assert read_progress(".", "labels.json")["info"]["unfinished_inputs"] == expected


@pytest.mark.variant
@pytest.mark.usefixtures("without_ray")
def test_a_training_on_unfinished_flow_records_that_in_every_rerun(stopped: Path) -> None:
    words = [
        "train",
        "flow",
        "new",
        "--config",
        str(TESTS / "released/fb2ae98/train.yaml"),
        "tracking.uri=none",
    ]
    for more in (["num_steps=2", "allow_unfinished=true"], ["num_steps=2"], ["num_steps=3"], ["num_steps=3"]):
        assert main([*words, *more]) == 0
        assert read_progress("new", "summary.json")["unfinished_inputs"] == [str(stopped / "flow")]


def test_a_split_job_is_finished_with_its_last_part(masks: Path, capsys: Any) -> None:
    for part, lacks_a_part in ((1, True), (2, False)):
        report(masks, f"progress-{part}-of-2.json", state="finished", updated=2e9 + part)
        assert export(masks) == lacks_a_part
        assert (REFUSAL in capsys.readouterr().err) == lacks_a_part


def test_released_outputs_count_as_finished_even_without_their_progress(masks: Path, capsys: Any) -> None:
    assert export(masks) == 0
    (masks / "progress.json").write_text("{}")
    assert export(masks) == 0
    (masks / "progress.json").unlink()
    assert export(masks) == 0
    assert REFUSAL not in capsys.readouterr().err


def test_a_job_shows_that_it_lives_during_a_long_unit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def next_report(after: float) -> None:
        while read_progress(str(tmp_path))["updated"] == after:
            time.sleep(0.01)

    monkeypatch.setattr(liveness, "HEARTBEAT_S", 0.01)
    with ThreadPoolExecutor(1) as thread, progress.JobProgress("prepare", str(tmp_path), unit="clips"):
        thread.submit(next_report, read_progress(str(tmp_path))["updated"]).result(60)
    assert read_progress(str(tmp_path))["state"] == "finished"
