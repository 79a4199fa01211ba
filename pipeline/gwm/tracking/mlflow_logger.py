"""Best-effort MLflow logging through a queue and one thread, so that an outage neither stops nor slows a job.

Metrics wait in the queue for up to a second, so a killed job loses its last ones.
"""

import os
import posixpath
import queue
import re
import sqlite3
import tempfile
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from gwm.common.console import inform, say, say_once, version, without_secrets
from gwm.common.errors import GwmError, causes_of, missing_package
from gwm.common.fingerprint import flatten
from gwm.config import EvaluateConfig, TrackingConfig, TrainTrackingConfig
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import ShardEntry, content_digest
from gwm.formats.model import Model
from gwm.formats.ownership.layout import OWN_STORE, REPORT
from gwm.formats.provenance import predictions_rest_on
from gwm.formats.record import FLOW_WEIGHTS_KEY
from gwm.formats.shard_index import ShardIndex
from gwm.io import storage
from gwm.tracking.mlflow_models import FOLDER, SegmenterFiles, find_logged_model, log_segmenter
from gwm.tracking.mlflow_run import (
    EXPERIMENT_ID_VARIABLE,
    EXPERIMENT_NAME_VARIABLE,
    METRICS_IN_BATCH,
    RESTS_ON_TAG,
    WARNING_TAG,
    DatasetUse,
    MetricValue,
    MlflowRun,
    RunDescription,
    import_mlflow,
    is_refusal,
    tracking_at,
)
from gwm.tracking.registered_model import copy_segmenter, registered_name, tracking_uri
from gwm_model.errors import first_line
from gwm_model.provenance import in_one_line

if TYPE_CHECKING:
    from gwm.engine.job import Job

Status = Literal["FINISHED", "FAILED", "KILLED"]

LONGEST_QUEUE = 10_000
ATTEMPTS = 3
SECONDS_BEFORE_RETRY = 1.0
SECONDS_BETWEEN_BATCHES = 1.0
SQLITE = re.compile(r"sqlite(?:\+\w+)?:///([^?]+)")
FINISH_TIMEOUT_S = 30.0
MODEL_TIMEOUT_S = 600.0
"""The timeout for uploading a model, which has some hundred megabytes and is worth waiting for."""
NAMED_BY_WATCH = ("phase", "bottleneck", "advice")
"""The texts of a running job's last minute, and then of its summary, that are tags."""

Request = Callable[[MlflowRun], None]
Entry = MetricValue | Request | threading.Event
"""An item of the logging queue. An event is set once everything before it was sent to MLflow or dropped."""


