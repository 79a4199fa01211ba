"""What the Hugging Face hub answers for files of a repository, on loopback: enough for its clients to list and read."""

import hashlib
import json
import re
import select
import socket
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote, urlsplit

COMMIT = "c" * 40
API = re.compile(
    r"/api/(?P<repo>(?:models|datasets)/[^/]+/[^/]+)(/revision/[^/]+|/tree/[^/]+/?(?P<folder>.*))?"
)
FILE = re.compile(r"/(?P<kind>datasets/)?(?P<repo>[^/]+/[^/]+)/resolve/[^/]+/(?P<path>.+)")

Repositories = Mapping[str, Mapping[str, bytes]]
"""Files by path, by `models/me/name` and `datasets/me/name`."""


@contextmanager
def hub_server(repositories: Repositories) -> Iterator[tuple[str, list[str]]]:
    """A server of these repositories: its address, for HF_ENDPOINT, and the paths that were asked for."""
    asked: list[str] = []
    handler = type("Handler", (_Handler,), {"repositories": repositories, "asked": asked})
    server = ThreadingHTTPServer(("127.0.0.1", 0), handler)
    threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
    try:
        yield f"http://127.0.0.1:{server.server_port}", asked
    finally:
        server.shutdown()
        server.server_close()


@contextmanager
def silent_server() -> Iterator[tuple[str, Callable[[], bool]]]:
    """A server that never answers: its address, and a function that tells whether anybody has connected to it."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def was_asked() -> bool:
            return bool(select.select([listener], [], [], 0)[0])

        yield f"http://127.0.0.1:{listener.getsockname()[1]}", was_asked


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    repositories: Repositories
    asked: list[str]

    def do_GET(self) -> None:
        path = unquote(urlsplit(self.path).path)
        self.asked.append(path)
        if (file := FILE.fullmatch(path)) is not None:
            files = self.repositories.get(f"{file['kind'] or 'models/'}{file['repo']}", {})
            self.send_file(files.get(file["path"]))
            return
        api = API.fullmatch(path)
        files = self.repositories.get(api["repo"], {}) if api else {}
        if not api or not files:
            self.send(404, b"{}", {"X-Error-Code": "RepoNotFound"})
        elif api["folder"] is None:
            siblings = [{"rfilename": name} for name in files]
            described = {"id": api["repo"], "sha": COMMIT, "private": False, "tags": [], "siblings": siblings}
            self.send(200, json.dumps(described).encode())
        else:
            self.send(
                200,
                json.dumps(
                    entries(files, api["folder"], is_deep="recursive=true" in self.path.lower())
                ).encode(),
            )

    do_HEAD = do_GET  # noqa: N815  the server looks for this name

    def send_file(self, content: bytes | None) -> None:
        if content is None:
            self.send(404, b"{}", {"X-Error-Code": "EntryNotFound"})
            return
        headers = {"ETag": f'"{hashlib.sha1(content).hexdigest()}"', "X-Repo-Commit": COMMIT}
        wanted = re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", ""))
        if wanted is None:
            self.send(200, content, headers)
            return
        first, last = int(wanted[1]), min(int(wanted[2] or len(content)), len(content) - 1)
        headers["Content-Range"] = f"bytes {first}-{last}/{len(content)}"
        self.send(206, content[first : last + 1], headers)

    def send(self, status: int, body: bytes, headers: Mapping[str, str] = {}) -> None:
        self.send_response(status)
        for name, value in {**headers, "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, *_arguments: object) -> None:
        pass


def entries(files: Mapping[str, bytes], folder: str, *, is_deep: bool) -> list[dict[str, object]]:
    """Files and folders in a folder of a repository, or everything below it."""
    inside = f"{folder}/" if folder else ""
    parts = [name.removeprefix(inside).split("/") for name in files if name.startswith(inside)]
    names = {
        inside + "/".join(part[:end]) for part in parts for end in range(1, len(part) + 1 if is_deep else 2)
    }
    return [
        {
            "type": "file" if name in files else "directory",
            "oid": hashlib.sha1(name.encode()).hexdigest(),
            "size": len(files.get(name, b"")),
            "path": name,
        }
        for name in sorted(names)
    ]
