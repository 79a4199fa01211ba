"""Records the state of each job that writes an output, and decides from these states whether the output is finished.

Every run of a command has a file of its own in FOLDER, so jobs never hide each other, and a look at the states costs
the same for any number of results. A later job deletes the file of a job whose work it has taken over.

An output is finished if all of its jobs are. A job that is split into parts needs each part in every *round*: once all
parts have finished, the next start of any of them begins a new round, because the inputs may have changed since.
"""

import json
import posixpath
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Literal

from gwm.common.fingerprint import digest
from gwm.formats import ownership
from gwm.formats.ownership import receipts
from gwm.io import storage
from gwm.io.listing import in_order

FOLDER = f"{receipts.FOLDER}/jobs"
STATE_FILE = re.compile(r"[0-9a-f]{32}\.json")
PROGRESS_FILE = "progress.json"
PROGRESS_FILES = re.compile(r"progress(?:-(\d+)-of-(\d+))?\.json")
"""Matches the names of progress files. Each job with `part=` has its own."""

State = Literal["running", "finished", "interrupted"]
"""A job that was killed, or whose storage failed, stays `running`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JobState:
    """What one run of a command has last recorded in its output."""

    file: str
    """The name of its file in FOLDER."""
    command: str
    state: State = "running"
    inputs: str = ""
    """Its `images` or `videos`; once it has passed its checks, as a path from the output's root, which may move.
    It is empty if the output has only one job, as a model has, or if an earlier version did not record it."""
    part: str | None = None
    has_begun: bool = False
    """Whether it has passed its checks."""
    round: int = 0
    is_repeated: bool = False
    """Whether this part has already been started in its round."""
    progress: Mapping[str, Any] = field(default_factory=dict)
    """The values of its progress file, with its `host`, its `pid`, and the time at which it `updated` them."""

    @property
    def num_parts(self) -> int:
        """Into how many parts the job is split."""
        return int((self.part or "1/1").partition("/")[2])

    @property
    def whole_job(self) -> tuple[str, int]:
        """What the parts of one job have in common."""
        return self.inputs, self.num_parts


def state_url(output: str, job: JobState) -> str:
    """Returns the URL of a job's file."""
    return storage.join(output, FOLDER, job.file)


def write_state(output: str, job: JobState) -> None:
    """Writes a job's file, with one request."""
    ownership.write_bytes(state_url(output, job), storage.encode_json(asdict(job)), ownership.proven)


def delete_states(output: str, jobs: Iterable[JobState]) -> None:
    """Deletes the files of these jobs."""
    ownership.delete_all((state_url(output, job) for job in jobs), ownership.proven)


def read_states(output: str) -> list[JobState]:
    """Returns the states of an output's jobs. The progress files stand in where no job has recorded its beginning."""
    jobs = recorded_states(output)
    return jobs if any(job.has_begun for job in jobs) else [*states_from_progress(output), *jobs]


def recorded_states(output: str) -> list[JobState]:
    """Reads the files in FOLDER, except damaged ones."""
    while True:
        listed = storage.list_folder(storage.join(output, FOLDER))
        urls = [url for url in listed if STATE_FILE.fullmatch(posixpath.basename(url))]
        contents = list(in_order(_read_unless_deleted, urls))
        # A file that has gone may have been replaced by one that the listing did not show yet.
        if None not in contents or listed == storage.list_folder(storage.join(output, FOLDER)):
            return [*filter(None, map(_parsed, urls, contents))]


def _read_unless_deleted(url: str) -> bytes | None:
    try:
        return storage.read_if_present(url)
    except Exception:
        if storage.exists(url):
            raise
        return None


def _parsed(url: str, content: bytes | None) -> JobState | None:
    try:
        values = json.loads(content or b"")
        known = {name: values[name] for name in JobState.__slots__ if name in values}
        return JobState(**known | {"file": posixpath.basename(url)})
    except (ValueError, TypeError, RecursionError):
        return None


def read_progress(output: str, name: str = PROGRESS_FILE) -> dict[str, Any]:
    """Returns the contents of an output's progress file or summary, or an empty dict if it is missing or damaged."""
    url = storage.join(output, name)
    try:
        return {} if (content := storage.read_if_present(url)) is None else dict(json.loads(content))
    except (ValueError, TypeError, RecursionError):
        return {}


def progress_files(output: str) -> list[str]:
    """Returns the names of an output's progress files."""
    files = storage.list_details(output, is_deep=False, begins_with="progress")
    names = (posixpath.basename(file.url) for file in files)
    return [name for name in names if PROGRESS_FILES.fullmatch(name)]


def states_from_progress(output: str) -> list[JobState]:
    """Returns the state of the latest job, or of its parts, from the progress files. Earlier versions wrote no other.

    Files that are damaged or not gwm's are left out.
    """
    jobs = []
    for name in progress_files(output):
        progress = read_progress(output, name)
        if {"command", "state"} <= progress.keys() and isinstance(progress.get("updated"), int | float):
            jobs.append(state_from_progress(name, progress))
    latest = max(jobs, key=lambda job: job.progress["updated"], default=None)
    return [job for job in jobs if latest and job.num_parts == latest.num_parts]


def state_from_progress(name: str, progress: Mapping[str, Any]) -> JobState:
    """Returns the state that the progress file of this name shows."""
    part = "/".join(re.findall(r"\d+", name)) or None
    job = JobState(file=f"{digest({'file': name})}.json", command=progress["command"], part=part)
    return replace(job, state=progress["state"], has_begun=True, progress=progress)


def parts_of(job: JobState, jobs: Iterable[JobState]) -> list[JobState]:
    """Returns those of `jobs` that have begun with the same inputs and the same number of parts as `job`."""
    return [each for each in jobs if each.has_begun and each.whole_job == job.whole_job]


def parts_to_start(parts: Sequence[JobState]) -> list[str]:
    """Returns the parts, such as `3/8`, that a job's latest round still lacks. `parts` are the states of that job."""
    num_parts = parts[0].num_parts
    if num_parts == 1:
        return []
    latest = max(job.round for job in parts)
    # A user who starts all parts again to resume one of them completes a round, and begins the next with nothing new.
    has_new_work = any(job.progress.get("units_done") for job in parts if job.round == latest)
    started = {
        int(str(job.part).partition("/")[0])
        for job in parts
        if job.round == latest or (job.round == latest - 1 and job.is_repeated and not has_new_work)
    }
    return [f"{number}/{num_parts}" for number in range(1, num_parts + 1) if number not in started]


def is_complete(parts: Sequence[JobState]) -> bool:
    """Whether a job has finished with all of its parts. `parts` are the states of that job."""
    return bool(parts) and all(job.state == "finished" for job in parts) and not parts_to_start(parts)


def missing_parts(jobs: Iterable[JobState]) -> list[JobState]:
    """Returns a stand-in for each part that one of these jobs lacks in its latest round."""
    by_job = defaultdict(list)
    for job in jobs:
        if job.has_begun:
            by_job[job.whole_job].append(job)
    return [
        replace(parts[0], part=part, progress={})
        for parts in by_job.values()
        for part in parts_to_start(parts)
    ]
