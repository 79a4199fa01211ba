"""Resolves model names: `builtin`, and MLflow's models:/NAME@ALIAS, models:/NAME/VERSION or models:/MODEL_ID.

The driver resolves a name once, and copies the segmenter into the output, which every worker reads anyway. So workers
need no MLflow and no download, and the output keeps its model when an alias later points to another version.
"""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, TypeGuard

from gwm.common.console import say_once, without_secrets
from gwm.common.errors import GwmError
from gwm.config import ExportConfig, TrackingConfig
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.model_folder import has_model
from gwm.formats.record import read_record
from gwm.io import storage
from gwm_model.config import CONFIG_FILE, WEIGHTS_FILE
from gwm_model.errors import first_line

if TYPE_CHECKING:
    from gwm.tracking.mlflow_models import FoundModel

PREFIX, BUILTIN = "models:/", "builtin"
COPIES = "models"
"""The folder of an output that holds the segmenters that were copied into it, by name and version."""
FILES = (WEIGHTS_FILE, "dataset.json", CONFIG_FILE)
"""A segmenter's files. The last one marks it as complete; the optional dataset.json has its training options."""


def tracking_uri(tracking: TrackingConfig) -> str | None:
    """Returns the tracking URI that the user gave by `tracking.uri` or MLFLOW_TRACKING_URI, if any."""
    return tracking.uri or os.environ.get("MLFLOW_TRACKING_URI")


def is_registered(model: str | None) -> TypeGuard[str]:
    """Whether a model is given by its name in an MLflow server."""
    return model is not None and model.startswith(PREFIX)


def is_builtin(model: str | None) -> bool:
    """Whether `model` names the built-in model. A local folder called `builtin` takes precedence."""
    return model == BUILTIN and not Path(BUILTIN).is_dir()


def is_named(model: str | None) -> TypeGuard[str]:
    """Whether a model is given by a name, and not by its path."""
    return is_registered(model) or is_builtin(model)


def is_unfinished(model: str) -> bool:
    """Whether a folder holds a training that has not written its model yet."""
    if has_model(model):
        return False
    return (record := read_record(model)) is not None and record.kind == "model" and "flow" in record.values


def unfinished_error(training: str) -> GwmError:
    """Returns the refusal to use an unfinished training as a model."""
    is_closed = Dataset.read(training, kind="model").record.is_closed
    finish = (
        "finish it with the gwm that began it"
        if is_closed
        else "run its gwm train command again to finish it"
    )
    return GwmError(
        f"The training in {without_secrets(training)} is unfinished: {finish}, or use its latest checkpoint with "
        "allow_unfinished=true."
    )


def _checkpoint_copy(training: str, output: str) -> str:
    """Copies a training's newest checkpoint into `output` as a model, and returns the copy's URL.

    An existing output that was started with an older checkpoint resumes with that one.
    """
    from gwm.formats.checkpoints import CHECKPOINTS, Checkpoints, segmenter_of, step_of  # it imports torch
    from gwm.formats.model import write_segmenter

    checkpoint, _ = Checkpoints(storage.join(training, CHECKPOINTS)).newest()
    if checkpoint is None:
        raise GwmError(
            f"The training in {training} is unfinished, and has no checkpoint yet: run the same gwm train command to "
            "continue it."
        )
    start = f"checkpoint-{Dataset.read(training, kind='model').record.fingerprint[:8]}-step-"
    begun = read_record(output)
    used = ((begun and begun.text("model")) or "").rpartition("/")[2]
    name = used if used.startswith(start) else f"{start}{step_of(checkpoint.name)}"
    copy = storage.join(storage.absolute(output), COPIES, name)
    if not has_model(copy):
        write_segmenter(segmenter_of(training, checkpoint), copy)
    say_once(
        f"gwm: the training in {training} is unfinished, so its checkpoint of step {name.removeprefix(start)} is used."
    )
    return copy


