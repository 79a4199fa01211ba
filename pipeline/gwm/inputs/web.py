"""Fetches the web URLs in lists concurrently, and derives names without secrets from them.

A list names many servers, some of them dead. So each URL times out in seconds, whereas storage is retried for minutes
(`io/retries.py`), and an error fails only that URL.
"""

import asyncio
import errno
import hashlib
import io
import posixpath
import re
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Sequence
from concurrent.futures import Future
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from itertools import islice
from threading import Thread
from typing import Any, cast
from urllib.parse import unquote

from gwm.common.console import split_mark, without_logins, without_secrets
from gwm.common.errors import BadUrlError, GwmError, ProxyError, UnitError, as_reason, missing_package
from gwm.inputs.kinds import ARCHIVE_SUFFIXES, FIRST_BYTES, KINDS, member_at, suffix_of
from gwm.io.retries import is_transient
from gwm.io.storage_errors import server_status

Fetched = bytes | UnitError
"""The content of a URL, or the error that says why it could not be fetched."""

AT_ONCE, AT_ONCE_OF_A_HOST = 64, 16
AHEAD_BYTES = 2**27
"""The total decompressed size that prefetched downloads may hold before they are needed."""
NO_AI = frozenset(("noai", "noimageai", "noindex", "noimageindex", "none"))
"""The X-Robots-Tag values that opt an image out: img2dataset's, and `none`, which means `noindex, nofollow`."""
SKIPPED_FOR_NOAI = "and is skipped: decode.skip_noai=false reads it"
RETRY_AFTER_S = (0.2, 1.0)
"""The delays before each retry after a busy server or a broken connection."""
SLOWEST_BYTES_PER_S = 32_000
"""Received bytes extend a download's time limit at this rate, so that large images succeed on slow connections."""
OWN_ERRNO = frozenset((errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM))
"""The error numbers that mean this machine ran out of resources, rather than that a server failed."""

SIGNING = re.compile(
    r"x-(amz|goog|oss|tos|obs)-[\w-]+|q-(sign|key|header|url)-[\w-]+|q-ak|q-signature|signature|sig|hmac|expires|exp"
    r"|(aws|oss)accesskeyid|googleaccessid|key-pair-id|keyname|policy|hdnts",
    re.IGNORECASE,
)
"""Matches the query parameters of URL signatures, which change when the same file is signed again."""
AZURE_SIGNING = re.compile(r"s(v|s|rt|p|e|t|pr|ip|i|r|dd|es|koid|ktid|kt|ke|ks|kv)")
"""Matches the parameters of an Azure shared access signature. They count only if `sig` is present too."""
TOKENS = re.compile(
    r"_*((access|auth|api|session)[_-]?)?token_*|api[_-]?key|auth(orization)?|jwt", re.IGNORECASE
)
"""Matches token parameters, which are dropped like signatures unless nothing else in the URL identifies the file."""
NAMES_A_FILE = re.compile(r"\w*(id|name|file|path|key|url|image|photo)=", re.IGNORECASE)
HARMLESS = re.compile(
    r"(?![\w.-]*(?i:sig|token|key|secret|pass|pwd|auth|cred|hash|session|code))[\w.-]{1,24}=(\d{0,12}|[a-z._-]{1,16})"
)
"""A parameter that may be shown, as `w=640` or `format=jpg`. Any other may be a secret."""
SECRET = re.compile(
    r"(.*[_.-])?(sig|key|pass|pwd|auth|authorization|jwt|hmac|hdnts|session|sid)_*"
    r"|.*(signature|token|secret|passw(or)?d|credentials?|(api|access|auth|secret|rl)key|sess(ion)?[_-]?id)_*",
    re.IGNORECASE,
)
"""Matches the parameters that are named like a signature, a token or a password, but not `author` or `keyword`."""
PARAMETERS = re.compile(r"""([?#&])([^\s"<>#]+)""")
"""Matches the query or the fragment of a URL in a text, or the rest of a query behind a space."""
PARAMETER_NAME = re.compile(r"(?:^|[?#&;])([\w.-]{1,64})=")
PUNCTUATION = "'.,;:!?)]"
"""The characters that belong to the sentence if they end a URL."""


