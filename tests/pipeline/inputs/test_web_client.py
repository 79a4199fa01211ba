"""Which addresses gwm connects to, its manners, and its memory. No connection leaves loopback, whatever gwm does."""

import asyncio
import gzip
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from gwm.common.console import ANYWHERE, PUBLIC_ONLY, with_mark
from gwm.common.errors import GwmError, ProxyError, UnitError
from gwm.inputs import web
from gwm.inputs.files import open_input, present, read_input
from gwm.inputs.sources import find_images
from gwm.inputs.web import Downloads, fetch_all, opts_out
from gwm.io import storage, web_client
from gwm.io.web_client import is_public, whole_url
from tests.helpers.web_server import WebServer, web_server

PUBLIC, PRIVATE = "127.0.0.2", "127.0.0.1"
"""The first plays an address of the internet."""
Read = Callable[[str], bytes]


@pytest.fixture(autouse=True)
def only_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    """A resolver that knows three names, and sockets that connect to nothing else."""
    known = {"public.example": PUBLIC, "inside.example": PRIVATE, "mapped.example": f"::ffff:{PRIVATE}"}
    resolve, connect = socket.getaddrinfo, socket.socket.connect

    def getaddrinfo(host: str, port: Any, *_: Any, **__: Any) -> Any:
        return resolve(known.get(host, host), port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)

    def connect_on_loopback(own: socket.socket, address: Any) -> None:
        assert address[0].removeprefix("::ffff:") in (PUBLIC, PRIVATE)
        connect(own, address)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(socket.socket, "connect", connect_on_loopback)
    monkeypatch.setattr(web_client, "is_public", lambda address: address == PUBLIC or is_public(address))
    monkeypatch.setattr(web_client, "_pauses", {})
    for name in ("http_proxy", "https_proxy", "all_proxy", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)


@pytest.fixture
def public() -> Iterator[WebServer]:
    with web_server(b"public", host=PUBLIC) as server:
        yield server


@pytest.fixture
def private() -> Iterator[WebServer]:
    with web_server(b"private") as server:
        yield server


def as_image(url: str) -> bytes:
    return read_input(url, max_bytes=1000, timeout_s=600)


def as_video(url: str) -> bytes:
    with present(url), open_input(url) as file:
        return file.read()


both_clients = pytest.mark.parametrize("read", [as_image, as_video])


def test_which_addresses_are_public() -> None:
    of_ipv4 = (
        "127.0.0.1 0.0.0.0 10.1.2.3 172.16.0.1 192.168.1.1 169.254.169.254 100.100.100.200 168.63.129.16 "
        "192.0.0.192"
    )
    carried = [f"{start}{each}" for start in ("", "::ffff:", "64:ff9b::", "::") for each in of_ipv4.split()]
    others = ["224.0.0.1", "::1", "::", "fe80::1%eth0", "fd00:ec2::254", "fec0::1", "ff02::1", "2002:a00:1::"]
    assert not [*filter(is_public, [*carried, *others])]
    assert all(map(is_public, ("8.8.8.8", "::ffff:8.8.8.8", "64:ff9b::8.8.8.8", "2606:4700::1111")))


@both_clients
def test_a_strangers_address_reaches_no_private_one(
    read: Read, public: WebServer, private: WebServer
) -> None:
    assert read(f"{private.url}/own.mp4") == b"private"
    private.asked.clear()
    assert read(with_mark(PUBLIC_ONLY, f"http://public.example:{public.server_port}/a.mp4")) == b"public"
    hosts = (PRIVATE, "inside.example", "mapped.example", "[::1]", f"[::ffff:{PRIVATE}]", "0x7f.1")
    for host in (*hosts, f"{ANYWHERE}{PRIVATE}"):
        with pytest.raises(UnitError, match=r"private address, which decode\.trust_lists=true allows$"):
            read(with_mark(PUBLIC_ONLY, f"http://{host}:{private.server_port}/a.mp4"))
    assert private.asked == []


