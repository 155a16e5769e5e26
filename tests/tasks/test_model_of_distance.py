"""A worker keeps starting tasks, whatever it has to run and however far away its journal is."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from itertools import pairwise
from random import Random

import pytest

import palm
from palm.runtime.user_code.declarations.options import Options, set_options
from palm.tasks.django_tasks import DjangoProject
from palm.tasks.table import TaskTable
from palm.testing import Simulation
from tests.support.examples_from_seeds import random_examples
from tests.tasks.steps import on_table
from tests.tasks.test_django_tasks import SHARED, Catalog, enqueue, name_of

MAX_IDLE_ROUND_TRIPS = 30
"""How long a worker with a backlog may start nothing. It must not depend on the number of functions or threads."""

STARTS: list[float] = []


def plain_worker(functions: int, slots: int | None, work_s: float) -> type[palm.RegisteredServer]:
    def make_function():
        async def run(self, kind: str) -> str:
            if kind != "job":
                STARTS.append(time.monotonic())
            await asyncio.sleep(0.5 if kind == "job" else work_s)
            if kind == "retry" and self.message.tries == 1:
                raise palm.Retry(delay=1)
            if kind == "snooze" and self.message.progress is None:
                self.message.set_progress(1)
                raise palm.Snooze(1)
            return kind

        return palm.function(concurrency=slots, retries=1)(run)

    return type("Worker", (palm.RegisteredServer,), {f"f{index}": make_function() for index in range(functions)})


class RatedCatalog(Catalog):
    def options_for(self, payload: bytes) -> Options:
        rates = {"shop.slow": 2.0, "shop.fast": 50.0}
        return replace(super().options_for(payload), rate=rates.get(name_of(payload).rstrip("0123456789"), 0.0))


def django_worker(threads: int, work_s: float) -> type[palm.RegisteredServer]:
    class Worker(palm.RegisteredServer):
        _palm_catalog = RatedCatalog([])

        def run(self, payload: bytes) -> None:
            assert "paused" not in name_of(payload)
            STARTS.append(time.monotonic())
            time.sleep(work_s)

        set_options(run, replace(SHARED, concurrency=threads, name_of=name_of))

    Worker.run._palm_project = DjangoProject("default", {})
    return Worker


def random_round_trip_s(rng: Random) -> float:
    return rng.choice([0, rng.uniform(0, 0.2), rng.uniform(0.05, 0.2), 0.2])


def check_progress(sim: Simulation, round_trip_s: float, starts: int) -> None:
    """Move the journal away, and check that exactly this many functions start, without a long pause."""
    sim.journal.round_trip_ns = round(round_trip_s * 1e9)
    max_idle_s = 2 + MAX_IDLE_ROUND_TRIPS * round_trip_s
    while (before := len(STARTS)) < starts:
        sim.run(max_idle_s)
        assert len(STARTS) > before, f"stalled after {before} of {starts} starts at {round_trip_s * 1000:.0f} ms"
    assert max((later - earlier for earlier, later in pairwise(STARTS)), default=0) <= max_idle_s
    sim.run(max_idle_s)
    assert len(STARTS) == starts
    assert not sim.client().tasks(state="failed") and not sim.client().tasks(state="running")


@random_examples(20)
def test_worker_with_many_functions_keeps_starting_tasks(seed: int) -> None:
    STARTS.clear()
    rng = Random(seed)
    functions, kind = rng.choice([1, 3, 30]), rng.choice(["plain", "plain", "retry", "snooze"])
    options = rng.choice([{}, {}, {"key": ""}, {"key": "", "limit": 2}, {"delay": 1}, {"keep": 1}])
    stages = rng.choice([1, 1, 2]) if kind == "plain" else 1
    with Simulation(seed=seed) as sim:
        worker = plain_worker(functions, rng.choice([1, 8]), rng.choice([0, 0.01, 0.3]))
        client = sim.client()
        for index in range(functions):
            key = {"key": str(index)} if "key" in options else {}
            client.enqueue_many([f"front.f{index}", f"back.f{index}"][:stages], [kind] * 4, **options | key)
        sim.journal.round_trip_ns = round((round_trip_s := random_round_trip_s(rng)) * 1e9)
        for name in ["front", "back"][:stages]:
            sim.serve(worker, name=name, instances=rng.choice([1, 1, 2]))
        check_progress(sim, round_trip_s, functions * 4 * (stages if kind == "plain" else 2))


@random_examples(4)
def test_tasks_get_their_share_of_a_slot_that_a_job_keeps_busy(seed: int) -> None:
    STARTS.clear()
    with Simulation(seed=seed) as sim:
        sim.serve(plain_worker(1, 1, 0.1), name="front")
        client = sim.client()
        client.submit(job := client.job(["job"] * 400, "front.f0"))
        client.enqueue_many("front.f0", ["plain"] * 10, delay=1)
        check_progress(sim, random_round_trip_s(Random(seed)), 10)
        job.cancel()


@random_examples(10)
def test_django_worker_with_paused_and_limited_names_keeps_starting_tasks(seed: int) -> None:
    STARTS.clear()
    rng = Random(seed)
    kinds = rng.sample(["plain", "slow", "fast"], rng.randint(1, 3))
    threads, variants = rng.choice([1, 8, 32, 64]), rng.choice([1, 20])
    names = [f"shop.{rng.choice(kinds)}{rng.randrange(variants)}" for _ in range(10 + threads)]
    with Simulation(seed=seed) as sim:
        client = sim.client()
        enqueue(client, ["shop.paused"] * rng.choice([1, 100]) + names)
        on_table(client, TaskTable.pause, "shop.paused")
        sim.journal.round_trip_ns = round((round_trip_s := random_round_trip_s(rng)) * 1e9)
        sim.serve(django_worker(threads, 0.05), name="django", functions=["run"], instances=rng.choice([1, 1, 2]))
        check_progress(sim, round_trip_s, len(names))


@pytest.mark.parametrize(("round_trip_s", "starts", "warnings"), [(0.2, 8, 0), (0.5, 8, 0), (1, 8, 1), (2, 0, 1)])
def test_claims_that_keep_outlasting_the_lease_cause_one_warning(round_trip_s, starts, warnings, caplog) -> None:
    """At 2 s, a heartbeat alone takes longer than the lease that it renews, so nothing may start."""
    STARTS.clear()
    with Simulation(seed=1) as sim:
        sim.client().enqueue_many("front.f0", ["plain"] * 8)
        sim.journal.round_trip_ns = round(round_trip_s * 1e9)
        sim.serve(plain_worker(1, 1, 0.1), name="front")
        sim.run(120)
    warned = [message for message in caplog.messages if "lease" in message]
    assert (len(STARTS), len(warned)) == (starts, warnings)
    assert all(f"takes {round_trip_s * 100:.0f}" in message for message in warned)