def public_url(url: str) -> str:
    """Returns a URL as outputs store it: without secrets, stable when re-signed, and distinct for each file.

    Passwords and signatures are removed. A query that may still hold a secret becomes a hash in the file name.
    """
    if "://" not in url or ("?" not in url and "@" not in url):
        return url
    if member := member_at(url):
        return member._replace(archive=public_url(member.archive)).url
    base, _, query = without_logins(url).partition("?")
    parameters = _unsigned(base, [*filter(None, query.split("&"))])
    if all(map(HARMLESS.fullmatch, parameters)):
        return f"{base}?{'&'.join(parameters)}" if parameters else base
    digest = hashlib.sha256("&".join(parameters).encode(errors="replace")).hexdigest()[:16]
    stem = base[: len(base) - len(suffix_of(base))]
    return f"{stem}~{digest}{base[len(stem) :]}"


def without_credentials(text: str) -> str:
    """Returns a text whose URLs have lost their logins, signatures and tokens, and nothing else."""
    if "://" not in text:
        return text
    return PARAMETERS.sub(_without_secret_parameters, without_logins(text))


def _without_secret_parameters(found: re.Match[str]) -> str:
    """Returns a match of PARAMETERS without its secrets. A signature takes its expiry and the like with it."""
    mark, query = found[1], found[2].rstrip(PUNCTUATION)
    parameters = query.split("&")
    if not any(map(_holds_secret, parameters)):
        return found[0]
    others = "&".join(each for each in _without_signature(parameters) if not _holds_secret(each))
    return (mark + others if others else "") + found[2][len(query) :]


def _holds_secret(parameter: str) -> bool:
    """Whether a parameter is a secret, or its value is an encoded URL that has one."""
    decoded = unquote(parameter)
    return without_logins(decoded) != decoded or any(map(SECRET.fullmatch, PARAMETER_NAME.findall(decoded)))


def is_signed(url: str) -> bool:
    """Whether a URL has a signature or a token, which may have expired."""
    base, _, query = url.partition("?")
    parameters = [*filter(None, query.split("&"))]
    return "://" in base and _unsigned(base, parameters) != parameters


def _unsigned(base: str, parameters: list[str]) -> list[str]:
    """Returns the query parameters that identify the file, without signatures and tokens."""
    parameters = _without_signature(parameters)
    others = _without(TOKENS, parameters)
    has_name = suffix_of(base) in KINDS.keys() | ARCHIVE_SUFFIXES or re.search(
        r"\d\d", posixpath.basename(base)
    )
    return others if has_name or any(map(NAMES_A_FILE.match, others)) else parameters


def _without_signature(parameters: list[str]) -> list[str]:
    is_azure = any(each.startswith("sig=") for each in parameters)
    return _without(SIGNING, _without(AZURE_SIGNING, parameters) if is_azure else parameters)


def _without(names: re.Pattern[str], parameters: list[str]) -> list[str]:
    return [each for each in parameters if not names.fullmatch(each.partition("=")[0])]


def fetch_all(
    urls: Sequence[str], *, timeout_s: float, max_bytes: int | None, skip_noai: bool = False
) -> list[Fetched]:
    """Downloads the URLs concurrently with `Downloads`, and returns the bytes or UnitError of each, in order."""
    downloads, results = Downloads(urls, timeout_s=timeout_s, max_bytes=max_bytes, skip_noai=skip_noai), {}
    for url in dict.fromkeys(urls):
        results[url] = cast("Fetched", downloads.result(url))
        downloads.release(url)
    return [results[url] for url in urls]


def fetch_versions(urls: Sequence[str], *, timeout_s: float) -> dict[str, str]:
    """Asks for the headers of distinct URLs, and returns a version of each file whose server answers."""
    heads, versions = _Heads(urls, timeout_s=timeout_s, max_bytes=None), {}
    for url in urls:
        if isinstance(version := heads.result(url), bytes):
            versions[url] = version.decode()
        heads.release(url)
    return versions


def size_in(version: str) -> int | None:
    """Returns the size that a version of `fetch_versions` begins with; None if the server has stated none."""
    size = version.partition(" ")[0]
    return int(size) if size.isdecimal() else None


@dataclass(slots=True)
class _Download:
    url: str
    result: Future[Fetched] = field(default_factory=Future)
    held_bytes: int = 0
    wanted_bytes: int = 0
    has_room: asyncio.Event = field(default_factory=asyncio.Event)
    is_first: asyncio.Event = field(default_factory=asyncio.Event)
    """Set once all earlier downloads have been released."""


