"""A proxy on loopback between an S3 client and a real server, which does to requests what bad networks do."""

import os
import random
import socket
import struct
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

SHARES = ("slow_down", "reset", "lost_answer", "cut_short", "stall")


@dataclass(frozen=True, slots=True, kw_only=True)
class Faults:
    """What happens to requests; the first five are shares of them, 0 to 1 in sum."""

    slow_down: float = 0.0
    """503 SlowDown; the server never hears of the request."""
    reset: float = 0.0
    """The connection is reset before the server hears of the request."""
    lost_answer: float = 0.0
    """The server does what was asked, and the connection is reset instead of its answer."""
    cut_short: float = 0.0
    """Half of the answer's body, then the end of the connection; a lost answer where there is no body."""
    stall: float = 0.0
    """An answer that comes `stall_s` late."""
    stall_s: float = 0.0
    outage_after: int | None = None
    """Once this many requests came, nothing listens for `outage_s`."""
    outage_s: float = 0.0
    refuse: Callable[[str, str], tuple[int, str] | None] = lambda _method, _target: None
    """Status and code for a request that is refused for good, by method and target; None lets it pass."""
    ignores_conditions: bool = False
    """A put is accepted whatever its condition, as by some servers."""
    condition: str | None = None
    """What a 412 names in its Condition element; '' takes the element out."""


class FaultProxy:
    """Listens in threads; `counts` has the faults by kind, `requests` all that came, `sent_bytes` the answers' size."""

    def __init__(self, server: str, faults: Faults, seed: int) -> None:
        self.server = server.removeprefix("http://")
        self.faults, self.random = faults, random.Random(seed)
        self.counts: Counter[str] = Counter()
        self.requests = self.sent_bytes = 0
        self.listen(0)
        self.endpoint = f"http://127.0.0.1:{self.listener.server_port}"

    def listen(self, port: int) -> None:
        handler = type("Handler", (_Handler,), {"proxy": self})
        self.listener = _Listener(("127.0.0.1", port), handler)
        threading.Thread(target=self.listener.serve_forever, args=(0.02,), daemon=True).start()

    def stop(self) -> None:
        self.listener.shutdown()
        self.listener.server_close()

    def be_out(self) -> None:
        self.counts["outage"] += 1
        self.stop()
        time.sleep(self.faults.outage_s)
        self.listen(self.listener.server_port)

    def draw(self) -> str | None:
        """The fault of one request."""
        shares = [getattr(self.faults, name) for name in SHARES]
        return self.random.choices([*SHARES, None], [*shares, 1 - sum(shares)])[0]


@contextmanager
def fault_proxy(server: str, faults: Faults, seed: int = 0) -> Iterator[FaultProxy]:
    """A running proxy in front of `server`."""
    proxy = FaultProxy(server, faults, seed)
    try:
        yield proxy
    finally:
        proxy.stop()


class _Listener(ThreadingHTTPServer):
    request_queue_size = 128

    def handle_error(self, request: object, client_address: object) -> None:
        """Clients that give up are nothing to report."""


class _Handler(BaseHTTPRequestHandler):
    """One connection, one request."""

    protocol_version = "HTTP/1.1"
    proxy: FaultProxy

    def answer(self) -> None:
        proxy, self.close_connection = self.proxy, True
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        proxy.requests += 1
        if proxy.requests == proxy.faults.outage_after:
            self.reset()
            proxy.be_out()
            return
        if (refused := proxy.faults.refuse(self.command, self.path)) is not None:
            proxy.counts[refused[1]] += 1
            self.send_error_code(*refused)
            return
        fault = proxy.draw()
        if fault in ("slow_down", "reset"):
            proxy.counts[fault] += 1
            self.send_error_code(503, "SlowDown") if fault == "slow_down" else self.reset()
            return
        if fault == "stall":
            proxy.counts[fault] += 1
            time.sleep(proxy.faults.stall_s)
        status, headers, data = self.forward(body)
        if status == 412 and proxy.faults.ignores_conditions:
            self.send(200, {"Content-Length": "0", "Etag": '"0"'}, b"")
        elif status == 412 and proxy.faults.condition is not None:
            proxy.counts["412"] += 1
            condition = proxy.faults.condition
            element = f"<Condition>{condition}</Condition>" if condition else ""
            self.send_error_code(412, "PreconditionFailed", element)
        elif fault == "lost_answer" or (fault == "cut_short" and not data):
            proxy.counts["lost_answer"] += 1
            self.reset()
        elif fault == "cut_short":
            proxy.counts[fault] += 1
            self.send(status, headers, data[: len(data) // 2])
        else:
            self.send(status, headers, data)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = answer  # noqa: N815  the server looks for these names

    def forward(self, body: bytes) -> tuple[int, dict[str, str], bytes]:
        """The server's answer. The client's Host header is passed on unchanged: it is part of the signature."""
        connection = HTTPConnection(self.proxy.server)
        sent = {
            name: text for name, text in self.headers.items() if name.lower() not in ("expect", "connection")
        }
        connection.request(self.command, self.path, body, sent)
        response = connection.getresponse()
        data = response.read()
        connection.close()
        headers = {name.title(): text for name, text in response.getheaders()}
        if headers.pop("Transfer-Encoding", None):
            headers["Content-Length"] = str(len(data))
        return response.status, headers, data

    def send(self, status: int, headers: dict[str, str], data: bytes) -> None:
        self.send_response_only(status)
        for name, text in {**headers, "Connection": "close"}.items():
            self.send_header(name, text)
        self.end_headers()
        self.proxy.sent_bytes += len(data)
        self.wfile.write(data)

    def send_error_code(self, status: int, code: str, element: str = "") -> None:
        text = f'<?xml version="1.0"?><Error><Code>{code}</Code><Message>injected</Message>{element}</Error>'
        headers = {"Content-Type": "application/xml", "Content-Length": str(len(text))}
        self.send(status, headers, b"" if self.command == "HEAD" else text.encode())

    def reset(self) -> None:
        """Ends the connection with RST instead of FIN."""
        self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        with suppress(OSError):
            os.close(self.connection.detach())
