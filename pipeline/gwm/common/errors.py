"""Errors that a user can act on: one clear sentence, no traceback."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.metadata import PackageNotFoundError, requires

from gwm.common.console import DISTRIBUTION

DONE, FAILED, PARTIAL, INTERRUPTED = 0, 1, 2, 130
LEFT_OUT = ("aiohttp", "boto3", "mlflow", "psutil", "ray", "requests", "s3fs")
"""Packages that a light installation (infra/light.txt) lacks: photographs and videos of this machine need none."""


class GwmError(Exception):
    """A sentence that says what is wrong and what to do; the command line prints it and exits with 1."""


class BadUrlError(GwmError):
    """A URL that cannot or may not be opened; in a list, it costs only its own row."""


class ProxyError(GwmError):
    """This machine's proxy does not work, which is the fault of no address."""


class UnitError(Exception):
    """This unit cannot be done (a broken video, an unreadable image): it goes to quarantine and the job goes on."""

    attempts: int = 1
    """How often the unit was tried."""
    is_passing: bool = False
    """Whether a rerun will do it: it does not go to quarantine."""


class NothingToDoError(UnitError):
    """This unit is sound, and has nothing to compute: a clip without motion, an archive without images."""


@contextmanager
def as_gwm_error(kinds: type[Exception] | tuple[type[Exception], ...], subject: str = "") -> Iterator[None]:
    """Turns errors of these kinds into the user's sentence: `subject: their message.`."""
    try:
        yield
    except kinds as error:
        raise GwmError(f"{subject and f'{subject}: '}{str(error).removesuffix('.')}.") from error


def as_reason(error: GwmError) -> str:
    """The error's sentence as those of UnitError are written."""
    sentence = str(error).rstrip(".")
    return sentence[:1].lower() + sentence[1:]


def missing_package(error: BaseException | None) -> str | None:
    """The sentence for a failed import of one of LEFT_OUT, also where a library has its own words for it; else None."""
    for cause in causes_of(error) if isinstance(error, ImportError) else ():
        if isinstance(cause, ImportError) and (name := (cause.name or "").partition(".")[0]) in LEFT_OUT:
            return f'{name} is not installed; this line adds it: pip install "{_requirement(name)}"'
    return None


def _requirement(name: str) -> str:
    """What gwm requires of a package, as `s3fs>=2024.12`; the name alone where gwm itself was never installed."""
    try:
        required = requires(DISTRIBUTION) or []
    except PackageNotFoundError:
        return name
    return next((found for found in required if re.match(rf"{name}\b", found)), name)


def causes_of(error: BaseException) -> Iterator[BaseException]:
    """Yields an error and all its causes, the nearest first, with those that Ray keeps in attributes."""
    pending: list[object] = [error]
    seen: set[int] = set()
    while pending:
        current = pending.pop(0)
        if not isinstance(current, BaseException) or id(current) in seen:
            continue
        seen.add(id(current))
        yield current
        pending += [current.__cause__, current.__context__, getattr(current, "cause", None)]
        failures = getattr(current, "worker_failures", None)
        pending += list(failures.values()) if isinstance(failures, dict) else []
