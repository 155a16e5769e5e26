"""Generates a cluster under mixed load from a seed, runs it, and records what its callers and functions saw.

A run has three phases. In the storm, several clients overload the servers with calls and jobs while faults strike and
another client keeps every instance busy. A long rest follows. In the calm, the same clients use the idle cluster.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from collections import defaultdict
from dataclasses import dataclass, field
from random import Random
from typing import AsyncIterable, NamedTuple

import palm
from palm.testing import Simulation

STORM_S = 3.0
BUSY_S = 70
"""How long another client keeps the server busy. This is longer than any wait that the storm should cause."""
REST_S = 100
LONG_S = 3.0
"""The run time of the messages that show, in the calm, whether every instance gets work."""

FUNCTIONS = ("plain", "once", "threads", "rated", "scarce", "timed", "retried")
ORDERLY_FAULTS = ("drain", "drain", "shuffle")
OTHER_FAULTS = ("drain", "cut", "mute", "crash", "freeze")


@dataclass(frozen=True)
class Workload:
    seed: int
    layout: str
    """The server `work` is called directly ("first"), behind `front` ("later"), or has a leader ("parallel")."""
    workers: int
    clients: int
    functions: tuple[str, ...]
    faults: tuple[tuple[float, str, str], ...]
    """The time, kind and instance of each fault."""

    @property
    def is_orderly(self) -> bool:
        """Whether no process dies and no frame is lost."""
        return all(kind in ORDERLY_FAULTS for _, kind, _ in self.faults)

    def route(self, function: str) -> list[str]:
        return ["front.enter"] * (self.layout == "later") + [f"work.{function}"]


def generate(seed: int) -> Workload:
    random = Random(seed)
    layout, workers = ("first", "later", "parallel")[seed % 3], random.randint(2, 4)
    instances = [f"work[{index}]" for index in range(workers)] + ["front[0]"] * (layout == "later")
    kinds = ORDERLY_FAULTS if seed % 2 else OTHER_FAULTS
    faults = tuple(
        (round(random.choice((0, random.uniform(0, STORM_S))), 2), random.choice(kinds), instance)
        for instance in random.sample(instances, 2)
    )
    return Workload(seed, layout, workers, random.randint(2, 4), tuple(random.sample(FUNCTIONS, 2)), faults)


class Start(NamedTuple):
    function: str
    host: str


class Answer(NamedTuple):
    """How one message ended for its caller. `limit_s` is the call's deadline or timeout, or None for a job."""

    payload: bytes
    function: str
    limit_s: float | None
    took_s: float
    error: palm.PalmError | None


@dataclass
class Record:
    workload: Workload
    starts: dict[bytes, list[Start]] = field(default_factory=lambda: defaultdict(list))
    storm: list[Answer] = field(default_factory=list)
    calm_calls: list[Answer] = field(default_factory=list)
    calm_job: list[Answer] = field(default_factory=list)


def run(workload: Workload, *, only_storm: bool = False) -> Record:
    record = Record(workload)
    logging.disable(logging.CRITICAL)
    try:
        with Simulation(seed=workload.seed) as sim:
            _serve(sim, record)
            sim.run(2)
            driver = _Driver(sim, record)
            sim.complete(driver.run_storm())
            if not only_storm:
                sim.run(REST_S)
                sim.complete(driver.use_idle_cluster())
    finally:
        logging.disable(logging.NOTSET)
    return record


def _serve(sim: Simulation, record: Record) -> None:
    workload = record.workload

    def start(function: str, payload: bytes) -> float:
        """Record the side effect, and return the run time that the payload asks for."""
        record.starts[payload].append(Start(function, socket.gethostname()))
        return float(payload.split()[0])  # raises for bad input

    def work(payload: bytes) -> bytes:
        time.sleep(start("work", payload))
        return payload

    class Work(palm.ButterflyServer if workload.layout == "parallel" else palm.RegisteredServer):
        def plain(self, payload):
            return work(payload)

        @palm.function(at_most_once=True)
        def once(self, payload):
            return work(payload)

        @palm.function(concurrency=3)
        def threads(self, payload):
            return work(payload)

        @palm.function(rate="10/s")
        async def rated(self, payload):
            await asyncio.sleep(start("work", payload))
            return payload

        @palm.function(rate="20/min")
        def scarce(self, payload):
            return work(payload)

        @palm.function(timeout=0.3, concurrency=2)
        def timed(self, payload):
            return work(payload)

        @palm.function(retries=1)
        def retried(self, payload):
            return work(payload)

        async def linger(self, payload):
            await asyncio.sleep(5)
            return payload

    class Front(palm.RegisteredServer):
        def enter(self, payload):
            record.starts[payload].append(Start("front", socket.gethostname()))
            return payload

    sim.serve(Work, name="work", instances=workload.workers + (workload.layout == "parallel"), service_s=0.0001)
    if workload.layout == "later":
        sim.serve(Front, name="front", instances=2, service_s=0.0001)


