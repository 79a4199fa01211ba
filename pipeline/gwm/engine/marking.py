"""Marks a command's output as being written, from before the command's checks until its end.

`formats/job_states.py` says what the marks of all jobs together mean.
"""

import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from functools import wraps
from pathlib import Path
from threading import Event, Lock, Thread
from typing import Any, TypeVar, cast

from gwm.common.console import without_secrets
from gwm.common.errors import GwmError
from gwm.config import PrepareConfig, SegmentConfig
from gwm.engine import liveness
from gwm.engine.gpu_use import GPU_USE
from gwm.formats import job_states, kept_options, ownership
from gwm.formats.dataset import check_writable
from gwm.formats.job_states import JobState, Outline
from gwm.formats.output_kinds import KINDS, check_kind
from gwm.formats.record import read_record
from gwm.inputs.coverage import covers
from gwm.inputs.kinds import is_web
from gwm.inputs.search import input_root
from gwm.io import storage

Command = TypeVar("Command", bound=Callable[..., Any])

INPUTS = {"prepare": "videos", "segment": "images"}
"""The option that names the inputs, for the commands whose jobs may share an output."""
LAST_WRITE_S = 10.0
"""How long a failed command waits for its last write. The storage itself may be what has failed."""

_marks = ContextVar[tuple["JobMark", ...]]("marks", default=())


class JobMark:
    """The state of this process's job in one output, which a thread keeps renewing.

    `config` is given if the job has inputs, and so may share its output.
    """

    def __init__(
        self, command: str, output: str, config: PrepareConfig | SegmentConfig | None = None
    ) -> None:
        self.output = storage.absolute(output)
        self._config = config
        self._spec: str = getattr(config, INPUTS[command]) if config else ""
        self._root = ""
        inputs = self._spec and without_secrets(storage.absolute(self._spec))
        self._job = JobState(
            run=uuid.uuid4().hex, command=command, inputs=inputs, part=config.part if config else None
        )
        self._announced = self._job.outline
        listed = job_states.recorded_states(self.output)
        self._older = job_states.older_states(self.output, listed)
        self._earlier = [*listed, *(job.outline for job in self._older)]
        """The jobs that started before this one. Only their work can it take over."""
        self._replaced: list[JobState] = []
        """The states of this job's earlier runs, once it has taken their place."""
        self._nearest_folder = _nearest_folder(self.output)
        self._progress: Callable[[], Mapping[str, Any]] = dict
        self._shows_progress = False
        """Whether the progress file follows this state. A run that had nothing to do leaves a finished one alone."""
        self.has_finished_work = False
        """Whether all results are written, so that a later error leaves the job finished."""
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
        if self._config:
            kept_options.record_options(self.output, self._config)
            record = read_record(self.output)
            self._root = (record and record.root) or input_root(self._spec)
        inputs = _path_from(self._job.inputs, self._root)
        own = replace(self._job, inputs=inputs, has_begun=True).outline
        listed = self._list_with_older_states(inputs)
        parts = [job for job in listed if job.whole_job == own.whole_job]
        latest = max((job.round for job in parts), default=0)
        number = latest + 1 if job_states.is_complete(parts) else latest

        earlier_ids = {job.run for job in self._earlier}
        earlier = [job for job in listed if job.run in earlier_ids]
        own_job = (own.whole_job, self._announced.whole_job)
        own_runs = [job for job in earlier if job.whole_job in own_job and job.number == own.number]
        self._write(
            inputs=inputs,
            has_begun=True,
            round=number,
            is_repeated=any((job.number, job.round) == (own.number, number) for job in parts),
            follows=[job.run for job in earlier if job.whole_job not in own_job],
        )
        self._replaced = job_states.read_all(self.output, [job.file for job in own_runs if job.has_begun])
        job_states.delete_states(self.output, own_runs)

    def _list_with_older_states(self, inputs: str) -> list[Outline]:
        """Lists the states, after recording those of the progress files, which this job will overwrite.

        Those whose inputs are unknown count as runs with these `inputs`.
        """
        listed = job_states.recorded_states(self.output)
        if not any(job.has_begun for job in listed):
            for job in self._older:
                written = job_states.write_state(self.output, replace(job, inputs=job.inputs or inputs))
                listed.append(written.outline)
        return listed

    def record_unfinished(self, urls: list[str]) -> None:
        """Records the unfinished outputs that the job takes."""
        self._write(unfinished_inputs=urls)

    @property
    def unfinished_inputs(self) -> Sequence[str]:
        """The unfinished outputs that the job has taken."""
        return self._job.unfinished_inputs

    def follow(self, progress: Callable[[], Mapping[str, Any]]) -> None:
        """Adds what a function returns to the state from now on, and shows the state in the progress file."""
        self._progress, self._shows_progress, self.has_finished_work = progress, True, False
        self._write()

    def confirm(self) -> None:
        """Records that the command has succeeded. One that had nothing to do changes no state that is finished."""
        if not all(job.is_finished for job in self._earlier):
            self.begin()

    def finish(self) -> None:
        """Marks the job as finished. With its last part, it takes the place of the jobs whose inputs it covers."""
        if not self._job.has_begun:
            self._withdraw()
            return
        if self._replaced and not self._shows_progress:
            # It had nothing to do, so the counts of its last run stay.
            last_run = self._replaced[-1]
            self._progress = lambda: last_run.progress
            self._shows_progress = last_run.state != "finished"
        # Taking over comes first, or a waiting command would find the other jobs unfinished, and none running.
        was_last_part = self._take_over()
        self._write(state="finished", is_last=True)
        if not was_last_part:  # another part may have finished at the same time
            self._take_over()

    def _take_over(self) -> bool:
        """Deletes the states of the jobs that started before all parts of this one, and whose work it has done.

        Returns False if that is left to another part, which has yet to finish.
        """
        if not self._job.follows:
            return True
        listed = job_states.recorded_states(self.output)
        own = replace(self._job, state="finished", progress=self._progress()).outline
        others = [job for job in listed if job.whole_job == own.whole_job and job.run != own.run]
        if not job_states.is_complete([*others, own]):
            return False
        other_parts = job_states.read_all(self.output, [job.file for job in others])
        if len(other_parts) < len(others):  # one has just been started again
            return False
        earlier = set(self._job.follows).intersection(*(job.follows for job in other_parts))
        for job in job_states.whole_jobs(listed):
            if earlier.issuperset(part.run for part in job) and self._replaces(job):
                job_states.delete_states(self.output, job)
        return True

    def _replaces(self, other: list[Outline]) -> bool:
        """Whether this job has the inputs of another one, or provably all those of an unfinished one."""
        if other[0].inputs_hash in (self._job.outline.inputs_hash, self._announced.inputs_hash):
            return True
        if job_states.is_complete(other):
            return False
        return any(map(self._covers, job_states.read_all(self.output, [other[0].file])))

    def _covers(self, other: JobState) -> bool:
        if self._config is None or KINDS.get(other.command) != KINDS[self._job.command]:
            return True
        return bool(other.inputs) and covers(self._spec, inputs_url(other, self._root), self._config.decode)

    def fail(self, error: BaseException) -> None:
        """Records that the command ends with an error. A job that its checks refuse leaves the output as it was."""

        def record() -> None:
            with suppress(GwmError, OSError):
                if self.has_finished_work:
                    self.finish()
                elif not self._job.has_begun and (isinstance(error, GwmError) or self._is_alone()):
                    self._withdraw()
                else:
                    self._write(state="interrupted", is_last=True)

        recording = Thread(target=record, name="gwm-state", daemon=True)
        recording.start()
        recording.join(LAST_WRITE_S)
        self._is_over.set()

    def hand_over(self) -> None:
        """Stops renewing the state, and leaves it running for the next job of this command in the same output."""
        self._write(is_last=True)

    def _is_alone(self) -> bool:
        """Whether no other job has written into the output, so that nothing there could be taken for finished."""
        runs = {job.run for job in job_states.recorded_states(self.output)}
        return not self._older and runs == {self._job.run}

    def _withdraw(self) -> None:
        with self._writing:
            self._is_over.set()
            if self._job.file:
                job_states.delete_states(self.output, [self._job.outline])
        folder = storage.join(self.output, job_states.FOLDER)
        ownership.delete_empty_folders(self._nearest_folder, [storage.relative(folder, self._nearest_folder)])

    def _keep_writing(self) -> None:
        while not self._is_over.wait(liveness.HEARTBEAT_S):
            with suppress(GwmError, OSError):  # the job's own writes report a failing storage
                self._write()

    def _write(self, *, is_last: bool = False, **changes: Any) -> None:
        with self._writing:
            if self._is_over.is_set():
                return
            progress = {**self._progress(), **liveness.sign_of_life()}
            self._job = job_states.write_state(self.output, replace(self._job, progress=progress, **changes))
            if is_last:
                self._is_over.set()
            if self._shows_progress:
                job_states.write_progress(self.output, self._job)


