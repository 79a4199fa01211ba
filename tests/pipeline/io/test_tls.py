"""Buckets over TLS, on servers that take no checksum at the end of a body, as Google's and others."""

import datetime
import ssl
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from ipaddress import ip_address
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from gwm.io import storage
from gwm.io.s3 import PatientS3


class Server(BaseHTTPRequestHandler):
    """Keeps what is put, and refuses what has a trailer."""

    protocol_version = "HTTP/1.1"
    objects: dict[str, bytes]

    def answer(self) -> None:
        has_trailer = "X-Amz-Trailer" in self.headers or "aws-chunked" in self.headers.get(
            "Content-Encoding", ""
        )
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        found = self.objects.get(self.path)
        status, answer = (200, found) if found is not None else (404, b"")
        if self.command == "PUT":
            status, answer = (501, b"") if has_trailer else (200, b"")
            if not has_trailer:
                self.objects[self.path] = body
        self.send_response(status)
        self.send_header("Content-Length", str(len(answer or b"")))
        self.send_header("ETag", '"0"')
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else answer or b"")

    do_GET = do_HEAD = do_PUT = answer  # noqa: N815  the server looks for these names

    def log_message(self, *_: object) -> None:
        """Nothing."""


@pytest.fixture
def certificate(tmp_path: Path) -> Path:
    """Of 127.0.0.1, signed by itself, with its key."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.datetime.now(datetime.UTC)
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "127.0.0.1")])
    signed = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))]), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem, plain = serialization.Encoding.PEM, serialization.NoEncryption()
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, plain)
    path = tmp_path / "certificate.pem"
    path.write_bytes(signed.public_bytes(pem) + private)
    return path


@pytest.fixture
def bucket(certificate: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    server = ThreadingHTTPServer(("127.0.0.1", 0), type("Handler", (Server,), {"objects": {}}))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://127.0.0.1:{server.server_port}")
    monkeypatch.setenv("AWS_CA_BUNDLE", str(certificate))
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "key")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    PatientS3.clear_instance_cache()
    yield "s3://bucket"
    PatientS3.clear_instance_cache()
    server.shutdown()


def test_a_server_without_checksums_at_the_end_takes_what_is_written(bucket: str) -> None:
    storage.write_bytes(f"{bucket}/a", b"content")
    assert storage.read_bytes(f"{bucket}/a") == b"content"
