"""A command's run in MLflow, at best effort: the tour has its runs on a server that works."""

import getpass
import json
import math
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet as pq
import pytest
from mlflow import MlflowClient

from gwm.cli.main import main
from gwm.commands.train import train
from gwm.common.fingerprint import digest
from gwm.config import PrepareConfig, TrackingConfig, TrainConfig
from gwm.engine.job import Job
from gwm.extras.demo.scenes import render_scene
from gwm.formats.dataset import Dataset
from gwm.io import storage
from gwm.media.pictures import encode_jpeg
from gwm.tracking import origin
from gwm.tracking.mlflow_logger import MlflowLogger
from gwm_model.config import SegmenterConfig
from tests.helpers.fault_proxy import Faults, fault_proxy


@pytest.fixture(autouse=True)
def _environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("MLFLOW_TRACKING_URI")
    monkeypatch.setenv("MLFLOW_HTTP_REQUEST_TIMEOUT", "60")  # other work may keep this machine busy


def start(
    output: str,
    uri: str | None = None,
    *,
    videos: str = "in",
    made_by: str = "this",
    part: str | None = None,
    experiment: str | None = None,
) -> MlflowLogger:
    tracking = TrackingConfig(uri=uri, experiment=experiment, system_metrics="http" in (uri or ""))
    config = PrepareConfig(videos=videos, output=output, tracking=tracking, part=part)
    place = Dataset(url=storage.absolute(output))
    return MlflowLogger.start(
        Job(command="prepare", config=config, output=place, values={"made by": made_by})
    )


def runs(uri: str, output: str) -> list[Any]:
    client = MlflowClient(tracking_uri=uri)
    experiment = client.get_experiment_by_name("gwm")
    found = client.search_runs([experiment.experiment_id])
    return [run for run in found if run.data.tags["gwm.output"] == output]


@pytest.mark.slow
def test_a_local_run_is_kept_beside_its_output_and_found_again(tmp_path: Path) -> None:
    output, videos = str(tmp_path / "out"), "v" * 9000
    first = start(output, videos=videos)
    first.log_metrics({"loss": 2.0, "odd (name)": 1.0, "nan": math.nan}, step=0)
    assert first.finish("KILLED") == 0
    second = start(output, videos=videos)
    second.log_metrics({"loss": 1.0}, step=1)
    assert second.finish("FINISHED") == 0
    assert start(output, made_by="others").finish("FINISHED") == 0

    found = runs(f"sqlite:///{output}/mlflow.db", output)
    assert len(found) == 2
    for part in ("1/2", "2/2", "1/2"):
        assert start(output, part=part).finish("FINISHED") == 0
    names = sorted(run.info.run_name for run in runs(f"sqlite:///{output}/mlflow.db", output))
    assert names == ["prepare out", "prepare out", "prepare out 1/2", "prepare out 2/2"]
    (run,) = [run for run in found if run.data.tags["gwm.fingerprint"] == digest({"made by": "this"})]
    assert run.info.status == "FINISHED"
    assert (run.data.metrics["loss"], run.data.metrics["odd _name_"]) == (1.0, 1.0)
    assert math.isnan(run.data.metrics["nan"])
    assert run.data.params["estimate_flow.gaps"] == "[1, -1]"
    assert run.data.params["videos"] == "v" * 6000  # MLflow allows no more; the whole value lies beside
    artifacts = {path.name: path.read_text() for path in Path(output, "mlflow_artifacts").rglob("*.*")}
    assert videos in artifacts["params.json"]


@pytest.mark.parametrize(
    ("output", "uri", "lost", "said"),
    [
        ("s3://bucket/out", None, 0, "gwm: not tracked: "),
        ("out", "none", 0, ""),
        (
            "out",
            "foo://user:secret@host",
            2,
            "gwm: not tracked: MLflow at foo://host cannot be used (Unsupported",
        ),
        (
            "out",
            "http://user:secret@127.0.0.1:1",
            2,
            "gwm: not tracked: MLflow at http://127.0.0.1:1 cannot be used (Connection refused).",
        ),
    ],
)
def test_no_place_or_no_server_never_stops_the_job(
    output: str,
    uri: str | None,
    lost: int,
    said: str,
    capsys: pytest.CaptureFixture[str],
    monkeypatch,
    tmp_path,
) -> None:
    monkeypatch.chdir(tmp_path)
    logger = start(output, uri)
    logger.log_metrics({"a": 1.0, "b": 2.0})
    assert logger.finish("FINISHED") == lost
    printed = capsys.readouterr().err
    assert printed.startswith(said)
    assert bool(printed) == bool(said)
    assert "secret" not in printed


