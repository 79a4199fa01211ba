"""Joins a Ray cluster or starts a local Ray, and applies gwm's settings."""

import contextlib
import logging
import os
import pkgutil
import secrets
import signal
import socket
import sys
import tempfile
import warnings
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import joblib
import ray
from ray.data import DataContext
from ray.exceptions import RayError
from ray.job_config import JobConfig

from gwm.common import local_ray, user_code
from gwm.common.console import say_once, without_secrets
from gwm.common.errors import GwmError
from gwm.common.placement import ClusterPlacement
from gwm.common.torch_setup import SPIN_COUNT, usable_gpus
from gwm.engine import gpu_machines, ray_hooks
from gwm.engine.agent_ports import without_waiting_for_agents
from gwm.engine.failures import LOCAL_ENVIRONMENT, set_data_context
from gwm.engine.ray_messages import in_plain_lines
from gwm.io import config_paths
from gwm_model.config import BACKBONE_VARIABLE, RAFT_VARIABLE
from gwm_model.errors import first_line

CONNECT_TIMEOUT_S = 10.0
LOGGERS = ("ray.data", "ray.train")
OF_SETTINGS = ("ray.data._internal.actor_autoscaler", "ray.data._internal.execution.resource_manager")
"""The loggers whose warnings say that a job's settings or resources cannot work."""
JOB_VARIABLE = "RAY_JOB_CONFIG_JSON_ENV_VAR"
"""A variable that Ray sets in a job submitted to a cluster. Such a job's workers inherit its environment."""
COMMAND_SETTING = "gwm_command"
"""The name under which Ray Data's context carries what other jobs call the running command."""

NO_DASHBOARD: dict[str, Any] = {"include_dashboard": False, "dashboard_port": -1}
"""Arguments of ray.init that keep a local Ray from contacting anything outside this machine.

Even without a dashboard, Ray starts the dashboard's process for usage statistics. Even if these are off, the process
queries the metadata addresses of clouds to find out where it runs. Ray continues without the process if it cannot bind
its port, and there is no port -1.
"""

LONGEST_TMPDIR = 36
"""The longest usable TMPDIR, in characters. Ray puts sockets below it, and Linux limits a socket's path to 107."""


class _WarningsOfSettings(logging.Handler):
    """Passes on to the user what Ray says in the loggers OF_SETTINGS."""

    def emit(self, record: logging.LogRecord) -> None:
        if record.name.startswith(OF_SETTINGS):
            say_once(f"gwm: Ray warns: {record.getMessage()}")


_WARNINGS_OF_SETTINGS = _WarningsOfSettings(logging.WARNING)


class _Job(JobConfig):
    """A Ray job config whose workers search for modules only where this process does.

    Ray puts the current folder first on their path, so a user's `gwm.py` there would be imported instead of gwm. The
    only public way to prevent that is a `working_dir`, which moves the workers to another folder.
    """

    def _serialize(self) -> str:
        own = {str(Path(folder).absolute()) for folder in sys.path}
        with contextlib.suppress(AttributeError):  # the name is private, so another Ray may lack it
            self._py_driver_sys_path = [folder for folder in self._py_driver_sys_path if folder in own]
        return super()._serialize()


@contextlib.contextmanager
def using_ray(at: ClusterPlacement, command: str = "gwm") -> Iterator[None]:
    """Connects to Ray with gwm's settings, and restores the caller's settings on exit. Ray keeps running.

    Jobs that wait for this one call it `command`.
    """
    loggers = {logger: ([*logger.handlers], logger.propagate) for logger in map(logging.getLogger, LOGGERS)}
    connect(at)
    with DataContext.current(DataContext.get_current().copy()), warnings.catch_warnings(), in_plain_lines():
        start_ray(at)
        DataContext.get_current().set_config(COMMAND_SETTING, without_secrets(command))
        try:
            yield
        finally:
            for logger, (handlers, propagate) in loggers.items():
                logger.propagate = propagate
                logger.removeHandler(_WARNINGS_OF_SETTINGS)
                for handler in handlers:
                    logger.addHandler(handler)


