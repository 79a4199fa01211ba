"""Segmenters as MLflow models: logged, registered, found and fetched again; raises what MLflow raises.

A logged segmenter is its own files and a copy of the two packages, whose module `served_model` loads them: nothing in
it is pickled. Of a model that is fetched, only its weights and values are read.
"""

import re
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import Any

import numpy as np

import gwm_model
from gwm.common.console import version
from gwm.common.errors import GwmError
from gwm.common.fingerprint import Scalar, flatten
from gwm.config import SegmentConfig
from gwm.media.pictures import encode_png
from gwm.tracking.mlflow_run import MlflowRun, import_mlflow
from gwm_model.config import CONFIG_FILE

IMAGE = "image"
"""The input's only column: encoded images, as bytes."""
SERVED = ("merge", "refine", "input_scales", "precision", "decode")
"""Those of segment's values that hold for single images."""
REQUIREMENTS = (
    "av",
    "fsspec",
    "huggingface_hub",
    "jaxtyping",
    "numpy",
    "opencv-python-headless",
    "pillow-heif",
    "pyarrow",
    "pycocotools",
    "pydantic",
    "pyyaml",
    "safetensors",
    "scipy",
    "timm",
    "torch",
    "torchvision",
)
"""What a served model imports, directly or not, beside the two packages."""


def served_values() -> dict[str, Scalar]:
    """The values of a served model under dotted keys: those of gwm segment."""
    config = SegmentConfig(images="", model="", output="")
    return {key: value for key, value in flatten(config).items() if key.split(".")[0] in SERVED}


FOLDER = "segmenter"
"""In the logged model's data: the folder with the segmenter's files."""
CONTENT_TAG = "gwm.sha256"
"""Of a logged model: the SHA-256 of its segmenter, by which runs that use a copy of it find it."""
MODEL_URI = re.compile(r"models:/(?:(m-[^/@]+)|([^/@]+)(?:@([^/@]+)|/(\d+)))")


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmenterFiles:
    """A segmenter to be logged."""

    folder: Path
    """On this disk: its files, and no others."""
    sha256: str
    registered_model: str | None
    """The name under which it becomes a new version."""
    step: int
    """Steps that it was trained."""
    is_new: bool = True
    """Whether this run has made it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FoundModel:
    """A logged or registered model, named so that it stays the same one."""

    name: str
    """NAME/VERSION, or the model id."""
    location: str
    """URI of its artifacts."""


def log_segmenter(run: MlflowRun, files: SegmenterFiles) -> str:
    """The id of a segmenter as a logged model, which is uploaded unless it is there, and registered by option."""
    model_id = find_logged_model(run, files.sha256, source_run_id=run.run_id)
    if model_id is None and not files.is_new:
        model_id = find_logged_model(run, files.sha256)
    if model_id is None or not run.client.list_logged_model_artifacts(model_id):
        model_id = _upload(run, files)
    if files.registered_model is not None:
        _register(run, model_id, files.registered_model)
    return model_id


def find_logged_model(run: MlflowRun, sha256: str, source_run_id: str | None = None) -> str | None:
    """The id of the newest whole model with this content, if the server has one, in whatever experiment."""
    found = _logged_models(run, sha256, source_run_id)
    return next((str(model.model_id) for model in found if model.status == "READY"), None)


def _logged_models(run: MlflowRun, sha256: str, source_run_id: str | None) -> list[Any]:
    wanted = f"tags.`{CONTENT_TAG}` = '{sha256}'"
    if source_run_id is not None:
        wanted += f" AND source_run_id = '{source_run_id}'"
    experiments = [experiment.experiment_id for experiment in run.client.search_experiments()]
    return list(run.client.search_logged_models(experiments, filter_string=wanted))


def find_model(uri: str, tracking_uri: str) -> FoundModel:
    """What models:/NAME@ALIAS, models:/NAME/VERSION or models:/MODEL_ID names now."""
    parts = MODEL_URI.fullmatch(uri)
    if parts is None:
        raise GwmError(f"{uri} is not models:/NAME@ALIAS, models:/NAME/VERSION or models:/MODEL_ID.")
    model_id, name, alias, version = parts.groups()
    client = import_mlflow().MlflowClient(tracking_uri=tracking_uri)
    if model_id is not None:
        return FoundModel(name=model_id, location=str(client.get_logged_model(model_id).artifact_location))
    if alias is not None:
        version = client.get_model_version_by_alias(name, alias).version
    location = client.get_model_version_download_uri(name, version)
    return FoundModel(name=f"{name}/{version}", location=str(location))


def download_segmenter(model: FoundModel, tracking_uri: str, to: Path) -> Path:
    """A folder below `to` with a model's segmenter; GwmError if it is another kind of model."""
    artifacts = import_mlflow().artifacts
    folder = Path(
        artifacts.download_artifacts(
            artifact_uri=f"{model.location.rstrip('/')}/data/{FOLDER}",
            dst_path=str(to),
            tracking_uri=tracking_uri,
        )
    )
    if not (folder / CONFIG_FILE).is_file():
        raise GwmError(f"models:/{model.name} is not a segmenter that gwm train logged.")
    return folder


