"""An interrupted direct job keeps the rows that its workers have finished."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Iterator
from random import Random

import pytest

import palm
from palm import Files
from palm.named_jobs.direct_run import WIND_DOWN_S
from palm.testing import Simulation
from tests.connectors.direct_servers import Order
from tests.direct.test_direct_jobs import rows_in, write_orders
from tests.support.examples_from_seeds import random_examples

ROWS = 120
STUCK = 99
"""The quantity of an order that takes a minute the first time."""
calls = Counter()


def duration_of(order: Order) -> float:
    calls[order.id] += 1
    return 60 if order.quantity == STUCK and calls[order.id] == 1 else 0.1


class Api(palm.RegisteredServer):
    def flat(self, order: Order) -> Order:
        time.sleep(duration_of(order))
        return order

    def untyped(self, row: dict) -> dict:
        time.sleep(duration_of(Order(int(row["id"]), "", int(row["quantity"]), 0, "")))
        return {"id": int(row["id"])}

    @palm.function(concurrency=3)
    async def concurrent(self, order: Order) -> Order:
        await asyncio.sleep(duration_of(order))
        return order

    def copy(self, order: Order) -> Order:
        return order


class Counts(palm.MapReduceServer):
    def map(self, order: Order) -> Iterator[tuple[int, int]]:
        time.sleep(duration_of(order))
        yield order.id, 1

    @palm.function(finish=lambda id, count: {"id": id} if count == 1 else None)
    def add(self, left: int, right: int) -> int:
        return left + right


def interrupt(sim, route, after_s, *, again_after_s=None):
    """Run the job for a while, cancel it, and return how long that took."""

    async def main():
        running = asyncio.ensure_future(client.run("job", *arguments(sim, route), max_failures=None, **options(sim)))
        await asyncio.sleep(after_s)
        running.cancel()
        began = sim.now
        if again_after_s is not None:
            await asyncio.sleep(again_after_s)
            running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running
        return sim.now - began

    calls.clear()
    client = sim.async_client()
    return sim.complete(main())


def arguments(sim, route):
    return Files(sim.folder / "in.csv"), route


def options(sim):
    return {"into": Files(sim.folder / "out/{id}.jsonl"), "direct": True}


def finish(sim, route):
    sim.client().run("job", *arguments(sim, route), max_failures=None, **options(sim))
    assert sorted(row["id"] for row in rows_in(sim.folder / "out")) == list(range(ROWS))


@pytest.mark.parametrize("route", ["api.flat", "api.untyped", "api.concurrent", "counts.add"])
@random_examples(2)
def test_interrupted_job_repeats_no_row(route, seed):
    rng = Random(seed)
    name = route.partition(".")[0]
    with Simulation(seed=seed) as sim:
        sim.serve(Api if name == "api" else Counts, name=name, instances=rng.choice([1, 3]), allow_files=[sim.folder])
        write_orders(sim.folder / "in.csv", ROWS)
        sim.run(1)
        assert interrupt(sim, route, rng.uniform(0.4, 1)) < 1.5
        assert 0 < len(calls) < ROWS
        finish(sim, route)
    assert set(calls.values()) == {1}


@pytest.mark.parametrize("route", ["api.flat", "api.untyped", "api.concurrent"])
def test_slow_row_does_not_take_the_finished_ones_with_it(sim, route):
    sim.serve(Api, name="api", allow_files=[sim.folder])
    write_orders(sim.folder / "in.csv", ROWS, lambda id: STUCK if id == 10 else 1)
    sim.run(1)
    assert interrupt(sim, route, 2) < WIND_DOWN_S
    finish(sim, route)
    assert [id for id, count in calls.items() if count > 1] == [10]


def test_rows_behind_a_slow_one_still_pass_the_later_functions_of_the_route(sim):
    sim.serve(Api, name="api", allow_files=[sim.folder])
    write_orders(sim.folder / "in.csv", ROWS, lambda id: STUCK if id == 1 else 1)
    sim.run(1)
    route = ["api.concurrent", "api.copy"]
    assert interrupt(sim, route, 2) < WIND_DOWN_S
    finish(sim, route)
    assert [id for id, count in calls.items() if count > 1] == [1]


def test_frozen_worker_delays_the_stop_for_a_few_seconds_and_a_second_interrupt_not_at_all(sim):
    sim.serve(Api, name="api", allow_files=[sim.folder])
    write_orders(sim.folder / "in.csv", ROWS)
    sim.run(1)
    sim.at(sim.now + 1.9, lambda: sim.freeze("api[0]", 7))
    assert WIND_DOWN_S <= interrupt(sim, "api.flat", 2) < WIND_DOWN_S + 1
    sim.run(20)
    sim.at(sim.now + 1.9, lambda: sim.freeze("api[0]", 7))
    assert interrupt(sim, "api.flat", 2, again_after_s=0.5) < 1
