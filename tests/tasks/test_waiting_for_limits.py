"""Tasks that wait for a function's `limit` or `key_rate`: whom they hold up, and when they start."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator

import pytest

import palm
from palm.tasks import explanations
from palm.testing import Simulation, simulate
from tests.tasks.steps import SPANS, Span, now, on_table

UNORDERED = {"key": "acme", "limit": 4, "ordered": False}
CAUSES = {"api.limited": "api.limited is at its limit of 5", "api.paced": "key_rate of 1/min at api.paced"}


class Api(palm.RegisteredServer):
    @palm.rpc
    async def free(self, key: str, seconds: float = 0) -> None:
        SPANS.append(Span(key, now(), now() + seconds))
        await asyncio.sleep(seconds)

    @palm.rpc(limit=5)
    async def limited(self, key: str, seconds: float = 0) -> None:
        await self.free(key, seconds)

    @palm.rpc(key_rate="1/min")
    async def paced(self, key: str, seconds: float = 0) -> None:
        await self.free(key, seconds)


@pytest.fixture
def sim() -> Iterator[Simulation]:
    with simulate(Api, name="api", instances=2, seed=1) as simulation:
        simulation.run(3)
        yield simulation


def use_up_limits(sim: Simulation) -> palm.Client:
    client = sim.client()
    client.enqueue_many("api.limited", [{"key": "", "seconds": 60}] * 5)
    client.enqueue("api.paced", {"key": ""}, key="acme").result()
    sim.run(1)
    return client


def starts_by_key() -> Counter[str]:
    return Counter(span.id for span in SPANS)


@pytest.mark.parametrize("route", CAUSES)
@pytest.mark.parametrize("is_settled_at_once", [False, True])
def test_unordered_tasks_leave_their_keys_other_slots_free(sim: Simulation, route: str, is_settled_at_once) -> None:
    client = use_up_limits(sim)
    if is_settled_at_once:
        client.enqueue("api.free", {"key": "", "seconds": 1}, key="acme")
    client.enqueue_many(route, [{"key": "waits"}] * 2, **UNORDERED)
    sim.run(0.2)
    client.enqueue_many("api.free", [{"key": "passes", "seconds": 5}] * 3, **UNORDERED)
    sim.run(1)
    assert (starts_by_key()["waits"], starts_by_key()["passes"]) == (0, 2)


@pytest.mark.parametrize("route", CAUSES)
@pytest.mark.parametrize(("count", "ordered"), [(1, True), (4, False)])
def test_explanation_names_the_limit_for_which_an_earlier_task_waits(sim: Simulation, route, count, ordered) -> None:
    client = use_up_limits(sim)
    first, *_ = client.enqueue_many(route, [{"key": "waits"}] * count, **UNORDERED | {"ordered": ordered})
    later = client.enqueue("api.free", {"key": "later"}, **UNORDERED)
    sim.run(1)
    text = on_table(client, explanations.explain, later.info())
    assert CAUSES[route] in text and repr(first.id) in text and "free slot" not in text


def test_unordered_key_with_a_high_limit_does_not_fill_the_queue(sim: Simulation) -> None:
    client = sim.client()
    client.enqueue_many("api.limited", [{"key": "big", "seconds": 0.2}] * 400, **UNORDERED | {"limit": 400})
    sim.run(3)
    client.enqueue("api.limited", {"key": "small"}, key="small", limit=2).result(timeout=2)
