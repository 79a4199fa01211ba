"""Records the state of each job that writes an output, and decides from these states whether the output is finished.

Every run of a command has a file of its own in FOLDER, so jobs never hide each other, and a look at the states costs
the same for any number of results. A later job deletes the file of a job whose work it has taken over. A file's name
has all that the other parts of its job must know, so that each part needs a listing, and not a request for every other.

An output is finished if all of its jobs that have begun are. Each part of a job lists the inputs of all parts, and
records in the end which other parts lack results. These are unfinished until they have processed the same inputs, or
until a later run finds that they lack nothing.
"""

import json
import posixpath
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from functools import cache, partial
from typing import Any, Literal, NamedTuple, cast

from gwm.common.console import without_secrets
from gwm.common.errors import GwmError
from gwm.common.fingerprint import digest
from gwm.formats import ownership
from gwm.formats.migrate import overtaken_states, states_from_progress
from gwm.formats.ownership import receipts
from gwm.inputs.kinds import is_web
from gwm.io import storage
from gwm.io.listing import in_order

FOLDER = f"{receipts.FOLDER}/jobs"
STATE_FILE = re.compile(
    r"(?P<run>[0-9a-f]{32})"
    r"(-(?P<phase>announced|begun|finished)-(?P<inputs_hash>[0-9a-f]+)-part-(?P<number>\d+)-of-(?P<num_parts>\d+)"
    r"(-listed-(?P<listing>[0-9a-f]+))?[-\w]*)?\.json"
)
"""Matches the names of states. One without an outline after the ID of its run has to be read."""
HASH_DIGITS = 16
"""How many digits each hash in such a name has."""
PROGRESS_FILE = "progress.json"
"""Shows users the state of the job that wrote last. Each job with `part=` has its own."""

State = Literal["running", "finished", "interrupted", "damaged"]
"""A job that was killed, or whose storage failed, stays `running`. Nothing is known of one whose file is `damaged`."""


class Outline(NamedTuple):
    """What the name of a state's file says of it. `JobState` explains the fields."""

    file: str
    run: str
    has_begun: bool
    is_finished: bool
    inputs_hash: str
    number: int
    num_parts: int
    listing: str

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
    """Its `images` or `videos`; once it has begun, as `inputs_path` names them.
    It is empty if they are unknown, or if the output has only one job, as a model has."""
    part: str | None = None
    has_begun: bool = False
    """Whether it has passed its checks and, if it repeats an earlier run, has found work or has finished."""
    listing: str = ""
    """For a finished part: a hash of its kept options, and of the names, sizes and versions of its inputs."""
    names_hash: int | None = None
    """For a finished part: a hash of only those names and sizes."""
    lacking: Mapping[str, int] | None = None
    """For a finished part: the other parts for which it has listed inputs without results, each with the `names_hash`
    of all that it has listed for them. While this is None, the parts without a state count as lacking."""
    follows: Sequence[str] = ()
    """For a finished part: the runs of its job that ended before its last listing, whose `lacking` it overrules."""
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
            inputs_hash=inputs_hash(self.inputs),
            number=number,
            num_parts=num_parts,
            listing=self.listing,
        )


def inputs_path(spec: str, root: str) -> str:
    """Returns a job's `images` or `videos` as a path from its output's root, which stays the same if both move.

    Inputs on the web or in another storage keep their URL.
    """
    url = spec and without_secrets(storage.absolute(spec))
    with suppress(GwmError):
        return storage.path_from(url, root) if url and root and not is_web(url) else url
    return url


def inputs_url(job: JobState, root: str) -> str:
    """Returns the `images` or `videos` of a job in an output with this root; empty if they are unknown."""
    is_relative = job.has_begun and job.inputs and storage.is_local(job.inputs)
    return storage.follow(root, job.inputs) if is_relative and root else job.inputs


def inputs_hash(inputs: str) -> str:
    """Returns what stands for a job's inputs in the names of files."""
    return digest({"inputs": inputs})[:HASH_DIGITS]


def _file_name(job: Outline) -> str:
    """Returns a name that STATE_FILE matches. A later phase sorts later, so a listing during a renaming has either."""
    phase = "finished" if job.is_finished else "begun" if job.has_begun else "announced"
    listing = job.listing and f"-listed-{job.listing}"
    return f"{job.run}-{phase}-{job.inputs_hash}-part-{job.number}-of-{job.num_parts}{listing}.json"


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
        listing=name["listing"] or "",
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