def _upload(run: MlflowRun, files: SegmenterFiles) -> str:
    """Makes the run's model whole: the one that an earlier attempt has left, or a new one."""
    from mlflow.entities import LoggedModelOutput

    client, begun = run.client, _logged_models(run, files.sha256, run.run_id)
    experiment = client.get_run(run.run_id).info.experiment_id
    tags = {CONTENT_TAG: files.sha256, "gwm.version": version()}
    model = begun[0] if begun else client.create_logged_model(experiment, "segmenter", run.run_id, tags)
    try:
        with tempfile.TemporaryDirectory(prefix="gwm-") as temporary:
            folder = Path(temporary) / "model"
            _save(folder, files.folder, {"model_id": model.model_id, "run_id": run.run_id})
            client.log_model_artifacts(model.model_id, str(folder))
    except BaseException:
        client.finalize_logged_model(model.model_id, "FAILED")
        raise
    if all(each.model_id != model.model_id for each in client.get_run(run.run_id).outputs.model_outputs):
        client.log_outputs(run.run_id, [LoggedModelOutput(model.model_id, step=files.step)])
    client.finalize_logged_model(model.model_id, "READY")
    return str(model.model_id)


def _save(folder: Path, segmenter: Path, names: Mapping[str, str]) -> None:
    """Writes the model's folder as MLflow loads and serves it."""
    mlflow = import_mlflow()
    picture = encode_png(np.pad(np.full((32, 48, 3), 220, np.uint8), ((20, 20), (40, 40), (0, 0))))
    mlflow.pyfunc.save_model(
        folder,
        mlflow_model=mlflow.models.Model(**names),
        loader_module="gwm.extras.serve.served_model",
        data_path=str(segmenter),
        code_paths=[str(Path(gwm_model.__path__[0])), str(Path(__file__).parents[1])],
        model_config=served_values(),
        signature=_signature(),
        input_example={IMAGE: [picture]},
        pip_requirements=[_requirement(name) for name in ("mlflow", *REQUIREMENTS)],
    )


def _signature() -> Any:
    """One column of encoded images in (base64 in JSON); out, the columns of `served_model.answer`."""
    from mlflow.models import ModelSignature
    from mlflow.types import ColSpec, DataType, Schema

    answers = {
        "height_px": DataType.long,
        "width_px": DataType.long,
        "mask_png": DataType.string,
        "mask_rle": DataType.string,
        "area_fraction": DataType.double,
        "quality": DataType.double,
        "object_score": DataType.double,
        "error": DataType.string,
    }
    outputs = [ColSpec(kind, name, required=False) for name, kind in answers.items()]
    return ModelSignature(Schema([ColSpec(DataType.binary, IMAGE)]), Schema(outputs))


def _requirement(package: str) -> str:
    """A package in its installed version, without the mark of a build."""
    try:
        return f"{package}=={metadata.version(package).partition('+')[0]}"
    except metadata.PackageNotFoundError:  # installed under another name, as OpenCV may be
        return package


def _register(run: MlflowRun, model_id: str, name: str) -> None:
    """Makes a logged model the newest version of a registered one, unless it is a version of it."""
    client, exceptions = run.client, import_mlflow().exceptions
    try:
        client.create_registered_model(name)
    except exceptions.MlflowException as error:
        if error.error_code != "RESOURCE_ALREADY_EXISTS":
            raise
    source = f"models:/{model_id}"
    versions = client.search_model_versions(f"name = '{name}'")
    if all(version.source != source for version in versions):
        client.create_model_version(name, source, run_id=run.run_id, model_id=model_id)
