"""A function's `limit`, its `key_rate` and a key's `limit` hold together, under kills, freezes and partitions.

Tenants enqueue tasks on several routes, which fail, snooze or are delayed. The model judges only the times at which the
functions have run. It also checks that no slot leaks: every task ends, and the limit can be filled again afterwards.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from math import inf
from random import Random
from typing import NamedTuple

import pytest

import palm
from palm.tasks.roster import LEASE_S
from palm.testing import Simulation
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

LIMIT, DEFAULT_RATE, WORKERS = 3, 2, 3
FAULTS_S = 8
JITTER_S = 0.02
"""By how much the time from a claim to its start varies without a fault."""


class Tenant(NamedTuple):
    key: str
    limit: int
    is_ordered: bool
    rate: float | None


@dataclass
class Run:
    task: str
    key: str
    host: str
    start: float
    end: float = inf
    is_last: bool = False


class Outage(NamedTuple):
    """A time in which a worker was frozen, or could not reach the journal."""

    host: str
    start: float
    end: float


@dataclass
class History:
    sim: Simulation
    runs: list[Run] = field(default_factory=list)
    outages: list[Outage] = field(default_factory=list)

    def counts_until(self, run: Run) -> float:
        """Return the time until which a run must hold its slots."""
        # Limit in docs/tasks.md: "A worker that is frozen or loses the journal is taken over, and its functions then
        # no longer count, although they may continue."
        outages = [one for one in self.outages if one.host == run.host and one.end - one.start > LEASE_S]
        return min([run.end, *(one.start + LEASE_S for one in outages if run.start < one.end + JITTER_S)])

    def may_be_late(self, run: Run) -> bool:
        # Limit in docs/tasks.md: "A rate spaces the claims, so a task that a stall delays for up to 3 s after its claim
        # starts closer to the next."
        ends = (one.end for one in self.outages if one.host == run.host and one.end - one.start < LEASE_S)
        return any(0 <= run.start - end < 0.5 for end in ends)


class Api(palm.RegisteredServer):
    history: History

    @palm.rpc(limit=LIMIT, key_rate=f"{DEFAULT_RATE}/s", retries=3, backoff=2)
    async def coroutine(self, key: str, seconds: float, endings: list[str]) -> None:
        with self._recorded(key, endings):
            await asyncio.sleep(seconds)

    @palm.rpc(limit=LIMIT, key_rate=f"{DEFAULT_RATE}/s", retries=3, backoff=2, concurrency=2)
    def thread(self, key: str, seconds: float, endings: list[str]) -> None:
        with self._recorded(key, endings):
            time.sleep(seconds)

    def echo(self, payload: dict) -> dict:
        return payload

    @contextmanager
    def _recorded(self, key: str, endings: list[str]) -> Iterator[None]:
        history, task = Api.history, self.message.id
        ending = endings[sum(run.task == task for run in history.runs) :][:1]
        history.runs.append(run := Run(task, key, socket.gethostname(), history.sim.now, is_last=not ending))
        try:
            yield
        finally:
            run.end = min(run.end, history.sim.now)
        if ending:
            raise palm.Snooze(2) if ending == ["snooze"] else ConnectionError


def inject(history: History, kind: str, worker: str, seconds: float) -> None:
    sim, host = history.sim, history.sim.instance(worker).host.name
    running = [run for run in history.runs if run.host == host and run.end == inf]
    if running:
        reach(f"{kind} of a worker that holds a slot")
    if kind == "kill":
        for run in running:
            run.end = sim.now
        sim.restart(worker)
    elif kind == "partition":
        sim.cut(f"{worker} <-> *", seconds)
    else:
        history.outages.append(Outage(host, sim.now, sim.now + seconds))
        if kind == "freeze":
            sim.freeze(worker, seconds)
        else:
            sim.cut(f"{worker} <-> postgres", seconds)


def most_at_once(spans: Iterable[tuple[float, float]]) -> int:
    spans = list(spans)
    return max(sum(start <= at < end for start, end in spans) for at, _ in spans)


def check_tenant(history: History, tenant: Tenant) -> None:
    runs = [run for run in history.runs if run.key == tenant.key]
    assert most_at_once((run.start, history.counts_until(run)) for run in runs) <= tenant.limit, tenant

    interval_s = 1 / (tenant.rate or DEFAULT_RATE)
    for earlier, later in pairwise(run.start for run in runs if not history.may_be_late(run)):
        assert later - earlier > interval_s - JITTER_S, (tenant, earlier, later)
        if later - earlier < interval_s + 2 * JITTER_S:
            reach("a task waits for its rate")

    # From its first start to its last, a task keeps its slot unless it has `ordered=False`.
    starts: dict[str, list[float]] = {}
    for run in runs:
        starts.setdefault(run.task, []).append(run.start)
    under_way = most_at_once((times[0], times[-1] + 1e-6) for times in starts.values())
    if under_way > tenant.limit:
        assert not tenant.is_ordered, tenant
        reach("a task passes one that has freed its slot")


def run_example(sim: Simulation, rng: Random, kinds: list[str]) -> None:
    history = Api.history = History(sim)
    workers = [instance.name for instance in sim.serve(Api, instances=WORKERS)]
    sim.serve(Api, name="front", functions=["echo"])
    client, stage = sim.client(), rng.choice(["api.coroutine", "api.thread"])
    tenants = [Tenant(key, rng.randint(1, 3), rng.random() < 0.5, rng.choice([None, 1, 5])) for key in "abc"]
    tasks = []
    for key, limit, is_ordered, rate in tenants * 5:
        endings = rng.choice([[], [], ["raise"], ["snooze"], ["raise", "snooze"]])
        tasks.append(
            client.enqueue(
                [*rng.choice([[], [], ["api.echo"], ["front.echo"]]), stage],
                {"key": key, "seconds": rng.choice([0, 0.1, 0.1, 1, 1, 7]), "endings": endings},
                key=key,
                limit=limit,
                ordered=is_ordered,
                key_rate=rate and f"{rate}/s",
                delay=rng.choice([None] * 5 + [2]),
            )
        )
    tasks += client.enqueue_many(stage, [{"key": "", "seconds": 2, "endings": []}] * 4)
    for worker in rng.sample(workers, rng.randint(1, 3)):
        fault = partial(inject, history, rng.choice(kinds), worker, rng.choice([0.7, 2, 15, 15, 40]))
        sim.at(sim.now + rng.uniform(0, FAULTS_S), fault)
    for task in tasks:
        task.result(timeout=200)

    assert {run.task for run in history.runs if run.is_last} == {task.id for task in tasks}
    assert most_at_once((run.start, history.counts_until(run)) for run in history.runs) <= LIMIT
    if most_at_once((run.start, run.end) for run in history.runs) > LIMIT:
        reach("a function that was taken over exceeds the limit")
    for tenant in tenants:
        check_tenant(history, tenant)

    sim.run(max([0, *(outage.end + 3 - sim.now for outage in history.outages)]))
    history.runs.clear()
    for task in client.enqueue_many(stage, [{"key": "", "seconds": 3, "endings": []}] * (LIMIT + 1)):
        task.result(timeout=60)
    assert most_at_once((run.start, run.end) for run in history.runs) == LIMIT


KINDS = ["kill", "freeze", "partition"]


@pytest.mark.reaches(
    *(f"{kind} of a worker that holds a slot" for kind in KINDS),
    "a task waits for its rate",
    "a task passes one that has freed its slot",
    "a function that was taken over exceeds the limit",
)
@random_examples(16)
def test_limits_hold_under_faults(seed: int) -> None:
    with Simulation(seed=seed) as sim:
        run_example(sim, Random(seed), KINDS)


@pytest.mark.long
@pytest.mark.reaches("loss of the journal of a worker that holds a slot")
@random_examples(3)
def test_limits_hold_on_postgresql(seed: int) -> None:
    """Here transactions overlap, and one worker alone can lose the journal."""
    with Simulation(seed=seed) as sim, pytest.MonkeyPatch.context() as patch:
        patch.setenv("PALM_JOURNAL", sim.postgres())
        run_example(sim, Random(seed), ["kill", "freeze", *["loss of the journal"] * 4])