@pytest.mark.slow
def test_a_server_takes_many_values_and_pictures(
    mlflow_server: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MLFLOW_SYSTEM_METRICS_SAMPLING_INTERVAL", "0.1")
    client, output = MlflowClient(tracking_uri=mlflow_server), str(tmp_path / "out")
    logger = start(output, mlflow_server)
    for step in range(1200):
        logger.log_metrics({"loss": 1.0 / (step + 1)}, step=step)
    picture = encode_jpeg(np.full((8, 16, 3), 200, np.uint8))
    for step in (10, 20):
        logger.log_picture("regions", picture, step)
    assert logger.flush() == 0
    (run,) = runs(mlflow_server, output)
    while "system/cpu_utilization_percentage" not in run.data.metrics:  # sent after a moment
        run = client.get_run(run.info.run_id)
    assert logger.finish("FINISHED") == 0
    assert len(client.get_metric_history(run.info.run_id, "loss")) == 1200
    images = [file.path for file in client.list_artifacts(run.info.run_id, "images")]
    shown = [re.findall(r"regions\Wstep\W(\d+)", path) for path in images if path.endswith(".png")]
    assert sorted(shown) == [["10"], ["20"]]


def test_a_run_shows_the_options_and_totals_of_the_latest_command(
    mlflow_server: str, make_video: Any, tmp_path: Path, without_ray: None
) -> None:
    videos, output = make_video("a.mp4", num_frames=4).parent, str(tmp_path / "flow")

    def prepare(*options: str) -> Any:
        words = "estimate_flow.estimator=dis", f"tracking.uri={mlflow_server}", *options
        main(["prepare", str(videos), output, *words])
        (run,) = runs(mlflow_server, output)
        return run.data

    def changed(run: Any) -> dict[str, str]:
        return {name: value for name, value in run.tags.items() if name.startswith("gwm.latest.")}

    (videos / "broken.mp4").write_bytes(b"no video")
    first = prepare()
    assert (first.metrics["units_done"], first.metrics["units_quarantined"], changed(first)) == (1, 1, {})

    (videos / "broken.mp4").unlink()
    second = prepare("retry_quarantined=true")
    assert changed(second) == {"gwm.latest.retry_quarantined": "True"}
    totals = [second.metrics[name] for name in ("rows", "units_done", "units_skipped", "units_quarantined")]
    assert totals == [0, 0, 1, 0]
    assert (second.metrics["output/rows"], second.metrics["output/videos"]) == (4, 1)
    assert changed(prepare()) == {}
    for name in ("seconds/decode_clip", "seconds/total", "rates/rows_per_s"):  # the reruns had no work
        assert second.metrics[name] == first.metrics[name] > 0


def test_runs_have_their_user_and_the_files_that_they_read(
    mlflow_server: str, make_video: Any, tiny_model: str, tmp_path: Path, without_ray: None
) -> None:
    for name in ("a/1.mp4", "a/2.mp4", "b/3.mp4"):
        make_video(name, num_frames=4)

    def read(command: str, videos: str, output: str, *options: str) -> tuple[str, int]:
        spec, output = str(tmp_path / "videos" / videos), str(tmp_path / output)
        assert main([command, spec, output, f"tracking.uri={mlflow_server}", *options]) == 0
        run = runs(mlflow_server, output)[0]
        assert run.info.user_id == getpass.getuser()
        (used,) = [each.dataset for each in run.inputs.dataset_inputs if each.tags[0].value == "input"]
        assert json.loads(used.source) == {"uri": spec}
        return used.digest, json.loads(used.profile)["num_files"]

    dis = "estimate_flow.estimator=dis"
    of_flow = read("prepare", "a", "flow", dis, "decode.clip_frames=2")
    assert of_flow == read("segment", "a", "masks", f"model={tiny_model}", "report.num_samples=0")
    of_others = read("prepare", "b", "other-flow", dis)
    assert (of_flow[1], of_others[1]) == (2, 1)
    assert of_flow[0] != of_others[0]
    assert sum(read("prepare", "a", "parts", dis, f"part={part}/2")[1] for part in (1, 2)) == 2


def test_a_submitted_job_has_the_user_who_submitted_it(monkeypatch: pytest.MonkeyPatch) -> None:
    metadata = {"user": "ada", "job_submission_id": "gwm-prepare-1"}
    monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", json.dumps({"metadata": metadata}))
    assert (origin.user_name(), origin.ray_job()) == ("ada", "gwm-prepare-1")


@pytest.mark.slow
def test_a_retraining_has_its_initial_model_as_an_input(
    mlflow_server: str, train_config: TrainConfig, tiny_model: str, tmp_path: Path, without_ray: None
) -> None:
    def trained(output: str, initial_model: str) -> Any:
        tracking = replace(train_config.tracking, uri=mlflow_server, registered_model=tmp_path.name)
        changes = {"output": str(tmp_path / output), "initial_model": initial_model, "tracking": tracking}
        train(replace(train_config, num_steps=1, segmenter=SegmenterConfig(), **changes))
        return MlflowClient(mlflow_server).get_run(runs(mlflow_server, changes["output"])[0].info.run_id)

    first = trained("first", tiny_model)
    (folder,) = [
        each.dataset for each in first.inputs.dataset_inputs if each.tags[0].value == "initial_model"
    ]
    assert json.loads(folder.source) == {"uri": tiny_model}
    second = trained("second", name := f"models:/{tmp_path.name}/1")
    assert [each.model_id for each in second.inputs.model_inputs] == [first.outputs.model_outputs[0].model_id]
    assert second.data.params["initial_model"] == name
    assert {"seconds/start", "seconds/report", "rates/steps_per_s"} <= second.data.metrics.keys()


def test_a_run_of_segment_describes_the_whole_output_and_keeps_its_report(
    mlflow_server: str, tiny_model: str, tmp_path: Path, without_ray: None, capsys: pytest.CaptureFixture[str]
) -> None:
    photos, output = tmp_path / "photos", tmp_path / "masks"
    photos.mkdir()
    (photos / "broken.jpg").write_bytes(b"no image")
    words = ["segment", str(photos), str(output), f"model={tiny_model}", f"tracking.uri={mlflow_server}"]
    for seed in range(2):
        (photos / f"{seed}.jpg").write_bytes(encode_jpeg(render_scene(seed, num_frames=1).frames[0]))
        assert main([*words, "frames=false"]) == 2
        printed = capsys.readouterr()
        reason = json.loads(printed.out)["first_failure"]["reason"]
        assert f"The first is broken.jpg: {reason}." in printed.err
    (run,) = runs(mlflow_server, str(output))
    masks, metrics = pq.read_table(output / "shards").to_pydict(), run.data.metrics
    assert reason in masks["error"]
    assert (metrics["output/rows"], metrics["output/measured_masks"]) == (3, 2)
    qualities = [quality for quality in masks["quality"] if quality is not None]
    assert metrics["output/quality_p25"] == pytest.approx(np.percentile(qualities, 25))
    stored = MlflowClient(mlflow_server).download_artifacts(run.info.run_id, "report.html", str(tmp_path))
    assert Path(stored).read_text() == (output / "report.html").read_text()


def test_a_users_own_report_is_not_uploaded_and_an_old_warning_goes(
    mlflow_server: str, tmp_path: Path
) -> None:
    (tmp_path / "report.html").write_text("private")
    for warning in ("It may be wrong.", ""):
        logger = start(str(tmp_path), mlflow_server)
        logger.log_result({"command": "prepare", "output": str(tmp_path), "warning": warning})
        assert logger.finish("FINISHED") == 0
        (run,) = runs(mlflow_server, str(tmp_path))
        assert run.data.tags.get("gwm.warning") == (warning or None)
    assert not MlflowClient(mlflow_server).list_artifacts(run.info.run_id)


def test_an_outage_in_the_middle_loses_entries_not_the_job(
    mlflow_server: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    output = str(tmp_path / "out")
    with fault_proxy(mlflow_server, Faults()) as proxy:
        logger = start(output, proxy.endpoint)
        logger.log_metrics({"loss": 3.0}, step=0)
        assert logger.flush() == 0
    for step in range(1, 51):
        logger.log_metrics({"loss": 1.0}, step=step)
    lost = logger.finish("FINISHED")
    assert lost > 50  # fifty values, the run's end, and what is known of the machine
    (run,) = runs(mlflow_server, output)
    assert run.data.metrics["loss"] == 3.0
    assert run.info.status == "RUNNING"
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(
        f"gwm: {lost} entries did not reach MLflow at {proxy.endpoint} (Connection refused)"
    )
    assert line.endswith("; the job was not affected.")


def test_a_deleted_experiment_is_named_and_both_remedies_help(
    mlflow_server: str, tiny_model: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    client, output = MlflowClient(tracking_uri=mlflow_server), str(tmp_path / "out")
    client.delete_experiment(deleted := client.create_experiment("deleted"))
    logger = start(output, mlflow_server, experiment="deleted")
    advice = (
        "experiment deleted is deleted: restore it in MLflow, or name another one with tracking.experiment="
    )
    assert advice in logger.log_segmenter(tiny_model, "0", 1)
    logger.finish("FINISHED")
    assert all(advice in line for line in capsys.readouterr().err.splitlines())
    client.restore_experiment(deleted)
    for name in ("deleted", "another"):
        assert start(output, mlflow_server, experiment=name).finish("FINISHED") == 0
        assert len(client.search_runs([client.get_experiment_by_name(name).experiment_id])) == 1


@pytest.fixture(scope="module")
def experiment_ids(mlflow_server: str) -> dict[str, str]:
    client = MlflowClient(tracking_uri=mlflow_server)
    ids = {name: client.create_experiment(name) for name in ("harbour", "airport", "closed")}
    client.delete_experiment(ids["closed"])
    return ids


@pytest.mark.parametrize(
    ("option", "name", "with_id_of", "expected"),
    [
        (None, "", "", "gwm"),
        (None, "station", "", "station"),
        (None, "", "harbour", "harbour"),
        (None, "harbour", "harbour", "harbour"),
        ("gwm", "harbour", "airport", "gwm"),
    ],
)
def test_mlflows_variables_choose_the_experiment_unless_the_option_does(
    option: str | None,
    name: str,
    with_id_of: str,
    expected: str,
    experiment_ids: dict[str, str],
    mlflow_server: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("MLFLOW_EXPERIMENT_NAME", name)
    monkeypatch.setenv("MLFLOW_EXPERIMENT_ID", experiment_ids.get(with_id_of, ""))
    for status in ("KILLED", "FINISHED"):
        assert start(str(tmp_path), mlflow_server, experiment=option).finish(status) == 0
    client = MlflowClient(tracking_uri=mlflow_server)
    experiment = client.get_experiment_by_name(expected)
    (run,) = client.search_runs([experiment.experiment_id], f"tags.`gwm.output` = '{tmp_path}'")
    assert run.info.status == "FINISHED"


@pytest.mark.parametrize(
    ("name", "with_id_of", "said"),
    [
        ("harbour", "airport", "MLFLOW_EXPERIMENT_NAME=harbour is its experiment "),
        ("", "closed", "its experiment closed is deleted"),
        ("", "987654", "it has no experiment with MLFLOW_EXPERIMENT_ID=987654"),
        ("", "no-number", "it has no experiment with MLFLOW_EXPERIMENT_ID=no-number"),
    ],
)
def test_variables_that_name_no_usable_experiment_are_named(
    name: str,
    with_id_of: str,
    said: str,
    experiment_ids: dict[str, str],
    mlflow_server: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("MLFLOW_EXPERIMENT_NAME", name)
    monkeypatch.setenv("MLFLOW_EXPERIMENT_ID", experiment_ids.get(with_id_of, with_id_of))
    start(str(tmp_path), mlflow_server).finish("FINISHED")
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("gwm: not tracked: ")
    assert said in line


@pytest.mark.slow
def test_the_id_of_an_experiment_means_nothing_in_the_store_of_an_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("MLFLOW_EXPERIMENT_ID", "7")
    assert start(str(tmp_path)).finish("FINISHED") == 0
    assert len(runs(f"sqlite:///{tmp_path}/mlflow.db", str(tmp_path))) == 1
    assert "MLFLOW_EXPERIMENT_ID is ignored" in capsys.readouterr().err


def test_by_default_no_experiment_is_named_so_that_the_variables_apply() -> None:
    assert TrackingConfig().experiment is None