class MlflowLogger:
    """Logs one command's MLflow run. Entries that cannot be delivered in a few attempts are dropped and counted."""

    def __init__(
        self,
        description: RunDescription | None,
        *,
        watches_machine: bool = False,
        registered_model: str | None = None,
    ) -> None:
        """Starts the thread that sends to the MLflow run in `description`; if that is None, nothing is logged."""
        self._description, self._registered_model = description, registered_model
        self._watches_machine = watches_machine
        self._queue: queue.Queue[Entry] = queue.Queue(LONGEST_QUEUE)
        self._run: MlflowRun | None = None
        self._dropped = 0
        self._is_out = False
        self._last_error = ""
        self.model_name = ""
        """What MLflow calls the model that `log_segmenter` has stored, such as models:/NAME/VERSION."""
        if description is not None:
            threading.Thread(target=self._deliver, args=[description], daemon=True).start()

    @staticmethod
    def start(job: "Job[Any]") -> "MlflowLogger":
        """Returns a logger for the job's MLflow run; a run with the same options hash and output is resumed.

        The run is opened in the background. Without a tracking URI, runs with a local output are kept in
        `<output>/mlflow.db`; with an output in a bucket nothing is tracked, and a warning says so. With the URI `none`
        nothing is tracked, and MLflow is not even imported.
        """
        config: TrackingConfig = job.config.tracking
        output = without_secrets(job.output.url)
        uri = tracking_uri(config)
        if uri == "none":
            return MlflowLogger(None)
        if not uri:
            if not storage.is_local(output):
                say(
                    "gwm: not tracked: the output is not on this machine, so name an MLflow server "
                    "with tracking.uri=."
                )
                return MlflowLogger(None)
            if storage.exists(store := storage.join(output, OWN_STORE)) and not _is_own_store(store):
                say(
                    f"gwm: not tracked: gwm did not write {store}, so name a store or a server with tracking.uri=."
                )
                return MlflowLogger(None)
            os.makedirs(output, exist_ok=True)  # noqa: PTH103
            uri = f"sqlite:///{output}/{OWN_STORE}"
        try:
            import_mlflow()  # here, because two threads must not import at the same time
        except GwmError as error:
            say_once(f"gwm: not tracked: {error}")
            return MlflowLogger(None)
        except Exception as error:
            say(f"gwm: not tracked: MLflow cannot be imported ({type(error).__name__}: {error}).")
            return MlflowLogger(None)
        experiment, experiment_id = _chosen_experiment(config)
        return MlflowLogger(
            RunDescription(
                uri=uri,
                artifacts=artifact_location(uri, output),
                experiment=experiment,
                experiment_id=experiment_id,
                command=job.command,
                output=output,
                fingerprint=job.fingerprint,
                version=version(),
                params=_params(job),
                part=job.part,
            ),
            watches_machine=config.system_metrics,
            registered_model=getattr(config, "registered_model", None),
        )

    @property
    def is_tracking(self) -> bool:
        """Whether anything is logged, and so worth measuring."""
        return self._description is not None

    def log_metrics(
        self, metrics: Mapping[str, float], step: int | None = None, *, are_scores: bool = False
    ) -> None:
        """Logs metrics at a step. With `are_scores`, they are also attached to the model that the run uses."""
        now_ms = int(time.time() * 1000)
        for name, value in metrics.items():
            self._put(
                MetricValue(
                    name=name,
                    value=float(value),
                    step=step or 0,
                    timestamp_ms=now_ms,
                    is_score=are_scores,
                    is_of_training="step" in metrics,
                )
            )

    def log_totals(self, totals: Mapping[str, float], step: int) -> None:
        """Logs a job's totals so far, which take the place of those of any earlier command in the same run."""
        now_ms = int(time.time() * 1000)
        self._put(lambda run: run.log_totals(totals, step, now_ms))

    def log_output(self, figures: Mapping[str, float]) -> None:
        """Logs figures of the whole output, whichever commands wrote it, as metrics such as `output/rows`."""
        self.log_metrics({f"output/{name}": value for name, value in figures.items()})

    def log_result(self, summary: Mapping[str, Any]) -> None:
        """Logs the summary of a command that has ended, prints its advice, and uploads the reports in its output."""
        self.set_tags({WARNING_TAG: summary.get("warning", "")})
        if summary.get("units", {}).get("done"):  # a rerun without work would replace the figures with zeros
            self.log_metrics(_speed_metrics(summary))
            self._tag_speed(summary)
        if "advice" in summary:
            say(f"gwm: {summary['advice']}")
        if "rests_on" in summary:
            self.set_tags({RESTS_ON_TAG: in_one_line(summary["rests_on"])})
        if FLOW_WEIGHTS_KEY in summary:
            self.set_tags({f"gwm.{FLOW_WEIGHTS_KEY}": summary[FLOW_WEIGHTS_KEY]})
        self._put(partial(_upload_report, summary["output"], ""))
        if summary["command"] == "segment":  # it may have trained a model
            self._put(partial(_upload_report, summary["output"], "model"))

    def log_series(self, metrics: Mapping[str, float], at_s: float) -> None:
        """Logs metrics that were measured at a time of day, and belong to no step."""
        self._put(lambda run: run.log_series(metrics, int(at_s * 1000)))

    def log_recent(self, recent: Mapping[str, Any]) -> None:
        """Logs what `engine/watch.py` has seen of a running job, as metrics such as `recent/network_busy` and tags."""
        self.log_series(
            {f"recent/{name}": each for name, each in _speed_metrics(recent).items()}, time.time()
        )
        self._tag_speed(recent)

    def _tag_speed(self, values: Mapping[str, Any]) -> None:
        self.set_tags({f"gwm.{name}": values.get(name, "") for name in NAMED_BY_WATCH})

    def log_picture(self, name: str, encoded: bytes, step: int) -> None:
        """Logs an encoded image of the run's results at a step."""
        self._put(lambda run: run.log_picture(name, encoded, step))

    def log_dataset(self, url: str, shards: Collection[ShardEntry], *, context: str) -> None:
        """Logs a sharded dataset that the run reads or writes. Its content digest links the runs that share it."""
        if self._description is not None:
            num_rows = (
                int(shards.num_rows.sum())
                if isinstance(shards, ShardIndex)
                else sum(shard.num_rows for shard in shards)
            )
            profile = {"num_shards": len(shards), "num_rows": num_rows}
            self.use_dataset(
                DatasetUse(
                    url=storage.absolute(url), digest=content_digest(shards), profile=profile, context=context
                )
            )

    def use_dataset(self, use: DatasetUse) -> None:
        """Logs any dataset that the run reads or writes."""
        self._put(lambda run: run.log_dataset(use))

    def use_initial_model(self, model: Model) -> None:
        """Records the model that a training starts from as an input: as a dataset, if it is no logged model."""
        files = DatasetUse(url=model.url, digest=model.sha256[:32], profile={}, context="initial_model")
        self.use_model(model.sha256, or_else=files)

    def use_model(self, sha256: str, or_else: DatasetUse | None = None) -> None:
        """Records the logged model with this SHA-256, if there is one, as an input of the run."""

        def use(run: MlflowRun) -> None:
            model_id = find_logged_model(run, sha256)
            if model_id is not None:
                run.use_model(model_id)
            elif or_else is not None:
                run.log_dataset(or_else)

        self._put(use)

    def log_segmenter(
        self, url: str, sha256: str, step: int, *, is_new: bool = True, warning: str = ""
    ) -> str | None:
        """Uploads the trained segmenter as a servable MLflow model, registers it if configured, and waits for both.

        Returns None on success, or else the reason. Unless `is_new`, another run may have logged the model already.
        """
        if self._description is None:
            return "the run is not tracked (tracking.uri= names an MLflow server)"
        is_stored = threading.Event()

        def log(run: MlflowRun) -> None:
            with tempfile.TemporaryDirectory(prefix="gwm-") as temporary, tracking_at(run.uri):
                files = SegmenterFiles(
                    folder=Path(copy_segmenter(url, f"{temporary}/{FOLDER}")),
                    sha256=sha256,
                    registered_model=self._registered_model,
                    step=step,
                    is_new=is_new,
                    warning=warning,
                    rests_on=in_one_line(predictions_rest_on(Model(url=url, sha256=sha256))),
                )
                self.model_name = log_segmenter(run, files)
                inform(f"gwm: the model is stored in MLflow as {self.model_name}")
            is_stored.set()

        self._put(log)
        self.flush(MODEL_TIMEOUT_S)
        if is_stored.is_set():
            return None
        reason = self._last_error or f"MLflow took longer than {MODEL_TIMEOUT_S:.0f} s"
        say(f"gwm: the model was not stored in MLflow ({reason}); rerun the command to try again.")
        return reason

    def set_tags(self, tags: Mapping[str, object]) -> None:
        """Sets or replaces tags of the run. An empty value removes its tag."""
        self._put(lambda run: run.set_tags({name: str(value) for name, value in tags.items()}))

    def flush(self, timeout_s: float = FINISH_TIMEOUT_S) -> int:
        """Waits until everything queued so far is sent to MLflow or dropped; returns how many items were dropped."""
        self._wait(timeout_s)
        return self._dropped

    def finish(self, status: Status) -> int:
        """Ends the run and returns how many entries were dropped; waits no longer than half a minute."""
        if self._description is None:
            return self._dropped
        is_delivered = self._wait(FINISH_TIMEOUT_S)
        if is_delivered and self._run is not None:
            self._put(lambda run: run.end(status))
            is_delivered = self._wait(FINISH_TIMEOUT_S)
        if not is_delivered:
            self._dropped += self._queue.qsize()
        if self._dropped:
            server = without_secrets(self._description.uri)
            cause = f" ({self._last_error})" * bool(self._last_error)
            say(
                f"gwm: {self._dropped} entries did not reach MLflow at {server}{cause}; the job was not affected."
            )
        self._description = None
        with suppress(queue.Full):
            self._queue.put_nowait(threading.Event())  # the thread looks whether the run has ended
        return self._dropped

    def _put(self, entry: Entry) -> None:
        if self._description is not None:
            try:
                self._queue.put_nowait(entry)
            except queue.Full:
                self._dropped += 1

    def _wait(self, timeout_s: float) -> bool:
        """Waits until all queued entries are delivered or dropped; returns False on a timeout."""
        if self._description is None:
            return True
        reached = threading.Event()
        try:
            self._queue.put(reached, timeout=timeout_s)
        except queue.Full:
            return False
        return reached.wait(timeout_s)

    def _deliver(self, description: RunDescription) -> None:
        """Runs in the sender thread: opens the run, then sends batches until the run ends."""
        if not self._attempt(lambda: self._open(description)):
            say(
                f"gwm: not tracked: MLflow at {without_secrets(description.uri)} cannot be used ({self._last_error})."
            )
        while self._description is not None:
            self._send(self._collect())

    def _open(self, description: RunDescription) -> None:
        self._run = MlflowRun(description)
        if self._watches_machine:
            self._run.watch_machine()

    def _collect(self) -> list[Entry]:
        """Returns the next batch of queued entries. Metrics are gathered for up to a second, or one full request."""
        batch = [self._queue.get()]
        deadline = time.monotonic() + SECONDS_BETWEEN_BATCHES
        while len(batch) < METRICS_IN_BATCH and isinstance(batch[-1], MetricValue):
            try:
                batch.append(self._queue.get(timeout=max(0.0, deadline - time.monotonic())))
            except queue.Empty:
                break
        return batch

    def _send(self, batch: list[Entry]) -> None:
        """Sends a batch of queued log items to MLflow: metrics, except possibly for the last item."""
        run, metrics = self._run, [entry for entry in batch if isinstance(entry, MetricValue)]
        if metrics and (run is None or not self._attempt(partial(run.log_metrics, metrics))):
            self._dropped += len(metrics)
        last = batch[-1]
        if isinstance(last, threading.Event):
            last.set()
        elif not isinstance(last, MetricValue) and (run is None or not self._attempt(partial(last, run))):
            self._dropped += 1

    def _attempt(self, request: Callable[[], None]) -> bool:
        """Tries a request a few times, or only once while the server is down; returns whether it succeeded."""
        for attempt in range(1 if self._is_out else ATTEMPTS):
            if attempt:
                time.sleep(SECONDS_BEFORE_RETRY * attempt)
            try:
                request()
            except Exception as error:
                reason = missing_package(error) or _cause(error)
                self._last_error = without_secrets(reason)
                if is_refusal(error):
                    return False
            else:
                self._is_out = False
                return True
        self._is_out = True
        return False


