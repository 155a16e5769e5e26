"""The workloads of `large_cluster`. Each sends the same naps in its own way, and returns the results."""

from __future__ import annotations

import asyncio
import json
import time
from dataclasses import asdict, dataclass
from random import Random

import palm
from palm.testing import Simulation

ROUTE = "work.nap"
TIMEOUT_S = 600.0


@dataclass(frozen=True)
class Nap:
    number: int
    seconds: float
    padding: str = "x" * 500
    """Gives the rows of a file a usual size, which matters because a direct job splits its input by bytes."""


@dataclass(frozen=True)
class Square:
    number: int
    square: int


class Work(palm.RegisteredServer):
    def nap(self, nap: Nap) -> Square:
        time.sleep(nap.seconds)
        return Square(nap.number, nap.number**2)


def naps_of(count: int, mean_s: float) -> list[Nap]:
    """Return naps of different lengths, so that the workers do not all finish at once."""
    random = Random(7)
    return [Nap(number, round(mean_s * (0.5 + random.random()), 4)) for number in range(count)]


def calls(sim: Simulation, naps: list[Nap], workers: int) -> list[Square]:
    """One client keeps a call in flight for each worker."""
    client, unsent = sim.async_client(timeout=TIMEOUT_S), iter(naps)
    results: list[Square] = []

    async def call_in_turn() -> None:
        for nap in unsent:
            results.append(await client.call(ROUTE, nap, returns=Square))

    async def call_concurrently() -> None:
        await asyncio.gather(*(call_in_turn() for _ in range(workers)))

    sim.complete(call_concurrently())
    return results


def job(sim: Simulation, naps: list[Nap], workers: int) -> list[Square]:
    return list(sim.client(timeout=TIMEOUT_S).map(naps, ROUTE, returns=Square))


def direct(sim: Simulation, naps: list[Nap], workers: int) -> list[Square]:
    source, folder = sim.folder / "naps.jsonl", sim.folder / "squares"
    source.write_text("".join(json.dumps(asdict(nap)) + "\n" for nap in naps))
    sink = palm.Files(folder / "{id}.jsonl")
    sim.client(timeout=TIMEOUT_S).run("squares", palm.Files(source), ROUTE, into=sink, direct=True)
    return [Square(**json.loads(line)) for path in folder.glob("*.jsonl") for line in path.read_text().splitlines()]


def tasks(sim: Simulation, naps: list[Nap], workers: int) -> list[Square]:
    enqueued = sim.client().enqueue_many(ROUTE, naps)
    return [task.result(timeout=TIMEOUT_S, returns=Square) for task in enqueued]


WORKLOADS = {workload.__name__: workload for workload in (calls, job, direct, tasks)}
