"""The gateway's view of the cluster. One survey of all instances answers everybody who asks during that time."""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

from palm.client.aclient import AsyncClient
from palm.errors import PalmError
from palm.gateway.history import History, log
from palm.runtime.client.activity import Activity
from palm.runtime.client.running_jobs import RunningJob
from palm.runtime.client.survey import InstanceStatus

PAUSE_S = 10.0
"""Pause between surveys that nobody has asked for."""


class ClusterWatch:
    def __init__(self, client: AsyncClient, hour: History) -> None:
        self.hour = hour
        self.activity = Activity()
        self.jobs: list[RunningJob] = []
        self._client = client
        self._writer = ThreadPoolExecutor(1, "palm-hour")
        self._looking: asyncio.Task[list[InstanceStatus]] | None = None

    async def look(self) -> list[InstanceStatus]:
        """Return a survey, which takes a second or less. Raises the client's errors."""
        if self._looking is None or self._looking.done():
            self._looking = asyncio.create_task(self._look())
        return await asyncio.shield(self._looking)  # who leaves takes it from nobody

    async def _look(self) -> list[InstanceStatus]:
        standings, self.jobs = await asyncio.gather(self._client.survey(), self._client.running_jobs())
        self.activity.record(standings, time.monotonic())
        self.hour.record(self.activity.totals.of, time.time())
        return standings

    async def keep(self) -> None:
        """Write the file of the last hour. Always by the same thread: it may still write for somebody who was
        cancelled, and two at a time would take the file from each other."""
        text = self.hour.as_json(time.time())
        await asyncio.get_running_loop().run_in_executor(self._writer, self.hour.keep, text)

    async def stay(self) -> None:
        """Look regularly, and write the file of the last hour, until cancelled."""
        while True:
            try:
                await self.look()
                await self.keep()
            except PalmError as error:
                log.info("the cluster cannot be seen: %s", error)
            await asyncio.sleep(PAUSE_S)
