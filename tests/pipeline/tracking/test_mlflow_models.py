"""Segmenters on a real MLflow server: logged, registered, loaded by MLflow, and used by their names."""

import base64
import json
import re
import shutil
import sys
import uuid
from dataclasses import dataclass, replace
from importlib import metadata
from pathlib import Path
from typing import Any

import cv2
import grimp
import mlflow
import pyarrow.parquet as pq
import pytest
from mlflow.pyfunc import scoring_server
from mlflow.store.artifact.s3_artifact_repo import _cached_get_s3_client
from packaging.utils import canonicalize_name

from gwm.cli import dry_run
from gwm.cli.final_summary import result_lines
from gwm.cli.jobs import submit
from gwm.cli.main import main
from gwm.common.errors import GwmError
from gwm.config import (
    ExportConfig,
    SegmentConfig,
    TrackingConfig,
    TrainConfig,
    TrainTrackingConfig,
)
from gwm.engine.job import Job
from gwm.extras.demo.scenes import render_scene
from gwm.formats.dataset import Dataset
from gwm.formats.model import Model
from gwm.formats.model_kinds import KINDS
from gwm.io import storage
from gwm.tracking.mlflow_logger import MlflowLogger, artifact_location
from gwm.tracking.mlflow_models import REQUIREMENTS, _requirement
from gwm.tracking.registered_model import model_folder, with_model_at_hand
from gwm_model.provenance import in_one_line
from tests.helpers.paths import TESTS


