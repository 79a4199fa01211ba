"""Decoding in a child process: whatever hostile bytes do to a codec costs one unit, and never the job.

Each worker process keeps a child, or one for each thread that calls at the same time. It answers one call after
another: pickled calls arrive on its stdin, pickled results leave on its stdout. A function is pickled by its name, so
the child imports that function's module, but neither Ray nor torch.

Windows has no means to limit its memory, nor to end it with its parent while it works: there, the time limit does.

pebble and concurrent.futures set no memory limit, and a child of theirs that loops outlives its parent. They are also
slower: they return 32 frames in 154 and 299 ms, and this module in 19 ms.
"""

import errno
import faulthandler
import json
import os
import pickle
import re
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from io import BufferedReader
from pathlib import Path
from threading import Semaphore, get_ident
from typing import IO, ParamSpec, TypeVar, cast

import numpy as np

from gwm.common.errors import UnitError
from gwm.config import DecodeLimits
from gwm.inputs.reach import TRUST_VARIABLE
from gwm.io.retries import ANSWERED_VARIABLE, answered

P = ParamSpec("P")
S = TypeVar("S")
T = TypeVar("T")
Child = subprocess.Popen[bytes]
Answer = tuple[Exception | None, object]
"""What a function raised, and what it returned."""

ATTEMPTS = 2
VALUES_VARIABLE = "_GWM_VALUE_RANGE"
"""Tells the child which values of images with more than 8 bits are black and white; empty where all are used."""
URL_TIMEOUT_VARIABLE = "_GWM_URL_TIMEOUT_S"
PIPE_BYTES = 2**20
"""The most that Linux allows every user: large arrays arrive faster."""
NO_MEMORY = re.compile(
    r"failed to map segment|cannot map zero-fill pages|cannot allocate memory", re.IGNORECASE
)
"""What the system's loader says where a library does not fit within the limit."""

SERVE = (
    "import sys; sys.path[:] = sys.argv[2:]; from gwm.inputs.sandbox import serve; serve(int(sys.argv[1]))"
)
"""The child's program. It looks for modules where its parent does, but only once Python itself has started."""

CALLS_OF_A_CHILD = 8
"""Calls that are worth another child, which takes half a second to start."""

_idle: dict[tuple[int, int], dict[int, tuple[Child, dict[str, str]]]] = {}
"""Children without a call, by process, as a forked one needs its own, and by memory limit; each with the environment
that it has for life. A thread takes its own last child, which may keep a video open, or else the latest."""

TIMED_OUT = -getattr(signal, "SIGALRM", -1)
"""How the child ends when its time is over; without alarms, as on Windows, faulthandler ends it with 1."""
_ends_at_s = 0.0
"""When the time of the call that this process, as the child, is answering is over."""


