"""One job on 200 real workers, beside Dask: its time, and the CPU time of whatever distributes its messages.

The function sleeps for a random time, chosen so that workers that never wait would finish 300 messages a second. The
CPU time is that of PALM's client, or of Dask's client and scheduler. PALM's workers are processes, which need about
14 GB in all. Dask's share a process in tens, and its profiler and monitors are turned down.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Iterator, Sized
from random import Random
from typing import NamedTuple

import palm
from bench.harness.figures import Figure, among, is_installed
from bench.harness.processes import LINE_S, Fleet, cpu_s, free_port

MESSAGES_PER_S = 300
GROUP_SIZE = 10
"""How many workers start together. If all did, the earlier ones would lose their leases for lack of CPU time."""

QUIET_DASK = {
    "DASK_DISTRIBUTED__WORKER__PROFILE__ENABLED": "False",
    "DASK_DISTRIBUTED__ADMIN__TICK__INTERVAL": "1s",
    "DASK_DISTRIBUTED__ADMIN__SYSTEM_MONITOR__INTERVAL": "10s",
}


class Sleeper(palm.RegisteredServer):
    def sleep(self, seconds: float) -> float:
        time.sleep(seconds)
        return seconds


class Costs(NamedTuple):
    """The figures of each round."""

    times_ideal: list[float]
    cpu_ms: list[float]


class Workload(NamedTuple):
    workers: int
    messages: int
    rounds: int

    @property
    def groups(self) -> list[int]:
        return [min(GROUP_SIZE, self.workers - started) for started in range(0, self.workers, GROUP_SIZE)]

    def costs_of(self, run_job: Callable[[list[float]], Sized], pids: list[int]) -> Costs:
        rng, costs = Random(1), Costs([], [])
        sleeps = [rng.uniform(0.5, 1.5) * self.workers / MESSAGES_PER_S for _ in range(self.messages)]
        ideal_s = sum(sleeps) / self.workers
        run_job(sleeps[: 3 * self.workers])  # opens the connections
        for _ in range(self.rounds):
            began_at, used_s = time.monotonic(), cpu_s(pids)
            results = run_job(sleeps)
            costs.times_ideal.append((time.monotonic() - began_at) / ideal_s)
            costs.cpu_ms.append(1e3 * (cpu_s(pids) - used_s) / self.messages)
            assert len(results) == self.messages, "each message has one result"
        return costs


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    workload = Workload(2, 60, rounds) if smoke else Workload(200, 4_500, rounds)
    costs = {"PALM": _on_palm(workload)}
    if is_installed("Dask", "distributed"):
        costs["Dask"] = _on_dask(workload)
    times = {system: cost.times_ideal for system, cost in costs.items()}
    cpu_times = {system: cost.cpu_ms for system, cost in costs.items()}
    yield among("many_workers_time", "times the ideal", times, "Dask", "at most")
    yield among("many_workers_cpu", "ms", cpu_times, "Dask", "at most")


def _on_palm(workload: Workload) -> Costs:
    with Fleet() as fleet:
        etcd, workers = fleet.registry(), []
        with palm.Client(etcd, timeout=LINE_S) as client:
            for size in workload.groups:
                workers += [fleet.server("work", etcd, "bench.capacity.many_workers:Sleeper") for _ in range(size)]
                _wait_for_instances(client, len(workers))
            costs = workload.costs_of(lambda sleeps: list(client.map(sleeps, "work.sleep")), [os.getpid()])
        for worker in workers:  # the fleet would drain them one after another
            worker.kill()
        return costs


def _wait_for_instances(client: palm.Client, count: int) -> None:
    give_up_at = time.monotonic() + LINE_S
    while (registered := len(client.instances())) < count:
        if time.monotonic() > give_up_at:
            raise RuntimeError(f"only {registered} of {count} workers have started")
        time.sleep(0.1)


def _on_dask(workload: Workload) -> Costs:
    from distributed import Client

    port = free_port()
    address = f"tcp://127.0.0.1:{port}"
    on_loopback = "--host=127.0.0.1", f"--port={port}", "--no-dashboard", "--dashboard-address=127.0.0.1:0"
    with Fleet() as fleet:
        scheduler = fleet.start("-m", "dask", "scheduler", *on_loopback, **QUIET_DASK)
        for size in workload.groups:
            fleet.child("bench.capacity.many_workers:run_dask_workers", scheduler=address, count=size)
        with Client(address, timeout=LINE_S) as client:
            client.wait_for_workers(workload.workers, timeout=LINE_S)
            pids = [os.getpid(), scheduler.pid]
            return workload.costs_of(lambda sleeps: client.gather(client.map(time.sleep, sleeps, pure=False)), pids)


def run_dask_workers(scheduler: str, count: int) -> None:
    os.environ.update(QUIET_DASK)  # Dask reads them at its import
    from distributed import Worker

    async def work() -> None:
        async with Worker(
            scheduler, nthreads=1, memory_limit=0, host="127.0.0.1", dashboard_address="127.0.0.1:0"
        ) as worker:
            await worker.finished()

    async def run_all() -> None:
        await asyncio.gather(*(work() for _ in range(count)))

    asyncio.run(run_all())
