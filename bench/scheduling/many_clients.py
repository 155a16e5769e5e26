"""The latency of calls from 100 separate clients to 50 simulated workers, for two kinds of server.

The calls take 0.1 to 0.3 s, and arrive at random times, at a rate that keeps 70% of the workers busy. A client of a
`RegisteredServer` moves its queued calls, whereas the leader of a `ButterflyServer` has them all in one queue.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from random import Random
from statistics import quantiles

import palm
from bench.harness.figures import Figure
from palm.testing import Simulation

MEAN_NAP_S = 0.2
LOAD = 0.7
WARM_UP_S = 2.0
"""Calls that begin earlier are not counted, because the queues start empty and the clients unconnected."""


class Registered(palm.RegisteredServer):
    def nap(self, seconds: float) -> float:
        time.sleep(seconds)
        return seconds


class Butterfly(palm.ButterflyServer):
    def nap(self, seconds: float) -> float:
        time.sleep(seconds)
        return seconds


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    """There is only one round, because simulated times repeat exactly."""
    size = (2, 3, 2.0) if smoke else (50, 100, 12.0)
    registered, butterfly = (quantiles(latencies_s(server, *size), n=100) for server in (Registered, Butterfly))
    for percent in 50, 99:
        of_registered, of_butterfly = registered[percent - 1], butterfly[percent - 1]
        yield Figure(
            bench=f"many_clients_p{percent}",
            unit="simulated s",
            palm=of_registered,
            raw=of_butterfly,
            ratio=of_registered / of_butterfly,
            target="none",
            met=None,
            systems={"PALM": of_registered, "ButterflyServer": of_butterfly},
        )


def latencies_s(server: type, workers: int, client_count: int, measured_s: float) -> list[float]:
    random = Random(7)
    latencies: list[float] = []

    async def call(client: palm.AsyncClient, seconds: float) -> None:
        sent_at = sim.now
        assert await client.call("work.nap", seconds, returns=float) == seconds
        if sent_at >= measured_from:
            latencies.append(sim.now - sent_at)

    async def send_calls() -> None:
        async with asyncio.TaskGroup() as calls:
            while sim.now < measured_from + measured_s:
                calls.create_task(call(random.choice(clients), MEAN_NAP_S * (0.5 + random.random())))
                await asyncio.sleep(random.expovariate(LOAD * workers / MEAN_NAP_S))

    with Simulation(seed=7) as sim:
        leaders = 1 if server is Butterfly else 0
        sim.serve(server, name="work", instances=workers + leaders, service_s=0)
        clients = [sim.async_client() for _ in range(client_count)]
        sim.run(1)
        measured_from = sim.now + WARM_UP_S
        sim.complete(send_calls())
    return latencies
