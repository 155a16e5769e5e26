"""An HTTP client on a bare socket, for tests that control exactly which bytes are sent, and when."""

from __future__ import annotations

import json
import socket
from http.client import HTTPResponse
from typing import Any, Self
from urllib.parse import urlsplit

CHUNKED = "Transfer-Encoding: chunked"


class RawPost:
    """A POST request of which only the headers have been sent."""

    def __init__(self, url: str, path: str, *headers: str) -> None:
        self.socket = socket.create_connection(("127.0.0.1", urlsplit(url).port), timeout=60)
        self.socket.sendall("\r\n".join([f"POST {path} HTTP/1.1", "Host: localhost", *headers, "", ""]).encode())
        self._response = HTTPResponse(self.socket)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._response.close()
        self.socket.close()

    def send_chunk(self, data: bytes) -> None:
        """Send one chunk of a chunked body. An empty one ends the body."""
        self.socket.sendall(b"%x\r\n%b\r\n" % (len(data), data))

    @property
    def response(self) -> HTTPResponse:
        """The response, once its headers have arrived."""
        self._response.begin()
        return self._response

    def read_json_line(self) -> Any:
        return json.loads(self.response.readline())
