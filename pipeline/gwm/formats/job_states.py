"""Records the state of each job that writes an output, and decides from these states whether the output is finished.

Every run of a command has a file of its own in FOLDER, so jobs never hide each other, and a look at the states costs
the same for any number of results. A later job deletes the file of a job whose work it has taken over. A file's name
has all that the other parts of its job must know, so that each part needs a listing, and not a request for every other.

An output is finished if all of its jobs are. A job that is split into parts needs each part in every *round*: once all
parts have finished, the next start of any of them begins a new round, because the inputs may have changed since.
"""

import json
import posixpath
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import Any, Literal, NamedTuple

from gwm.common.fingerprint import digest
from gwm.formats import ownership
from gwm.formats.migrate import states_from_progress
from gwm.formats.ownership import receipts
from gwm.io import storage
from gwm.io.listing import in_order

FOLDER = f"{receipts.FOLDER}/jobs"
STATE_FILE = re.compile(
    r"(?P<run>[0-9a-f]{32})"
    r"(-(?P<phase>announced|begun|finished)-(?P<inputs_hash>[0-9a-f]+)-part-(?P<number>\d+)-of-(?P<num_parts>\d+)"
    r"-round-(?P<round>\d+)(?P<repeated>-repeated)?(?P<worked>-worked)?)?\.json"
)
"""Matches the names of states. One without an outline after the ID of its run has to be read."""
HASH_DIGITS = 16
"""How many digits of the hash of a job's inputs such a name has."""
PROGRESS_FILE = "progress.json"
"""Shows users the state of the job that wrote last. Each job with `part=` has its own."""

State = Literal["running", "finished", "interrupted"]
"""A job that was killed, or whose storage failed, stays `running`."""


class Outline(NamedTuple):
    """What the name of a state's file says of it. `JobState` explains the fields."""

    file: str
    run: str
    has_begun: bool
    is_finished: bool
    inputs_hash: str
    number: int
    num_parts: int
    round: int
    is_repeated: bool
    has_worked: bool
    """Whether it has found any unit of work to do."""

    @property
    def whole_job(self) -> tuple[bool, str, int]:
        """What the parts of one job have in common."""
        return self.has_begun, self.inputs_hash, self.num_parts


@dataclass(frozen=True, slots=True, kw_only=True)
class JobState:
    """What one run of a command has last recorded in its output."""

    run: str
    """A random ID."""
    file: str = ""
    """The name of its file in FOLDER, once it has one."""
    command: str
    state: State = "running"
    inputs: str = ""
    """Its `images` or `videos`; once it has passed its checks, as a path from the output's root, which may move.
    It is empty if they are unknown, or if the output has only one job, as a model has."""
    part: str | None = None
    has_begun: bool = False
    """Whether it has passed its checks."""
    round: int = 0
    is_repeated: bool = False
    """Whether this part has already been started in its round."""
    follows: Sequence[str] = ()
    """The runs of other jobs that started before it, and so have seen no input that it could not see."""
    unfinished_inputs: Sequence[str] = ()
    """The unfinished outputs that it has taken with `allow_unfinished`."""
    progress: Mapping[str, Any] = field(default_factory=dict)
    """Its counts and its rate, with its `host`, its `pid`, and the time at which it `updated` them."""

    @property
    def outline(self) -> Outline:
        """What other jobs must know of this state."""
        number, num_parts = map(int, (self.part or "1/1").split("/"))
        return Outline(
            file=self.file,
            run=self.run,
            has_begun=self.has_begun,
            is_finished=self.state == "finished",
            inputs_hash=digest({"inputs": self.inputs})[:HASH_DIGITS],
            number=number,
            num_parts=num_parts,
            round=self.round,
            is_repeated=self.is_repeated,
            has_worked=bool(self.progress.get("units_done")),
        )


def _file_name(job: Outline) -> str:
    """Returns a name that STATE_FILE matches. A later phase sorts later, so a listing during a renaming has either."""
    phase = "finished" if job.is_finished else "begun" if job.has_begun else "announced"
    flags = "-repeated" * job.is_repeated + "-worked" * job.has_worked
    return f"{job.run}-{phase}-{job.inputs_hash}-part-{job.number}-of-{job.num_parts}-round-{job.round}{flags}.json"


def _outline_in(name: re.Match[str]) -> Outline:
    """Returns the outline from which `_file_name` has made a name."""
    return Outline(
        file=name.string,
        run=name["run"],
        has_begun=name["phase"] != "announced",
        is_finished=name["phase"] == "finished",
        inputs_hash=name["inputs_hash"],
        number=int(name["number"]),
        num_parts=int(name["num_parts"]),
        round=int(name["round"]),
        is_repeated=bool(name["repeated"]),
        has_worked=bool(name["worked"]),
    )


def state_url(output: str, file: str) -> str:
    """Returns the URL of the state with this file name."""
    return storage.join(output, FOLDER, file)


def write_state(output: str, job: JobState) -> JobState:
    """Writes a job's file, and deletes its former one if the name has changed. Returns the state with its name."""
    named = replace(job, file=_file_name(job.outline))
    ownership.write_bytes(state_url(output, named.file), storage.encode_json(asdict(named)), ownership.proven)
    if job.file not in ("", named.file):
        delete_states(output, [job.outline])
    return named


