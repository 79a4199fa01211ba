"""gwm's HTTP client, for image downloads and fsspec: it blocks private addresses, and obeys proxies and Retry-After.

An address is checked when its socket is created, so that neither a redirect nor a name that resolves differently the
second time gets past. aiohttp's `trust_env` is not used: besides enabling the proxy, it would send the passwords in
~/.netrc to any host that a list names.
"""

import asyncio
import calendar
import os
import re
import socket
import time
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Any
from urllib.parse import quote, urljoin
from urllib.request import getproxies, proxy_bypass

import aiohttp
from fsspec.implementations.http import HTTPFileSystem
from yarl import URL

from gwm.common.console import ANYWHERE, PUBLIC_ONLY, split_mark, version, without_secrets
from gwm.common.errors import BadUrlError, GwmError, ProxyError

HEADER_BYTES = 2**16
"""The longest accepted header line. Content security policies often exceed aiohttp's default of 8 kB."""
UNASKED_BYTES = 2**26
"""The most bytes that are read of a web page, or beyond the requested range if a server sends more."""
LONGEST_PAUSE_S = 120.0
"""The longest total Retry-After pause that gwm waits out for one host."""
CARRY_IPV4 = (ip_network("::ffff:0:0/96"), ip_network("64:ff9b::/96"))
"""IPv6 networks whose last 32 bits lead to an IPv4 address: IPv4-mapped addresses and NAT64."""
GLOBAL_IPV6 = ip_network("2000::/3")
LOOK_PUBLIC = (ip_network("168.63.129.16/32"), ip_network("192.0.0.0/24"))
"""Private networks that look public: Azure's VM host, and a reserved block that older Pythons know only in part."""
PRIVATE_NAME = re.compile(r"([^.]*|.*\.(localhost|local|internal|svc|lan|home\.arpa))\.*", re.IGNORECASE)
PRINTABLE = "".join(map(chr, range(0x21, 0x7F)))

DEADLINE: ContextVar[asyncio.Timeout | None] = ContextVar("deadline", default=None)
"""The timeout of the current task's download. It is paused while the task waits for its turn."""


def is_public(address: str) -> bool:
    """Whether an IP address is on the public internet, and not on this machine, its network or its cloud."""
    found = ip_address(address)
    if isinstance(found, IPv6Address):
        if any(found in network for network in CARRY_IPV4):
            found = IPv4Address(found.packed[-4:])
        elif found not in GLOBAL_IPV6:
            return False
        else:
            found = found.sixtofour or found
    return found.is_global and not found.is_multicast and not any(found in each for each in LOOK_PUBLIC)


def whole_url(url: str) -> URL:
    """Parses a URL, encoding only characters that no request may hold: any other change would break its signature."""
    origin, rest = re.fullmatch(r"([^/]*/*[^/?#]*)(.*)", url, re.DOTALL).groups()  # type: ignore[union-attr]
    try:
        origin = str(URL(origin)).rstrip("/")
    except ValueError:  # its message may quote a part of a password
        raise aiohttp.InvalidURL(without_secrets(url)) from None
    rest = quote(re.sub(r"%(?![0-9a-fA-F]{2})", "%25", rest), PRINTABLE, errors="surrogateescape")
    return URL(
        urljoin(origin, f".{rest}") if re.match(r"/([^?]*/)?\.\.?/", rest) else origin + rest, encoded=True
    )


async def without_deadline(waiting: Any) -> None:
    """Awaits `waiting` without counting that time against the current download's timeout."""
    deadline, loop = DEADLINE.get(), asyncio.get_running_loop()
    if deadline is None or (when := deadline.when()) is None:
        await waiting
        return
    left_s = when - loop.time()
    deadline.reschedule(None)
    await waiting
    deadline.reschedule(loop.time() + left_s)


def open_session(mark: str, **options: Any) -> aiohttp.ClientSession:
    """Opens an aiohttp session. `mark` says if it may reach private addresses: PUBLIC_ONLY, ANYWHERE or empty."""

    async def begin(_session: object, _context: object, request: aiohttp.TraceRequestStartParams) -> None:
        _route.set(_Route(without_secrets(str(request.url)), mark, is_public_only=mark == PUBLIC_ONLY))

    contact = quote(os.environ.get("GWM_CONTACT", "").strip(), f"{PRINTABLE} ", errors="replace")
    about = f"{contact or 'object segmentation'}; a bot that reads lists of addresses"
    tracing = aiohttp.TraceConfig()
    tracing.on_request_start.append(begin)
    return aiohttp.ClientSession(
        connector=_Connector(socket_factory=_guarded_socket),
        middlewares=(_with_pauses, _through_proxy),
        trace_configs=[tracing],
        response_class=_BoundedResponse,
        headers={"User-Agent": f"gwm/{version()} ({about})"},
        requote_redirect_url=False,
        max_field_size=HEADER_BYTES,
        max_line_size=HEADER_BYTES,
        **options,
    )


