"""Marks a command's output as being written, from before the command's checks until its end.

`formats/job_states.py` says what the marks of all jobs together mean.
"""

import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from functools import wraps
from pathlib import Path
from threading import Event, Lock, Thread
from typing import Any, TypeVar, cast

from gwm.common.console import without_secrets
from gwm.common.errors import GwmError
from gwm.engine import liveness
from gwm.engine.gpu_use import GPU_USE
from gwm.formats import job_states, ownership
from gwm.formats.dataset import check_writable
from gwm.formats.job_states import JobState
from gwm.formats.output_kinds import KINDS, check_kind
from gwm.formats.record import DatasetRecord, read_record
from gwm.inputs.kinds import is_web
from gwm.inputs.search import input_root, searched_by
from gwm.inputs.sources import matched_by
from gwm.inputs.tables import LIST_SUFFIXES
from gwm.io import storage

Command = TypeVar("Command", bound=Callable[..., Any])

INPUTS = {"prepare": "videos", "segment": "images"}
"""The option that names the inputs, for the commands whose jobs may share an output."""
LAST_WRITE_S = 10.0
"""How long a failed command waits for its last write. The storage itself may be what has failed."""

_marks = ContextVar[tuple["JobMark", ...]]("marks", default=())


class JobMark:
    """The state of this process's job in one output, which a thread keeps renewing."""

    def __init__(self, command: str, config: Any) -> None:
        self.output = storage.absolute(config.output)
        self._spec: str = getattr(config, INPUTS[command]) if command in INPUTS else ""
        self._root = ""
        self._job = JobState(
            file=f"{uuid.uuid4().hex}.json",
            command=command,
            inputs=self._spec and without_secrets(storage.absolute(self._spec)),
            part=getattr(config, "part", None),
        )
        self._earlier = job_states.read_states(self.output)
        """The jobs that started before this one. Only their work can it take over."""
        self._was_shared = _is_shared(self.output)
        self._nearest_folder = _nearest_folder(self.output)
        self._has_finished_work = False
        self._writing = Lock()
        self._is_over = Event()

    def start(self) -> None:
        """Marks the output, before anything is checked."""
        self._write()
        Thread(target=self._keep_writing, name="gwm-state", daemon=True).start()

    def begin(self) -> None:
        """Records that the job has passed its checks, and takes the place of its own earlier runs."""
        if self._job.has_begun:
            return
        record = read_record(self.output)
        if self._spec:
            self._root = (record and record.root) or input_root(self._spec)
        job = replace(self._job, inputs=_path_from(self._job.inputs, self._root))
        is_another_job = record and self._spec and not self._was_shared and not record.is_made_of(self._spec)
        self._keep_older_states(_first_inputs(record) if record and is_another_job else job.inputs)
        parts = job_states.parts_of(job, job_states.recorded_states(self.output))
        latest = max((each.round for each in parts), default=0)
        number = latest + 1 if job_states.is_complete(parts) else latest
        is_repeated = any((each.part, each.round) == (job.part, number) for each in parts)
        self._write(inputs=job.inputs, has_begun=True, round=number, is_repeated=is_repeated)
        job_states.delete_states(self.output, filter(self._is_earlier_run, self._earlier))

    def _keep_older_states(self, inputs: str) -> None:
        """Records the states that only the progress files have, as this job will overwrite these.

        They do not name their `inputs`. So in an output that several jobs share, they count as this job's.
        """
        recorded = job_states.recorded_states(self.output)
        has_own_states = any(job.has_begun for job in recorded)
        for place, job in enumerate(self._earlier):
            if job.has_begun and not job.inputs:
                self._earlier[place] = replace(job, inputs=inputs)
                if not has_own_states:
                    job_states.write_state(self.output, self._earlier[place])

    def report(self, progress: Mapping[str, Any]) -> None:
        """Adds the values of the job's progress file to its state."""
        self._has_finished_work = self._job.has_begun and progress["state"] == "finished"
        self._write(progress=progress)

    def confirm(self) -> None:
        """Records that the command has succeeded. One that had nothing to do changes no state that is finished."""
        if any(job.state != "finished" for job in self._earlier):
            self.begin()

    def finish(self) -> None:
        """Marks the job as finished. With its last part, it takes the place of the jobs whose inputs it includes."""
        if not self._job.has_begun:
            self._withdraw()
            return
        earlier_runs = [*filter(self._is_earlier_run, self._earlier)]
        has_reported = "done" in self._job.progress
        shown = self._job if has_reported or not earlier_runs else earlier_runs[-1]
        self._write(state="finished", progress=shown.progress, is_last=True)
        job_states.delete_states(self.output, earlier_runs)
        parts = job_states.parts_of(self._job, job_states.recorded_states(self.output))
        if job_states.is_complete(parts):
            job_states.delete_states(self.output, filter(self._includes, self._earlier))

    def fail(self, error: BaseException) -> None:
        """Records that the command ends with an error. A job that its checks refuse leaves the output as it was."""

        def record() -> None:
            with suppress(GwmError, OSError):
                if self._has_finished_work:
                    self.finish()
                elif not self._job.has_begun and (isinstance(error, GwmError) or self._is_alone()):
                    self._withdraw()
                else:
                    self._write(state="interrupted", is_last=True)

        recording = Thread(target=record, name="gwm-state", daemon=True)
        recording.start()
        recording.join(LAST_WRITE_S)
        self._is_over.set()

    def _is_alone(self) -> bool:
        """Whether no other job has written into the output, so that nothing there could be taken for finished."""
        return [job.file for job in job_states.read_states(self.output)] == [self._job.file]

    def _withdraw(self) -> None:
        with self._writing:
            self._is_over.set()
            job_states.delete_states(self.output, [self._job])
        folder = storage.join(self.output, job_states.FOLDER)
        ownership.delete_empty_folders(self._nearest_folder, [storage.relative(folder, self._nearest_folder)])

    def _is_earlier_run(self, other: JobState) -> bool:
        """Whether another job had the same inputs and the same part."""
        return other.part == self._job.part and self._inputs_of(other) == self._inputs_of(self._job)

    def _includes(self, other: JobState) -> bool:
        """Whether this job, with all of its parts, does all the work of another one that is no part of it."""
        if other.has_begun and other.whole_job == self._job.whole_job:
            return False
        if not self._spec or KINDS.get(other.command) != KINDS[self._job.command]:
            return True
        inputs = self._inputs_of(other)
        with suppress(GwmError):  # the other job may have had other permissions
            return inputs == self._inputs_of(self._job) or _is_included(inputs, self._spec)
        return False

    def _inputs_of(self, job: JobState) -> str:
        return inputs_url(job, self._root)

    def _keep_writing(self) -> None:
        while not self._is_over.wait(liveness.HEARTBEAT_S):
            with suppress(GwmError, OSError):  # the job's own writes report a failing storage
                self._write()

    def _write(self, *, is_last: bool = False, **changes: Any) -> None:
        with self._writing:
            if self._is_over.is_set():
                return
            job = replace(self._job, **changes)
            self._job = replace(job, progress={**job.progress, **liveness.sign_of_life()})
            job_states.write_state(self.output, self._job)
            if is_last:
                self._is_over.set()