def _params(job: "Job[Any]") -> dict[str, str]:
    """Returns a job's options. A model from MLflow has its name there, in place of the path of its copy."""
    params = {key: str(value) for key, value in flatten(job.config).items()}
    for key in params.keys() & {"model", "initial_model"}:
        params[key] = registered_name(params[key], job.output.url) or params[key]
    return params


def _speed_metrics(values: Mapping[str, Any]) -> dict[str, float]:
    """Returns the rates, seconds and shares in a summary as metrics, such as `seconds/decode_clip`."""
    groups = ("rates", "seconds", "busy_workers")
    metrics = {f"{group}/{name}": each for group in groups for name, each in values.get(group, {}).items()}
    return metrics | {name: values[name] for name in values.keys() & {"network_busy"}}


def _chosen_experiment(config: TrackingConfig) -> tuple[str | None, str | None]:
    """Returns the experiment's name and ID, as far as `tracking.experiment` or else MLflow's variables give them."""
    if config.experiment:
        return config.experiment, None
    name = os.environ.get(EXPERIMENT_NAME_VARIABLE) or None
    experiment_id = os.environ.get(EXPERIMENT_ID_VARIABLE) or None
    if experiment_id and not tracking_uri(config):
        say_once(
            f"gwm: {EXPERIMENT_ID_VARIABLE} is ignored, as the run goes to the output's own {OWN_STORE}: name the "
            "server of that experiment with tracking.uri=."
        )
        return name, None
    return name, experiment_id


