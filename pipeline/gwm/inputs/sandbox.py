"""Runs decoders in a child process, so that a file that crashes or hangs a codec fails one unit, not the job.

Each worker process keeps a child, or one for each thread that calls at the same time. It answers one call after
another: pickled calls arrive on its stdin, pickled results leave on its stdout. A function is pickled by its name, so
the child imports that function's module, but neither Ray nor torch.

On Windows, the child has no memory limit, and a busy child outlives its parent until its time limit ends it.

pebble and concurrent.futures set no memory limit, and a child of theirs that loops outlives its parent. They are also
slower: they return 32 frames in 154 and 299 ms, and this module in 19 ms.
"""

import errno
import faulthandler
import json
import logging
import os
import pickle
import re
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from io import BufferedReader
from pathlib import Path
from threading import Lock, Semaphore, get_ident
from typing import IO, ParamSpec, TypeVar, cast

import numpy as np
import numpy.typing as npt

from gwm.common.console import say, say_once
from gwm.common.errors import UnitError
from gwm.config import DecodeLimits
from gwm.inputs.reach import TRUST_VARIABLE
from gwm.io import retries
from gwm.io.retries import ANSWERED_VARIABLE, answered
from gwm_model.image_io.estimated_range import is_given

P = ParamSpec("P")
S = TypeVar("S")
T = TypeVar("T")
Child = subprocess.Popen[bytes]
Answer = tuple[Exception | None, object, list[str]]
"""The child's reply to a call: the exception that the function raised or None, its return value, and its notes."""

ATTEMPTS = 2
NOTES_LOGGER = "gwm_model.image_io.decoding"
"""The name of the logger to which decoders say how they have read a file."""
VALUES_VARIABLE = "_GWM_VALUE_RANGE"
"""The environment variable with the black and white levels of images over 8 bits; empty for the full range."""
TIFF_AXES_VARIABLE = "_GWM_TIFF_AXES"
URL_TIMEOUT_VARIABLE = "_GWM_URL_TIMEOUT_S"
PIPE_BYTES = 2**20
"""The largest pipe buffer that Linux allows unprivileged users. It speeds up the transfer of large arrays."""
BLOCK_BYTES = 2**25
ALIGNMENT_BYTES = 64
NO_MEMORY = re.compile(
    r"failed to map segment|cannot map zero-fill pages|cannot allocate memory", re.IGNORECASE
)
"""Matches the dynamic loader's errors for a library that does not fit within the memory limit."""

SERVE = (
    "import sys; sys.path[:] = sys.argv[2:]; from gwm.inputs.sandbox import serve; serve(int(sys.argv[1]))"
)
"""The child's program. It adopts the parent's `sys.path`, but only after Python itself has started."""

KEEP_HEAP = {"MALLOC_MMAP_THRESHOLD_": str(2**25), "MALLOC_TRIM_THRESHOLD_": str(2**26)}
"""Makes glibc keep an image's memory for the next one, as mapping it anew takes as long as decoding a small JPEG. These
are the limits that glibc reaches by itself after one large image."""

CALLS_OF_A_CHILD = 8
"""The number of calls that justify another child process, which takes half a second to start."""

_idle: dict[tuple[int, int], dict[int, tuple[Child, dict[str, str]]]] = {}
"""Idle children and their fixed environments, by process ID (a fork needs its own), memory limit and thread. A thread
reuses its own last child, which may have a video open, or else the most recent one."""

_listeners: dict[int, list[str]] = {}
"""The lists of all open `decoding_notes` blocks, by their ids."""

TIMED_OUT = -getattr(signal, "SIGALRM", -1)
"""The child's exit code after a timeout. Without SIGALRM, as on Windows, faulthandler exits with 1."""
_ends_at_s = 0.0
"""In the child, the monotonic deadline of the current call; 0 if there is none."""


