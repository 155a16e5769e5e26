"""The latency and CPU time of calls from 12 client processes to 12 real workers, against the previous release.

The calls take 0.1 to 0.3 s, and arrive at random times, at a rate that keeps 70% of the workers busy. "One queue" is
computed: it serves the same calls in the order of their arrival, at no cost.
"""

from __future__ import annotations

import asyncio
import heapq
import json
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random
from statistics import median, quantiles
from tempfile import TemporaryDirectory
from typing import NamedTuple

import palm
from bench.harness.figures import Figure, among
from bench.harness.processes import REPOSITORY, Fleet, cpu_s, first_line, python_path
from bench.harness.release import released_tree
from bench.harness.table import RELEASE

MEAN_NAP_S = 0.2
LOAD = 0.7
WARM_UP_S = 2.0
"""The latency of earlier calls is not counted, because the queues start empty and the clients unconnected."""


class Work(palm.RegisteredServer):
    def nap(self, seconds: float) -> float:
        time.sleep(seconds)
        return seconds


class Call(NamedTuple):
    at_s: float
    client: int
    nap_s: float


class Round(NamedTuple):
    median_s: float
    p99_s: float
    cpu_ms: float
    """The CPU time of all clients and workers, for each call."""


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    size, seconds = (2, 4.0) if smoke else (12, 22.0)
    results: dict[str, list[Round]] = {"PALM": [], RELEASE: []}
    with released_tree("palm") as released:
        for _ in range(rounds):
            results["PALM"].append(run_round(REPOSITORY, size, seconds))
            results[RELEASE].append(run_round(released, size, seconds))
    ideal = _one_queue_latencies(size, seconds)
    medians = {system: [each.median_s for each in taken] for system, taken in results.items()}
    tails = {system: [each.p99_s for each in taken] for system, taken in results.items()}
    costs = {system: [each.cpu_ms for each in taken] for system, taken in results.items()}
    yield among("queued_calls_p50", "s", medians | {"one queue": [median(ideal)]}, RELEASE, "at most")
    yield among("queued_calls_p99", "s", tails | {"one queue": [_p99(ideal)]}, RELEASE, "at most")
    yield among("queued_calls_cpu", "ms", costs, RELEASE, "at most", 1.4)


def run_round(package: Path, size: int, seconds: float) -> Round:
    """Run `size` workers and as many clients, which import `palm` from the folder `package`."""
    with Fleet() as fleet, TemporaryDirectory() as folder:
        etcd, path, start_file = fleet.registry(), python_path(package), Path(folder, "start")
        serve = "palm", "run", f"{__file__}:Work", "--etcd", etcd
        workers = [fleet.start("-P", "-m", *serve, PYTHONPATH=path) for _ in range(size)]
        shared = {"etcd": etcd, "size": size, "seconds": seconds, "start_file": str(start_file)}
        child = "-P", "-m", "bench.harness.child", "bench.scheduling.queued_calls:run_client"
        clients = [fleet.start(*child, json.dumps(shared | {"index": index}), PYTHONPATH=path) for index in range(size)]
        for client in clients:
            first_line(client)
        pids = [process.pid for process in workers + clients]
        before_s = cpu_s(pids)
        start_file.touch()
        latencies = [latency for client in clients for latency in json.loads(first_line(client))]
        return Round(median(latencies), _p99(latencies), 1000 * (cpu_s(pids) - before_s) / len(_plan(size, seconds)))


def run_client(etcd: str, size: int, seconds: float, start_file: str, index: int) -> None:
    """Print a line when ready, and then this client's latencies. The calls begin when `start_file` is created."""
    start = Path(start_file)

    async def make(client: palm.AsyncClient, call: Call) -> float:
        await asyncio.sleep(start.stat().st_mtime + call.at_s - time.time())
        sent_at = time.monotonic()
        assert await client.call("work.nap", call.nap_s, returns=float) == call.nap_s
        return time.monotonic() - sent_at

    async def make_all() -> None:
        calls = [call for call in _plan(size, seconds) if call.client == index]
        async with palm.AsyncClient(etcd=etcd) as client:
            while len(await client.instances()) < size:
                await asyncio.sleep(1)
            print("ready", flush=True)
            while not start.exists():
                await asyncio.sleep(0.05)
            latencies = await asyncio.gather(*(make(client, call) for call in calls))
            print(json.dumps(_after_warm_up(calls, latencies)), flush=True)
            while start.exists():  # the parent reads this process's CPU time
                await asyncio.sleep(0.5)

    asyncio.run(make_all())


def _plan(size: int, seconds: float) -> list[Call]:
    random, calls, at_s = Random(7), [], 0.0
    while (at_s := at_s + random.expovariate(LOAD * size / MEAN_NAP_S)) < seconds:
        calls.append(Call(at_s, random.randrange(size), MEAN_NAP_S * (0.5 + random.random())))
    return calls


def _one_queue_latencies(size: int, seconds: float) -> list[float]:
    calls, free_at, latencies = _plan(size, seconds), [0.0] * size, []
    for call in calls:
        end_s = max(call.at_s, free_at[0]) + call.nap_s
        heapq.heapreplace(free_at, end_s)
        latencies.append(end_s - call.at_s)
    return _after_warm_up(calls, latencies)


def _after_warm_up(calls: list[Call], latencies: list[float]) -> list[float]:
    return [latency for call, latency in zip(calls, latencies, strict=True) if call.at_s >= WARM_UP_S]


def _p99(latencies: list[float]) -> float:
    return quantiles(latencies, n=100)[-1]
