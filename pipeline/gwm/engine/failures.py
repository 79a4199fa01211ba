"""All of Ray's retry and error settings that matter, with their reasons, and error messages for Ray's failures.

Stages catch the errors of single units and quarantine those units, so any exception that leaves a stage stops the job
without a retry. If a worker or a machine dies, its work is repeated elsewhere, a bounded number of times. If a device
fails, its unit is postponed, and the executor retries it.
"""

import re
import sys
import warnings
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from gwm.common.console import say
from gwm.common.errors import GwmError, causes_of, missing_package

if TYPE_CHECKING:
    from ray.data import DataContext

MAX_TASK_RETRIES = 3
"""How often a unit's task is retried after its worker died. Ray Data's default is unlimited."""

MAX_WORKER_RESTARTS = 100
"""How often a pool's worker is restarted. Without a limit, one that dies during startup would restart for ever.

This also bounds the retries of a unit that kills its worker. A separate retry limit does not work: Ray counts every
failed call as a retry, and until it notices that a worker's machine is gone, calls fail within a second.
"""

MAX_TRAIN_FAILURES = 3
"""How often training restarts from its last checkpoint after a worker died. Ray Train's default is never."""

ROWS_AHEAD = 64
"""How many rows a running task may produce before they are consumed. Stages after planning have one row a task."""

MAX_STARTS = 3
"""How often a job is begun on a cluster that gives up on its workers because they start too slowly."""

START_TIMEOUT_S = 600
"""How long each process of a local Ray may take to start. Ray's own limits, from 30 s, are too short under load."""

LOCAL_ENVIRONMENT = {
    "RAY_gcs_server_port_wait_time_s": str(START_TIMEOUT_S),
    "RAY_agent_register_timeout_ms": str(1000 * START_TIMEOUT_S),
    "RAY_worker_register_timeout_seconds": str(START_TIMEOUT_S),
    # With Ray's default of 15, a worker gets a thirtieth of the time of any other busy process.
    "RAY_worker_niceness": "0",
    # Ray kills the newest task when memory runs out and, by default, repeats it without end.
    "RAY_task_oom_retries": str(MAX_TASK_RETRIES),
    # Nobody announces the loss of this machine, and the watcher takes seconds to start.
    "RAY_TRAIN_ENABLE_PREEMPTION_WATCHER": "0",
    # By default, Ray ends a surplus worker after one idle second, and the next one takes seconds to import gwm again.
    "RAY_idle_worker_killing_time_threshold_ms": "30000",
}
"""Environment variables for a local Ray that gwm starts. A cluster's settings are left to its operator."""


def task_options() -> dict[str, Any]:
    """Returns the retry arguments of Dataset.map for a stage that runs as tasks."""
    return {"max_retries": MAX_TASK_RETRIES}


def actor_options() -> dict[str, Any]:
    """Returns the restart and retry arguments of Dataset.map for a stage that runs on actors."""
    return {"max_restarts": MAX_WORKER_RESTARTS, "max_task_retries": -1}


def set_data_context(context: "DataContext", no_progress_timeout_s: float) -> None:
    """Sets the options of Ray Data that decide whether rows can be lost, and what is printed."""
    # A failed block would vanish silently.
    context.max_errored_blocks = 0
    # Exceptions of a stage are answers, not accidents: trying again gives the same.
    context.retried_map_errors = False
    context.actor_task_retry_on_errors = False
    context.actor_init_retry_on_errors = False
    # A worker that cannot start is started again by Ray itself, MAX_WORKER_RESTARTS times.
    context.max_consecutive_actor_init_deaths = 0
    # Every unit names its own shard, so the order of rows does not matter and nothing waits for a slow one.
    context.execution_options.preserve_order = False
    # Every row is a block, for a row is a unit of work: planned clips go to different workers, one by one.
    context.target_max_block_size = 1
    # The driver looks ten times a second; a planning task that may be two rows ahead of it makes twenty a second.
    # Ray has no public setting for this. With a Ray that lacks the private one, planning is only slower.
    with suppress(AttributeError):
        context._max_num_blocks_in_streaming_gen_buffer = ROWS_AHEAD
    # A stage that hangs is an error that names it.
    context.execution_no_progress_timeout_s = no_progress_timeout_s
    # The commands print their own progress and one sentence for an error; Ray's log files keep the rest.
    context.enable_progress_bars = False
    context.print_on_execution_start = False
    context.log_internal_stack_trace = False
    # A GwmError raised in a stage arrives as itself.
    context.raise_original_map_exception = True
    # Ray 2.64 takes away the arguments that bound retries; pyproject.toml admits no such Ray.
    warnings.filterwarnings("ignore", message="`ray_remote_args` is deprecated")
    # A job of fewer units than the cluster has workers is none to worry about.
    warnings.filterwarnings("ignore", message="The minimum number of concurrent actors")


def is_slow_start(error: BaseException) -> bool:
    """Whether Ray has given up on an actor, because its processes did not start within the cluster's time limit."""
    return any("worker startup repeatedly failed" in str(cause) for cause in causes_of(error))


