"""Marks a command's output as being written, from before the command's checks until its end.

`formats/job_states.py` says what the marks of all jobs together mean.
"""

import uuid
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from functools import cached_property, wraps
from pathlib import Path
from threading import Event, RLock, Thread
from typing import TYPE_CHECKING, Any, TypeVar, cast

from gwm.common.errors import GwmError
from gwm.common.fingerprint import digest
from gwm.config import PrepareConfig, SegmentConfig
from gwm.engine import liveness
from gwm.engine.gpu_use import GPU_USE
from gwm.formats import job_states, kept_options, ownership
from gwm.formats.dataset import check_writable
from gwm.formats.job_states import JobState, Outline, inputs_path, inputs_url
from gwm.formats.output_kinds import KINDS, check_kind
from gwm.formats.record import read_record
from gwm.inputs.coverage import covers
from gwm.inputs.search import input_root
from gwm.io import storage

if TYPE_CHECKING:
    from gwm.resume.to_do import JobInputs  # it loads the codecs, for which the mark does not wait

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
        self._inputs: JobInputs | None = None
        inputs = inputs_path(self._spec, "")
        self._job = JobState(
            run=uuid.uuid4().hex, command=command, inputs=inputs, part=config.part if config else None
        )
        self._announced = self._job.outline
        self._earlier = {job.run: job for job in job_states.recorded_states(self.output)}
        """The jobs that started before this one, by their runs, as they were then. Only their work can it take over."""
        self._replaced: list[JobState] = []
        """The states of this job's earlier runs, once it has taken their place."""
        self._nearest_folder = _nearest_folder(self.output)
        self._progress: Callable[[], Mapping[str, Any]] = dict
        self._awaited: dict[str, str] = {}
        self._shows_progress = False
        """Whether the progress file follows this state. A run that had nothing to do leaves a finished one alone."""
        self.has_finished_work = False
        """Whether all results are written, so that a later error leaves the job finished."""
        self._writing = RLock()
        self._is_over = Event()

    def start(self) -> None:
        """Marks the output, before anything is checked."""
        self._write()
        Thread(target=self._keep_writing, name="gwm-state", daemon=True).start()

    def accept(self, inputs: "JobInputs") -> None:
        """Records that a job with inputs has passed its checks. One that repeats a run begins only if it finds work."""
        self._inputs = inputs
        inputs.on_work = self.begin
        is_repeat = kept_options.read_options(self.output, self._path) == self._kept_options
        if not is_repeat or inputs.config.retry_quarantined:
            self.begin()

    def begin(self) -> None:
        """Records that the output is unfinished until the job ends, and takes the place of the job's earlier runs."""
        with self._writing:  # the thread that lists inputs may find work while the command is being stopped
            if not self._job.has_begun and not self._is_over.is_set():
                self._begin()

    def _begin(self) -> None:
        if self._config:
            kept_options.record_options(self.output, self._path, self._config)
        listed = job_states.recorded_states(self.output)
        self._write(inputs=self._path, has_begun=True)
        own_runs = [
            job
            for job in listed
            if job.run in self._earlier and self._is_own(job) and job.number == self._announced.number
        ]
        self._replaced = job_states.read_all(self.output, [job.file for job in own_runs if job.has_begun])
        job_states.delete_states(self.output, own_runs)

    @cached_property
    def _root(self) -> str:
        """The folder to which the output's names are relative. It is known once the job has passed its checks."""
        record = read_record(self.output)
        return (record and record.root) or input_root(self._spec)

    @cached_property
    def _path(self) -> str:
        """The job's inputs as its state names them once it has begun."""
        return self._spec and inputs_path(self._spec, self._root)

    @cached_property
    def _kept_options(self) -> Mapping[str, Any]:
        return kept_options.kept_values(self._config)

    def _has_same_inputs(self, other: Outline) -> bool:
        return other.inputs_hash in (job_states.inputs_hash(self._path), self._announced.inputs_hash)

    def _is_own(self, other: Outline) -> bool:
        """Whether a state is of this job or of one of its other parts."""
        return self._has_same_inputs(other) and other.num_parts == self._announced.num_parts

    def record_unfinished(self, urls: list[str]) -> None:
        """Records the unfinished outputs that the job takes."""
        self._write(unfinished_inputs=urls)

    @property
    def unfinished_inputs(self) -> Sequence[str]:
        """The unfinished outputs that the job has taken."""
        return self._job.unfinished_inputs

    def record_wait(self, awaited: str | None) -> None:
        """Records what the job waits for, or that it waits no longer."""
        self._awaited = {"waiting_for": awaited} if awaited else {}
        self._write()

    def follow(self, progress: Callable[[], Mapping[str, Any]]) -> None:
        """Adds what a function returns to the state from now on, and shows the state in the progress file."""
        self._progress, self._shows_progress, self.has_finished_work = progress, True, False
        self._write()

    def confirm(self) -> None:
        """Records that the command has succeeded. One that had nothing to do changes no state that is finished."""
        if self._inputs is None and not all(job.is_finished for job in self._earlier.values()):
            self.begin()

    def finish(self) -> None:
        """Marks the job as finished, and deletes the states of earlier jobs that this one has made pointless."""
        if self._inputs is None and not self._job.has_begun:
            self._withdraw()
            return
        account = self._account_of_parts(self._inputs) if self._inputs and self._job.part else {}
        self.begin()
        if self._replaced and not self._shows_progress:
            # It had nothing to do, so the counts of its last run stay.
            last_run = self._replaced[-1]
            self._progress = lambda: last_run.progress
            self._shows_progress = last_run.state != "finished"
        # Taking over comes first, or a waiting command would find the other jobs unfinished, and none running.
        self._take_over(account.get("lacking"))
        self._forget_lost_shards()
        self._write(state="finished", is_last=True, **account)

    def _forget_lost_shards(self) -> None:
        """Drops lost shards from the manifest if this is the output's only job, and so has made all that is needed."""
        if self._earlier and self._inputs and self._inputs.output and not self._job.part:
            is_alone = all(map(self._is_own, job_states.recorded_states(self.output)))
            if is_alone and self._inputs.output.lost_shards():
                self._inputs.output.rewrite_manifest()

    def _account_of_parts(self, inputs: "JobInputs") -> dict[str, Any]:
        """Returns the fields of a finished part's state: what it has listed, and which other parts lack results."""
        own, listed = self._announced, inputs.processed

        def listing_of(number: int) -> str:
            values = {**self._kept_options, "versions": listed.versions_hash(number)}
            return digest(values)[: job_states.HASH_DIGITS]

        parts = [*filter(self._is_own, job_states.recorded_states(self.output))]
        up_to_date = {job.number for job in parts if job.listing == listing_of(job.number)}
        lacking = sorted(inputs.lacking_parts(apart_from=up_to_date))
        follows = {job.run for job in self._earlier.values() if job.is_finished and self._is_own(job)}
        meanwhile = [job.file for job in parts if job.is_finished and job.run not in follows]
        if self._is_said_to_lack(meanwhile, listed.names_hash(own.number)) and inputs.are_as_processed():
            follows.update(job.run for job in parts if job.file in meanwhile)
        return {
            "listing": listing_of(own.number),
            "names_hash": listed.names_hash(own.number),
            "lacking": {f"{number}/{own.num_parts}": listed.names_hash(number) for number in lacking},
            "follows": sorted(follows),
        }

    def _is_said_to_lack(self, files: Iterable[str], names_hash: int) -> bool:
        """Whether any of these states has listed other inputs for this part than those with this hash."""
        part = str(self._job.part)
        others = job_states.read_all(self.output, files)
        return any((job.lacking or {}).get(part, names_hash) != names_hash for job in others)

    def _take_over(self, lacking: Collection[str] | None) -> None:
        """Deletes the states of earlier jobs that are pointless now that this one has found these parts `lacking`."""
        for job in job_states.whole_jobs(job_states.recorded_states(self.output)):
            earlier = [part for part in job if part.run in self._earlier]
            if not job[0].has_begun:
                self._delete_ended([] if self._is_own(job[0]) else earlier)
            elif not self._is_own(job[0]):
                job_states.delete_states(self.output, job if earlier == job and self._replaces(job) else ())
            elif lacking is not None:
                stopped = (part for part in earlier if not part.is_finished)
                self._delete_ended(
                    part for part in stopped if f"{part.number}/{part.num_parts}" not in lacking
                )

    def _delete_ended(self, jobs: Iterable[Outline]) -> None:
        by_file = {job.file: job for job in jobs}
        ended = filter(liveness.has_ended, job_states.read_all(self.output, by_file))
        job_states.delete_states(self.output, [by_file[job.file] for job in ended])

    def _replaces(self, other: list[Outline]) -> bool:
        """Whether this job has the inputs of another one, or provably all those of an unfinished one."""
        if self._has_same_inputs(other[0]):
            return True
        if all(job.is_finished and job.num_parts == 1 for job in other):
            return False
        unfinished = job_states.unfinished_jobs(job_states.read_all(self.output, [job.file for job in other]))
        return bool(unfinished) and self._covers(unfinished[0])

    def _covers(self, other: JobState) -> bool:
        if self._config is None or KINDS.get(other.command) not in (None, KINDS[self._job.command]):
            return True
        return bool(other.inputs) and covers(self._spec, inputs_url(other, self._root), self._config.decode)

    def fail(self) -> None:
        """Records that the command ends with an error. A job that has not begun leaves the output as it was."""

        def record() -> None:
            with suppress(GwmError, OSError), self._writing:
                if self.has_finished_work:
                    self.finish()
                elif not self._job.has_begun:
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
            progress = {**self._progress(), **self._awaited, **liveness.sign_of_life()}
            self._job = job_states.write_state(self.output, replace(self._job, progress=progress, **changes))
            if is_last:
                self._is_over.set()
            if self._shows_progress and self._job.has_begun:
                job_states.write_progress(self.output, self._job)


def _nearest_folder(output: str) -> str:
    """Returns the output, or on a disk the nearest folder above it that exists."""
    if not storage.is_local(output):
        return output
    folders = [Path(output), *Path(output).parents]
    return next(folder for folder in folders if storage.exists(folder.as_posix())).as_posix()


def mark_of(output: str) -> JobMark | None:
    """Returns the mark of the running command that writes this output, if there is one."""
    return next((mark for mark in _marks.get() if mark.output == storage.absolute(output)), None)


def accept_inputs(inputs: "JobInputs") -> None:
    """Tells the mark of the running command, if there is one, that its job has passed its checks and has an output."""
    if mark := mark_of(inputs.config.output):
        mark.accept(inputs)


@contextmanager
def waiting_for(awaited: str) -> Iterator[None]:
    """Says in the states of the running command, if there is one, what it waits for within this context."""
    for mark in _marks.get():
        mark.record_wait(awaited)
    yield
    for mark in _marks.get():
        mark.record_wait(None)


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
    except BaseException:
        mark.fail()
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
    except BaseException:
        mark.fail()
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
