"""Web addresses of lists: their names without secrets, and their content, fetched many at a time.

A list names many servers, of which some are dead. So each address gets seconds, where storage gets minutes
(`common/retries.py`), and whatever goes wrong is the fault of that address alone.
"""

import asyncio
import errno
import hashlib
import posixpath
import re
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import Future
from http import HTTPStatus
from threading import Thread
from typing import Any

from gwm.common.console import without_secrets
from gwm.common.errors import GwmError, UnitError
from gwm.common.missing_packages import missing_package
from gwm.common.retries import is_transient
from gwm.common.storage_errors import server_status
from gwm.inputs.kinds import ARCHIVE_SUFFIXES, FIRST_BYTES, KINDS, member_at, suffix_of

Fetched = bytes | UnitError
"""The content of an address, or why there is none."""

AT_ONCE, AT_ONCE_OF_A_HOST = 64, 16
RETRY_AFTER_S = (0.2, 1.0)
"""A busy server, or a broken connection, gets another try after each of these."""
SLOWEST_BYTES_PER_S = 32_000
"""What arrives at this rate adds to the time limit, so that large images pass a slow line."""
OWN_ERRNO = frozenset((errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM))
"""Faults of this machine."""

SIGNING = re.compile(
    r"x-(amz|goog|oss|tos|obs)-[\w-]+|q-(sign|key|header|url)-[\w-]+|q-ak|q-signature|signature|sig|hmac|expires|exp"
    r"|(aws|oss)accesskeyid|googleaccessid|key-pair-id|keyname|policy|hdnts",
    re.IGNORECASE,
)
"""Parameters of signatures, which differ when the same file is signed anew."""
AZURE_SIGNING = re.compile(r"s(v|s|rt|p|e|t|pr|ip|i|r|dd|es|koid|ktid|kt|ke|ks|kv)")
"""The same of a shared access signature; they count as such only beside `sig`."""
TOKENS = re.compile(
    r"_*((access|auth|api|session)[_-]?)?token_*|api[_-]?key|auth(orization)?|jwt", re.IGNORECASE
)
"""These too, unless nothing else in the address says which file is meant."""
NAMES_A_FILE = re.compile(r"\w*(id|name|file|path|key|url|image|photo)=", re.IGNORECASE)
HARMLESS = re.compile(
    r"(?![\w.-]*(?i:sig|token|key|secret|pass|pwd|auth|cred|hash|session|code))[\w.-]{1,24}=(\d{0,12}|[a-z._-]{1,16})"
)
"""A parameter that may be shown, as `w=640` or `format=jpg`. Any other may be a secret."""


def public_url(url: str) -> str:
    """A URL as outputs show it: equal when it is signed anew, different for another file, and without secrets.

    Password and signature go. A query that may still hold a secret becomes a digest in the file's name.
    """
    if "://" not in url or ("?" not in url and "@" not in url):
        return url
    if member := member_at(url):
        return member._replace(archive=public_url(member.archive)).url
    base, _, query = url.partition("?")
    base = without_secrets(base)
    parameters = _unsigned(base, [*filter(None, query.split("&"))])
    if all(map(HARMLESS.fullmatch, parameters)):
        return f"{base}?{'&'.join(parameters)}" if parameters else base
    digest = hashlib.sha256("&".join(parameters).encode(errors="replace")).hexdigest()[:16]
    stem = base[: len(base) - len(suffix_of(base))]
    return f"{stem}~{digest}{base[len(stem) :]}"


def is_signed(url: str) -> bool:
    """Whether a URL has a signature or a token, which may have expired."""
    base, _, query = url.partition("?")
    parameters = [*filter(None, query.split("&"))]
    return "://" in base and _unsigned(base, parameters) != parameters


def _unsigned(base: str, parameters: list[str]) -> list[str]:
    """The parameters of a query that say which file is meant."""

    def without(names: re.Pattern[str], of: list[str]) -> list[str]:
        return [each for each in of if not names.fullmatch(each.partition("=")[0])]

    is_azure = any(each.startswith("sig=") for each in parameters)
    parameters = without(SIGNING, without(AZURE_SIGNING, parameters) if is_azure else parameters)
    others = without(TOKENS, parameters)
    has_name = suffix_of(base) in KINDS.keys() | ARCHIVE_SUFFIXES or re.search(
        r"\d\d", posixpath.basename(base)
    )
    return others if has_name or any(map(NAMES_A_FILE.match, others)) else parameters