@contextlib.contextmanager
def own_ray() -> Iterator[None]:
    """Keeps a local Ray running, so that even small jobs use it, and then ends it. A running one is used and kept."""
    was_running = ray.is_initialized()
    try:
        connect(ClusterPlacement())
        yield
    finally:
        if not was_running:
            ray.shutdown()
            local_ray.is_own = False


def start_ray(at: ClusterPlacement) -> None:
    """Connects to Ray, and applies gwm's settings of Ray Data and of Ray's loggers without restoring them later."""
    connect(at)
    set_data_context(DataContext.get_current(), at.no_progress_timeout_s)
    for name in LOGGERS:
        silence(name)


def connect(at: ClusterPlacement) -> None:
    """Joins the cluster at `at.address` or RAY_ADDRESS, or starts a local Ray; a running one is used as it is.

    Raises GwmError where the cluster does not answer.
    """
    if not ray.is_initialized():
        cluster = at.address or os.environ.get("RAY_ADDRESS")
        # Ray's C++ core writes warnings about its own internals to the terminal; its log files stay complete.
        os.environ.setdefault("RAY_BACKEND_LOG_LEVEL", "fatal")
        on_terminate = signal.getsignal(signal.SIGTERM)
        with _stderr_kept_back():
            if cluster:
                _join(cluster)
            else:
                _start_local()
        if callable(on_terminate):
            # ray.init takes SIGTERM for itself; the command line's handler says that a rerun continues.
            signal.signal(signal.SIGTERM, on_terminate)


def command_name() -> str:
    """Returns what other jobs call the running command."""
    return str(DataContext.get_current().get_config(COMMAND_SETTING, "gwm"))


def machines() -> list[dict[str, float]]:
    """Returns the resources of each live machine, as Ray names and counts them, and the mark of a GPU machine."""
    return [*_machines_by_id().values()]


def _machines_by_id() -> dict[str, dict[str, float]]:
    found = {}
    for node in ray.nodes():  # type: ignore[no-untyped-call]
        if node["Alive"]:
            is_marked = node["Labels"].get(gpu_machines.LABEL) == gpu_machines.VALUE
            found[node["NodeID"]] = node["Resources"] | ({gpu_machines.MARK: 1.0} if is_marked else {})
    return found


def free_resources(*, with_gpu_machines: bool = True) -> dict[str, float]:
    """Returns what no task, actor or placement group holds."""
    if with_gpu_machines or not ray_hooks.OF_MACHINES.are_there():
        return dict(ray.available_resources())  # type: ignore[no-untyped-call]
    free_by_id = pkgutil.resolve_name("ray._private.state:available_resources_per_node")()
    free = Counter[str]()
    for node_id, machine in _machines_by_id().items():
        if gpu_machines.MARK not in machine:
            free.update(free_by_id.get(node_id, {}))
    return dict(free)


def silence(name: str) -> None:
    """Stops a logger from writing to the terminal, except warnings about settings; it still writes to its log file."""
    logger = logging.getLogger(name)
    for handler in list(logger.handlers):
        if isinstance(handler, logging.StreamHandler) and not isinstance(handler, logging.FileHandler):
            logger.removeHandler(handler)
    logger.addHandler(_WARNINGS_OF_SETTINGS)
    logger.propagate = False


def _init(**options: Any) -> None:
    ray.init(job_config=_Job(), log_to_driver=False, logging_level=logging.WARNING, **options)


def _join(cluster: str) -> None:
    _check_answers(cluster)
    # The cluster's machines inherit no variables and no code, except from a submitted job.
    is_submitted = JOB_VARIABLE in os.environ
    runtime_env = {
        "env_vars": _spin_waits() | ({} if is_submitted else _weights_for_workers()),
        "py_modules": [] if is_submitted else sorted(user_code.for_workers),
    }
    try:
        _init(
            address=cluster, runtime_env={key: value for key, value in runtime_env.items() if value} or None
        )
    except (RayError, ConnectionError, TimeoutError, RuntimeError, ValueError) as error:
        has_token = os.environ.get("RAY_AUTH_MODE") == "token"
        advice = "check RAY_AUTH_TOKEN" if has_token else "set RAY_AUTH_MODE=token and RAY_AUTH_TOKEN"
        raise GwmError(
            f"Cannot join the Ray cluster at {cluster}: {first_line(error)}. If it demands a token, {advice}."
        ) from error