class Downloads:
    """Fetches distinct URLs in the background. If `max_bytes` is None, it fetches only their first bytes.

    The caller takes and releases the results in order. The first unreleased download may hold `max_bytes`. All others
    share AHEAD_BYTES, and pause when that is used up.
    """

    def __init__(
        self, urls: Sequence[str], *, timeout_s: float, max_bytes: int | None, skip_noai: bool = False
    ) -> None:
        self._timeout_s, self._max_bytes, self._skips_noai = timeout_s, max_bytes, skip_noai
        self._open = {url: _Download(url) for url in urls}
        """The downloads that have not been released, by URL."""
        self._results = {url: each.result for url, each in self._open.items()}
        self._paused: dict[str, _Download] = {}
        self._held_bytes = 0
        if not urls:
            return
        try:
            import aiohttp  # noqa: F401  the light installation has none
        except ImportError as error:
            raise GwmError(
                missing_package(error) or "Web addresses need aiohttp: pip install aiohttp."
            ) from error
        self._loop = asyncio.new_event_loop()
        self._task = self._loop.create_task(self._fetch_all())
        Thread(target=self._run, name="gwm-web", daemon=True).start()

    def begins_with(self, urls: Sequence[str]) -> bool:
        """Whether these URLs are the next unreleased downloads, in order."""
        return [*islice(self._results, len(urls))] == [*urls]

    def result(self, url: str) -> Fetched | None:
        """Waits for a URL's result; None if it is not one of these downloads. Raises GwmError only for local faults."""
        coming = self._results.get(url)
        return None if coming is None else coming.result()

    def release(self, url: str) -> None:
        """Frees a URL's content, which makes room for other downloads."""
        if self._results.pop(url, None):
            with suppress(RuntimeError):  # all have arrived
                self._loop.call_soon_threadsafe(self._make_room, url)

    def close(self) -> None:
        """Cancels the downloads that have not been released."""
        if self._results:
            self._results = {}
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._task.cancel)

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop):
            try:
                self._loop.run_until_complete(self._task)
            except BaseException as error:
                for each in self._open.values():
                    if not each.result.done():
                        each.result.set_exception(error)
        self._open = {}

    def _make_room(self, released: str | None = None) -> None:
        if gone := self._open.pop(released or "", None):
            self._held_bytes -= gone.held_bytes
        if first := next(iter(self._open.values()), None):
            first.is_first.set()
        for each in [*self._paused.values()]:
            self._grant(each)

    def _grant(self, download: _Download) -> bool:
        more = download.wanted_bytes - download.held_bytes
        if more > 0 and self._held_bytes + more > AHEAD_BYTES and not download.is_first.is_set():
            return False
        self._held_bytes, download.held_bytes = self._held_bytes + more, download.wanted_bytes
        self._paused.pop(download.url, None)
        download.has_room.set()
        return True

    async def _hold(self, download: _Download, num_bytes: int) -> None:
        """Waits until the memory budget lets a download hold `num_bytes`."""
        from gwm.io.web_client import without_deadline

        download.wanted_bytes = num_bytes
        if not self._grant(download):
            download.has_room.clear()
            self._paused[download.url] = download
            await without_deadline(download.has_room.wait())

    async def _fetch_all(self) -> None:
        import aiohttp

        from gwm.io.web_client import open_session

        in_all = asyncio.Semaphore(AT_ONCE)
        by_host = defaultdict[str, asyncio.Semaphore](lambda: asyncio.Semaphore(AT_ONCE_OF_A_HOST))

        async def fetch(url: str) -> None:
            download, mark = self._open[url], split_mark(url)[0]
            async with by_host[url.split("/")[2]], _slot(in_all, unless=download.is_first):
                try:
                    download.result.set_result(await self._fetched(sessions[mark], download))
                except GwmError as error:
                    download.result.set_exception(error)

        self._make_room()
        async with AsyncExitStack() as opened:
            plain = {"timeout": aiohttp.ClientTimeout(), "cookie_jar": aiohttp.DummyCookieJar()}
            sessions = {
                mark: await opened.enter_async_context(open_session(mark, raise_for_status=True, **plain))
                for mark in {split_mark(url)[0] for url in self._open}
            }
            await asyncio.gather(*map(fetch, [*self._open]))

    async def _fetched(self, session: Any, download: _Download) -> Fetched:
        from gwm.io.web_client import DEADLINE

        try:
            async with asyncio.timeout(self._timeout_s) as limit:  # its time begins with its turn
                DEADLINE.set(limit)
                for delay_s in RETRY_AFTER_S:
                    try:
                        return await self._content(session, download, limit)
                    except Exception as error:
                        if not is_transient(error) or type(error).__name__.startswith("ClientConnector"):
                            raise
                    await asyncio.sleep(delay_s)
                return await self._content(session, download, limit)
        except ProxyError:
            raise
        except Exception as error:
            if isinstance(error, OSError) and error.errno in OWN_ERRNO:
                raise GwmError(f"This machine cannot open another connection: {error.strerror}.") from error
            download.wanted_bytes = 0
            self._grant(download)
            self._make_room()
            return UnitError(_reason(without_secrets(download.url), error, self._timeout_s))

    async def _content(self, session: Any, download: _Download, limit: asyncio.Timeout) -> bytes:
        from gwm.io.web_client import whole_url

        name = without_secrets(download.url)
        async with session.get(whole_url(split_mark(download.url)[1])) as response:
            if self._skips_noai and (word := opts_out(response.headers.getall("X-Robots-Tag", ()))):
                raise UnitError(f"{name} says X-Robots-Tag: {word}, {SKIPPED_FOR_NOAI}")
            with io.BytesIO() as content:  # it gives its bytes without a copy
                async for piece in response.content.iter_any():
                    if self._max_bytes is None:
                        content.write(piece[: FIRST_BYTES - content.tell()])
                        if content.tell() == FIRST_BYTES:
                            break
                        continue
                    num_bytes = max(content.tell() + len(piece), response.content_length or 0)
                    if num_bytes > self._max_bytes:
                        raise UnitError(too_large(name, self._max_bytes))
                    await self._hold(download, num_bytes)
                    content.write(piece)
                    limit.reschedule((limit.when() or 0.0) + len(piece) / SLOWEST_BYTES_PER_S)
                return content.getvalue()


