"""A server for the tests of tasks in the simulator. All its instances record their runs in one list."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterator
from typing import NamedTuple

import palm
from palm.sim.user_code.system.import_time import EPOCH_NS


class Run(NamedTuple):
    """One start of a function: the message's id, and the simulated seconds since the simulation began."""

    id: str
    at: float


RUNS: list[Run] = []
BROKEN = {"smtp": False}


def ran() -> list[str]:
    return [run.id for run in RUNS]


class Mail(palm.RegisteredServer):
    def _record(self) -> None:
        RUNS.append(Run(self.message.id, time.time() - EPOCH_NS / 1e9))

    def send(self, to: str) -> str:
        self._record()
        return f"sent to {to}"

    def nap(self, seconds: float) -> float:
        self._record()
        time.sleep(seconds)
        return seconds

    def doze(self, seconds: float) -> float:
        return self.nap(seconds)

    async def wait(self, seconds: float) -> float:
        self._record()
        await asyncio.sleep(seconds)
        if self.message.cancelled:
            RUNS.append(Run("saw the cancellation", 0))
        return seconds

    def nothing(self, payload: bytes) -> None:
        self._record()

    @palm.rpc
    def clean(self) -> int:
        self._record()
        return 7

    def words(self, text: str) -> Iterator[str]:
        yield from text.split()

    def tenant(self, payload: bytes) -> str:
        return f"{self.message.headers.get('tenant')} {self.message.trace.hex()}"

    @palm.function(retries=2, backoff=30)
    def flaky(self, to: str) -> str:
        self._record()
        if BROKEN["smtp"] and to != "local":
            raise ConnectionError("the mail server is down")
        return f"sent to {to}"

    @palm.function(at_most_once=True)
    def charge(self, seconds: float) -> float:
        return self.nap(seconds)

    def poison(self, payload: bytes) -> bytes:
        self._record()
        os._exit(1)

    def order(self, to: str) -> str:
        task = self.enqueue("mail.tenant", id=f"{self.message.id}/receipt")
        self.enqueue_many("mail.send", [to, to])
        return self.get_task(task.id).id

    async def aorder(self, to: str) -> str:
        task = await self.aenqueue(Mail.send, to)
        await self.aenqueue_many("mail.send", [to])
        return str(await self.aget_task(task.id).result(returns=str))

    async def blocks(self, to: str) -> None:
        self.enqueue("mail.send", to)