def sandboxed(limits: DecodeLimits, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Call a module's function in the child, within the limits, and return its result.

    What the function raises arrives unchanged. UnitError: the child crashed, took longer than `timeout_s` or needed
    more memory than `max_bytes`, and so did a second one.
    """
    environment = {
        **os.environ,
        "OPENCV_IO_MAX_IMAGE_PIXELS": str(limits.max_pixels),
        VALUES_VARIABLE: " ".join(map(str, limits.value_range)),
        URL_TIMEOUT_VARIABLE: str(limits.url_timeout_s),
        TRUST_VARIABLE: json.dumps(limits.trust_lists),
    }
    call = pickle.dumps((limits.timeout_s, function, args, kwargs))
    reason = ""
    for _ in range(ATTEMPTS):
        child = _running_child(limits.max_bytes, environment)
        try:
            error, result = _answer(child, call)
        except (EOFError, OSError, pickle.UnpicklingError):
            reason = _why_it_ended(child.wait(), limits)
            continue
        except BaseException:  # an interrupt: the next call must not get the answer to this one
            child.kill()
            child.wait()
            raise
        _idle.setdefault((os.getpid(), limits.max_bytes), {})[get_ident()] = child, environment
        if error is not None:
            raise error
        return cast("T", result)
    failure = UnitError(f"decoding {reason}")
    failure.attempts = ATTEMPTS
    raise failure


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
    """What the function returns, or the UnitError that it raises, for each of these; in several children at a time.

    Each passes through `fetch` in this process first, and `num_ahead` of them do so while the children are busy.
    `release` learns when it is done with.
    """
    num_children = min(num_threads, 1 + len(of) // CALLS_OF_A_CHILD)
    a_child = Semaphore(num_children)

    def call(each: S) -> T | UnitError:
        try:
            fetched = fetch(each)
            with a_child:
                return sandboxed(limits, function, fetched, *args)
        except UnitError as error:
            return error.with_traceback(None)  # which would keep what was fetched
        finally:
            release(each)

    with ThreadPoolExecutor(num_children + num_ahead) as threads:
        return [*threads.map(call, of)]


def allow_more_time(seconds: float) -> None:
    """Adds to the time limit of the call that this process, as the child, is answering; elsewhere there is none."""
    if _ends_at_s:
        _end_in(_ends_at_s - time.monotonic() + seconds)


def _end_in(seconds: float) -> None:
    """Lets this process end then, whatever it is doing; 0 takes it back."""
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
        env=environment | {ANSWERED_VARIABLE: answered()},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,  # carries nothing: by its end the child learns that this process has ended
        start_new_session=True,  # Ctrl-C at the terminal is for this process to answer
    )


def _answer(child: Child, call: bytes) -> Answer:
    calls, answers = cast("IO[bytes]", child.stdin), cast("BufferedReader", child.stdout)
    calls.write(call)
    calls.flush()
    message, sizes = pickle.load(answers)  # noqa: S301
    arrays = [np.empty(num_bytes, np.uint8) for num_bytes in sizes]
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
    """Be the child: answer calls until the parent ends."""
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


def _answer_calls(calls: BufferedReader, answers: IO[bytes], max_bytes: int) -> None:
    is_limited = False
    while calls.peek(1):
        timeout_s, function, args, kwargs = pickle.load(calls)  # noqa: S301
        if not is_limited:  # what was imported until now does not count
            with suppress(ImportError):  # nor resource
                _limit_memory(max_bytes)
            is_limited = True
        _end_in(timeout_s)
        answer: Answer
        try:
            answer = None, function(*args, **kwargs)
        except Exception as error:
            if _lacks_memory(error):
                raise
            answer = _portable(error), None
        _end_in(0)
        _send(answer, answers)
        del args, kwargs, answer  # an idle child holds no download


def _lacks_memory(error: Exception) -> bool:
    is_of_system = isinstance(error, ImportError | OSError)
    return isinstance(error, MemoryError) or (is_of_system and NO_MEMORY.search(str(error)) is not None)


def _send(answer: Answer, answers: IO[bytes]) -> None:
    """Write the answer, and after it the contents of its arrays: a copy of them would take as long as decoding."""
    arrays: list[pickle.PickleBuffer] = []
    message = pickle.dumps(answer, protocol=5, buffer_callback=arrays.append)
    views = [array.raw() for array in arrays]
    pickle.dump((message, [view.nbytes for view in views]), answers)
    for view in views:
        answers.write(view)
    answers.flush()


def _tie_to_parent(lifeline: int, answers: IO[bytes]) -> None:
    """Let the kernel end this process when the lifeline's other end closes, even amid a codec's endless loop."""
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
    """The error as one that can be pickled, with its traceback as a note."""
    lines = "".join(traceback.format_exception(error))
    try:
        error = cast("Exception", pickle.loads(pickle.dumps(error)))  # noqa: S301
    except Exception:
        error = RuntimeError(f"{type(error).__name__}: {error}")
    error.add_note(f"In the decoding process:\n{lines}")
    return error
