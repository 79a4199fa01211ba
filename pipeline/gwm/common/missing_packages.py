"""Packages that a light installation leaves out (infra/light.txt): which one is missing, and how to install it."""

import re
from importlib.metadata import PackageNotFoundError, requires

from gwm.common.console import DISTRIBUTION

LEFT_OUT = ("aiohttp", "mlflow", "psutil", "ray", "requests", "s3fs")
"""Whatever works on photographs and videos of this machine does without them."""


def missing_package(error: BaseException | None) -> str | None:
    """The sentence for a failed import of one of them, also where a library has its own words for it; else None."""
    while isinstance(error, ImportError):
        name = (error.name or "").partition(".")[0]
        if name in LEFT_OUT:
            return f'{name} is not installed; this line adds it: pip install "{_requirement(name)}"'
        # `raise unwrap(e) from e` may raise e itself.
        error = None if error.__cause__ is error else error.__cause__
    return None


def _requirement(name: str) -> str:
    """What gwm requires of a package, as `s3fs>=2024.12`; the name alone where gwm itself was never installed."""
    try:
        required = requires(DISTRIBUTION) or []
    except PackageNotFoundError:
        return name
    return next((found for found in required if re.match(rf"{name}\b", found)), name)