@both_clients
def test_no_public_address_redirects_to_a_private_one(
    read: Read, public: WebServer, private: WebServer
) -> None:
    inside = f"http://inside.example:{private.server_port}/a.mp4"
    public.answers["/in.mp4"] = private.answers["/on.mp4"] = [(302, {"Location": inside})]
    private.answers["/out.mp4"] = [(307, {"Location": f"{public.url}/in.mp4"})]
    assert read(f"{private.url}/on.mp4") == read(with_mark(ANYWHERE, f"{public.url}/in.mp4")) == b"private"
    private.asked.clear()
    for url in (
        f"{public.url}/in.mp4",
        with_mark(PUBLIC_ONLY, f"{public.url}/in.mp4"),
        f"{private.url}/out.mp4",
    ):
        with pytest.raises(UnitError, match=r"decode\.trust_lists=true"):
            read(url)
    assert {*private.asked} == {"/out.mp4"}


def test_a_connection_that_is_kept_alive_is_judged_again(
    public: WebServer, private: WebServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(private.RequestHandlerClass, "protocol_version", "HTTP/1.1")
    public.answers["/in.mp4"] = [(302, {"Location": f"{private.url}/secret.mp4"})]
    assert as_video(f"{private.url}/a.mp4") == b"private"
    with pytest.raises(UnitError, match="private address"):
        as_video(f"{public.url}/in.mp4")
    assert "/secret.mp4" not in private.asked


def test_a_list_itself_is_not_redirected_to_a_private_address(public: WebServer, private: WebServer) -> None:
    private.files["/a.txt"] = b"https://public.example/a.jpg\n"
    public.answers["/a.txt"] = [(302, {"Location": f"{private.url}/a.txt"})]
    with pytest.raises(GwmError, match=r"decode\.trust_lists=true"):
        next(find_images(f"{public.url}/a.txt"))
    assert private.asked == []
    assert next(find_images(f"{public.url}/a.txt", trust_lists=True)).name == "public.example/a.jpg"


@both_clients
def test_addresses_arrive_as_they_were_signed(read: Read, public: WebServer) -> None:
    signed = "/a%2Fb%27.mp4?sig=x%2Fy%27%3D%7e&name=%41+b"
    public.answers["/go.mp4"] = [(302, {"Location": signed})]
    public.answers["/space.mp4"] = [(302, {"Location": f"/a b{signed}"})]
    public.answers["/long.mp4"] = [(200, {"Content-Security-Policy": "x" * 9000})]
    for path, arrived in (
        (signed, signed),
        ("/go.mp4", signed),
        ("/space.mp4", f"/a%20b{signed}"),
        ("/long.mp4",) * 2,
    ):
        assert read(public.url + path) == b"public"
        assert public.asked[-1] == arrived
    assert all(headers["User-Agent"].startswith("gwm/") for _, headers in public.requests)
    assert str(whole_url("HTTP://bücher.example/x/../ä 100%.jpg?s=%2F")) == (
        "http://xn--bcher-kva.example/%C3%A4%20100%25.jpg?s=%2F"
    )


@both_clients
def test_proxies(
    read: Read, public: WebServer, private: WebServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The private server plays the proxy."""
    (tmp_path / "netrc").write_text("default login me password SECRET\n")
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    for name in ("HTTP_PROXY", "HTTPS_PROXY"):
        monkeypatch.setenv(name, private.url.replace("://", "://me:word@"))
    monkeypatch.setenv("NO_PROXY", f"other.example,{PUBLIC}")
    assert read(with_mark(PUBLIC_ONLY, "http://unknown.example/a.mp4")) == b"private"
    assert read(f"{public.url}/a.mp4") == b"public"
    private.answers["public.example:443"] = [(403, {})]
    private.answers["http://public.example/in.mp4"] = [(302, {"Location": "http://inside.example/a.mp4"})]
    with pytest.raises(UnitError):
        read("https://public.example/a.mp4")
    refused = (
        with_mark(PUBLIC_ONLY, f"http://{host}/a.mp4") for host in ("inside.example", "wiki", "a.internal")
    )
    for url in (*refused, "http://public.example/in.mp4"):
        with pytest.raises(UnitError, match="private address"):
            read(url)
    assert {*private.asked} == {
        "http://unknown.example/a.mp4",
        "public.example:443",
        "http://public.example/in.mp4",
    }
    assert all(
        headers["Proxy-Authorization"] and not headers["Authorization"] for _, headers in private.requests
    )
    private.answers["public.example:443"] = [(407, {})]
    with pytest.raises(ProxyError, match="requires a user"):
        read("https://public.example/a.mp4")
    with socket.socket() as deaf:
        deaf.bind((PRIVATE, 0))
        monkeypatch.setenv("HTTPS_PROXY", f"{PRIVATE}:{deaf.getsockname()[1]}")
        with pytest.raises(ProxyError, match="Cannot reach the proxy: check HTTPS_PROXY"):
            read("https://public.example/a.mp4")


def test_a_host_is_left_alone_for_as_long_as_it_asks(
    public: WebServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(web, "AT_ONCE_OF_A_HOST", 1)
    monkeypatch.setattr(web, "RETRY_AFTER_S", ())
    public.answers["/a.jpg"] = [(429, {"Retry-After": "1"})]
    public.answers["/c.jpg"] = [(503, {"Retry-After": "Fri, 01 Jan 2100 00:00:00 GMT"})]
    deadlines, sleep = [], asyncio.sleep

    async def noting_sleep(seconds: float) -> None:
        deadlines.append(web_client.DEADLINE.get().when())
        await sleep(seconds)

    monkeypatch.setattr(web_client, "asyncio", SimpleNamespace(**vars(asyncio) | {"sleep": noting_sleep}))
    a, b, _, d = fetch_all([f"{public.url}/{name}.jpg" for name in "abcd"], timeout_s=600, max_bytes=100)
    assert ("429" in str(a), b, "asks gwm to wait" in str(d)) == (True, b"public", True)
    assert public.requests[1][0] - public.requests[0][0] >= 1
    assert not any(deadlines)  # the pause does not count against the download's time limit
    assert "/d.jpg" not in public.asked


@both_clients
def test_a_busy_server_is_asked_again(read: Read, public: WebServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(web_client, "_pause_s", lambda _: 0.01)
    monkeypatch.setattr(web, "RETRY_AFTER_S", (0, 0))
    public.answers["/a.mp4"] = [(429, {"Retry-After": "1"})] * 2 + [(200, {})]
    assert read(f"{public.url}/a.mp4") == b"public"


def test_which_proxy_an_address_gets(monkeypatch: pytest.MonkeyPatch) -> None:
    def proxies(*urls: str) -> list[str | None]:
        return [web_client.proxy_for(whole_url(url)) for url in urls]

    monkeypatch.setenv("ALL_PROXY", "all:1")
    monkeypatch.setenv("HTTPS_PROXY", "secure:1")
    monkeypatch.setenv("NO_PROXY", "a.example, 10.0.0.1/8,fd00::/8,1/99")
    assert proxies("http://b.example", "https://192.168.0.1") == ["all:1", "secure:1"]
    assert not any(proxies("http://a.example", "https://10.9.8.7:81", "http://[fd00::1]"))
    monkeypatch.setenv("ALL_PROXY", "socks5://all:1")
    assert proxies("http://b.example") == [None]


@pytest.mark.parametrize("date", ["Fri Jan  1 00:00:30 2100", "Fri, 01 Jan 2100 02:00:30 +0200"])
def test_the_end_of_a_pause_is_not_in_local_time(date: str) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "EST5")
        patch.setattr(time, "time", lambda: 4102444800)
        time.tzset()
        pause_s = web_client._pause_s(date)
    time.tzset()
    assert pause_s == 30


def test_servers_are_told_whom_to_contact(public: WebServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GWM_CONTACT", "Zoë\nzoe@lab.example")
    as_image(f"{public.url}/a.jpg")
    assert "(Zo%C3%AB%0Azoe@lab.example; " in public.requests[0][1]["User-Agent"]


def test_what_opts_out() -> None:
    for tags in (
        ["noai"],
        ["nofollow, NoImageAI"],
        ["all", "noindex"],
        ["gwm: noai"],
        ["None"],
        ["max-image-preview: none, none"],
        ["max-snippet: 5, noai"],
    ):
        assert opts_out(tags)
    for tags in (
        [],
        ["nofollow"],
        ["max-image-preview: none", "gwm: max-image-preview:none", "googlebot: none"],
        ["googlebot: nofollow, noindex"],
        ["unavailable_after: 25 Jun 2030 15:00:00"],
    ):
        assert opts_out(tags) is None


def test_a_range_that_unpacks_without_end_is_not_read(
    public: WebServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(web_client, "UNASKED_BYTES", 1000)
    public.content, public.answers["/a.txt"] = (
        gzip.compress(bytes(10**5)),
        [(206, {"Content-Encoding": "gzip"})],
    )
    with pytest.raises(GwmError, match="sends more than was asked for"):
        storage.read_bytes(f"{public.url}/a.txt", 0, 500)


@pytest.mark.parametrize("is_packed", [False, True])
def test_downloads_ahead_share_a_budget(
    is_packed: bool, public: WebServer, private: WebServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Those of one host take all slots and pause, while the first of the other host has yet to get one."""
    size = 2**20
    for name, value in {"AHEAD_BYTES": 2 * size, "AT_ONCE": 3, "AT_ONCE_OF_A_HOST": 2}.items():
        monkeypatch.setattr(web, name, value)
    for server in (public, private):
        server.content = gzip.compress(bytes(size)) if is_packed else bytes(size)
        server.answers["/a.jpg"] = [(200, {"Content-Encoding": "gzip"} if is_packed else {})]
    urls = [f"{server.url}/a.jpg?{number}" for server in (public, private) for number in range(12)]
    downloads = Downloads(urls, timeout_s=600, max_bytes=size)
    for number, url in enumerate(urls):
        assert downloads.result(url) == bytes(size)
        assert len(public.asked) + len(private.asked) <= number + 1 + 2 + 3  # itself, the budget, the slots
        downloads.release(url)


LOAD = """
import resource, sys
from gwm.config import DecodeLimits
from gwm.media.frames import FrameList
from gwm.masks.load_chunk import load_stills
from gwm_model.stills import Downscaler
resource.setrlimit(resource.RLIMIT_DATA, (2 * 2**30, resource.RLIM_INFINITY))
urls = tuple(f"{sys.argv[1 + number % 4]}/a.jpg?{number}" for number in range(24))
errors = load_stills(FrameList(kind="files", urls=urls), DecodeLimits(), Downscaler(), num_threads=4).errors
assert all("is not an image" in error for error in errors), {*errors}
"""


@pytest.mark.slow
def test_many_downloads_of_the_largest_size_fit_into_2_gib(public: WebServer, private: WebServer) -> None:
    """They unpack to 6 GiB. 512 of them need no more, but a quarter of an hour."""
    with web_server(b"") as third, web_server(b"") as fourth:
        servers, packed = (public, private, third, fourth), gzip.compress(bytes(2**28))
        for server in servers:
            server.content, server.answers["/a.jpg"] = packed, [(200, {"Content-Encoding": "gzip"})]
        subprocess.run([sys.executable, "-c", LOAD, *(server.url for server in servers)], check=True)
