"""A server whose functions answer with application errors."""

from collections.abc import Iterator
from typing import Any

import palm


class NoSuchPosting(palm.ApplicationError):
    status = 404


class Blog(palm.RegisteredServer):
    @palm.rpc
    def get(self, status: int = 404, details: Any = None, text: str = "no such article") -> str:
        raise NoSuchPosting(text, status=status, details=details)

    @palm.rpc
    def pages(self, status: int, details: Any) -> Iterator[str]:
        yield "first"
        raise NoSuchPosting("no such article", status=status, details=details)


class Front(palm.RegisteredServer):
    def relay(self, payload: bytes) -> bytes:
        return self.call("blog.get", payload)

    @palm.rpc
    def headers(self) -> dict[str, str]:
        return dict(self.message.headers)
