"""Errors that a user can act on, which are shown as one clear message without a traceback."""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from gwm.common.console import DISTRIBUTION

DONE, FAILED, PARTIAL, INTERRUPTED = 0, 1, 2, 130
LEFT_OUT = ("aiohttp", "boto3", "mlflow", "psutil", "ray", "requests", "s3fs", "transformers")
"""Packages that a light installation (infra/light.txt) lacks. Local images and videos need none of them."""


class GwmError(Exception):
    """An error whose message says what is wrong and what to do. The command line prints it and exits with 1."""


class BadUrlError(GwmError):
    """A URL cannot or may not be opened. In an input list, only that row fails."""


class ProxyError(GwmError):
    """This machine's proxy does not work, so the failure is not blamed on the requested URL."""


class UnitError(Exception):
    """A unit of work cannot be processed (a broken video or image). The failure is recorded, and the job continues."""

    attempts: int = 1
    """How often the unit was tried."""
    is_passing: bool = False
    """Whether the failure is transient. Such a unit is not quarantined, so a rerun tries it again."""


class NothingToDoError(UnitError):
    """A unit of work is valid but has nothing to compute: a clip without motion, or an archive without images."""


@contextmanager
def as_gwm_error(kinds: type[Exception] | tuple[type[Exception], ...], subject: str = "") -> Iterator[None]:
    """Converts exceptions of the given types to a GwmError with the message `subject: original message.`."""
    try:
        yield
    except kinds as error:
        raise GwmError(f"{subject and f'{subject}: '}{str(error).removesuffix('.')}.") from error


@contextmanager
def parsing(name: str, advice: str = "") -> Iterator[None]:
    """Converts the errors of unexpected content in one of gwm's JSON files to a GwmError that calls it damaged."""
    try:
        yield
    except (ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError) as error:
        raise GwmError(f"{name} is damaged{advice and f': {advice}'}.") from error


def as_reason(error: GwmError) -> str:
    """Returns a GwmError's message in the style of UnitError: starting in lower case, without a final period."""
    sentence = str(error).rstrip(".")
    return sentence[:1].lower() + sentence[1:]


def missing_package(error: BaseException | None) -> str | None:
    """Returns an installation hint if `error` is, or wraps, a failed import of a package in LEFT_OUT; else None."""
    for cause in causes_of(error) if isinstance(error, ImportError) else ():
        if isinstance(cause, ImportError) and (name := (cause.name or "").partition(".")[0]) in LEFT_OUT:
            return f'{name} is not installed; this line adds it: pip install "{_requirement(name)}"'
    return None


def _requirement(name: str) -> str:
    """Returns gwm's requirement for a package, such as `s3fs>=2024.12`, or just the name if gwm is not installed."""
    from importlib.metadata import PackageNotFoundError, requires  # here, as in `console.version`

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
