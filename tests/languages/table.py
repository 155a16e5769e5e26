"""The Python server of test_behaviours.py, and the server that the functions of every language call."""

from __future__ import annotations

import asyncio

import palm
from palm.errors import Overloaded


class Table(palm.RegisteredServer):
    def raises(self, text: str) -> str:
        raise ValueError(text)

    def calls(self, route: str) -> bytes:
        return self.call(route, b"", timeout=0.2 if route == "back.hangs" else None)

    def wraps(self, route: str) -> bytes:
        try:
            try:
                return self.calls(route)
            except palm.PalmError as error:
                raise KeyError("inner") from error
        except KeyError as error:
            raise ValueError("outer") from error

    def gathers(self, route: str) -> bytes:
        try:
            return self.calls(route)
        except palm.PalmError as error:
            raise ExceptionGroup("several", [error]) from None

    def breaks(self, size: int):
        yield from [b"a", b"b" * size, b"c"]
        raise ValueError("no more")

    def number(self, value: int) -> int:
        return value

    @palm.function(retries=1, backoff=3600, retry_on=KeyError)
    def waits(self, delay_ms: int) -> int:
        if self.message.tries == 1:
            raise palm.Retry("later", delay=delay_ms / 1000)
        return self.message.tries

    @palm.function(retries=1, backoff=0.01, retry_on=KeyError)
    def insists(self, text: str) -> str:
        raise palm.Retry(text)

    def unretried(self, text: str) -> str:
        raise palm.Retry(text, delay=0)

    @palm.function(retries=20, backoff=0.005, max_backoff=0.005)
    def capped(self, text: str) -> int:
        if self.message.tries <= 20:
            raise ValueError(text)
        return self.message.tries

    @palm.function(rate="10/s")
    def limited(self, text: str) -> str:
        return text


class Back(palm.RegisteredServer):
    async def hangs(self, payload: bytes) -> bytes:
        await asyncio.sleep(3600)
        return payload

    def raises(self, payload: bytes) -> bytes:
        raise ValueError("its own error")

    def overloaded(self, payload: bytes) -> bytes:
        error = Overloaded("too much work")
        error.retry_after = 2.5
        raise error

    def echo(self, payload: bytes) -> bytes:
        return payload

    def nothing(self, payload: bytes) -> None:
        return None

    def repeats(self, size: int):
        yield from [b"\n" * size, b"", b"x"]

    def describes(self, payload: bytes) -> str:
        return f"{self.message.id} {self.message.headers.get('user')} {self.message.trace.hex()}"
