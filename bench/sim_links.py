"""The connections between 1,000 simulated clients and 1,000 instances: after one call from each client, and at rest.

The baseline is one connection from every client to every instance. The simulation needs several GiB of memory, because
each client still holds the registry record of every instance.
"""

from __future__ import annotations

import asyncio

from bench.figures import Figure
from bench.processes import ask
from bench.servers import Bench

MAX_PER_CLIENT = 4


def measure(*, smoke: bool, rounds: int) -> Figure:
    size = 20 if smoke else 1_000
    counts = ask("bench.sim_links:count_connections", size=size)
    return Figure(
        bench="sim_links",
        unit=f"connections after each of {size:,} clients has called one of {size:,} instances",
        palm=counts["after_calls"],
        raw=size * size,
        ratio=counts["after_calls"] / size**2,
        target=f"at most {MAX_PER_CLIENT} per client, and none at rest",
        met=counts["after_calls"] <= MAX_PER_CLIENT * size and counts["at_rest"] == 0,
        more=counts,
    )


def count_connections(size: int) -> dict[str, int]:
    from palm.testing.simulate import Simulation

    with Simulation(seed=7) as sim:
        sim.serve(Bench, name="work", instances=size)
        sim.run(1.0)
        clients, fabric = [sim.async_client() for _ in range(size)], sim.cluster.world.fabric

        async def call_once() -> None:
            await asyncio.gather(*(client.call("work.echo", b"") for client in clients))

        sim.complete(call_once())
        after_calls = fabric.connections
        sim.run(12.0)
        return {"after_calls": after_calls, "at_rest": fabric.connections}
