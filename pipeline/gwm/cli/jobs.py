"""`gwm submit`: runs a command as a job on a Ray cluster.

A job's ID consists of a hash of its options and output, and of the attempt number: NAME-1, NAME-2. Ray accepts each ID
only once, so two simultaneous submissions start one job.
"""

import json
import logging
import os
import re
import shutil
import sys
import tempfile
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from ray.exceptions import AuthenticationError
from ray.job_submission import JobDetails, JobStatus, JobSubmissionClient
from requests import RequestException

import gwm
import gwm_model
from gwm.cli.command_line import left_out, left_to_initial_model, read_command_line
from gwm.cli.final_summary import result_lines
from gwm.cli.places import PATHS, RESULTS, input_of
from gwm.common import user_code
from gwm.common.console import inform, print_result, printable, say, say_once, version, without_secrets
from gwm.common.errors import DONE, FAILED, INTERRUPTED, GwmError
from gwm.common.fingerprint import WORK_SIZES, digest, fingerprint
from gwm.common.load_config import as_yaml
from gwm.config import PrepareConfig, SegmentConfig
from gwm.inputs.web import is_signed
from gwm.io import config_paths, storage
from gwm.tracking.mlflow_logger import SQLITE
from gwm.tracking.mlflow_run import EXPERIMENT_ID_VARIABLE, EXPERIMENT_NAME_VARIABLE
from gwm.tracking.origin import user_name
from gwm.tracking.registered_model import is_named
from gwm_model.errors import first_line

PREFIX = "gwm-"
DRIVER_BYTES = 2**30
"""Memory reserved for a job's driver, so that the head does not start more jobs than it can hold.

No CPU is reserved, because the process mostly waits and the workers use all of them.
"""
ON_THE_HEAD = {"node:__internal_head__": 0.001}
"""Pins the driver to the head node. Ray might otherwise put it on a spot machine, whose loss would end the job."""
SECONDS_TO_STOP = 30
"""How long a stopped job may take to shut down. Ray's default of 3 s is too short for a clean shutdown."""
SECONDS_BETWEEN_LOOKS, PENDING_S = 3.0, 30.0
TRACKING_VARIABLE = "MLFLOW_TRACKING_URI"
SHELL_TRACKING_VARIABLE = "GWM_SUBMITTED_TRACKING_URI"
"""Carries the shell's MLflow server to a job, which takes it only if the cluster names none."""
MORE_WORK = ("cutouts", "prune", "retry_quarantined", "write_files")
"""Options that request extra work but do not affect a job's name, so a running job of that name may lack them."""
PASSWORD = re.compile(r"://[^/]*:.*@|[?&;](password|passwd|pwd|odbc_connect)=", re.IGNORECASE | re.DOTALL)
"""Matches what may be a URL's password, before its host or in its query."""


def submit(
    command: str,
    path: str | None,
    words: Sequence[str],
    *,
    address: str | None,
    env: Sequence[str] = (),
    wait: bool = False,
    is_dry: bool = False,
) -> int:
    """Submits a command as a job, unless an identical one is running. Returns its exit code with `wait`, else 0.

    `env` names the environment variables that are passed on to the job, beside those of MLflow's experiment.
    With `is_dry`, the job is a dry run on the head, which has the keys of the buckets; it is always waited for.
    """
    if command not in RESULTS:
        raise GwmError(f"'{command}' cannot be submitted: choose {', '.join(RESULTS)}.")
    config = read_command_line(command, path, words, is_here=False)
    _refuse_relative_places(config)
    _refuse_secrets(asdict(config))
    variables = _experiment_variables() | _variables(env)
    database = SQLITE.match(config.tracking.uri or variables.get(TRACKING_VARIABLE, ""))
    if database and not Path(database[1]).is_absolute():
        raise GwmError(f"{database[0]} would be deleted with Ray's folder: use sqlite:////ABSOLUTE/PATH.")
    client = job_client(address)
    if not config.tracking.uri and TRACKING_VARIABLE not in variables:
        variables |= _tracking_of_shell(config.output)
    # The job takes the options that were left out from its output, or from its initial model.
    text = as_yaml(config, without=left_out(command, config, path, words) | left_to_initial_model(config))
    with job_errors(str(address)):
        if is_dry:
            job_id = f"{PREFIX}dry-run-{uuid.uuid4().hex[:12]}"  # so it is never taken for the job itself
            _send(client, job_id, f"{command} --dry-run", config, text, variables)
            return _follow(client, job_id, config, is_dry=True)
        job_id = _start(client, command, config, text, variables)
        inform(
            f"gwm: submitted {job_id} to {address}. gwm status shows the job, and ray job stop {job_id} stops it."
        )
        if wait:
            return _follow(client, job_id, config)
    print_result(f"{job_id}\n")
    return DONE


def job_name(command: str, config: Any) -> str:
    """Returns a name that is equal for submissions with the same fingerprint, `part` and output."""
    # Two jobs that split one video differently would write its frames twice.
    if isinstance(config, SegmentConfig):
        defaults = SegmentConfig(images="", output="")
        config = replace(config, **{name: getattr(defaults, name) for name in WORK_SIZES})
    values = {"output": storage.absolute(config.output), "fingerprint": fingerprint(config)}
    if part := getattr(config, "part", None):
        values["part"] = part
    return f"{PREFIX}{command}-{digest(values)[:12]}"


