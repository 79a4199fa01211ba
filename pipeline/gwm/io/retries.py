"""Retries requests to storage; no other module does.

Waits are random, and their upper bound doubles. Operations must be idempotent, because a response may get lost.
tenacity would save no code here: the classification of errors, the short timeout for a first contact and the warning
once a minute would still be needed.
"""

import itertools
import math
import os
import random
import time
from collections.abc import Callable
from typing import TypeVar

from gwm.common.console import say
from gwm.io.storage_errors import server_code, server_status

T = TypeVar("T")

GIVE_UP_AFTER_S = 180.0
"""How long requests are retried if their server has answered before."""
FIRST_CONTACT_S = 5.0
"""How long a server that never answered is tried: its address may be wrong."""
FIRST_DELAY_S = 0.2
LONGEST_DELAY_S = 10.0
SAY_AFTER_S = 10.0

TRANSIENT_STATUS = frozenset({408, 429, 500, 502, 503, 504})
TRANSIENT_CODES = frozenset(  # with a status that does not tell
    {
        "BadDigest",
        "ConditionalRequestConflict",
        "IncompleteBody",
        "NoSuchUpload",  # it is finished, and the answer was lost
        "OperationAborted",
        "RequestTimeout",
        "Throttling",
        "XAmzContentSHA256Mismatch",
    }
)
TRANSIENT_TYPES = frozenset(
    {
        "ChunkedEncodingError",  # requests
        "ClientConnectionError",  # aiohttp
        "ClientPayloadError",
        "ConnectTimeoutError",  # botocore
        "ConnectionError",
        "HTTPClientError",
        "IncompleteReadError",
        "ResponseParserError",
        "Timeout",  # requests
        "TimeoutError",
        "TransportError",  # httpx
    }
)
PERMANENT_TYPES = frozenset({"CertificateError", "ClientSSLError", "OfflineModeIsEnabled", "SSLError"})

ANSWERED_VARIABLE = "_GWM_ANSWERED"
"""The environment variable that tells a decoding subprocess which servers have answered its parent."""
_answered = {*os.environ.get(ANSWERED_VARIABLE, "").split()}
"""Servers that have answered."""
_last_said = -float("inf")
warn: Callable[[str], None] = say
"""Tells the user of a wait. A decoding subprocess, which has no terminal, replaces it."""


def answered() -> str:
    """Returns the storage servers that have responded so far, space-separated, for an environment variable."""
    return " ".join(sorted(_answered))


def retried(server: str, operation: Callable[[], T], *, at_most_s: float = math.inf) -> T:
    """Returns the operation's result, retrying transient errors. Raises the last error if it gives up."""
    began_s = time.monotonic()
    for attempt in itertools.count():
        try:
            result = operation()
        except Exception as error:
            waited_s = time.monotonic() - began_s
            delay_s = seconds_to_wait(server, error, attempt, waited_s) if waited_s < at_most_s else None
            if delay_s is None:
                raise
            time.sleep(delay_s)
        else:
            break
    _answered.add(server)
    return result


def seconds_to_wait(server: str, error: Exception, attempt: int, waited_s: float) -> float | None:
    """Returns the delay before the next attempt, or None if the error is permanent or the server is down too long."""
    if server_status(error):
        _answered.add(server)
    # Ray sets this name for its workers. The command that started them has reached the server already.
    is_known = server in _answered or "RAY_RAYLET_PID" in os.environ
    if not is_transient(error) or waited_s > (GIVE_UP_AFTER_S if is_known else FIRST_CONTACT_S):
        return None
    if waited_s > SAY_AFTER_S:
        _say_waiting(server, error)
    bound_s = min(FIRST_DELAY_S * 2**attempt, LONGEST_DELAY_S)
    return random.uniform(0, bound_s)  # noqa: S311  so that many workers do not come back at once


def is_transient(error: BaseException) -> bool:
    """Whether the same request may succeed later: the server is busy, or the connection broke."""
    if server_status(error) in TRANSIENT_STATUS or server_code(error) in TRANSIENT_CODES:
        return True
    if server_status(error):
        return False
    names = {kind.__name__ for kind in type(error).__mro__}
    return bool(names & TRANSIENT_TYPES) and not names & PERMANENT_TYPES


def _say_waiting(server: str, error: Exception) -> None:
    """Warns, at most once a minute, that a server is unavailable and requests are being retried."""
    global _last_said
    if time.monotonic() - _last_said > 60:
        _last_said = time.monotonic()
        reason = server_code(error) or type(error).__name__
        minutes = GIVE_UP_AFTER_S / 60
        warn(f"gwm: {server} is unavailable ({reason}); trying again for up to {minutes:.0f} minutes.")