def artifact_location(uri: str, output: str) -> str | None:
    """Returns the artifact location for a new experiment in a database, or None for any other tracking URI.

    MLflow's default is the working directory, which Ray deletes. So the artifacts go beside a SQLite file, and for
    other databases into the output. An existing experiment keeps its location: name another one to change it.
    """
    if database := SQLITE.match(uri):
        return (Path(database[1]).absolute().parent / "mlflow_artifacts").as_uri()
    is_database = uri.startswith(("postgresql", "mysql", "mssql"))
    return storage.join(output, "mlflow_artifacts") if is_database else None


def _upload_report(output: str, folder: str, run: MlflowRun) -> None:
    """Stores the report in a folder of an output as an artifact, unless it is missing or a user has written it."""
    url = storage.join(output, folder).rstrip("/")
    if ownership.owns(url, REPORT) and (page := storage.read_if_present(storage.join(url, REPORT))):
        run.client.log_text(run.run_id, page.decode(), posixpath.join(folder, REPORT))


def store_model(
    logger: MlflowLogger,
    model: Model,
    tracking: TrainTrackingConfig,
    step: int,
    *,
    is_new: bool,
    warning: str,
) -> dict[str, str]:
    """Logs a model with its warning. If it is to be registered, returns `registered_as` or `registration_error`."""
    reason = logger.log_segmenter(model.url, model.sha256, step, is_new=is_new, warning=warning)
    if not tracking.registered_model:
        return {}
    return {"registration_error": reason} if reason else {"registered_as": logger.model_name}


