"""The Python server of test_behaviours.py, and the server that the functions of every language call."""

from __future__ import annotations

import asyncio
import time
from collections import Counter, defaultdict
from functools import cached_property

import palm
from palm.errors import Overloaded
from palm.runtime.user_code.envelope import CLEANUP_NS


class Unprintable(Exception):
    def __str__(self) -> str:
        raise KeyError


class Table(palm.RegisteredServer):
    def raises(self, text: str) -> str:
        raise ValueError(text)

    def unprintable(self, text: str) -> str:
        raise Unprintable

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

    def nests(self, key: str) -> bytes:
        try:
            return self.call("back.polls", key)
        finally:
            self.call("back.notifies", f"{key} cleaned")

    def polls(self, key: str) -> str:
        self.call("back.notifies", f"{key} started")
        while not self.message.cancelled:
            time.sleep(0.02)
        return "partial"

    @palm.function(cancellable=True)
    def agrees(self, key: str) -> None:
        try:
            self.call("back.polls", key)
        except palm.JobCancelled as error:
            self.call("back.notifies", f"{key} {'made this call' in str(error)}".lower())

    @palm.function(cancellable=False, process=True)
    def protects(self, key: str) -> None:
        self.call("back.notifies", f"{key} {self.call('back.outlasts', key, returns=str)}")

    async def overlaps(self, key: str) -> bytes:
        try:
            return await self.acall("back.polls", key)
        finally:
            await self.acall("back.notifies", f"{key} cleaned")

    @palm.function(timeout=0.05, retries=1, backoff=0.001, retry_on=TimeoutError)
    async def stalls(self, text: str) -> bytes:
        return await self.acall("back.hangs", text)

    def enqueues(self, gateway: str) -> str:
        return self.enqueue("back.echo", "nested").id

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

    @palm.function(retries=1, backoff=0.01, process=True)
    def resumes(self, rows: int) -> int:
        checkpoint = self.message.progress
        for row in range(1, rows + 1):
            self.message.set_progress(row if checkpoint is None else f"ñ {row}")
        if self.message.tries == 1:
            raise palm.Retry("later")
        return -1 if checkpoint is None else checkpoint

    @palm.function(retries=1, backoff=0.01, process=True)
    def tallies(self, rows: int) -> int:
        checkpoint = self.message.progress
        for row in range(checkpoint or 0, rows):
            total = self.store.increment(self.message.id)
            if checkpoint is None and row == 5:
                raise palm.Retry("later")
            self.message.set_progress(row + 1)
        return total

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
    @cached_property
    def events(self) -> dict[str, asyncio.Event]:
        return defaultdict(asyncio.Event)

    @cached_property
    def runs(self) -> Counter[str]:
        return Counter()

    async def notifies(self, event: str) -> str:
        self.events[event].set()
        return event

    async def awaits(self, event: str) -> str:
        await self.events[event].wait()
        return event

    async def polls(self, key: str) -> str:
        self.events[f"{key} started"].set()
        while not self.message.cancelled:
            await asyncio.sleep(0.02)
        self.events[f"{key} cancelled"].set()
        return key

    async def outlasts(self, key: str) -> str:
        """Take longer than a cancelled child process would wait by default."""
        self.events[f"{key} started"].set()
        await asyncio.sleep(CLEANUP_NS / 1e9 + 2)
        return "told" if self.message.cancelled else "whole"

    async def relays(self, request: str) -> None:
        route, key = request.split()
        try:
            await self.acall(route, key)
        except palm.JobCancelled:
            self.events[f"{key} stopped"].set()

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

    def counts(self, key: str) -> str:
        self.runs[key] += 1
        return f"{key} {self.runs[key]}"

    def fails_twice(self, text: str) -> str:
        if int(self.counts(self.message.id).split()[-1]) <= 2:
            raise ValueError(text)
        return text

    def nothing(self, payload: bytes) -> None:
        return None

    def repeats(self, size: int):
        yield from [b"\n" * size, b"", b"x"]

    def describes(self, payload: bytes) -> str:
        return f"{self.message.id} {self.message.headers.get('user')} {self.message.trace.hex()}"
