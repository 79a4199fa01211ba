"""Keeps a command from using half the result of the job before it.

The command waits as long as a job's state keeps changing, and refuses an output in which a job has died or lacks a
part, one that has lost a shard, and a training that has stopped. An output without any state counts as finished.
"""

import time
from contextlib import suppress
from typing import Any

from gwm.common.console import counted, printable, say, without_secrets
from gwm.common.errors import GwmError
from gwm.config import EvaluateConfig
from gwm.engine.liveness import SECONDS_BETWEEN_LOOKS, SILENT_AFTER_S, running_elsewhere
from gwm.engine.marking import waiting_for
from gwm.extras.evaluate.unlabelled.kinds import unlabelled_kind
from gwm.formats.dataset import Dataset, kind_of
from gwm.formats.flow_reader import flow_dataset_urls
from gwm.formats.job_states import FOLDER, JobState, inputs_url, read_states, state_url, unfinished_jobs
from gwm.formats.output_kinds import KINDS
from gwm.formats.record import read_record
from gwm.inputs.kinds import is_web
from gwm.io import config_paths, storage
from gwm.tracking.registered_model import is_named, is_unfinished, unfinished_error

RESUMING = ("train", "segment", "adapt", "distill")
"""A rerun of these commands keeps the model that it began with, so only their first run waits for it."""


def wait_for_earlier_jobs(command: str, config: Any) -> list[str]:
    """Waits for the jobs that still write a command's flow, masks or model. Raises GwmError if they do not finish.

    Returns the unfinished flow, masks and trainings that the command takes with `allow_unfinished`.
    """
    outputs: list[str] = []
    models: list[str] = []
    begun_with: list[str] = []
    with suppress(GwmError):  # the command names such a fault itself, in its own order
        is_resumed = command in RESUMING and kind_of(config.output) is not None
        if is_resumed:
            begun_with = [*{url: None for job in read_states(config.output) for url in job.unfinished_inputs}]
        if is_resumed and command == "train":  # it also keeps the flow that it began with
            return begun_with
        outputs = _outputs_read(config)
        models = [] if is_resumed else _trainings_read(config)
        begun_with = [url for url in begun_with if kind_of(url) == "model"]
    is_allowed = getattr(config, "allow_unfinished", False)
    unfinished = [url for url in outputs if not wait_for_output(url, allow_unfinished=is_allowed)]
    for url in models:
        _wait_for(url)
        if is_unfinished(url):
            if not is_allowed:
                raise unfinished_error(url)
            unfinished.append(storage.absolute(url))
    return [*unfinished, *begun_with]


def wait_for_output(url: str, *, allow_unfinished: bool) -> bool:
    """Waits for the jobs that still write flow or masks, and returns whether these are finished.

    Raises GwmError if they are not, unless that is allowed.
    """
    jobs = _wait_for(url)
    unfinished = unfinished_jobs(jobs)
    lost = () if unfinished else Dataset(url=url).lost_shards()
    if not unfinished and not lost:
        return True
    record = read_record(url)
    if lost:
        cause = f"is unfinished, because it has lost {counted(len(lost), 'shard')}"
        finish, give_up = "run gwm verify --repair on it and then the command that made it", ""
    elif damaged := [job for job in unfinished if job.state == "damaged"]:
        file = without_secrets(state_url(url, damaged[0].file))
        cause = f"may be unfinished, because the state of one of its jobs cannot be read ({file})"
        finish, give_up = "delete that file and run the job again", ""
    else:
        cause = f"is unfinished, because {_cause(unfinished, record.root if record else '')}"
        finish, give_up = "run that command to finish it", _how_to_give_up(url, unfinished[0], jobs)
    if allow_unfinished:
        say(f"gwm: {without_secrets(url)} {cause}. Only what exists is used.")
        return False
    if record and record.is_closed:
        finish = "finish it with the gwm that began it"
    raise GwmError(
        f"{without_secrets(url)} {cause}: {finish}, or use what exists with allow_unfinished=true.{give_up}"
    )


def _outputs_read(config: Any) -> list[str]:
    """Returns the outputs of flow and masks that a config names as inputs."""
    flow, masks = getattr(config, "flow", None), getattr(config, "masks", None)
    kinds = dict.fromkeys(flow_dataset_urls(flow) if flow else (), "flow")
    if masks:
        kinds[masks] = "masks"
    if isinstance(config, EvaluateConfig) and (compared := unlabelled_kind(config)):
        kinds |= dict.fromkeys(config_paths.listed_places(config.data), compared)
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


def _wait_for(url: str) -> list[JobState]:
    """Returns the states of an output's jobs, once none of them writes into it."""
    jobs = read_states(url)
    running = running_elsewhere(jobs)
    if not running:
        return jobs
    say(f"gwm: waiting for the gwm {running[0].command} that still writes {url}.")
    changed_s = time.monotonic()
    with waiting_for(without_secrets(storage.absolute(url))):
        while running and time.monotonic() - changed_s < SILENT_AFTER_S:
            time.sleep(SECONDS_BETWEEN_LOOKS)
            jobs = read_states(url)
            latest = running_elsewhere(jobs)
            if any(job not in running for job in latest):
                changed_s = time.monotonic()
            running = latest
    return jobs


def _cause(unfinished: list[JobState], root: str) -> str:
    """Names the first of an output's unfinished jobs, and counts the others."""
    job = unfinished[0]
    inputs = printable(inputs_url(job, root))
    named = f"gwm {job.command}" + f" of {inputs}" * bool(inputs) + f" with part={job.part}" * bool(job.part)
    cause = "was interrupted" if job.progress else "has yet to run on inputs that another part has listed"
    return f"{named} {cause}" + f", and {len(unfinished) - 1:,} more did not finish" * (len(unfinished) > 1)


def _how_to_give_up(url: str, job: JobState, jobs: list[JobState]) -> str:
    """Returns a sentence that says how to give a job up; empty if the output has no other job."""
    own = [each for each in jobs if each.outline.whole_job == job.outline.whole_job]
    if not job.file or not any(each.has_begun for each in jobs if each not in own):
        return ""
    files = state_url(url, job.file) if len(own) == 1 else f"its states in {storage.join(url, FOLDER)}"
    return f" To give that job up, delete {files}."