@contextmanager
def reopened(job: "Job[Any]") -> Iterator[MlflowLogger]:
    """Yields the logger of a finished training, to add what an earlier command failed to log. It makes no new store."""
    is_asked = tracking_uri(job.config.tracking) or job.config.tracking.registered_model
    is_tracked = is_asked or storage.exists(storage.join(job.output.url, OWN_STORE))
    logger = MlflowLogger.start(job) if is_tracked else MlflowLogger(None)
    try:
        yield logger
    finally:
        logger.finish("FINISHED")


def link_scored(logger: MlflowLogger, job: "Job[EvaluateConfig]") -> None:
    """Records what `gwm evaluate` scores as the run's inputs: a model, or a mask dataset and the model that made it."""
    masks_url = job.config.masks
    if job.model is not None:
        logger.use_model(job.model.sha256)
    elif masks_url is not None and (masks := Dataset.found(masks_url)):
        logger.log_dataset(masks.url, masks.table(), context="evaluation")
        logger.use_model(str(masks.record.text("model_sha256")))


def _cause(error: BaseException) -> str:
    """Returns the OS's message for a failed connection, which MLflow wraps deeply, or else the error's first line."""
    if isinstance(error, GwmError):
        return str(error)
    for inner in causes_of(error):
        if isinstance(inner, OSError) and isinstance(inner.strerror, str):
            return f"{inner.strerror}: {inner.filename}" if inner.filename else inner.strerror
    return f"{type(error).__name__}: {first_line(error)}"


def _is_own_store(url: str) -> bool:
    """Whether an SQLite file is an MLflow store with a run of gwm, or one without any run yet."""
    try:
        with closing(sqlite3.connect(storage.absolute(url))) as store:
            tables = {
                name for (name,) in store.execute("SELECT name FROM sqlite_master WHERE type = 'table'")
            }
            if not {"runs", "tags"} <= tables:
                return not tables or "experiments" in tables  # its creation was interrupted
            has_own_run = store.execute("SELECT 1 FROM tags WHERE key LIKE 'gwm.%'").fetchone()
            return bool(has_own_run) or not store.execute("SELECT 1 FROM runs").fetchone()
    except sqlite3.Error:
        return False