async def _consume(results: AsyncIterable[bytes]) -> None:
    async for _ in results:
        pass


class _Driver:
    """Makes the calls and jobs of a workload, and injects its faults."""

    def __init__(self, sim: Simulation, record: Record) -> None:
        self.sim, self.record, self.workload = sim, record, record.workload
        self.random = Random(self.workload.seed)
        self.clients = [sim.async_client(host=f"web{number}") for number in range(self.workload.clients)]
        self.visitor = sim.async_client(host="visitor")
        self.sent = 0

    async def run_storm(self) -> None:
        for at_s, kind, instance in self.workload.faults:
            self.sim.at(self.sim.now + at_s, lambda kind=kind, instance=instance: self.inject(kind, instance))
        count = 2 * self.workload.workers
        visits = self.visitor.job([b""] * (count * BUSY_S // 5), "work.linger", window=count, errors="skip")
        visiting = asyncio.create_task(_consume(self.visitor.submit(visits)))
        jobs = [self.job(client, "once", [self.payload(0.05) for _ in range(12)]) for client in self.clients]
        for answers in await asyncio.gather(*jobs, *map(self.call_at_random, self.clients)):
            self.record.storm += answers
        visits.cancel()
        await visiting

    def inject(self, kind: str, instance: str) -> None:
        sim = self.sim
        if kind == "shuffle":
            sim.inject("shuffle", link="* <-> *", chance="30%", seconds=5)
        elif kind in ("cut", "mute"):
            sim.cut(f"{instance} {'<->' if kind == 'cut' else '->'} *", 2)
        elif kind == "freeze":
            sim.freeze(instance, 7)
        else:
            (sim.drain if kind == "drain" else sim.crash)(instance)
            sim.at(sim.now + 8, lambda: sim.restart(instance))

    def payload(self, run_s: float | str) -> bytes:
        self.sent += 1
        return f"{run_s} {self.sent}".encode()

    async def call_at_random(self, client: palm.AsyncClient) -> list[Answer]:
        random, calls, until = self.random, [], self.sim.now + STORM_S
        while self.sim.now < until:
            payload = self.payload(random.choice((0.1, 0.2, 0.2, 0.4, "bad")))
            limit = {random.choice(("deadline", "timeout")): random.choice((0.3, 1, 2, 10))}
            calls.append(asyncio.create_task(self.call(client, random.choice(self.workload.functions), payload, limit)))
            await asyncio.sleep(random.expovariate(12))
        return await asyncio.gather(*calls)

    async def call(self, client: palm.AsyncClient, function: str, payload: bytes, limit: dict[str, float]) -> Answer:
        began, error = self.sim.now, None
        try:
            await client.call(self.workload.route(function), payload, **limit)
        except palm.PalmError as raised:
            error = raised
        return Answer(payload, function, *limit.values(), self.sim.now - began, error)

    async def job(self, client: palm.AsyncClient, function: str, payloads: list[bytes]) -> list[Answer]:
        began, answers = self.sim.now, []
        async for result in client.map(payloads, self.workload.route(function), errors="yield"):
            error = None if isinstance(result, bytes) else result
            payload = result if error is None else payloads[error.sequence]
            answers.append(Answer(payload, function, None, self.sim.now - began, error))
        assert sorted(answer.payload for answer in answers) == sorted(payloads)
        return answers

    async def use_idle_cluster(self) -> None:
        record, workers = self.record, self.workload.workers
        for function in self.workload.functions:
            # These fit into the rate limits. Their deadline is shorter than the run times of the storm, if possible.
            count, deadline = {"scarce": (1, 1), "rated": (workers, 1)}.get(function, (4, 0.15))
            clients = self.clients[:1] if function in ("scarce", "rated") else self.clients
            calls = (
                self.call(client, function, self.payload(0.001), {"deadline": deadline})
                for client in clients
                for _ in range(count)
            )
            record.calm_calls += await asyncio.gather(*calls)
        for _ in range(workers - 1):
            await self.call(self.clients[0], "plain", self.payload("bad"), {"deadline": 1})
        for name in ("plain", "once"):
            record.calm_job += await self.job(self.clients[0], name, [self.payload(LONG_S) for _ in range(workers)])