@dataclass(slots=True)
class _Route:
    """Tracks, across one request's redirects, whether it may reach private addresses and whether it uses a proxy."""

    url: str
    mark: str
    is_public_only: bool
    is_proxied: bool = False
    was_refused: bool = False

    def has_reached(self, *, public: bool) -> None:
        """Records a visited host. After a public one, redirects may not lead to private ones, except with ANYWHERE."""
        self.is_public_only |= public and self.mark != ANYWHERE

    def refusal(self) -> BadUrlError:
        return BadUrlError(
            f"Access denied to {self.url}: it leads to a private address, which decode.trust_lists=true allows."
        )


_route: ContextVar[_Route] = ContextVar("route")


def _guarded_socket(target: aiohttp.AddrInfoType) -> socket.socket:
    family, kind, protocol, _, address = target
    route = _route.get()
    if route.is_public_only and not route.is_proxied and not is_public(str(address[0])):
        route.was_refused = True
        raise PermissionError  # the host's other addresses are tried
    return socket.socket(family, kind, protocol)


class _Connector(aiohttp.TCPConnector):
    async def connect(self, req: aiohttp.ClientRequest, *given: Any, **named: Any) -> Any:
        """Returns a connection after checking its peer, as a kept-alive one may have been made for another request."""
        route = _route.get()
        route.is_proxied, route.was_refused = req.proxy is not None, False
        try:
            connection = await super().connect(req, *given, **named)
        except aiohttp.ClientConnectorError:
            if route.was_refused:
                raise route.refusal() from None
            raise
        peer = connection.transport and connection.transport.get_extra_info("peername")
        if peer and not route.is_proxied:
            if route.is_public_only and not is_public(peer[0]):
                connection.release()
                raise route.refusal()
            route.has_reached(public=is_public(peer[0]))
        return connection


def proxy_for(url: URL) -> str | None:
    """Returns the proxy in HTTP_PROXY, HTTPS_PROXY or ALL_PROXY, or None if NO_PROXY has the host or its network."""
    proxies = getproxies()
    for network in proxies.get("no", "").split(","):
        with suppress(ValueError):
            if ip_address(str(url.raw_host)) in ip_network(network.strip(), strict=False):
                return None
    for_all = proxies.get("all", "")  # often one for SOCKS, which aiohttp does not speak
    proxy = proxies.get(url.scheme, None if for_all.startswith("socks") else for_all)
    return proxy if proxy and not proxy_bypass(f"{url.raw_host}:{url.port}") else None


async def _through_proxy(request: aiohttp.ClientRequest, send: Any) -> Any:
    """Sends a request through its proxy, if any. The proxy makes the connection, so the host is checked by name."""
    url, route = request.url, _route.get()
    if not (proxy := proxy_for(url)):
        return await send(request)
    if route.is_public_only and not await _is_public_host(str(url.raw_host)):
        raise route.refusal()
    advice = f"check {url.scheme.upper()}_PROXY, ALL_PROXY and NO_PROXY"
    try:
        request.proxy = URL(proxy if "://" in proxy else f"http://{proxy}")
    except ValueError:
        request.proxy = URL()
    if request.proxy.scheme not in ("http", "https") or not request.proxy.host:
        raise ProxyError(f"The proxy must have an http or https address: {advice}.")
    try:
        response = await send(request)
    except (aiohttp.ClientProxyConnectionError, aiohttp.ClientConnectorDNSError):
        raise ProxyError(f"Cannot reach the proxy: {advice}.") from None
    except aiohttp.ClientHttpProxyError as error:
        if error.status == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
            raise ProxyError(f"The proxy requires a user and a password: {advice}.") from None
        raise
    if "Location" in response.headers and not route.is_public_only:
        route.has_reached(public=await _is_public_host(str(url.raw_host)))
    return response