def inputs_url(job: JobState, root: str) -> str:
    """Returns the `images` or `videos` of a job in an output with this root; empty if they are unknown."""
    is_relative = job.has_begun and job.inputs and storage.is_local(job.inputs)
    return storage.follow(root, job.inputs) if is_relative and root else job.inputs


def _path_from(url: str, root: str) -> str:
    """Returns the path from `root` to a URL, or the URL itself if it is empty, on the web or in another storage."""
    with suppress(GwmError):
        return storage.path_from(url, root) if url and root and not is_web(url) else url
    return url


def _nearest_folder(output: str) -> str:
    """Returns the output, or on a disk the nearest folder above it that exists."""
    if not storage.is_local(output):
        return output
    folders = [Path(output), *Path(output).parents]
    return next(folder for folder in folders if storage.exists(folder.as_posix())).as_posix()


def mark_of(output: str) -> JobMark | None:
    """Returns the mark of the running command that writes this output, if there is one."""
    return next((mark for mark in _marks.get() if mark.output == storage.absolute(output)), None)


def unfinished_inputs(output: str) -> dict[str, list[str]]:
    """Returns the entry of a summary that names the unfinished outputs which the running command has taken, if any."""
    mark = mark_of(output)
    return {"unfinished_inputs": [*mark.unfinished_inputs]} if mark and mark.unfinished_inputs else {}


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
    mark = JobMark(command, config.output, config if command in INPUTS else None)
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


@contextmanager
def marked_for_job(command: str, output: str) -> Iterator[JobMark]:
    """Yields the mark of the command that writes an output. A nested output gets one for as long as its job runs."""
    if mark := mark_of(output):
        yield mark
        return
    mark = JobMark(command, output)
    try:
        mark.start()
        mark.begin()
        yield mark
        if mark.has_finished_work:
            mark.finish()
        else:
            mark.hand_over()
    except BaseException as error:
        mark.fail(error)
        raise


def marks_output(command: Command) -> Command:
    """Decorates the function of a command, which has the command's name, so that it runs inside `marked`."""

    @wraps(command)
    def run(config: Any) -> Any:
        with marked(command.__name__, config):
            summary = command(config)
            cast("JobMark", mark_of(config.output)).confirm()
            return summary

    return cast("Command", run)