def fetch_all(urls: Sequence[str], *, timeout_s: float, max_bytes: int | None) -> list[Fetched]:
    """The results of `begin_fetching`."""
    return [each.result() for each in begin_fetching(urls, timeout_s=timeout_s, max_bytes=max_bytes)]


def begin_fetching(urls: Sequence[str], *, timeout_s: float, max_bytes: int | None) -> list[Future[Fetched]]:
    """Fetches web addresses in the background, in their order; without `max_bytes`, only how each begins.

    Only a fault of this machine is raised, as a GwmError.
    """
    if not urls:
        return []
    try:
        import aiohttp  # noqa: F401  the light installation has none
    except ImportError as error:
        raise GwmError(
            missing_package(error) or "Web addresses need aiohttp: pip install aiohttp."
        ) from error
    results = [Future[Fetched]() for _ in urls]

    def run() -> None:
        try:
            asyncio.run(_fetch_all(urls, results, timeout_s, max_bytes))
        except BaseException as error:
            for result in results:
                if not result.done():
                    result.set_exception(error)

    Thread(target=run, name="gwm-web", daemon=True).start()
    return results


async def _fetch_all(
    urls: Sequence[str], results: Sequence[Future[Fetched]], timeout_s: float, max_bytes: int | None
) -> None:
    import aiohttp

    in_all = asyncio.Semaphore(AT_ONCE)
    by_host = defaultdict[str, asyncio.Semaphore](lambda: asyncio.Semaphore(AT_ONCE_OF_A_HOST))

    async def fetch(url: str, result: Future[Fetched]) -> None:
        async with by_host[url.split("/")[2]], in_all:  # its time begins with its turn
            try:
                async with asyncio.timeout(timeout_s) as limit:
                    content = await _with_retries(session, url, limit, max_bytes)
            except Exception as error:
                if isinstance(error, OSError) and error.errno in OWN_ERRNO:
                    raise GwmError(
                        f"This machine cannot open another connection: {error.strerror}."
                    ) from error
                result.set_result(UnitError(_reason(without_secrets(url), error, timeout_s)))
            else:
                result.set_result(content)

    async with aiohttp.ClientSession(
        timeout=aiohttp.ClientTimeout(), cookie_jar=aiohttp.DummyCookieJar(), raise_for_status=True
    ) as session:
        await asyncio.gather(*map(fetch, urls, results))


async def _with_retries(session: Any, url: str, limit: asyncio.Timeout, max_bytes: int | None) -> bytes:
    for delay_s in RETRY_AFTER_S:
        try:
            return await _download(session, url, limit, max_bytes)
        except Exception as error:
            if not is_transient(error) or type(error).__name__.startswith("ClientConnector"):
                raise
        await asyncio.sleep(delay_s)
    return await _download(session, url, limit, max_bytes)


async def _download(session: Any, url: str, limit: asyncio.Timeout, max_bytes: int | None) -> bytes:
    from yarl import URL

    is_encoded = re.fullmatch(r"[!-~]+", url) is not None  # encoded once more, a signature would not fit
    async with session.get(URL(url, encoded=is_encoded)) as response:
        content = bytearray()
        async for piece in response.content.iter_any():
            content += piece
            if max_bytes is None and len(content) >= FIRST_BYTES:
                break
            if max_bytes and max(len(content), response.content_length or 0) > max_bytes:
                raise UnitError(too_large(without_secrets(url), max_bytes))
            limit.reschedule((limit.when() or 0.0) + len(piece) / SLOWEST_BYTES_PER_S)
        return bytes(content)


def too_large(name: str, max_bytes: int) -> str:
    """Why an image is not read."""
    return f"{name} has more than {max_bytes:,} bytes, which is an eighth of decode.max_bytes"


def _reason(url: str, error: Exception, timeout_s: float) -> str:
    """Why an address gave no content; the libraries' own words may hold its query."""
    status = server_status(error)
    if isinstance(error, UnitError):
        return str(error)
    if isinstance(error, TimeoutError):
        return f"{url} took longer than decode.url_timeout_s ({timeout_s:g} s)"
    if status and status >= HTTPStatus.BAD_REQUEST:
        phrase = next((f" {each.phrase}" for each in HTTPStatus if each == status), "")
        return f"the server of {url} answers {status}{phrase}"
    if "Certificate" in type(error).__name__:
        return f"the certificate of {url} is not accepted"
    if isinstance(error, ValueError):
        return f"{url} is not a valid address"
    if isinstance(error, OSError):
        return f"cannot reach the server of {url}"
    return f"the server of {url} gave no whole answer ({type(error).__name__})"