def _spin_waits() -> dict[str, str]:
    """Returns the environment variables that limit OpenMP's busy-waiting in workers; none if the Ray job sets them."""
    names = ("GOMP_SPINCOUNT", "OMP_WAIT_POLICY")
    if any(f'"{name}"' in os.environ.get(JOB_VARIABLE, "") for name in names):
        return {}
    return {name: os.environ[name] for name in names if name in os.environ} or {names[0]: str(SPIN_COUNT)}


def _weights_for_workers() -> dict[str, str]:
    """Makes the paths in the weights' environment variables absolute, as workers run elsewhere, and returns them."""
    named = {name: os.environ.get(name) for name in (BACKBONE_VARIABLE, RAFT_VARIABLE)}
    found = {name: config_paths.absolute_weights(weights) for name, weights in named.items() if weights}
    os.environ.update(found)
    return found


def _check_answers(cluster: str) -> None:
    """Raises GwmError if nothing listens at the cluster's address. Ray would retry for minutes, and then exit."""
    host, _, port = cluster.rsplit("/", 1)[-1].rpartition(":")
    if not port.isdigit():
        return
    try:
        socket.create_connection((host, int(port)), timeout=CONNECT_TIMEOUT_S).close()
    except OSError as error:
        reason = error.strerror or str(error)
        raise GwmError(f"Cannot join the Ray cluster at {cluster}: {reason}.") from error


def _start_local() -> None:
    local_ray.keep_ray_to_this_machine(None)
    _draw_token()
    _weights_for_workers()
    for name, value in LOCAL_ENVIRONMENT.items():
        os.environ.setdefault(name, value)
    # Ray says that there is no such port.
    logging.getLogger("ray._private.services").addFilter(
        lambda record: not isinstance(record.msg, OverflowError)
    )
    try:
        # Ray would also count the cores that this process may not run on, and the GPUs that torch cannot use.
        resources = {"num_cpus": joblib.cpu_count(), "num_gpus": usable_gpus()}
        with without_waiting_for_agents():
            _init(address="local", **resources, **NO_DASHBOARD, **_short_folder())
    except Exception as error:
        if "AF_UNIX" in str(error):
            raise GwmError(
                "RAY_TMPDIR is too long for Ray's sockets: name a folder with a shorter path."
            ) from error
        if "timed out" not in str(error).lower():  # Ray raises a bare Exception for it
            raise
        raise GwmError(
            "Ray did not start in time; this machine may be too busy. Run the command again later."
        ) from error
    local_ray.is_own = True


def _draw_token() -> None:
    """Gives a new local Ray a random token through the environment, unless the user has set one.

    Such a Ray demands a token by itself. Without this one it would write ~/.ray/auth_token, which outlasts it, and
    changes how the next `ray start` behaves.
    """
    if not (os.environ.get("RAY_AUTH_TOKEN") or os.environ.get("RAY_AUTH_TOKEN_PATH")):
        os.environ["RAY_AUTH_TOKEN"] = secrets.token_hex(32)


def _short_folder() -> dict[str, Any]:
    """Moves Ray's sockets out of a too long TMPDIR, as on Slurm. Returns ray.init arguments that keep spills there."""
    folder = tempfile.gettempdir()
    if len(os.fsencode(folder)) <= LONGEST_TMPDIR or "RAY_TMPDIR" in os.environ:
        return {}
    os.environ["RAY_TMPDIR"] = "/tmp"  # noqa: S108
    return {"object_spilling_directory": folder}


@contextlib.contextmanager
def _stderr_kept_back() -> Iterator[None]:
    """Captures what Ray's C++ core prints while it starts, and shows it only if the start fails."""
    shown = os.dup(2)
    with tempfile.TemporaryFile() as kept:
        os.dup2(kept.fileno(), 2)
        try:
            yield
        except GwmError:
            raise
        except Exception:
            kept.seek(0)
            os.write(shown, kept.read())
            raise
        finally:
            os.dup2(shown, 2)
            os.close(shown)
