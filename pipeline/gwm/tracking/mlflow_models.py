"""Logs, registers, finds and downloads segmenters as MLflow models. MLflow's exceptions propagate.

A logged model holds the segmenter's files and a copy of `gwm` and `gwm_model`, whose module `served_model` loads them:
nothing is pickled. Only the weights and the config of a downloaded model are read.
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
from gwm.formats.model import read_classes
from gwm.media.pictures import encode_png
from gwm.tracking.mlflow_run import RESTS_ON_TAG, WARNING_TAG, MlflowRun, import_mlflow, tag_value
from gwm_model.config import CONFIG_FILE

IMAGE = "image"
"""The name of a served model's only input column, which holds encoded images as bytes."""
MIN_CONFIDENCE_PARAM = "min_confidence"
"""The name of a served model's only parameter, which a request may set."""
SERVED = ("merge", "refine", "input_scales", "min_confidence", "tiles", "precision", "decode")
"""The options of `gwm segment` that apply to single images, and so to a served model."""
REQUIREMENTS = (
    "av",
    "fsspec",
    "huggingface_hub",
    "imagecodecs",
    "jaxtyping",
    "numpy",
    "onnx",
    "onnxruntime",
    "opencv-python-headless",
    "pillow",
    "pillow-heif",
    "pyarrow",
    "pycocotools",
    "pydantic",
    "pyyaml",
    "rich",
    "safetensors",
    "scipy",
    "tifffile",
    "timm",
    "torch",
    "torchvision",
    "transformers",
)
"""The packages that a served model imports, directly or not, besides `gwm` and `gwm_model`. Without the two of ONNX,
a light detector would fall back to torch, which is much slower."""


def served_values() -> dict[str, Scalar]:
    """Returns a served model's options under dotted keys, with the defaults of `gwm segment`."""
    config = SegmentConfig(images="", model="", output="")
    return {key: value for key, value in flatten(config).items() if key.split(".")[0] in SERVED}


FOLDER = "segmenter"
"""The folder that holds the segmenter's files, inside a logged model's data."""
CONTENT_TAG = "gwm.sha256"
"""The tag that holds a logged segmenter's SHA-256, by which runs that use a copy of it find the logged model."""
MODEL_URI = re.compile(r"models:/(?:(m-[^/@]+)|([^/@]+)(?:@([^/@]+)|/(\d+)))")


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmenterFiles:
    """A segmentation model to upload to MLflow: its local folder, SHA-256, training steps and registry name."""

    folder: Path
    """A local folder that holds only the segmenter's files."""
    sha256: str
    registered_model: str | None
    """The name in the model registry under which the segmenter becomes a new version."""
    step: int
    """The number of steps for which the segmenter was trained."""
    is_new: bool = True
    """Whether the current run trained the segmenter."""
    warning: str = ""
    """The reasons to doubt the segmenter, if there are any."""
    rests_on: str = ""
    """The pretrained weights behind its masks, with their terms."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FoundModel:
    """A logged or registered model, identified by an immutable name rather than an alias."""

    name: str
    """NAME/VERSION, or the model id."""
    location: str
    """The URI of the model's artifacts."""


def log_segmenter(run: MlflowRun, files: SegmenterFiles) -> str:
    """Uploads a segmenter unless it is logged already, and registers it if requested.

    Returns its name: models:/NAME/VERSION if it is registered, and else models:/MODEL_ID.
    """
    model_id = find_logged_model(run, files.sha256, source_run_id=run.run_id)
    if model_id is None and not files.is_new:
        model_id = find_logged_model(run, files.sha256)
    if model_id is None or not run.client.list_logged_model_artifacts(model_id):
        model_id = _upload(run, files)
    warning = tag_value(files.warning)
    if warning:
        run.client.set_logged_model_tags(model_id, {WARNING_TAG: warning})
    elif WARNING_TAG in run.client.get_logged_model(model_id).tags:
        run.client.delete_logged_model_tag(model_id, WARNING_TAG)
    if files.registered_model is None:
        return f"models:/{model_id}"
    number = _register(run, model_id, files.registered_model, warning, tag_value(files.rests_on))
    return f"models:/{files.registered_model}/{number}"


