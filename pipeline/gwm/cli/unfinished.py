"""Keeps a command from using half the result of the job before it.

The command waits as long as a job's state keeps changing, and refuses an output in which a job has died or lacks a
part. An output without any state counts as finished.
"""

import time
from contextlib import suppress
from typing import Any, NamedTuple

from gwm.common.console import printable, say, without_secrets
from gwm.common.errors import GwmError
from gwm.engine.liveness import SECONDS_BETWEEN_LOOKS, SILENT_AFTER_S, running_elsewhere
from gwm.engine.marking import inputs_url
from gwm.formats.dataset import kind_of
from gwm.formats.flow_reader import flow_dataset_urls
from gwm.formats.job_states import FOLDER, JobState, read_states, state_url, unfinished_jobs
from gwm.formats.output_kinds import KINDS
from gwm.formats.record import read_record
from gwm.inputs.kinds import is_web
from gwm.io import storage
from gwm.tracking.registered_model import is_named, is_unfinished

RESUMING = ("train", "segment", "adapt", "distill")
"""A rerun of these commands keeps the model that it began with, so only their first run waits for it."""


def wait_for_earlier_jobs(command: str, config: Any) -> list[str]:
    """Waits for the jobs that still write a command's flow, masks or model. Raises GwmError if they do not finish.

    Returns the unfinished flow and masks that the command takes with `allow_unfinished`.
    """
    outputs: list[str] = []
    models: list[str] = []
    with suppress(GwmError):  # the command names such a fault itself, in its own order
        is_resumed = command in RESUMING and kind_of(config.output) is not None
        if is_resumed and command == "train":  # it also keeps the flow that it began with
            return [*{url: None for job in read_states(config.output) for url in job.unfinished_inputs}]
        outputs = _outputs_read(config)
        models = [] if is_resumed else _trainings_read(config)
    is_allowed = getattr(config, "allow_unfinished", False)
    unfinished = [url for url in outputs if not wait_for_output(url, allow_unfinished=is_allowed)]
    for url in models:
        # Whoever names a stopped training means its checkpoint. Whoever has waited for it meant its model.
        if _wait_for(url).was_running and is_unfinished(url) and not is_allowed:
            raise GwmError(
                f"The training in {url} has stopped before its end: run it again to finish it, or repeat this command "
                "to use its latest checkpoint."
            )
    return unfinished


def wait_for_output(url: str, *, allow_unfinished: bool) -> bool:
    """Waits for the jobs that still write flow or masks, and returns whether these are finished.

    Raises GwmError if they are not, unless that is allowed.
    """
    jobs = _wait_for(url).jobs
    unfinished = unfinished_jobs(jobs)
    if not unfinished:
        return True
    record = read_record(url)
    cause = (
        f"{without_secrets(url)} is unfinished, because {_cause(unfinished, record.root if record else '')}"
    )
    if not allow_unfinished:
        finish = (
            "finish it with the gwm that began it"
            if record and record.is_closed
            else "run that command to finish it"
        )
        raise GwmError(
            f"{cause}: {finish}, or use what exists with allow_unfinished=true."
            f"{_how_to_give_up(url, unfinished[0], jobs)}"
        )
    say(f"gwm: {cause}. Only what exists is used.")
    return False


def _outputs_read(config: Any) -> list[str]:
    """Returns the outputs of flow and masks that a config names as inputs."""
    flow, masks = getattr(config, "flow", None), getattr(config, "masks", None)
    kinds = dict.fromkeys(flow_dataset_urls(flow) if flow else (), "flow")
    if masks:
        kinds[masks] = "masks"
    return [
        storage.absolute(url) for url, kind in kinds.items() if kind_of(url) == kind or _is_marked(url, kind)
    ]


def _trainings_read(config: Any) -> list[str]:
    """Returns the outputs of trainings that a config names as models, and that a job may still write."""
    models = (getattr(config, "model", None), getattr(config, "initial_model", None))
    return [
        url
        for url in models
        if url and not is_named(url) and (is_unfinished(url) or _is_marked(url, "model"))
    ]


def _is_marked(url: str, kind: str) -> bool:
    """Whether a job has marked a folder as its output of this kind, though it may have written nothing else yet."""
    jobs = read_states(url) if not is_web(url) and storage.is_folder(url) else ()
    return any(KINDS.get(job.command) == kind for job in jobs)


class _Waited(NamedTuple):
    """The states of an output's jobs, once none of them writes into it."""

    jobs: list[JobState]
    was_running: bool
    """Whether a job was seen to work or to end."""


def _wait_for(url: str) -> _Waited:
    jobs = read_states(url)
    running = first = running_elsewhere(jobs)
    if running:
        say(f"gwm: waiting for the gwm {running[0].command} that still writes {url}.")
    changed_s = time.monotonic()
    while running and time.monotonic() - changed_s < SILENT_AFTER_S:
        time.sleep(SECONDS_BETWEEN_LOOKS)
        jobs = read_states(url)
        latest = running_elsewhere(jobs)
        if any(job not in running for job in latest):
            changed_s = time.monotonic()
        running = latest
    return _Waited(jobs, was_running=running != first)


def _cause(unfinished: list[JobState], root: str) -> str:
    """Names the first of an output's unfinished jobs, and counts the others."""
    job = unfinished[0]
    inputs = printable(inputs_url(job, root))
    named = f"gwm {job.command}" + f" of {inputs}" * bool(inputs) + f" with part={job.part}" * bool(job.part)
    cause = "was interrupted" if job.progress else "has yet to run with the other parts"
    return f"{named} {cause}" + f", and {len(unfinished) - 1:,} more did not finish" * (len(unfinished) > 1)


def _how_to_give_up(url: str, job: JobState, jobs: list[JobState]) -> str:
    """Returns a sentence that says how to give a job up; empty if the output has no other job."""
    own = [each for each in jobs if each.outline.whole_job == job.outline.whole_job]
    if not job.file or not any(each.has_begun for each in jobs if each not in own):
        return ""
    files = state_url(url, job.file) if len(own) == 1 else f"its states in {storage.join(url, FOLDER)}"
    return f" To give that job up, delete {files}."