def gwm_jobs(client: JobSubmissionClient) -> list[JobDetails]:
    """All jobs that `gwm submit` started on a cluster, oldest first."""
    jobs = [job for job in client.list_jobs() if (job.submission_id or "").startswith(PREFIX)]
    return sorted(jobs, key=lambda job: job.start_time or 0)


def job_client(address: str | None) -> JobSubmissionClient:
    """Returns a client for the job server at a cluster's dashboard URL. Raises GwmError if there is no such server."""
    if address is None or not address.startswith(("http://", "https://")):
        given = "is missing" if address is None else f"cannot be {address}"
        raise GwmError(
            f"--address {given}: give the URL of the cluster's dashboard, such as http://127.0.0.1:8265."
        )
    # In Ray, this variable and RAY_ADDRESS override the argument.
    os.environ["RAY_API_SERVER_ADDRESS"] = address
    for handler in logging.getLogger("ray").handlers:
        handler.setLevel(logging.WARNING)  # otherwise Ray prints a line for every upload
    with job_errors(address):
        return JobSubmissionClient(address)


@contextmanager
def job_errors(address: str) -> Iterator[None]:
    """Turns errors of the job server's client into GwmError."""
    shown = without_secrets(address)
    try:
        yield
    except AuthenticationError as error:
        raise GwmError(
            f"The cluster at {shown} requires a token: set RAY_AUTH_MODE=token, and RAY_AUTH_TOKEN or "
            "RAY_AUTH_TOKEN_PATH."
        ) from error
    except (ConnectionError, RequestException) as error:
        raise GwmError(f"No Ray job server answers at {shown}.") from error
    except RuntimeError as error:
        raise GwmError(f"The Ray job server at {shown} refused: {first_line(error)}.") from error


def _start(
    client: JobSubmissionClient, command: str, config: Any, text: str, variables: dict[str, str]
) -> str:
    """Submits the job unless it is already running, and returns its submission ID. `text` is its config file."""
    name = job_name(command, config)
    earlier = [
        job_id for job in gwm_jobs(client) if (job_id := str(job.submission_id)).rpartition("-")[0] == name
    ]
    if earlier and not (last := client.get_job_info(earlier[-1])).status.is_terminal():
        asked = _more_work(config)
        running = (last.metadata or {}).get("more_work", "")
        if lacking := sorted({*asked.split()} - {*running.split()}):
            raise GwmError(
                f"{earlier[-1]} writes this output without {lacking[0]}=true: submit again when it has ended, or "
                f"after ray job stop {earlier[-1]}."
            )
        inform("gwm: submitted already.")
        return earlier[-1]
    job_id = f"{name}-{int(earlier[-1].rpartition('-')[2]) + 1 if earlier else 1}"
    try:
        _send(client, job_id, command, config, text, variables)
    except RuntimeError as error:
        if "already exists" not in str(error):  # another submission of the same job was faster
            raise
    return job_id


def _more_work(config: Any) -> str:
    return " ".join(name for name in MORE_WORK if getattr(config, name, False))


def _send(
    client: JobSubmissionClient, job_id: str, command: str, config: Any, text: str, variables: dict[str, str]
) -> None:
    """Uploads the code and the config file to the cluster, and starts the command, with any flags, there."""
    file_name = f"{command.split()[0]}.yaml"
    # A second node on the same disk deletes the job's folder to unpack it anew, and MLflow needs a current one.
    entrypoint = f'cd .. && exec python -m gwm {command} --config "$OLDPWD/{file_name}"'
    if SHELL_TRACKING_VARIABLE in variables:
        chosen = f"${{{TRACKING_VARIABLE}:-${SHELL_TRACKING_VARIABLE}}}"
        entrypoint = f'export {TRACKING_VARIABLE}="{chosen}" && {entrypoint}'
    with tempfile.TemporaryDirectory(prefix="gwm-submit-") as folder:
        Path(folder, file_name).write_text(text)
        _copy_own_network(config, folder)
        client.submit_job(
            submission_id=job_id,
            entrypoint=entrypoint,
            entrypoint_memory=DRIVER_BYTES,
            entrypoint_resources=ON_THE_HEAD,
            runtime_env={
                "working_dir": folder,
                "py_modules": [str(Path(package.__path__[0])) for package in (gwm_model, gwm)],
                "env_vars": {"RAY_JOB_STOP_WAIT_TIME_S": str(SECONDS_TO_STOP)} | variables,
            },
            metadata={
                "command": command,
                "output": without_secrets(config.output),
                "user": user_name(),
                "version": version(),
                "more_work": _more_work(config),
            },
        )


def _copy_own_network(config: Any, folder: str) -> None:
    """Copies the code of a user's flow network, if any, into a job's folder, from which all its processes import."""
    if not (isinstance(config, PrepareConfig) and config.estimate_flow.is_own_network):
        return
    for path in map(Path, user_code.files_of(config.estimate_flow.estimator)):
        copy = shutil.copytree if path.is_dir() else shutil.copyfile
        copy(path, Path(folder, path.name))


