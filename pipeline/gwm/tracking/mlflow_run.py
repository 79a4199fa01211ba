"""Opens or resumes one MLflow run, and writes to it in batches. MLflow's exceptions propagate."""

import io
import json
import logging
import os
import re
import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any
from urllib.parse import unquote, urlsplit

import PIL.Image

from gwm.common.console import without_secrets
from gwm.common.errors import GwmError, missing_package
from gwm.tracking.origin import user_name

LONGEST_PARAM = 6000
LONGEST_TAG = 5000
METRICS_IN_BATCH = 1000
PARAMS_IN_BATCH = 100
DEFAULT_EXPERIMENT = "gwm"
LATEST = "gwm.latest."
"""MLflow never changes a parameter. So an option that a rerun has changed gets a tag, whose name begins with this."""
RESTS_ON_TAG = "gwm.rests_on"
"""The tag of runs, logged models and their versions that has the pretrained weights behind them, with their terms."""
WARNING_TAG = "gwm.warning"
"""The tag of a run, a logged model and a registered version that has the summary's `warning`, if there is one."""
EXPERIMENT_NAME_VARIABLE = "MLFLOW_EXPERIMENT_NAME"
EXPERIMENT_ID_VARIABLE = "MLFLOW_EXPERIMENT_ID"
UNKNOWN_ID_ERRORS = ("RESOURCE_DOES_NOT_EXIST", "INVALID_PARAMETER_VALUE")
"""MLflow's error codes for an ID that no experiment has, and for one that is no number."""
ARTIFACT_COLUMNS = (
    ("experiments", "artifact_location"),
    ("runs", "artifact_uri"),
    ("logged_models", "artifact_location"),
    ("model_versions", "storage_location"),
)

# A request is short and hardly repeated: the sender thread repeats, and counts what is lost. Nothing but the
# run's own data leaves the machine.
CLIENT_SETTINGS = {
    "MLFLOW_HTTP_REQUEST_TIMEOUT": "20",
    "MLFLOW_HTTP_REQUEST_MAX_RETRIES": "1",
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "MLFLOW_SUPPRESS_PRINTING_URL_TO_STDOUT": "true",
    "MLFLOW_ENABLE_ARTIFACTS_PROGRESS_BAR": "false",
    "MLFLOW_UV_AUTO_DETECT": "false",  # a model holds no file of the folder that the command ran in
}


@dataclass(frozen=True, slots=True, kw_only=True)
class RunDescription:
    """The location, name and parameters of an MLflow run, and the tags by which a resumed job finds it."""

    uri: str
    artifacts: str | None
    """Where artifacts go; None leaves it to the server."""
    experiment: str | None
    """The experiment's name. It may be None if its ID is given."""
    command: str
    output: str
    fingerprint: str
    version: str
    params: dict[str, str]
    part: str | None = None
    experiment_id: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class MetricValue:
    """One value of one metric at one moment."""

    name: str
    value: float
    step: int
    timestamp_ms: int
    is_score: bool = False
    """Whether the metric measures the model's quality, as opposed to how the run went."""
    is_of_training: bool = True
    """Whether `step` is a training step, which a resumed run may repeat."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DatasetUse:
    """A dataset that a run reads or writes, identified by its content rather than its location."""

    url: str
    digest: str
    profile: Mapping[str, int]
    """Its counts, such as `num_rows`."""
    context: str
    """The dataset's role in the run: input, training, evaluation, initial_model or output."""


def import_mlflow() -> Any:
    """Imports, configures and returns `mlflow`. The import takes seconds, so only commands that track call this."""
    for name, value in CLIENT_SETTINGS.items():
        os.environ.setdefault(name, value)
    try:
        import mlflow
    except ModuleNotFoundError as error:
        raise GwmError(missing_package(error) or str(error)) from error

    for logger in ("mlflow", "alembic", "urllib3"):
        logging.getLogger(logger).setLevel(logging.ERROR)
    return mlflow


@contextmanager
def tracking_at(uri: str) -> Iterator[None]:
    """Temporarily sets MLflow's global tracking URI, which the model registry uses regardless of its client's URI."""
    mlflow, variable = import_mlflow(), os.environ.get("MLFLOW_TRACKING_URI")
    current = mlflow.get_tracking_uri() if mlflow.is_tracking_uri_set() else None
    mlflow.set_tracking_uri(uri)
    try:
        yield
    finally:
        mlflow.set_tracking_uri(None if current == variable else current)
        os.environ.pop("MLFLOW_TRACKING_URI", None)
        os.environ.update({} if variable is None else {"MLFLOW_TRACKING_URI": variable})


def follow_store(database: Path, artifacts: str) -> None:
    """Updates the absolute paths in an SQLite store that was moved with its artifacts, which are now at `artifacts`."""
    if not database.is_file():
        return
    with suppress(sqlite3.Error), closing(sqlite3.connect(database)) as store, store:
        pattern = f"file:%/{artifacts.rpartition('/')[2]}"
        query = "SELECT artifact_location FROM experiments WHERE artifact_location LIKE ? AND artifact_location != ?"
        for (former,) in store.execute(query, (pattern, artifacts)).fetchall():
            before, now = (unquote(urlsplit(each).path).rpartition("/")[0] for each in (former, artifacts))
            store.execute("UPDATE tags SET value = ? WHERE key = 'gwm.output' AND value = ?", (now, before))
            for table, column in ARTIFACT_COLUMNS:
                store.execute(f"UPDATE {table} SET {column} = replace({column}, ?, ?)", (former, artifacts))  # noqa: S608