@pytest.fixture(autouse=True)
def _patient_client(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MLFLOW_HTTP_REQUEST_TIMEOUT", "60")  # other work may keep this machine busy


@dataclass(frozen=True)
class Registry:
    """A server on which the tiny model is version 1 of a registered one, the champion."""

    server: str
    name: str
    model_id: str

    @property
    def client(self) -> Any:
        return mlflow.MlflowClient(tracking_uri=self.server)

    def segmenting(self, model: str, output: Path) -> SegmentConfig:
        tracking = TrackingConfig(uri=self.server)
        return SegmentConfig(images="images", model=model, output=str(output), tracking=tracking)


@pytest.fixture(scope="module")
def registry(mlflow_server: str, tiny_model: str, tmp_path_factory: pytest.TempPathFactory) -> Registry:
    """The run that logged the model was killed and resumed: it is there once all the same."""
    name, output = f"gwm-{uuid.uuid4().hex[:8]}", str(tmp_path_factory.mktemp("train"))
    tracking = TrainTrackingConfig(
        uri=mlflow_server, experiment=name, registered_model=name, system_metrics=False
    )
    config = TrainConfig(flow="flow", output=output, tracking=tracking)
    job = Job(command="train", config=config, output=Dataset(url=output), values={})
    for _ in range(2):
        logger = MlflowLogger.start(job)
        logger.log_segmenter(tiny_model, Model.open(tiny_model).sha256, step=12)
        assert logger.finish("FINISHED") == 0
    client = mlflow.MlflowClient(tracking_uri=mlflow_server)
    (version,) = client.search_model_versions(f"name = '{name}'")
    client.set_registered_model_alias(name, "champion", "1")
    return Registry(mlflow_server, name, version.source.removeprefix("models:/"))


def requested(model: Any, body: str, content_type: str = "application/json") -> Any:
    """The predictions with which MLflow's server answers a request."""
    answer = scoring_server.invocations(body, content_type, model, model.metadata.get_input_schema())
    return json.loads(answer.response)["predictions"]


def assert_takes_every_request_form(model: Any, image: bytes, answer: Any) -> None:
    text = base64.b64encode(image).decode()
    for request in (
        {"dataframe_split": {"columns": ["image"], "data": [[text]]}},
        {"inputs": [{"image": text}], "params": {"min_confidence": 0.5}},
        {"inputs": {"image": [text]}},
        {"instances": [text]},
    ):
        assert requested(model, json.dumps(request)) == [answer]
    assert requested(model, f"image\n{text}\n", "text/csv") == [answer]


@pytest.mark.variant
def test_mlflow_loads_the_model_and_it_segments(
    registry: Registry, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """What is logged is data, both packages, and versions of what they need: nothing is executed by loading it."""
    monkeypatch.setenv("MLFLOW_TRACKING_URI", registry.server)
    monkeypatch.setattr(sys, "path", list(sys.path))  # MLflow adds the code of a model that it loads
    image = cv2.imencode(".png", render_scene(2, num_frames=1).frames[0])[1].tobytes()
    uri = f"models:/{registry.name}@champion"
    model = mlflow.pyfunc.load_model(uri, suppress_warnings=True, dst_path=str(tmp_path))
    (answer,) = model.predict([{"image": image}])
    assert answer["error"] is None
    assert_takes_every_request_form(model, image, answer)
    example = (tmp_path / "serving_input_example.json").read_text()
    assert requested(model, example) == model.predict(model.input_example)
    assert requested(model, example)[0]["error"] is None
    files = {str(file.relative_to(tmp_path)) for file in tmp_path.rglob("*") if file.is_file()}
    assert {"data/segmenter/segmenter.json", "code/gwm_model/flow/motion.py"} <= files
    assert not [name for name in files if name.endswith((".pkl", ".pickle", ".pt", ".bin"))]
    pins = dict(line.split("==") for line in (tmp_path / "requirements.txt").read_text().splitlines())
    assert pins.keys() == {"mlflow", *REQUIREMENTS}


def test_the_requirements_have_every_package_that_a_served_model_can_import() -> None:
    imports = grimp.build_graph(
        "gwm", "gwm_model", include_external_packages=True, exclude_type_checking_imports=True, cache_dir=None
    )
    loaders = ("gwm.extras.serve.served_model", *KINDS.values())
    reached = {module for loader in loaders for module in imports.find_upstream_modules(loader)}
    of_storage = {"aiohttp", "botocore", "s3fs", "yarl"}  # the model gets its images as bytes
    of_extras = {"pydensecrf", "sklearn"}
    distributions = metadata.packages_distributions()
    required = {canonicalize_name(name) for name in ("mlflow", *REQUIREMENTS)}
    for module in reached - sys.stdlib_module_names - of_storage - of_extras:
        if not module.startswith("gwm"):
            assert required & {*map(canonicalize_name, distributions[module])}, module


def test_a_name_is_copied_into_the_output_by_version(
    registry: Registry, tiny_model: str, tmp_path: Path
) -> None:
    server = TrackingConfig(uri=registry.server)
    by_version = str(tmp_path / "models" / registry.name / "1")
    places = {f"{registry.name}@champion": by_version, f"{registry.name}/1": by_version}
    places[registry.model_id] = str(tmp_path / "models" / registry.model_id)
    for name, copy in places.items():
        uri = f"models:/{name}"
        assert model_folder(uri, server, str(tmp_path)) == copy
        assert Model.open(copy).sha256 == Model.open(tiny_model).sha256


def test_export_has_a_copy_at_hand(
    registry: Registry, tiny_model: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MLFLOW_TRACKING_URI", registry.server)
    given = ExportConfig(format="onnx", model=f"models:/{registry.name}/1", output="segmenter.onnx")
    with with_model_at_hand(given) as config:
        copy = str(config.model)
        assert Model.open(copy).sha256 == Model.open(tiny_model).sha256
    assert not storage.exists(copy)


def test_a_dry_run_says_which_version_a_name_means(registry: Registry, tmp_path: Path) -> None:
    (tmp_path / "images").mkdir()
    cv2.imwrite(str(tmp_path / "images" / "a.png"), render_scene(0, num_frames=1).frames[0])
    config = registry.segmenting(f"models:/{registry.name}@champion", tmp_path / "masks")
    found = dry_run.describe(replace(config, images=str(tmp_path / "images")))
    assert found["model"] == f"models:/{registry.name}/1"
    assert not (tmp_path / "masks").exists()


@pytest.mark.parametrize(
    ("uri", "words"),
    [
        ("models:/{name}@nobody", "models:/{name}@nobody cannot be fetched from MLflow at {server}: "),
        ("models:/no-such-name/1", "models:/no-such-name/1 cannot be fetched from MLflow at {server}: "),
        ("models:/m-0123", "models:/m-0123 cannot be fetched from MLflow at {server}: "),
        ("models:/../../x/1", "models:/../../x/1 is not models:/NAME@ALIAS"),
    ],
)
def test_a_name_that_means_nothing_is_one_sentence(
    uri: str, words: str, registry: Registry, tmp_path: Path
) -> None:
    places = {"name": registry.name, "server": registry.server}
    with pytest.raises(GwmError) as raised:
        model_folder(uri.format(**places), TrackingConfig(uri=registry.server), str(tmp_path))
    assert str(raised.value).startswith(words.format(**places))
    assert "\n" not in str(raised.value)
    assert not list(tmp_path.iterdir())


def test_a_server_must_be_named_and_must_answer(tmp_path: Path) -> None:
    uri, output = "models:/gwm@champion", str(tmp_path)
    with pytest.raises(GwmError, match="the environment variable MLFLOW_TRACKING_URI"):
        model_folder(uri, TrackingConfig(uri="none"), output)
    away = TrackingConfig(uri="http://user:secret@127.0.0.1:1")
    with pytest.raises(GwmError, match=r"cannot be fetched from MLflow at http://127\.0\.0\.1:1: ") as raised:
        model_folder(uri, away, output)
    assert "secret" not in str(raised.value)


def test_a_model_of_another_kind_is_refused(registry: Registry, tmp_path: Path) -> None:
    experiment = registry.client.get_experiment_by_name(registry.name).experiment_id
    other = registry.client.create_logged_model(experiment, "other")
    (tmp_path / "MLmodel").write_text("flavors: {}\n")
    registry.client.log_model_artifacts(other.model_id, str(tmp_path))
    uri = f"models:/{other.model_id}"
    with pytest.raises(GwmError, match=f"{uri} "):
        model_folder(uri, TrackingConfig(uri=registry.server), str(tmp_path / "out"))
    assert not (tmp_path / "out").exists()


@pytest.mark.slow
@pytest.mark.parametrize("command", ["train", "segment"])
def test_a_failed_registration_has_its_reason_and_a_rerun_repairs_it(
    command: str,
    mlflow_server: str,
    rendered_flow: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    request: pytest.FixtureRequest,
) -> None:
    name = f"gwm-{uuid.uuid4().hex[:8]}"
    words = [
        rendered_flow,
        "segmenter.architecture=unet",
        "segmenter.hidden_channels=8",
        "num_steps=1",
        "batch_size=1",
    ]
    if command == "segment":
        request.getfixturevalue("dinov2_weights")
        words = [str(TESTS / "released/fb2ae98/elk.jpg")]
    words = [
        command,
        *words,
        f"output={tmp_path}/out",
        f"tracking.uri={mlflow_server}",
        f"tracking.registered_model={name}",
    ]

    def fail(*_: object) -> None:
        raise FileNotFoundError("the working folder is gone")

    with monkeypatch.context() as patch:
        patch.setattr("gwm.tracking.mlflow_models._save", fail)
        patch.setattr("gwm.tracking.mlflow_logger.SECONDS_BEFORE_RETRY", 0.0)
        assert main(words) == 2
    summary = json.loads(capfd.readouterr().out.splitlines()[-1])
    said = "The model was not registered: FileNotFoundError: the working folder is gone."
    assert result_lines(summary, rendered_flow, str(tmp_path), 1.0)[1].startswith(said)
    for _ in range(2):
        assert main(words) == 0
    assert len(mlflow.MlflowClient(mlflow_server).search_model_versions(f"name = '{name}'")) == 1
    assert "registration_error" not in json.loads((tmp_path / "out/summary.json").read_text())


SHORT = ("segmenter.architecture=unet", "segmenter.hidden_channels=8", "num_steps=1", "batch_size=1")
PHOTO = TESTS / "released/fb2ae98/elk.jpg"


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray")
def test_a_trainings_warning_is_printed_and_tags_its_run_its_model_and_its_version(
    mlflow_server: str,
    rendered_flow: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    name, client = f"gwm-{uuid.uuid4().hex[:8]}", mlflow.MlflowClient(mlflow_server)
    tracking = [f"tracking.uri={mlflow_server}", f"tracking.registered_model={name}"]
    monkeypatch.setattr("gwm.commands.train.read_validation", lambda _: {})
    for warning in ("It has diverged.", "It still has.", ""):  # reruns bring the tags up to date
        monkeypatch.setattr("gwm.commands.train.divergence_warning", lambda _, said=warning: said)
        assert main(["train", rendered_flow, str(tmp_path), *SHORT, *tracking]) == 0
        assert (f"gwm: warning: {warning}\n" in capfd.readouterr().err) == bool(warning)
        version = client.get_model_version(name, "1")
        model = client.get_logged_model(version.source.removeprefix("models:/"))
        for tags in (version.tags, model.tags, client.get_run(version.run_id).data.tags):
            assert tags.get("gwm.warning") == (warning or None)
    for tags in (version.tags, model.tags):  # a U-Net on DIS's flow, which is served with the mask refiner
        assert tags["gwm.rests_on"] == in_one_line(["gwm-builtin"])
    assert client.get_run(version.run_id).data.tags["gwm.rests_on"] == "no pretrained weights"
    assert "report.html" in [file.path for file in client.list_artifacts(version.run_id)]


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray")
@pytest.mark.parametrize("command", ["train", "adapt", "segment"])
def test_a_rerun_brings_a_model_into_a_bucket_and_it_segments_from_there(
    command: str,
    mlflow_server: str,
    s3: Any,
    rendered_flow: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    request: pytest.FixtureRequest,
) -> None:
    monkeypatch.setenv("MLFLOW_TRACKING_URI", mlflow_server)
    monkeypatch.setattr(sys, "path", list(sys.path))
    client = mlflow.MlflowClient(mlflow_server)
    experiment = client.create_experiment(s3.name, artifact_location=s3.url)
    inputs = [rendered_flow, *SHORT, "seed=7"]  # a model that the server has from no other test
    if command != "train":
        request.getfixturevalue("dinov2_weights")
        inputs = [str(tmp_path / "photo.png")]
        cv2.imwrite(inputs[0], render_scene(len(command), num_frames=1).frames[0])
    words = [command, *inputs, f"output={tmp_path}/out", f"tracking.experiment={s3.name}"]
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "boto3", None)
        patch.setattr("gwm.tracking.mlflow_logger.SECONDS_BEFORE_RETRY", 0.0)
        _cached_get_s3_client.cache_clear()
        assert main(words) == 0
    assert "not stored in MLflow (boto3 is not installed" in capfd.readouterr().err
    for _ in range(2):
        assert main(words) == 0
    (uri,) = {*re.findall(r"models:/m-\w+", capfd.readouterr().err)}
    (model,), (run,) = client.search_logged_models([experiment]), client.search_runs([experiment])
    assert [each.model_id for each in client.get_run(run.info.run_id).outputs.model_outputs] == [
        model.model_id
    ]
    assert storage.exists(f"{s3.url}/models/{model.model_id}/artifacts/MLmodel")

    shutil.rmtree(tmp_path / "out")
    (answer,) = mlflow.pyfunc.load_model(uri, suppress_warnings=True).predict([{"image": PHOTO.read_bytes()}])
    assert main(["segment", str(PHOTO), f"{tmp_path}/masks", f"model={uri}"]) == 0
    assert pq.read_table(tmp_path / "masks/shards")["mask_rle"].to_pylist() == [answer["mask_rle"].encode()]


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray")
def test_a_databases_model_outlives_the_jobs_folder_and_lost_files_come_back(
    rendered_flow: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "job").mkdir()
    monkeypatch.chdir(tmp_path / "job")
    tracking = TrackingConfig(uri=f"sqlite:///{tmp_path}/my runs/all.db")
    words = ["train", rendered_flow, f"{tmp_path}/out", *SHORT, f"tracking.uri={tracking.uri}"]
    assert main(words) == 0
    shutil.rmtree(tmp_path / "my runs/mlflow_artifacts")
    assert main(words) == 0
    assert not [*Path().iterdir()]
    (uri,) = {*re.findall(r"models:/m-\w+", capfd.readouterr().err)}
    assert Model.open(model_folder(uri, tracking, "copy")).sha256 == Model.open(f"{tmp_path}/out").sha256


def test_only_a_server_chooses_where_artifacts_lie() -> None:
    assert artifact_location("sqlite:////runs/a.db?timeout=9", "/out") == "file:///runs/mlflow_artifacts"
    assert artifact_location("postgresql+psycopg://host/runs", "s3://b/out") == "s3://b/out/mlflow_artifacts"
    assert artifact_location("https://host", "/out") is None


def test_a_database_in_a_jobs_own_folder_is_refused() -> None:
    with pytest.raises(GwmError, match=r"sqlite:///a\.db would be deleted"):
        submit("train", None, ["/flow", "/model", "tracking.uri=sqlite:///a.db"], address=None)


def test_a_package_under_another_name_is_not_pinned() -> None:
    assert _requirement("opencv-of-another-name") == "opencv-of-another-name"


@pytest.mark.variant
@pytest.mark.parametrize("key", ["initial_model_sha256", "model_sha256"])
def test_an_alias_that_has_moved_is_named_with_the_version_that_goes_on(
    key: str, registry: Registry, tiny_model: str, tmp_path: Path
) -> None:
    name, output = f"gwm-{uuid.uuid4().hex[:8]}", str(tmp_path / "output")
    tracking = TrainTrackingConfig(
        uri=registry.server, experiment=name, registered_model=name, system_metrics=False
    )
    other = shutil.copytree(tiny_model, tmp_path / "other")
    (other / "segmenter.json").write_text(f"{(other / 'segmenter.json').read_text()}\n")
    config = TrainConfig(flow="flow", output=str(other), tracking=tracking)
    logger = MlflowLogger.start(
        Job(command="train", config=config, output=Dataset(url=str(other)), values={})
    )
    for model in (tiny_model, str(other)):
        logger.log_segmenter(model, Model.open(model).sha256, step=1)
    assert logger.finish("FINISHED") == 0

    registry.client.set_registered_model_alias(name, "champion", "1")
    begun = model_folder(f"models:/{name}@champion", tracking, output)
    Dataset.open(output, kind="model", values={key: Model.open(begun).sha256})
    assert model_folder(f"models:/{name}@champion", tracking, output) == begun
    registry.client.set_registered_model_alias(name, "champion", "2")
    with pytest.raises(GwmError, match=f"has moved to version 2 .* with version 1: give models:/{name}/1 to"):
        model_folder(f"models:/{name}@champion", tracking, output)
    assert model_folder(f"models:/{name}/1", tracking, output) == begun
    assert not Path(begun).with_name("2").exists()