def find_logged_model(run: MlflowRun, sha256: str, source_run_id: str | None = None) -> str | None:
    """Returns the ID of the newest fully uploaded model with this SHA-256 in any experiment, or None."""
    found = _logged_models(run, sha256, source_run_id)
    return next((str(model.model_id) for model in found if model.status == "READY"), None)


def _logged_models(run: MlflowRun, sha256: str, source_run_id: str | None) -> list[Any]:
    wanted = f"tags.`{CONTENT_TAG}` = '{sha256}'"
    if source_run_id is not None:
        wanted += f" AND source_run_id = '{source_run_id}'"
    experiments = [experiment.experiment_id for experiment in run.client.search_experiments()]
    return list(run.client.search_logged_models(experiments, filter_string=wanted))


def find_model(uri: str, tracking_uri: str) -> FoundModel:
    """Returns the model that models:/NAME@ALIAS, models:/NAME/VERSION or models:/MODEL_ID currently refers to."""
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
    """Downloads a model's segmenter below `to`, and returns its folder. Raises GwmError for other kinds of model."""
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
    """Uploads the segmenter to a new logged model, or to one that an earlier attempt left; returns the model ID."""
    from mlflow.entities import LoggedModelOutput

    client, begun = run.client, _logged_models(run, files.sha256, run.run_id)
    experiment = client.get_run(run.run_id).info.experiment_id
    tags = {CONTENT_TAG: files.sha256, "gwm.version": version(), RESTS_ON_TAG: tag_value(files.rests_on)}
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
        signature=_signature(with_classes=bool(read_classes(str(segmenter)))),
        input_example={IMAGE: [picture]},
        pip_requirements=[_requirement(name) for name in ("mlflow", *REQUIREMENTS)],
    )


def _signature(*, with_classes: bool) -> Any:
    """Returns the model signature: encoded images in (base64 in JSON), the columns of `served_model.answer` out."""
    from mlflow.models import ModelSignature
    from mlflow.types import ColSpec, DataType, ParamSchema, ParamSpec, Schema
    from mlflow.types.schema import Array, Object, Property

    found = [
        Property("box", Array(DataType.long)),
        Property("confidence", DataType.double, required=False),
        Property("mask_rle", DataType.string),
    ]
    if with_classes:
        found += [Property("class", DataType.string), Property("class_id", DataType.long)]
    answers: dict[str, Any] = {
        "height_px": DataType.long,
        "width_px": DataType.long,
        "mask_png": DataType.string,
        "mask_rle": DataType.string,
        "area_fraction": DataType.double,
        "quality": DataType.double,
        "object_score": DataType.double,
        "error": DataType.string,
        "objects": Array(Object(found)),
    }
    outputs = [ColSpec(kind, name, required=False) for name, kind in answers.items()]
    # MLflow adds a default to every request, where it would override the value in `model_config`.
    params = ParamSchema([ParamSpec(MIN_CONFIDENCE_PARAM, DataType.double, default=None)])
    return ModelSignature(Schema([ColSpec(DataType.binary, IMAGE)]), Schema(outputs), params)


def _requirement(package: str) -> str:
    """Returns a pip requirement that pins a package's installed version, without a local suffix such as `+cpu`."""
    try:
        return f"{package}=={metadata.version(package).partition('+')[0]}"
    except metadata.PackageNotFoundError:  # installed under another name, as OpenCV may be
        return package


def _register(run: MlflowRun, model_id: str, name: str, warning: str, rests_on: str) -> str:
    """Registers a logged model as the newest version of `name`, unless it is one already; returns that version.

    A new version has its warning from the start, so that no program can take it for one without.
    """
    client, exceptions = run.client, import_mlflow().exceptions
    try:
        client.create_registered_model(name)
    except exceptions.MlflowException as error:
        if error.error_code != "RESOURCE_ALREADY_EXISTS":
            raise
    source = f"models:/{model_id}"
    versions = client.search_model_versions(f"name = '{name}'")
    known = next((version for version in versions if version.source == source), None)
    if known is None:
        tags = {RESTS_ON_TAG: rests_on} | ({WARNING_TAG: warning} if warning else {})
        known = client.create_model_version(name, source, run_id=run.run_id, tags=tags, model_id=model_id)
    elif warning:
        client.set_model_version_tag(name, known.version, WARNING_TAG, warning)
    elif WARNING_TAG in known.tags:
        client.delete_model_version_tag(name, known.version, WARNING_TAG)
    return str(known.version)