def sandboxed(limits: DecodeLimits, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Calls a module-level function in the child process, within the limits, and returns its result.

    Its exceptions are re-raised. Raises UnitError if the child twice crashes or exceeds `timeout_s` or `max_bytes`.
    """
    return _called(limits, _environment_for(limits), _Memory(1), partial(function, *args, **kwargs))


class _Memory:
    """Hands out memory for the arrays of some calls, from blocks that are large enough for Linux's huge pages.

    Mapping small pages for a photograph would take a third as long as decoding it.
    """

    def __init__(self, num_calls: int) -> None:
        self._num_calls = num_calls
        self._rest = np.empty(0, np.uint8)
        self._lock = Lock()

    def take(self, num_bytes: int) -> npt.NDArray[np.uint8]:
        padded_bytes = -(-num_bytes // ALIGNMENT_BYTES) * ALIGNMENT_BYTES
        with self._lock:
            if padded_bytes > len(self._rest):
                block_bytes = min(BLOCK_BYTES, self._num_calls * padded_bytes)
                self._rest = np.empty(max(padded_bytes, block_bytes), np.uint8)
            taken, self._rest = self._rest[:num_bytes], self._rest[padded_bytes:]
        return taken


def _environment_for(limits: DecodeLimits) -> dict[str, str]:
    return {
        **os.environ,
        "OPENCV_FOR_THREADS_NUM": "1",  # a worker with more cores has more children
        "OPENCV_IO_MAX_IMAGE_PIXELS": str(limits.max_pixels),
        VALUES_VARIABLE: json.dumps([limits.value_range, is_given(limits.value_range)]),
        TIFF_AXES_VARIABLE: limits.tiff_axes or "",
        URL_TIMEOUT_VARIABLE: str(limits.url_timeout_s),
        TRUST_VARIABLE: json.dumps(limits.trust_lists),
    }


def _called(
    limits: DecodeLimits, environment: dict[str, str], memory: _Memory, function: Callable[[], T]
) -> T:
    call = pickle.dumps((limits.timeout_s, function))
    reason = ""
    for _ in range(ATTEMPTS):
        child = _running_child(limits.max_bytes, environment)
        try:
            error, result, notes = _answer(child, call, memory)
        except (EOFError, OSError, pickle.UnpicklingError):
            reason = _why_it_ended(child.wait(), limits)
            continue
        except BaseException:  # an interrupt: the next call must not get the answer to this one
            child.kill()
            child.wait()
            raise
        _idle.setdefault((os.getpid(), limits.max_bytes), {})[get_ident()] = child, environment
        _pass_on(notes)
        if error is not None:
            raise error
        return cast("T", result)
    failure = UnitError(f"decoding {reason}")
    failure.attempts = ATTEMPTS
    raise failure


@contextmanager
def decoding_notes() -> Iterator[list[str]]:
    """Collects the messages of decoders instead of printing them, since a worker's output does not reach the user."""
    notes: list[str] = []
    _listeners[id(notes)] = notes
    try:
        yield notes
    finally:
        del _listeners[id(notes)]


def _pass_on(clauses: Sequence[str]) -> None:
    listeners = [*_listeners.values()]
    for clause in clauses:
        message = f"gwm: {clause}."
        if not listeners:
            say_once(message)
        for notes in listeners:
            if message not in notes:
                notes.append(message)


def each_sandboxed(
    limits: DecodeLimits,
    function: Callable[..., T],
    of: Sequence[S],
    *args: object,
    num_threads: int,
    fetch: Callable[[S], object] = lambda each: each,
    release: Callable[[S], None] = lambda _: None,
    num_ahead: int = 0,
) -> list[T | UnitError]:
    """Calls `function` on each item in parallel children, and returns each result or UnitError, in order.

    Each item first passes through `fetch` in this process, up to `num_ahead` of them while the children are busy.
    `release` is called with each item when it is finished.
    """
    num_children = min(num_threads, 1 + len(of) // CALLS_OF_A_CHILD)
    a_child = Semaphore(num_children)
    environment = _environment_for(limits)
    memory = _Memory(len(of))

    def call(each: S) -> T | UnitError:
        try:
            fetched = fetch(each)
            with a_child:
                return _called(limits, environment, memory, partial(function, fetched, *args))
        except UnitError as error:
            return error.with_traceback(None)  # which would keep what was fetched
        finally:
            release(each)

    if num_children + num_ahead == 1:
        return [*map(call, of)]
    with ThreadPoolExecutor(num_children + num_ahead) as threads:
        return [*threads.map(call, of)]


def allow_more_time(seconds: float) -> None:
    """Extends the time limit of the current sandboxed call. Does nothing outside the sandbox."""
    if _ends_at_s:
        _end_in(_ends_at_s - time.monotonic() + seconds)


def _end_in(seconds: float) -> None:
    """Schedules this process to be killed after `seconds`, whatever it is doing. 0 cancels that."""
    global _ends_at_s
    _ends_at_s = time.monotonic() + seconds if seconds else 0.0
    if hasattr(signal, "setitimer"):
        signal.setitimer(signal.ITIMER_REAL, seconds)
    elif seconds:
        faulthandler.dump_traceback_later(seconds, exit=True)
    else:
        faulthandler.cancel_dump_traceback_later()


def _running_child(max_bytes: int, environment: dict[str, str]) -> Child:
    idle = _idle.get((os.getpid(), max_bytes), {})
    with suppress(KeyError):
        while True:
            own = idle.pop(get_ident(), None)
            child, has_environment = own or idle.popitem()[1]
            if child.poll() is None and has_environment == environment:
                return child
            child.kill()  # its connections to storage keep the credentials that they were opened with
            child.wait()
    return subprocess.Popen(  # noqa: S603  this Python, this module
        # Without -P, a user's `gwm.py` in the current folder would be executed instead of ours.
        [sys.executable, "-P", "-c", SERVE, str(max_bytes), *sys.path],
        env=KEEP_HEAP | environment | {ANSWERED_VARIABLE: answered()},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,  # carries nothing: by its end the child learns that this process has ended
        start_new_session=True,  # Ctrl-C at the terminal is for this process to answer
    )


def _answer(child: Child, call: bytes, memory: _Memory) -> Answer:
    calls, answers = cast("IO[bytes]", child.stdin), cast("BufferedReader", child.stdout)
    calls.write(call)
    calls.flush()
    while isinstance(received := pickle.load(answers), str):  # noqa: S301
        say(received)  # a warning that cannot wait for the answer
    message, sizes = received
    arrays = [*map(memory.take, sizes)]
    if any(answers.readinto(array.data) < array.nbytes for array in arrays):
        raise EOFError
    return cast("Answer", pickle.loads(message, buffers=arrays))  # noqa: S301


def _why_it_ended(code: int, limits: DecodeLimits) -> str:
    if code == TIMED_OUT:
        return f"took longer than decode.timeout_s ({limits.timeout_s:g} s)"
    if code == errno.ENOMEM:
        return f"needed more memory than decode.max_bytes ({limits.max_bytes})"
    if code < 0:
        return f"crashed ({(signal.strsignal(-code) or f'signal {-code}').lower()})"
    return f"ended early (exit code {code})"


def serve(max_bytes: int) -> None:
    """The child's main loop: answers calls until the parent exits."""
    calls, answers = os.fdopen(0, "rb"), os.fdopen(os.dup(1), "wb")
    with suppress(ImportError, OSError):  # Windows has no fcntl, and macOS may refuse
        _tie_to_parent(os.dup(2), answers)
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, 1)
    os.dup2(nowhere, 2)  # codecs complain there, in the words of the file
    try:
        _answer_calls(calls, answers, max_bytes)
    except Exception as error:
        os._exit(errno.ENOMEM if _lacks_memory(error) else 1)


class _NoteCollector(logging.Handler):
    """In the child, keeps the distinct notes of the current call."""

    def __init__(self) -> None:
        super().__init__()
        self.notes: dict[str, None] = {}

    def emit(self, record: logging.LogRecord) -> None:
        self.notes[record.getMessage()] = None


def _answer_calls(calls: BufferedReader, answers: IO[bytes], max_bytes: int) -> None:
    is_limited = False
    collector = _NoteCollector()
    logging.getLogger(NOTES_LOGGER).addHandler(collector)
    retries.warn = partial(_send_warning, answers)
    while calls.peek(1):
        timeout_s, function = pickle.load(calls)  # noqa: S301
        if not is_limited:  # what was imported until now does not count
            with suppress(ImportError):  # nor resource
                _limit_memory(max_bytes)
            is_limited = True
        _end_in(timeout_s)
        collector.notes.clear()
        answer: Answer
        try:
            answer = None, function(), [*collector.notes]
        except Exception as error:
            if _lacks_memory(error):
                raise
            answer = _portable(error), None, []
        _end_in(0)
        _send(answer, answers)
        del function, answer  # an idle child holds no download


def _lacks_memory(error: Exception) -> bool:
    is_of_system = isinstance(error, ImportError | OSError)
    return isinstance(error, MemoryError) or (is_of_system and NO_MEMORY.search(str(error)) is not None)


def _send_warning(answers: IO[bytes], warning: str) -> None:
    answers.write(pickle.dumps(warning))
    answers.flush()


def _send(answer: Answer, answers: IO[bytes]) -> None:
    """Writes the pickled answer, then its arrays' raw buffers, since copying them takes as long as decoding."""
    arrays: list[pickle.PickleBuffer] = []
    message = pickle.dumps(answer, protocol=5, buffer_callback=arrays.append)
    views = [array.raw() for array in arrays]
    pickle.dump((message, [view.nbytes for view in views]), answers)
    for view in views:
        answers.write(view)
    answers.flush()


def _tie_to_parent(lifeline: int, answers: IO[bytes]) -> None:
    """Makes the kernel kill this process when the parent closes the `lifeline` pipe, even if a codec hangs."""
    import fcntl

    if hasattr(fcntl, "F_SETPIPE_SZ"):
        with suppress(OSError):
            fcntl.fcntl(answers, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
    fcntl.fcntl(lifeline, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(lifeline, fcntl.F_SETFL, fcntl.fcntl(lifeline, fcntl.F_GETFL) | os.O_ASYNC)


def _limit_memory(max_bytes: int) -> None:
    """Allow this process `max_bytes` more of private memory than it has now, where Linux counts it."""
    import resource

    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    statm = Path("/proc/self/statm")
    if statm.exists():
        has_bytes = int(statm.read_text().split()[5]) * resource.getpagesize()
        resource.setrlimit(resource.RLIMIT_DATA, (has_bytes + max_bytes, resource.RLIM_INFINITY))


def _portable(error: Exception) -> Exception:
    """Returns a picklable version of an exception, with its traceback attached as a note."""
    lines = "".join(traceback.format_exception(error))
    try:
        error = cast("Exception", pickle.loads(pickle.dumps(error)))  # noqa: S301
    except Exception:
        error = RuntimeError(f"{type(error).__name__}: {error}")
    error.add_note(f"In the decoding process:\n{lines}")
    return error
