"""The workloads on PALM, with default settings."""

from __future__ import annotations

import asyncio
import time

import palm
from bench.scheduling import work
from bench.scheduling.system import Workers


class Work(palm.RegisteredServer):
    def on_start(self) -> None:
        work.report_ready()

    def nap(self, seconds: float) -> float:
        return work.nap(seconds)

    @palm.function(retries=2)
    def retried(self, seconds: float) -> float:
        return work.nap(seconds)


class ParallelWork(palm.ButterflyServer):
    on_start, nap, retried = Work.on_start, Work.nap, Work.retried


class Registered:
    server = "bench.scheduling.on_palm:Work"

    def __init__(self, workers: Workers) -> None:
        self._workers = workers
        self._etcd = workers.fleet.registry()

    def add_worker(self, name: str) -> None:
        self._workers.start(name, "-m", "palm", "run", self.server, "--name", "work", "--etcd", self._etcd)

    def connect(self) -> PalmCaller:
        return PalmCaller(self._etcd)


class Parallel(Registered):
    """Has one process more than it has workers, because a leader with workers runs no functions."""

    server = "bench.scheduling.on_palm:ParallelWork"

    def __init__(self, workers: Workers) -> None:
        super().__init__(workers)
        self.add_worker("leader")
        with palm.Client(self._etcd) as client:
            client.call("work.nap", 0.0)


class PalmCaller:
    def __init__(self, etcd: str) -> None:
        self._etcd = etcd
        self._client = palm.Client(etcd)

    def call(self, seconds: float) -> None:
        self._client.call("work.nap", seconds)

    def batch(self, count: int, seconds: float, *, retries: bool = False) -> int:
        results = self._client.map([seconds] * count, "work.retried" if retries else "work.nap", errors="skip")
        return count - len(list(results))

    def offer(self, times: list[float], seconds: float, deadline_s: float) -> list[float]:
        answered: list[float] = []

        async def call(client: palm.AsyncClient, sent: float) -> None:
            try:
                await client.call("work.nap", seconds, deadline=deadline_s)
            except palm.DeadlineExpired:
                return
            if (now := time.time()) <= sent + deadline_s:
                answered.append(now)

        async def main() -> None:
            async with palm.AsyncClient(self._etcd) as client, asyncio.TaskGroup() as calls:
                for sent in times:
                    await asyncio.sleep(sent - time.time())
                    calls.create_task(call(client, sent))

        asyncio.run(main())
        return answered

    def close(self) -> None:
        self._client.close()