def _follow(client: JobSubmissionClient, job_id: str, config: Any, *, is_dry: bool = False) -> int:
    """Shows a job's log on stdout until it ends; returns the exit code of its command."""
    shown, began_s = 0, time.monotonic()
    while True:
        job = client.get_job_info(job_id)
        if job.status == JobStatus.PENDING and time.monotonic() - began_s > PENDING_S:
            say_once(
                f"gwm: {job_id} has not started yet: it needs 1 GiB of the head's memory, which other jobs may hold."
            )
        try:
            log = client.get_job_logs(job_id)
        except RuntimeError:
            log = ""  # the machine with the log is gone, or does not answer now
        print_result(log[shown:])
        shown = max(shown, len(log))
        if job.status.is_terminal():
            if sys.stdout.isatty() and not is_dry:
                print_result(result_in_words(log, config, time.monotonic() - began_s))
            return _exit_code(job)
        time.sleep(SECONDS_BETWEEN_LOOKS)


def result_in_words(log: str, config: Any, seconds: float) -> str:
    """Returns the final summary that the job would have printed on a terminal, or "" if its log has no summary."""
    for line in reversed(log.splitlines()):
        if line.startswith('{"command": '):
            with suppress(ValueError, GwmError):  # this machine may have no access to the bucket
                summary = json.loads(line)
                lines = result_lines(summary, input_of(summary["command"], config), config.output, seconds)
                return "".join(f"{printable(without_secrets(each))}\n" for each in lines)
            break
    return ""


def _exit_code(job: JobDetails) -> int:
    """Returns a finished job's exit code: its command's, 130 if the job was stopped, or 1 if it ended abnormally."""
    if job.status == JobStatus.STOPPED:
        say(f"gwm: {job.submission_id} was stopped. Submit the same command again to resume.")
        return INTERRUPTED
    if job.driver_exit_code is None or job.driver_exit_code < 0:
        reason = first_line(RuntimeError(job.message or "no reason is known"))
        say(f"gwm: {job.submission_id} ended abnormally: {reason}.")
        return FAILED
    return int(job.driver_exit_code)


def _refuse_relative_places(config: Any) -> None:
    """Raises GwmError if an option holds a relative path, which other machines cannot find."""
    for name in PATHS:
        value = getattr(config, name, None)
        if not value or (name.endswith("model") and is_named(value)) or not storage.is_local(value):
            continue
        if not all(
            Path(each.removeprefix("file://")).is_absolute() or not storage.is_local(each)
            for each in config_paths.listed_places(value)
        ):
            raise GwmError(
                f"{name}={value} is a path on this machine: a cluster needs a URL, or an absolute path that all of "
                "its machines share."
            )


def _refuse_secrets(options: Mapping[str, object], section: str = "") -> None:
    """Raises GwmError if an option holds a password or a signed URL, because the cluster keeps the job's config."""
    for name, value in options.items():
        if isinstance(value, dict):
            _refuse_secrets(value, f"{section}{name}.")
        elif any(map(_holds_secret, value if isinstance(value, tuple) else [value])):
            remedy = (
                f"set {TRACKING_VARIABLE} on the cluster instead"
                if section == "tracking."
                else "name a bucket whose keys the cluster has"
            )
            raise GwmError(
                f"{section}{name} holds a password or a token, which all of the cluster's users could read: {remedy}."
            )


def _holds_secret(value: object) -> bool:
    if not isinstance(value, str) or value == without_secrets(value):
        return False
    return PASSWORD.search(value) is not None or is_signed(value)


def _experiment_variables() -> dict[str, str]:
    """Returns the environment variables that choose MLflow's experiment, as far as they are set."""
    names = (EXPERIMENT_NAME_VARIABLE, EXPERIMENT_ID_VARIABLE)
    return {name: os.environ[name] for name in names if os.environ.get(name)}


def _tracking_of_shell(output: str) -> dict[str, str]:
    """Returns the variable that offers this shell's MLflow server to a job, or says that the job may go untracked."""
    uri = os.environ.get(TRACKING_VARIABLE, "")
    is_server = uri.startswith(("http://", "https://"))
    if is_server and uri == without_secrets(uri):
        return {SHELL_TRACKING_VARIABLE: uri}
    has_own_store = not uri and storage.is_local(output)
    if uri != "none" and not has_own_store:
        reason = "may hold a secret" if is_server else "names no MLflow server"
        say(
            f"gwm: this shell's {TRACKING_VARIABLE} {reason}, so the job may go untracked: set that variable on the "
            "cluster, or give tracking.uri=."
        )
    return {}


def _variables(names: Sequence[str]) -> dict[str, str]:
    """Returns the values of the named environment variables. Raises GwmError if one is not set."""
    missing = [name for name in names if name not in os.environ]
    if missing:
        raise GwmError(f"--env {missing[0]}: there is no such variable in the environment.")
    if names:
        say(f"gwm: everyone with access to the cluster can read the values of {', '.join(names)} there.")
    return {name: os.environ[name] for name in names}