def reopen(output: str) -> None:
    """Marks all of an output's finished jobs as interrupted, because it is to lose results of one of them."""
    for job in read_states(output):
        if job.state == "finished":
            write_state(output, replace(job, state="interrupted", listing=""))


def recorded_states(output: str) -> list[Outline]:
    """Returns the outlines of the states in FOLDER, with one listing."""
    names = _list_names(output)
    unnamed = read_all(output, [name.string for name in names if not name["phase"]])
    return [*(_outline_in(name) for name in names if name["phase"]), *(job.outline for job in unnamed)]


def _list_names(output: str) -> list[re.Match[str]]:
    urls = storage.list_folder(storage.join(output, FOLDER))
    return [name for url in urls if (name := STATE_FILE.fullmatch(posixpath.basename(url)))]


def read_states(output: str) -> list[JobState]:
    """Returns the states of an output's jobs, including those that only a closed output's progress files have."""
    found: dict[str, JobState | None] = {}
    while True:
        files = [name.string for name in _list_names(output)]
        unread = [file for file in files if file not in found]
        found.update(zip(unread, in_order(partial(_read, output), unread), strict=True))
        if all(found[file] for file in unread):  # else one may have been renamed since the listing
            break
    overtaken = overtaken_states(files)
    jobs = [job for file in files if (job := found[file]) and file not in overtaken]
    if any(job.has_begun for job in jobs):
        return jobs
    return [*(JobState(**values) for values in states_from_progress(output)), *jobs]


def read_all(output: str, files: Iterable[str]) -> list[JobState]:
    """Reads the states with these file names, except those that are gone."""
    return [*filter(None, in_order(partial(_read, output), files))]


def _read(output: str, file: str) -> JobState | None:
    content = _read_unless_deleted(state_url(output, file))
    if content is None:
        return None
    name = cast("re.Match[str]", STATE_FILE.fullmatch(file))
    named: dict[str, Any] = {"file": file, "run": name["run"]}
    if name["phase"]:
        named["has_begun"] = name["phase"] != "announced"
    with suppress(ValueError, TypeError, RecursionError):
        return _validator()(json.loads(content) | named)
    part = None if name["num_parts"] in (None, "1") else f"{name['number']}/{name['num_parts']}"
    return JobState(command="", state="damaged", part=part, **{"has_begun": True} | named)


@cache
def _validator() -> Callable[[Any], JobState]:
    """Returns what turns JSON values into a state. It ignores unknown fields, and raises ValueError for wrong ones."""
    from pydantic import TypeAdapter  # here, because `gwm --help` and Ray's workers need none of it

    return TypeAdapter(JobState).validate_python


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
    return next((job.command for job in jobs if job and job.command), None)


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


def missing_parts(jobs: Iterable[JobState]) -> list[JobState]:
    """Returns a stand-in for each part of these jobs that has yet to run on inputs which another part has listed."""
    begun = {job.outline: job for job in jobs if job.has_begun and job.state != "damaged"}
    missing = []
    for outlines in whole_jobs(begun):
        parts = [begun[outline] for outline in outlines]
        missing += [replace(parts[0], part=part, progress={}) for part in _parts_to_run(parts)]
    return missing


def _parts_to_run(parts: Sequence[JobState]) -> list[str]:
    """Returns the parts, such as `3/8`, that one job's states say are lacking, apart from those that have begun."""
    runs_of = defaultdict[str, list[JobState]](list)
    for job in parts:
        runs_of[job.part or "1/1"].append(job)
    num_parts = parts[0].outline.num_parts
    names = [f"{number}/{num_parts}" for number in range(1, num_parts + 1)]
    overruled = {run for job in parts for run in job.follows}
    lacking = set[str]()
    for job in (job for job in parts if job.run not in overruled):
        if job.lacking is None:
            lacking.update(part for part in names if not runs_of[part])
        for part, names_hash in (job.lacking or {}).items():
            later = (other for other in runs_of[part] if other.run not in job.follows)
            if not any(other.state != "finished" or other.names_hash == names_hash for other in later):
                lacking.add(part)
    return [part for part in names if part in lacking]


def unfinished_jobs(jobs: Sequence[JobState]) -> list[JobState]:
    """Returns those of an output's jobs that have begun but not finished, and then stand-ins for missing parts."""
    return [*(job for job in jobs if job.has_begun and job.state != "finished"), *missing_parts(jobs)]