def inputs_url(job: JobState, root: str) -> str:
    """Returns the `images` or `videos` of a job in an output with this root; empty if they are unknown."""
    is_relative = job.has_begun and job.inputs and storage.is_local(job.inputs)
    return storage.follow(root, job.inputs) if is_relative and root else job.inputs


def _is_included(inputs: str, spec: str) -> bool:
    """Whether the folder or pattern `spec` names all that `inputs` does. A list may name files anywhere."""
    if not inputs or is_web(inputs) or inputs.lower().endswith(tuple(LIST_SUFFIXES)):
        return False
    searched = searched_by(inputs)
    return matched_by(spec)(storage.join(searched[0], "any file") if searched else inputs)


def _path_from(url: str, root: str) -> str:
    """Returns the path from `root` to a URL, or the URL itself if it is empty, on the web or in another storage."""
    with suppress(GwmError):
        return storage.path_from(url, root) if url and root and not is_web(url) else url
    return url


def _first_inputs(record: DatasetRecord) -> str:
    """Returns the path from an output's root to its first job's inputs, which were recorded as they were typed."""
    names = [name for name in record.inputs.split("/") if name not in ("", ".", "..")]
    root = [name for name in record.root.split("/") if name]
    in_root = (count for count in range(len(names), 0, -1) if root[-count:] == names[:count])
    return "/".join(names[next(in_root, 0) :]) or "."


def _is_shared(output: str) -> bool:
    """Whether jobs with other inputs than those of the first one may have written into an output."""
    with suppress(GwmError):  # the command names a damaged dataset.json itself
        record = read_record(output)
        return record is None or record.has_other_inputs
    return True


def _nearest_folder(output: str) -> str:
    """Returns the output, or on a disk the nearest folder above it that exists."""
    if not storage.is_local(output):
        return output
    folders = [Path(output), *Path(output).parents]
    return next(folder for folder in folders if storage.exists(folder.as_posix())).as_posix()


def mark_of(output: str) -> JobMark | None:
    """Returns the mark of the running command that writes this output, if there is one."""
    return next((mark for mark in _marks.get() if mark.output == storage.absolute(output)), None)


@contextmanager
def marked(command: str, config: Any) -> Iterator[None]:
    """Marks a command's output while the command runs. Raises GwmError if it is another kind of output."""
    if command == "export" or mark_of(config.output):  # an export may be a single file
        yield
        return
    check_writable(config.output)
    check_kind(command, config.output)
    if not _marks.get():  # no other command has called this one
        GPU_USE.clear()
    mark = JobMark(command, config)
    token = _marks.set((*_marks.get(), mark))
    try:
        mark.start()
        yield
        mark.finish()
    except BaseException as error:
        mark.fail(error)
        raise
    finally:
        _marks.reset(token)


def marks_output(command: Command) -> Command:
    """Decorates the function of a command, which has the command's name, so that it runs inside `marked`."""

    @wraps(command)
    def run(config: Any) -> Any:
        with marked(command.__name__, config):
            summary = command(config)
            cast("JobMark", mark_of(config.output)).confirm()
            return summary

    return cast("Command", run)