def starts_again(error: BaseException, num_starts: int) -> bool:
    """Whether work that has ended with this error, after so many starts, is to be started again. If so, it says so."""
    if num_starts >= MAX_STARTS or not is_slow_start(error):
        return False
    say("gwm: a Ray worker did not start in time, so gwm tries again. Its machine may be busy.")
    return True


def failure_sentence(error: BaseException, *, has_timeout_option: bool = True) -> GwmError | None:
    """Returns a GwmError that explains a failure of Ray, or None if the error is not such a failure."""
    from ray.data.exceptions import ExecutionTimeoutError
    from ray.exceptions import OutOfDiskError, OutOfMemoryError, RayActorError, RayError, WorkerCrashedError

    if isinstance(error, ExecutionTimeoutError):
        return GwmError(_no_progress(str(error), has_timeout_option))
    if is_slow_start(error):
        return GwmError(
            "Ray's workers did not start in time; their machines may be too busy. Completed work is saved. Run the "
            "command again, or start the cluster with a higher RAY_worker_register_timeout_seconds."
        )
    if isinstance(error, OutOfMemoryError):
        return GwmError(
            "Workers were repeatedly killed because their machine ran out of memory. Completed shards are saved. "
            "Rerun the command with fewer workers (num_actors in placement, or num_workers of gwm train), or for gwm "
            "segment with a lower batch_size or chunk_images."
        )
    if isinstance(error, OutOfDiskError):
        return GwmError(
            "Ray's object store is full, and Ray cannot spill it to a disk that is over 95 % full. Completed work is "
            "saved. Free space in Ray's temporary folder (usually /tmp) on each machine, and rerun the command."
        )
    if said := re.findall(r"GwmError: (.+)", str(error)):  # in the text of an actor that could not start
        return GwmError(said[-1])
    if isinstance(error, RayError) and (missing := re.search(r"No module named '([\w.]+)'", str(error))):
        return GwmError(
            f"Ray runs its workers on a Python without {missing[1]}: start Ray in the environment in which gwm is "
            "installed."
        )
    if isinstance(error, RayActorError) and "raised in its creation task" in str(error):
        *_, raised = str(error).strip().splitlines()
        return GwmError(f"{_workers(str(error))} could not start: {raised.rstrip('.')}.")
    if isinstance(error, RayActorError | WorkerCrashedError):
        return GwmError(
            f"{_workers(str(error))} died, and died again when the work was repeated. The usual causes are too little "
            "memory or a crash in a library; Ray's logs have the details. Completed shards are saved. Rerun the "
            "command to resume."
        )
    return None


def _no_progress(message: str, has_timeout_option: bool) -> str:
    """Returns the error message for Ray Data's no-progress timeout, whose text lists the running operators."""
    running = re.findall(r"- (.+): (\d+) active", message)
    busy = [_stage_names(operator) for operator, active in running if int(active)]
    waiting = [stage_name(operator) for operator, _ in running]
    seconds = re.search(r"timeout: (\d+)s", message)
    what = f"{busy[0]} hangs" if busy else f"{waiting[0]} gets no worker" if waiting else "the cluster hangs"
    option = " (placement.no_progress_timeout_s)" if has_timeout_option else ""
    return (
        f"The job made no progress for {seconds[1] if seconds else '?'} s{option}: {what}. Completed shards are saved. "
        "Rerun the command to resume."
    )


def _stage_names(operator: str) -> str:
    """Returns the name of a Ray operator's stage, or of each if it has fused several."""
    return " or ".join(map(stage_name, operator.split("->")))


def _workers(message: str) -> str:
    actor = re.search(r"class_name: MapWorker\((.+)\)", message)
    return f"A worker of {stage_name(actor[1])}" if actor else "A worker"


def stage_name(operator: str) -> str:
    """Extracts a stage's name from that of a Ray operator, maybe a fused one: `Map(EstimateFlow)` -> estimate_flow."""
    inner = re.findall(r"\((\w+)\)", operator)
    return re.sub(r"(?<=[a-z])(?=[A-Z])", "_", inner[-1] if inner else operator).lower()


def unwrap(error: BaseException, *, has_timeout_option: bool = True) -> BaseException:
    """Returns the GwmError that Ray has wrapped, or one that explains a Ray failure or missing package; or `error`.

    `has_timeout_option` tells whether the user's command has `placement.no_progress_timeout_s`.
    """
    sentence = _sentence(error, has_timeout_option)
    if sentence is not None:
        sentence.__cause__ = error
    return sentence or error


def _sentence(error: BaseException, has_timeout_option: bool) -> GwmError | None:
    if not isinstance(error, GwmError) and (missing := missing_package(error)):
        return GwmError(missing)
    if sys.modules.get("ray") is None:
        return None
    from ray.exceptions import RayTaskError

    sentences = [inner for inner in causes_of(error) if isinstance(inner, GwmError)]
    if not sentences:
        failures = (
            failure_sentence(each, has_timeout_option=has_timeout_option) for each in causes_of(error)
        )
        return next(filter(None, failures), None)
    # Ray raises a copy that is its own error and ours at once; ours alone carries the plain sentence.
    found = next((inner for inner in sentences if not isinstance(inner, RayTaskError)), sentences[0])
    # Ray Data adds advice on retries below the sentence.
    return GwmError(str(found.args[0]).split("\nFailed to apply", 1)[0])