class MlflowRun:
    """An open MLflow run, which is found by its tags or else created.

    Training metrics up to the run's last logged `step` are skipped: a resumed training repeats some steps, and MLflow
    would keep the duplicates.
    """

    def __init__(self, description: RunDescription) -> None:
        self._logged_step = -1
        self._began_ms = 0
        self._tag_names = set[str]()
        self._totals_step: int | None = None
        """The highest step at which this or an earlier command has logged totals; None until it is needed."""
        self.uri = description.uri
        self._model_id: str | None = None
        self._monitor: Any = None
        if description.artifacts and description.uri.startswith("sqlite:///"):
            follow_store(Path(description.uri.removeprefix("sqlite:///")), description.artifacts)
        self.client = import_mlflow().MlflowClient(tracking_uri=description.uri)
        self.run_id = self._attach(description)

    def log_metrics(self, values: Sequence[MetricValue]) -> None:
        """Sends metrics, up to a thousand in each request."""
        from mlflow.entities import Metric

        metrics = [
            Metric(
                re.sub(r"[^\w\-. /]", "_", value.name),
                value.value,
                value.timestamp_ms,
                value.step,
                model_id=self._model_id if value.is_score else None,
            )
            for value in values
            if value.step > self._logged_step or not value.is_of_training
        ]
        for start in range(0, len(metrics), METRICS_IN_BATCH):
            self.client.log_batch(self.run_id, metrics=metrics[start : start + METRICS_IN_BATCH])

    def log_totals(self, totals: Mapping[str, float], step: int, timestamp_ms: int) -> None:
        """Sends a job's totals at no lower step than any before, because MLflow shows those of the highest step."""
        if self._totals_step is None:
            earlier = self.client.get_metric_history(self.run_id, next(iter(totals)))
            self._totals_step = max((metric.step for metric in earlier), default=0)
        self._totals_step = max(step, self._totals_step)
        self._log_at(totals, self._totals_step, timestamp_ms)

    def log_series(self, metrics: Mapping[str, float], timestamp_ms: int) -> None:
        """Sends metrics whose step is the age of the run in seconds, so that those of a rerun follow the earlier."""
        self._log_at(metrics, max(0, timestamp_ms - self._began_ms) // 1000, timestamp_ms)

    def _log_at(self, metrics: Mapping[str, float], step: int, timestamp_ms: int) -> None:
        self.log_metrics(
            [
                MetricValue(
                    name=name, value=value, step=step, timestamp_ms=timestamp_ms, is_of_training=False
                )
                for name, value in metrics.items()
            ]
        )

    def set_tags(self, tags: Mapping[str, str]) -> None:
        """Sets or replaces tags. An empty value removes the tag, also that of an earlier command."""
        for name, value in tags.items():
            if value:
                self.client.set_tag(self.run_id, name, tag_value(value))
                self._tag_names.add(name)
            elif name in self._tag_names:
                self.client.delete_tag(self.run_id, name)
                self._tag_names.remove(name)

    def log_picture(self, name: str, encoded: bytes, step: int) -> None:
        """Logs an encoded image under a name and a step; the run's page shows such images by step."""
        with PIL.Image.open(io.BytesIO(encoded)) as picture:
            self.client.log_image(self.run_id, picture, key=name, step=step)

    def log_dataset(self, use: DatasetUse) -> None:
        """Records a dataset that this run reads or writes."""
        from mlflow.entities import Dataset, DatasetInput, InputTag

        url = without_secrets(use.url)
        dataset = Dataset(
            name=PurePosixPath(url).name or url,
            digest=use.digest,
            source_type=url.rpartition("://")[0] or "local",
            source=json.dumps({"uri": url}),
            profile=json.dumps(use.profile),
        )
        context = InputTag("mlflow.data.context", use.context)
        self.client.log_inputs(self.run_id, datasets=[DatasetInput(dataset, tags=[context])])

    def use_model(self, model_id: str) -> None:
        """Records a logged model as an input of this run. Later scores are also attached to that model."""
        from mlflow.entities import LoggedModelInput

        self._model_id = model_id
        self.client.log_inputs(self.run_id, models=[LoggedModelInput(model_id)])

    def watch_machine(self) -> None:
        """Logs this machine's utilisation as `system/…` metrics every ten seconds, until the run ends."""
        from mlflow.system_metrics.system_metrics_monitor import SystemMetricsMonitor

        self._monitor = SystemMetricsMonitor(self.run_id, resume_logging=True, tracking_uri=self.uri)
        self._monitor.start()

    def end(self, status: str) -> None:
        """Marks the run FINISHED, FAILED or KILLED."""
        if self._monitor is not None:
            self._monitor.finish()
        self.client.set_terminated(self.run_id, status)

    def _attach(self, description: RunDescription) -> str:
        experiment_id = self._experiment_id(description)
        run = self._find(experiment_id, description)
        if run is None:
            name = f"{description.command} {PurePosixPath(description.output).name} {description.part or ''}"
            tags = _tags(description) | {"mlflow.user": user_name()}
            run = self.client.create_run(experiment_id, tags=tags, run_name=name.strip())
        else:
            self.client.update_run(run.info.run_id, status="RUNNING")
            self._logged_step = int(run.data.metrics.get("step", -1))
            self._tag_changes(run, description)
        self._began_ms, self._tag_names = int(run.info.start_time), {*run.data.tags}
        known = run.data.params
        self._log_params(
            run.info.run_id, {key: value for key, value in description.params.items() if key not in known}
        )
        return str(run.info.run_id)

    def _tag_changes(self, run: Any, description: RunDescription) -> None:
        """Tags a continued run with this version of gwm, and with exactly those options that differ from its own."""
        changed = {
            LATEST + key: tag_value(value)
            for key, value in description.params.items()
            if key in run.data.params and run.data.params[key] != value[:LONGEST_PARAM]
        }
        for name in run.data.tags:
            if name.startswith(LATEST) and name not in changed:
                self.client.delete_tag(run.info.run_id, name)
        for name, value in (changed | {"gwm.version": description.version}).items():
            self.client.set_tag(run.info.run_id, name, value)

    def _experiment_id(self, description: RunDescription) -> str:
        """Returns the ID of the run's experiment. Raises GwmError if that experiment cannot take the run."""
        if description.experiment_id and not description.experiment:
            found = self._experiment_with_id(description.experiment_id)
        else:
            name = description.experiment or DEFAULT_EXPERIMENT
            found = self.client.get_experiment_by_name(name)
            if found is None:
                return self._create_experiment(name, description.artifacts)
            if description.experiment_id not in (None, found.experiment_id):
                raise GwmError(
                    f"{EXPERIMENT_NAME_VARIABLE}={name} is its experiment {found.experiment_id}, but "
                    f"{EXPERIMENT_ID_VARIABLE} is {description.experiment_id}: unset one of them"
                )
        if found.lifecycle_stage == "deleted":
            raise GwmError(
                f"its experiment {found.name} is deleted: restore it in MLflow, or name another one with "
                "tracking.experiment=NAME"
            )
        return str(found.experiment_id)

    def _experiment_with_id(self, experiment_id: str) -> Any:
        try:
            return self.client.get_experiment(experiment_id)
        except Exception as error:
            if getattr(error, "error_code", None) not in UNKNOWN_ID_ERRORS:
                raise
            raise GwmError(
                f"it has no experiment with {EXPERIMENT_ID_VARIABLE}={experiment_id}: correct that variable, or name "
                "an experiment with tracking.experiment=NAME"
            ) from error

    def _create_experiment(self, name: str, artifacts: str | None) -> str:
        try:
            return str(self.client.create_experiment(name, artifact_location=artifacts))
        except Exception:
            # Another command created it at the same moment.
            found = self.client.get_experiment_by_name(name)
            if found is None:
                raise
            return str(found.experiment_id)

    def _find(self, experiment_id: str, description: RunDescription) -> Any:
        wanted = _tags(description)
        of_part = f" AND tags.`gwm.part` = '{description.part}'" if description.part else ""
        runs = self.client.search_runs(
            [experiment_id],
            filter_string=f"tags.`gwm.fingerprint` = '{description.fingerprint}'{of_part}",
            order_by=["attributes.start_time DESC"],
            max_results=100,
        )
        keys = ("gwm.output", "gwm.command", "gwm.part")
        return next(
            (run for run in runs if all(run.data.tags.get(key) == wanted.get(key) for key in keys)), None
        )

    def _log_params(self, run_id: str, values: Mapping[str, str]) -> None:
        from mlflow.entities import Param

        params = [Param(key, value[:LONGEST_PARAM]) for key, value in values.items()]
        for start in range(0, len(params), PARAMS_IN_BATCH):
            self.client.log_batch(run_id, params=params[start : start + PARAMS_IN_BATCH])
        if any(len(value) > LONGEST_PARAM for value in values.values()):
            self.client.log_text(run_id, json.dumps(values, indent=1, sort_keys=True), "params.json")


def is_refusal(error: BaseException) -> bool:
    """Whether the server refused a request, so that repeating it is useless."""
    status = int(error.get_http_status_code()) if hasattr(error, "get_http_status_code") else 0
    return isinstance(error, GwmError) or (400 <= status < 500 and status != 429)


def tag_value(text: str) -> str:
    """Returns a text as a tag may hold it: without secrets, and not too long."""
    return without_secrets(text)[:LONGEST_TAG]


def _tags(description: RunDescription) -> dict[str, str]:
    return {
        "gwm.fingerprint": description.fingerprint,
        "gwm.output": description.output[:LONGEST_TAG],
        "gwm.command": description.command,
        "gwm.version": description.version,
    } | ({"gwm.part": description.part} if description.part else {})
