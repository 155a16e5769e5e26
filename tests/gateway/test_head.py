"""A response to HEAD has the status and length of the response to GET, and no body."""

from __future__ import annotations

import re
import socket
from pathlib import Path
from urllib.parse import urlsplit

from palm import Client
from palm.gateway.response import SLICE_BYTES
from tests.gateway.conftest import gateway
from tests.support.cluster import cluster

HANDSHAKE = f"Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {'A' * 22}==\r\n"
MALFORMED = {
    "Content-Length: s3cret": "Content-Length",
    "Content-Length: 1\r\nContent-Length: 2": "Content-Length",
    "Transfer-Encoding: s3cret": "Transfer-Encoding",
    "s3cret \xe9": "header",
    "Cookie: " + "s3cret" * 6000: "more than",
}
"""Header lines that the HTTP parser rejects, and a part of the cause that the status line gives for each."""


def head(url: str, path: str, headers: str = "Connection: close\r\n") -> tuple[str, bytes]:
    """Return the header and all that follows it."""
    with socket.create_connection(("127.0.0.1", urlsplit(url).port), 30) as raw, raw.makefile("rb") as answer:
        raw.sendall(f"HEAD {path} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n".encode())
        header, _, body = answer.read(2 * SLICE_BYTES).partition(b"\r\n\r\n")
    return header.decode(), body


def test_no_route_sends_a_body(tmp_path: Path) -> None:
    sources = (Path(__file__).parents[2] / "palm/gateway").glob("*.py")
    routes = {route for source in sources for route in re.findall(r'web\.get\(r?"(.*?)",', source.read_text())}
    assert {"/events", "/metrics", "/stream"} < routes
    journal = f"sqlite:///{tmp_path}/journal.db"
    with cluster() as made, Client(made.endpoint, journal=journal) as client:
        made.serve("--journal", journal)
        url = gateway(made, "--journal", journal).url
        for id, size in (1, SLICE_BYTES), (2, SLICE_BYTES + 1):
            client.enqueue("letters.echo", b"x" * size, id=id).result(timeout=30)
            header, body = head(url, f"/tasks/{id}/result")
            assert " 200 " in header and f"Content-Length: {size}\r" in header and not body
        for route in *sorted(routes), "/call/letters.echo", "/unknown":
            header, body = head(url, re.sub(r"\{[^/]*(/\][^/]*)?\}", "2", route))
            assert header.startswith("HTTP/1.1 ") and not body, route
        header, body = head(url, "/stream", f"Connection: close, Upgrade\r\n{HANDSHAKE}")
        assert " 400 " in header and not body
        for line, cause in MALFORMED.items():
            header, body = head(url, "/tasks", f"{line}\r\n")
            status = header.partition("\r")[0]
            assert " 400 " in status and cause in status and not body, line[:40]
            assert "Content-Length: 0\r" in header and "s3cret" not in header
