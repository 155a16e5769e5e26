"""Ordinary clusters and their load, for the sweep in `scheduling.py`. It must work with the previous release too.

As a script, it reads a JSON list of `[shape's index, seed]` from stdin, and prints the `Figures` of each.
"""

from __future__ import annotations

import asyncio
import json
import logging
import sys
import time
from collections.abc import AsyncIterator
from random import Random
from statistics import median
from typing import Literal, NamedTuple

import palm
from palm.testing import Simulation

ROUTE = "work.run"
SLOWDOWN = 10
LONG_FACTOR = 160
"""How many times as long as the others a long message takes: 8 s beside 50 ms."""

MIN_MESSAGES, MESSAGES_PER_SLOT = 64, 3
BURSTINESS = 4
"""By how many mean gaps an arrival can be late. Poisson arrivals would need several times as many seeds."""

BROKEN_TASKS_PER_INSTANCE = 8
"""Enough for every instance to count the function as failing."""

TIMEOUT_S = 3600


class Shape(NamedTuple):
    """A server with its load.

    Attributes:
        load: The share of the server's capacity that the messages need. A failing instance adds no capacity.
        trouble: "raising" and "slow" affect one instance. With "long", long messages first take `load` of the slots,
            and the others need `load` of the rest.
        seconds: The mean time of a message.
        has_broken_function: Whether another function first fails on every instance. The healthy one then computes, so
            that the messages of an instance slow each other down, and only idle instances are capacity.
    """

    kind: Literal["calls", "tasks", "job"]
    clients: int
    instances: int
    concurrency: int
    load: float
    trouble: Literal["healthy", "raising", "slow", "long"]
    seconds: float
    has_broken_function: bool = False

    def __str__(self) -> str:
        senders = f"calls from {self.clients}" if self.kind == "calls" else self.kind
        trouble = "one broken" if self.has_broken_function else self.trouble
        return f"{senders}, {self.instances} x {self.concurrency} slots, {self.load:.0%}, {trouble}"


SHAPES = [
    Shape("calls", 1, 3, 1, 0.9, "healthy", 0.05),
    Shape("calls", 1, 8, 4, 0.5, "raising", 0.05),
    Shape("calls", 1, 32, 1, 0.5, "slow", 0.05),
    Shape("calls", 1, 8, 1, 0.5, "long", 0.05),
    Shape("calls", 20, 8, 1, 0.9, "healthy", 0.05),
    Shape("calls", 20, 32, 4, 0.5, "healthy", 0.05),
    Shape("calls", 20, 8, 1, 0.5, "raising", 0.05),
    Shape("calls", 20, 3, 4, 0.9, "raising", 0.05),
    Shape("calls", 20, 8, 4, 0.9, "slow", 0.05),
    Shape("calls", 20, 3, 4, 0.5, "long", 0.05),
    Shape("calls", 20, 32, 1, 0.9, "long", 0.05),
    Shape("tasks", 1, 32, 1, 0.5, "healthy", 0.5),
    Shape("tasks", 1, 8, 4, 0.9, "healthy", 1),
    Shape("tasks", 1, 8, 4, 0.5, "raising", 5),
    Shape("tasks", 1, 3, 1, 0.9, "raising", 0.5),
    Shape("tasks", 1, 8, 1, 0.9, "slow", 1),
    Shape("tasks", 1, 3, 4, 0.5, "long", 0.1),
    Shape("tasks", 1, 8, 4, 0.5, "healthy", 2, has_broken_function=True),
    Shape("job", 1, 32, 4, 0.9, "healthy", 0.2),
    Shape("job", 1, 8, 1, 0.9, "raising", 0.05),
    Shape("job", 1, 3, 4, 0.5, "slow", 0.05),
    Shape("job", 1, 8, 1, 0.5, "long", 0.05),
]


class Figures(NamedTuple):
    """The result of one run. A wait is how much later than on an idle, healthy instance a message has ended.

    The waits are those of the messages that have succeeded, without the long ones.
    """

    failed: float
    runs: float
    median_wait_s: float
    longest_wait_s: float


class Message(NamedTuple):
    arrives_s: float
    seconds: float
    client: int
    is_long: bool = False


