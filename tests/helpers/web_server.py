"""A web server on loopback with good, dead, slow and forbidden addresses."""

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Event, Thread
from typing import Any


class WebServer(ThreadingHTTPServer):
    """Answers every path with `content`, or with its entry in `files`, unless a word in it says otherwise."""

    request_queue_size = 128

    def __init__(self, content: bytes, delay_s: float, host: str) -> None:
        super().__init__((host, 0), _Handler)
        self.content, self.delay_s, self.url = content, delay_s, f"http://{host}:{self.server_port}"
        self.files: dict[str, bytes] = {}
        self.answers: dict[str, list[tuple[int, dict[str, str]]]] = {}
        """By path, the status and the headers of its answers; the last one repeats."""
        self.asked: list[str] = []
        self.requests: list[tuple[float, Any]] = []
        """When each was asked, and its headers."""
        self.running: list[None] = []
        self.most_at_once = 0
        self.wanted_at_once = 0
        """Requests for a .jpg wait until so many requests have been open at once."""
        self.are_enough = Event()
        self.is_over = Event()


class _Handler(BaseHTTPRequestHandler):
    server: WebServer

    def do_GET(self) -> None:
        server = self.server
        server.asked.append(self.path)
        server.requests.append((time.monotonic(), self.headers))
        server.running.append(None)
        server.most_at_once = max(server.most_at_once, len(server.running))
        if len(server.running) >= server.wanted_at_once:
            server.are_enough.set()
        elif ".jpg" in self.path:
            server.are_enough.wait(120)
        time.sleep(server.delay_s)
        server.running.pop()
        statuses = {"expired": 403, "missing": 404, "busy": 503}
        if "flaky" in self.path and server.asked.count(self.path) == 1:
            self.send_error(503)
        elif status := next((statuses[word] for word in statuses if word in self.path), None):
            self.send_error(status)
        elif "slow" in self.path:
            server.is_over.wait()
        elif "dead" not in self.path:
            with suppress(OSError):
                self._send(server.files.get(self.path.partition("?")[0], server.content))

    do_HEAD = do_CONNECT = do_GET  # noqa: N815

    def _send(self, content: bytes) -> None:
        first, _, last = self.headers.get("Range", "bytes=-").removeprefix("bytes=").partition("-")
        part = content[int(first or 0) : int(last) + 1 if last else None]
        answers = self.server.answers.get(self.path.partition("?")[0], [(200, {})])
        status, headers = answers.pop(0) if answers[1:] else answers[0]
        self.send_response(206 if first and status == 200 else status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(part)))
        self.end_headers()
        while "drips" in self.path and not self.server.is_over.wait(0.05):
            self.wfile.write(b"x")
        self.wfile.write(part * (self.command == "GET"))

    def log_message(self, *_: Any) -> None:
        pass


@contextmanager
def web_server(content: bytes, delay_s: float = 0.0, host: str = "127.0.0.1") -> Iterator[WebServer]:
    with WebServer(content, delay_s, host) as server:
        Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server
        finally:
            server.is_over.set()
            server.shutdown()
