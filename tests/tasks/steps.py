"""A server for the tests of retries and task options. Each payload says what the function should do."""

from __future__ import annotations

import asyncio
import time
from functools import partial
from typing import Iterator, NamedTuple

import palm
from palm.sim.user_code.system.import_time import EPOCH_NS


class Span(NamedTuple):
    """One run of a function, in simulated seconds. `end` is None if the run was killed or is still going."""

    id: str
    start: float
    end: float | None


SPANS: list[Span] = []
BROKEN: set[str] = set()
"""The ids of the tasks for which the functions raise."""


def now() -> float:
    return time.time() - EPOCH_NS / 1e9


def started() -> list[str]:
    return [span.id for span in SPANS]


def on_table(client: palm.Client, method, *arguments):
    """Call a method of `TaskTable` in the client's process."""
    tasks = client._tasks
    return client._run_steps(partial(tasks.run, partial(method, tasks.table, *arguments)))


class Steps(palm.RegisteredServer):
    async def run(self, seconds: float) -> float:
        index, span = len(SPANS), Span(self.message.id, now(), None)
        SPANS.append(span)
        await asyncio.sleep(seconds)
        SPANS[index] = span._replace(end=now())
        if span.id in BROKEN:
            raise ConnectionError("down")
        return seconds

    def block(self, seconds: float) -> None:
        time.sleep(seconds)

    def poll(self, seconds: float) -> None:
        start = now()
        while now() < start + seconds and not self.message.cancelled:
            time.sleep(0.1)
        time.sleep(1)
        SPANS.append(Span(self.message.id, start, now()))

    def produce(self, seconds: int) -> Iterator[bytes]:
        start = now()
        try:
            for _ in range(seconds):
                yield b""
                time.sleep(1)
        finally:
            SPANS.append(Span(self.message.id, start, now()))

    def note(self, seconds: float) -> float:
        SPANS.append(Span(self.message.id, now(), now()))
        return seconds

    @palm.function(retries=3, backoff=70)
    async def slow_retry(self, seconds: float) -> int:
        await self.run(seconds)
        return self.message.tries

    @palm.function(retries=3, backoff=2, max_backoff=4)
    async def retry(self, seconds: float) -> float:
        return await self.run(seconds)

    @palm.function(retries=1, retry_on=KeyError, max_backoff=1)
    def ask(self, seconds: float) -> None:
        self.note(0)
        raise palm.Retry(delay=seconds)

    @palm.function(at_most_once=True, rate="2/s")
    async def limited(self, seconds: float) -> float:
        return await self.run(seconds)

    @palm.function(at_most_once=True)
    def once(self, seconds: float) -> None:
        self.block(self.note(seconds))

    def count(self, seconds: float) -> int:
        total = self.store.increment("count")
        self.block(self.note(seconds))
        return total

    def fan_out(self, count: int) -> str:
        parts = self.enqueue_many("steps.run", [1] * count)
        return self.enqueue("steps.run", 0, id="join", after=parts).id