def model_folder(model: str, tracking: TrackingConfig, output: str) -> str:
    """Returns a model's folder. A model that is given by name, or is still in training, is copied to `output` once."""
    if is_builtin(model):
        return _builtin_copy(storage.join(storage.absolute(output), COPIES, BUILTIN))
    if not is_registered(model):
        return _checkpoint_copy(model, output) if is_unfinished(model) else model
    from gwm.tracking.mlflow_models import download_segmenter

    found, server = _find(model, tracking)
    folder = copy = storage.join(storage.absolute(output), COPIES, found.name)
    with tempfile.TemporaryDirectory(prefix="gwm-") as temporary:
        if not has_model(copy):
            with _explained(model, server):
                folder = str(download_segmenter(found, server, Path(temporary)))
        if model != f"{PREFIX}{found.name}":
            _check_alias(model, found.name, folder, output)
        return copy if folder == copy else copy_segmenter(folder, copy)


def _check_alias(alias: str, target: str, folder: str, output: str) -> None:
    """Raises GwmError if an output was begun with another version than `target`, whose files are in `folder`."""
    from gwm.formats.model import Model  # it loads the codecs

    record = read_record(output)
    begun_sha256 = record and (record.text("initial_model_sha256") or record.text("model_sha256"))
    name, _, version = target.rpartition("/")
    versions = storage.join(storage.absolute(output), COPIES, name)
    files = storage.list_files(versions) if begun_sha256 else ()
    copies = [url.rpartition("/")[0] for url in files if url.endswith(f"/{CONFIG_FILE}")]
    for copy in copies:
        former = storage.relative(copy, versions)
        if former != version and Model.open(copy).sha256 == begun_sha256 != Model.open(folder).sha256:
            raise GwmError(
                f"{alias} has moved to version {version} since {without_secrets(output)} was begun with version "
                f"{former}: give {PREFIX}{name}/{former} to continue it, or choose another output."
            )


def registered_name(url: str, output: str) -> str | None:
    """Returns MLflow's name of the model that `model_folder` has copied to this URL; None for any other."""
    from gwm.tracking.mlflow_models import MODEL_URI

    copies = storage.join(output, COPIES) + "/"
    name = PREFIX + url.removeprefix(copies)
    return name if url.startswith(copies) and MODEL_URI.fullmatch(name) else None


def lasting_name(model: str, tracking: TrackingConfig) -> str:
    """Resolves a registry name to its immutable form: models:/NAME/VERSION or models:/MODEL_ID."""
    return f"{PREFIX}{_find(model, tracking)[0].name}"


@contextmanager
def with_model_at_hand(config: ExportConfig) -> Iterator[ExportConfig]:
    """Yields the config, with a model that is given by name or is still in training replaced by a temporary copy."""
    if config.model is None or not (is_named(config.model) or is_unfinished(config.model)):
        yield config
        return
    with tempfile.TemporaryDirectory(prefix="gwm-") as temporary:
        yield replace(config, model=model_folder(config.model, TrackingConfig(), temporary))


def copy_segmenter(url: str, to: str) -> str:
    """Copies a segmenter's files and nothing else of its folder; returns `to`."""
    for name in FILES:
        source = storage.join(url, name)
        if name in (WEIGHTS_FILE, CONFIG_FILE) or storage.exists(source):
            ownership.write_bytes(storage.join(to, name), storage.read_bytes(source), ownership.never)
    return to


def _builtin_copy(url: str) -> str:
    from gwm.formats.model import builtin_segmenter, write_segmenter  # it loads the codecs

    if not has_model(url):
        write_segmenter(builtin_segmenter(), url)
    return url


def _find(model: str, tracking: TrackingConfig) -> tuple["FoundModel", str]:
    """Looks up a model's name in MLflow; returns the model and the server's URI."""
    from gwm.tracking.mlflow_models import find_model

    server = tracking_uri(tracking)
    if server in (None, "", "none"):
        raise GwmError(
            f"{model} is a name in MLflow's model registry: give the server's address in the environment variable "
            "MLFLOW_TRACKING_URI."
        )
    with _explained(model, server):
        return find_model(model, server), server


@contextmanager
def _explained(model: str, server: str) -> Iterator[None]:
    """Temporarily sets the global tracking URI to `server`, and converts MLflow's exceptions to GwmError."""
    from gwm.tracking.mlflow_run import tracking_at

    try:
        with tracking_at(server):
            yield
    except GwmError:
        raise
    except Exception as error:
        name, place, reason = map(without_secrets, (model, server, first_line(error)))
        raise GwmError(f"{name} cannot be fetched from MLflow at {place}: {reason}.") from error