async def _is_public_host(host: str) -> bool:
    """Whether all of a host's addresses are public. Judges by its name if DNS fails, as is usual behind a proxy."""
    with suppress(ValueError):
        return is_public(host)
    try:
        found = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return (
            not PRIVATE_NAME.fullmatch(host)
            and re.fullmatch(r"[\w.-]*\.[a-z][\w-]*\.*", host, re.I) is not None
        )
    return all(is_public(str(each[4][0])) for each in found)


_pauses: dict[str, tuple[float, float]] = {}
"""For each host that has sent Retry-After: when it began refusing this process, and when the pause ends."""


async def _with_pauses(request: aiohttp.ClientRequest, send: Any) -> Any:
    """Sends a request once its host's Retry-After has passed, and records a new one. Retrying is up to the caller."""
    if not re.fullmatch(r"[!-~]*", request.url.raw_path_qs):  # a redirect to a name with a space
        request.url = whole_url(str(request.url))
    host = str(request.url.host_port_subcomponent).lower()
    while (pause := _pauses.get(host)) and (left_s := pause[1] - time.monotonic()) > 0:
        if pause[1] - pause[0] > LONGEST_PAUSE_S:
            raise BadUrlError(f"The server of {_route.get().url} asks gwm to wait another {left_s:.0f} s.")
        await without_deadline(asyncio.sleep(left_s))
    response, now_s = await send(request), time.monotonic()
    since_s, until_s = _pauses.get(host, (now_s, now_s))
    is_busy = response.status in (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE)
    if is_busy and (pause_s := _pause_s(response.headers.get("Retry-After", ""))) > 0:
        since_s = now_s if now_s > until_s + LONGEST_PAUSE_S else since_s
        _pauses[host] = since_s, max(until_s, now_s + pause_s)
    elif now_s > until_s:
        _pauses.pop(host, None)
    return response


def _pause_s(retry_after: str) -> float:
    """Returns the seconds of a Retry-After header, or those until its date (by default in UTC); 0 if it is invalid."""
    with suppress(ValueError, OverflowError):
        if retry_after.strip().isdecimal():
            return float(retry_after)
        return calendar.timegm(parsedate_to_datetime(retry_after).utctimetuple()) - time.time()
    return 0.0


class _BoundedResponse(aiohttp.ClientResponse):
    """A response with a size limit: fsspec reads and decompresses ranges and pages whole, even outside the sandbox."""

    async def read(self) -> bytes:
        asked = re.fullmatch(r"bytes=(\d+)-(\d+)", self.request_info.headers.get("Range", ""))
        return await (
            self._at_most(int(asked[2]) - int(asked[1]) + UNASKED_BYTES) if asked else super().read()
        )

    async def text(self, encoding: str | None = None, errors: str = "strict") -> str:
        return (await self._at_most(UNASKED_BYTES)).decode(encoding or "utf-8", errors)

    async def _at_most(self, max_bytes: int) -> bytes:
        content = bytearray()
        async for piece in self.content.iter_any():
            content += piece
            if len(content) > max_bytes:
                raise BadUrlError(
                    f"The server of {without_secrets(str(self.url))} sends more than was asked for."
                )
        return bytes(content)


class WebFiles(HTTPFileSystem):  # type: ignore[misc]
    """The fsspec file system for http:// and https://, with timeouts and one policy (`mark`) on private addresses."""

    def __init__(self, mark: str, patience_s: float, **options: Any) -> None:
        async def client(**_: Any) -> aiohttp.ClientSession:
            limits = aiohttp.ClientTimeout(total=300, sock_connect=patience_s, sock_read=patience_s)
            return open_session(mark, timeout=limits)

        super().__init__(get_client=client, **options)

    def encode_url(self, url: str) -> URL:
        """Returns the URL as it is sent: percent-encoded, and without gwm's tag for which hosts it may reach."""
        return whole_url(split_mark(url)[1])

    async def _info(self, url: str, **named: Any) -> Any:
        """Returns a file's metadata. Re-raises refusals and busy servers, which fsspec reports as missing files."""
        try:
            return await super()._info(url, **named)
        except FileNotFoundError as error:
            cause = error.__cause__
            is_busy = isinstance(cause, aiohttp.ClientResponseError) and "Retry-After" in (
                cause.headers or ()
            )
            if cause is not None and (is_busy or isinstance(cause, GwmError)):
                raise cause from None
            raise