class _Heads(Downloads):
    """Fetches the size, ETag and time of modification of each URL in place of its content."""

    async def _content(self, session: Any, download: _Download, limit: asyncio.Timeout) -> bytes:  # noqa: ARG002
        from gwm.io.web_client import whole_url

        url, plain = whole_url(split_mark(download.url)[1]), {"Accept-Encoding": "identity"}
        async with session.head(url, headers=plain, allow_redirects=True) as response:
            # Some servers answer HEAD with a length of 0, or with a page in place of a file that is gone.
            is_file = response.content_type != "text/html" and "Content-Encoding" not in response.headers
            marks = (response.headers.get(name) for name in ("ETag", "Last-Modified"))
            parts = response.content_length or None, *marks
            return " ".join(map(ascii, parts)).encode() if is_file and any(parts) else b""


@asynccontextmanager
async def _slot(slots: asyncio.Semaphore, *, unless: asyncio.Event) -> AsyncIterator[None]:
    """Holds one of the limited download slots, or goes on without once `unless` is set, to avoid a deadlock."""
    taking, excused = asyncio.ensure_future(slots.acquire()), asyncio.ensure_future(unless.wait())
    await asyncio.wait((taking, excused), return_when=asyncio.FIRST_COMPLETED)
    excused.cancel()
    has_one = not taking.cancel()
    try:
        yield
    finally:
        if has_one:
            slots.release()


def opts_out(tags: Iterable[str]) -> str | None:
    """Returns the X-Robots-Tag value that opts an image out, or None. Rules for other robots are ignored."""
    for tag in tags:
        robot = "gwm"
        for rule in tag.lower().split(","):
            named, colon, words = (part.strip() for part in rule.partition(":"))
            if colon and re.fullmatch(r"(?!max-|unavailable_after)[\w*-]+", named):
                robot, rule = named, words
            rule = re.sub(r"max-image-preview\s*:\s*none", "", rule)
            if robot in ("gwm", "*") and (found := NO_AI.intersection(rule.split())):
                return min(found)
    return None


def too_large(name: str, max_bytes: int) -> str:
    """Returns the error message for an image file that exceeds the size limit."""
    return f"{name} has more than {max_bytes:,} bytes, which is an eighth of decode.max_bytes"


def _reason(url: str, error: Exception, timeout_s: float) -> str:
    """Returns an error message for a failed download. The libraries' own messages could leak the URL's query."""
    status = server_status(error)
    if isinstance(error, UnitError):
        return str(error)
    if isinstance(error, BadUrlError):
        return as_reason(error)
    if isinstance(error, TimeoutError):
        return f"{url} took longer than decode.url_timeout_s ({timeout_s:g} s)"
    if type(error.__cause__).__name__ == "HttpProcessingError":  # aiohttp calls that a status of 400
        return f"the response of the server of {url} cannot be parsed"
    if status and status >= HTTPStatus.BAD_REQUEST:
        phrase = next((f" {each.phrase}" for each in HTTPStatus if each == status), "")
        return f"the server of {url} answers {status}{phrase}"
    if "Certificate" in type(error).__name__:
        return f"the certificate of {url} is not accepted"
    if isinstance(error, ValueError):
        return f"{url} is not a valid address"
    if isinstance(error, OSError):
        return f"cannot reach the server of {url}"
    return f"the server of {url} sent an incomplete response ({type(error).__name__})"
