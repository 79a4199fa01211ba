"""What `gwm status` and MLflow show of a job while it runs."""

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from mlflow import MlflowClient

from gwm.cli import status, unfinished
from gwm.cli.main import main
from gwm.commands.prepare import prepare
from gwm.commands.train import train
from gwm.common.errors import GwmError
from gwm.common.load_config import load_config
from gwm.common.local_ray import is_running
from gwm.config import PrepareConfig, PreparePlacement, TrainConfig
from gwm.engine import last_minute, liveness, watch
from gwm.engine.marking import marked_for_job
from gwm.flow import job as flow
from gwm.flow.decode_clip import DecodeClip
from gwm.resume.units import Clip
from gwm.training import loop
from tests.helpers.few_workers import words_of

SCRIPT = """
import sys
from tests.pipeline.engine.test_watch import prepare_with_stall
if sys.argv[1] == "on Ray":
    import ray
    from gwm.engine.ray_start import NO_DASHBOARD
    ray.init(address="local", num_cpus=3, log_to_driver=False, **NO_DASHBOARD)
prepare_with_stall(sys.argv[2:])
"""


class StallingDecoder(DecodeClip):
    """Hangs in the second video for as long as a file exists."""

    @classmethod
    def name(cls) -> str:
        return DecodeClip.name()

    def work(self, unit: Clip) -> Iterator[Clip]:
        while unit.source == "b.mp4" and Path(os.environ["STALL"]).exists():
            time.sleep(0.05)
        return super().work(unit)


def prepare_with_stall(words: list[str]) -> None:
    flow.DecodeClip = StallingDecoder  # type: ignore[misc]
    watch.SECONDS_BETWEEN_LOOKS = liveness.HEARTBEAT_S = 0.2
    last_minute.RECENT_S = 15.0 if is_running() else 1.0  # Ray's workers report only every ten seconds
    prepare(load_config(PrepareConfig, None, words))


def row_once(output: str, is_wanted: Callable[[status.Line], object], has_ended: Callable[[], object]) -> Any:
    """Returns the row of `gwm status` as soon as it is as wanted, which must be before the job has ended."""
    while not has_ended():
        with suppress(GwmError):
            if is_wanted(row := status.output_status(output)[0]):
                return row
        time.sleep(0.05)
    raise AssertionError("The job has ended first.")


@pytest.mark.parametrize("where", ["in one process", pytest.param("on Ray", marks=pytest.mark.slow)])
def test_a_stage_that_hangs_is_named_although_no_result_arrives(
    where: str, stages: Any, make_video: Any, mlflow_server: str, tmp_path: Path
) -> None:
    for name in ("a.mp4", "b.mp4"):
        make_video(name, num_frames=8)
    (stall := tmp_path / "stall").touch()
    config, client = stages.config(), MlflowClient(mlflow_server)
    if where == "in one process":
        config = replace(config, placement=PreparePlacement())

    def logged() -> Any:
        experiment = client.get_experiment_by_name("gwm").experiment_id
        return client.search_runs([experiment], f"tags.`gwm.output` = '{config.output}'")[0].data

    def is_stalled(row: status.Line) -> bool:
        if (row.get("frames_per_s"), row.get("bottleneck")) != (0, "decode_clip"):
            return False
        run = logged()
        rate = run.metrics.get("recent/rates/frames_per_s")
        return (rate, run.tags.get("gwm.bottleneck")) == (0, "decode_clip")

    command = [sys.executable, "-c", SCRIPT, where, *words_of(config), f"tracking.uri={mlflow_server}"]
    with subprocess.Popen(command, env=os.environ | {"STALL": str(stall)}) as job:
        try:
            row = row_once(config.output, is_stalled, lambda: job.poll() is not None)
        finally:
            stall.unlink()
    assert (row["state"], job.returncode) == ("running", 0)
    assert "bottleneck" not in status.output_status(config.output)[0]
    assert ("gwm.ray_job" in logged().tags) == (where == "on Ray")


def test_a_job_that_waits_for_its_input_says_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], without_ray: None
) -> None:
    model, masks = str(tmp_path / "model"), str(tmp_path / "masks")
    monkeypatch.setattr(liveness, "_pid_here", lambda _: None)  # as if another machine trained
    with marked_for_job("train", model):
        pass

    def look(_seconds: float) -> None:
        rows.extend(status.output_status(masks))
        monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
        status.show_outputs([masks])
        raise KeyboardInterrupt

    rows: list[status.Line] = []
    monkeypatch.setattr(unfinished, "time", Mock(monotonic=time.monotonic, sleep=look))
    assert main(["segment", str(tmp_path / "photos"), masks, f"model={model}"]) == 130
    assert [(row["state"], row["waiting_for"]) for row in rows] == [("waiting", model)]
    assert f"\n  waiting_for: {model}\n" in capsys.readouterr().err  # a command has stdout for its summary


def test_a_training_names_its_phase(
    train_config: TrainConfig, monkeypatch: pytest.MonkeyPatch, without_ray: None
) -> None:
    monkeypatch.setattr(liveness, "HEARTBEAT_S", 0.05)
    monkeypatch.setattr(watch, "SECONDS_BETWEEN_LOOKS", 0.05)
    config = replace(train_config, num_steps=2, tracking=replace(train_config.tracking, uri="none"))

    def is_validating(row: status.Line) -> object:
        return row["done"] == 2 and row.get("phase") == row.get("bottleneck") == "validation"

    with ThreadPoolExecutor(1) as thread:
        row = thread.submit(
            row_once, config.output, is_validating, Path(config.output, "summary.json").exists
        )
        monkeypatch.setattr(loop, "fit_background", lambda _: row.result())
        train(config)
    assert row.result()["left_s"] is None
    assert "phase" not in status.output_status(config.output)[0]