def messages_for(shape: Shape, rng: Random) -> list[Message]:
    """Return the messages in the order of their arrival."""
    slots = shape.instances * shape.concurrency
    count = max(MIN_MESSAGES, MESSAGES_PER_SLOT * slots)
    messages = []
    capacity: float = shape.instances if shape.has_broken_function else slots
    begins_s = 0.0
    if shape.trouble == "raising":
        capacity -= shape.concurrency
    elif shape.trouble == "slow":
        capacity -= shape.concurrency * (1 - 1 / SLOWDOWN)
    elif shape.trouble == "long":
        long_s = LONG_FACTOR * shape.seconds
        messages = [Message(0, long_s, 0, is_long=True)] * round(shape.load * slots)
        capacity -= len(messages)
        begins_s = long_s / 8
    gap_s = shape.seconds / (shape.load * capacity)
    for number in range(count):
        arrives_s = begins_s + gap_s * (number + rng.uniform(0, BURSTINESS))
        messages.append(Message(arrives_s, shape.seconds * rng.uniform(0.5, 1.5), rng.randrange(shape.clients)))
    return sorted(messages)


def measure(shape: Shape, seed: int) -> Figures:
    messages = messages_for(shape, Random(seed))
    instances = []
    runs = []
    ended_at: dict[int, float] = {}

    class Work(palm.RegisteredServer):
        def on_start(self) -> None:
            instances.append(self)
            self.running = 0

        def broken(self, number: int) -> None:
            raise ConnectionError("the provider is down")

        @palm.function(concurrency=shape.concurrency)
        def run(self, number: int) -> int:
            runs.append(number)
            trouble = shape.trouble if self is instances[0] else "healthy"
            if trouble == "raising":
                raise OSError("this instance's disk is full")
            self.running += 1
            sharing = self.running if shape.has_broken_function else 1
            time.sleep(messages[number].seconds * sharing * (SLOWDOWN if trouble == "slow" else 1))
            self.running -= 1
            ended_at.setdefault(number, sim.now)
            return number

    async def arrivals() -> AsyncIterator[int]:
        for number, message in enumerate(messages):
            await asyncio.sleep(began_at + message.arrives_s - sim.now)
            yield number

    async def fail_everywhere() -> None:
        for number in range(BROKEN_TASKS_PER_INSTANCE * shape.instances):
            await clients[0].enqueue("work.broken", number)
            await asyncio.sleep(0.3)
        await asyncio.sleep(5)  # so that they know of each other's failures

    async def send() -> list[object]:
        """Return the result or error of each message."""
        if shape.kind == "job":
            return [outcome async for outcome in clients[0].map(arrivals(), ROUTE, errors="yield")]
        started = []
        async for number in arrivals():
            client = clients[messages[number].client]
            start = client.call if shape.kind == "calls" else client.enqueue
            started.append(asyncio.create_task(start(ROUTE, number)))
        outcomes = await asyncio.gather(*started, return_exceptions=True)
        if shape.kind == "tasks":
            return await asyncio.gather(*(task.result() for task in outcomes), return_exceptions=True)
        return outcomes

    with Simulation(seed=seed) as sim:
        sim.serve(Work, instances=shape.instances, service_s=0)
        clients = [sim.async_client(timeout=TIMEOUT_S) for _ in range(shape.clients)]
        if shape.kind == "tasks":
            sim.client().enqueue("other.run")  # dispatchers start at a simulation's first task
        sim.run(3)  # so that they know each other
        if shape.has_broken_function:
            sim.complete(fail_everywhere())
        began_at = sim.now
        outcomes = sim.complete(send())

    waits = []
    for number, end in ended_at.items():
        message = messages[number]
        if not message.is_long:
            waits.append(end - began_at - message.arrives_s - message.seconds)
    succeeded = sum(not isinstance(outcome, BaseException) for outcome in outcomes)
    return Figures(len(messages) - succeeded, len(runs), median(waits), max(waits))


if __name__ == "__main__":
    logging.disable()
    figures = [measure(SHAPES[index], seed) for index, seed in json.load(sys.stdin)]
    json.dump({"package": palm.__file__, "figures": figures}, sys.stdout)