def delete_states(output: str, jobs: Iterable[Outline]) -> None:
    """Deletes the files of these jobs."""
    ownership.delete_all((state_url(output, job.file) for job in jobs), ownership.proven)


def recorded_states(output: str) -> list[Outline]:
    """Returns the outlines of the states in FOLDER, with one listing."""
    names = _list_names(output)
    unnamed = read_all(output, [name.string for name in names if not name["phase"]])
    return [*(_outline_in(name) for name in names if name["phase"]), *(job.outline for job in unnamed)]


def _list_names(output: str) -> list[re.Match[str]]:
    urls = storage.list_folder(storage.join(output, FOLDER))
    return [name for url in urls if (name := STATE_FILE.fullmatch(posixpath.basename(url)))]


def read_states(output: str) -> list[JobState]:
    """Returns the states of an output's jobs, including those that only an older output's progress files have."""
    found: dict[str, JobState | None] = {}
    while True:
        files = [name.string for name in _list_names(output)]
        unread = [file for file in files if file not in found]
        found.update(zip(unread, in_order(partial(_read, output), unread), strict=True))
        if all(found[file] for file in unread):  # else one may have been renamed since the listing
            break
    jobs = [job for file in files if (job := found[file])]
    return [*older_states(output, [job.outline for job in jobs]), *jobs]


def older_states(output: str, recorded: Iterable[Outline]) -> list[JobState]:
    """Returns the states that an output's progress files show, unless any of the `recorded` jobs has begun."""
    if any(job.has_begun for job in recorded):
        return []
    return [JobState(**values) for values in states_from_progress(output)]


def read_all(output: str, files: Iterable[str]) -> list[JobState]:
    """Reads the states with these file names, except those that are gone or damaged."""
    return [*filter(None, in_order(partial(_read, output), files))]


def _read(output: str, file: str) -> JobState | None:
    try:
        values = json.loads(_read_unless_deleted(state_url(output, file)) or b"")
        known = {name: values[name] for name in JobState.__slots__ if name in values}
        return JobState(**known | {"file": file, "run": file.removesuffix(".json").partition("-")[0]})
    except (ValueError, TypeError, RecursionError):
        return None


def _read_unless_deleted(url: str) -> bytes | None:
    try:
        return storage.read_if_present(url)
    except Exception:
        if storage.exists(url):
            raise
        return None


def begun_command(output: str) -> str | None:
    """Returns the command of a job that has passed its checks in an output, if any has."""
    jobs = (_read(output, job.file) for job in recorded_states(output) if job.has_begun)
    return next((job.command for job in jobs if job), None)


def read_progress(output: str, name: str = PROGRESS_FILE) -> dict[str, Any]:
    """Returns the contents of an output's progress file or summary, or an empty dict if it is missing or damaged."""
    url = storage.join(output, name)
    try:
        return {} if (content := storage.read_if_present(url)) is None else dict(json.loads(content))
    except (ValueError, TypeError, RecursionError):
        return {}


def write_progress(output: str, job: JobState) -> None:
    """Shows a job's state in its progress file."""
    shown = {**job.progress, "command": job.command, "state": job.state}
    ownership.write_by_product(output, name_for_part(PROGRESS_FILE, job.part), storage.encode_json(shown))


def name_for_part(name: str, part: str | None) -> str:
    """Adds a job's part, if it has one, to a file name: `summary-3-of-8.json`."""
    return name if part is None else name.replace(".", f"-{part.replace('/', '-of-')}.")


def whole_jobs(states: Iterable[Outline]) -> list[list[Outline]]:
    """Groups states by the job whose parts they are."""
    by_job = defaultdict(list)
    for state in states:
        by_job[state.whole_job].append(state)
    return [*by_job.values()]


def parts_to_start(parts: Sequence[Outline]) -> list[str]:
    """Returns the parts, such as `3/8`, that a job's latest round still lacks. `parts` are the states of that job."""
    num_parts = parts[0].num_parts
    latest = max(job.round for job in parts)
    # A user who starts all parts again to resume one of them completes a round, and begins the next with nothing new.
    has_new_work = any(job.has_worked for job in parts if job.round == latest)
    started = {
        job.number
        for job in parts
        if job.round == latest or (job.round == latest - 1 and job.is_repeated and not has_new_work)
    }
    return [f"{number}/{num_parts}" for number in range(1, num_parts + 1) if number not in started]


def is_complete(parts: Sequence[Outline]) -> bool:
    """Whether a job has finished with all of its parts. `parts` are the states of that job."""
    return bool(parts) and all(job.is_finished for job in parts) and not parts_to_start(parts)


def missing_parts(jobs: Iterable[JobState]) -> list[JobState]:
    """Returns a stand-in for each part that one of these jobs lacks in its latest round."""
    begun = {job.outline: job for job in jobs if job.has_begun}
    return [
        replace(begun[parts[0]], part=part, progress={})
        for parts in whole_jobs(begun)
        for part in parts_to_start(parts)
    ]


def unfinished_jobs(jobs: Sequence[JobState]) -> list[JobState]:
    """Returns those of an output's jobs that have not finished, and then stand-ins for the parts that they lack."""
    return [*(job for job in jobs if job.state != "finished"), *missing_parts(jobs)]
