"""Tasks that wait for a function's `limit` or `key_rate`: whom they hold up, and when they start."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from itertools import pairwise

import pytest

import palm
from palm.tasks import explanations
from palm.tasks.dispatch import key_rates
from palm.tasks.run_now import run_retries_now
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

    @palm.rpc(limit=5, key_rate="2/s")
    async def both(self, key: str, seconds: float = 0) -> None:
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


@pytest.mark.parametrize("unordered_between", [1, 2])
def test_ordered_task_overtakes_no_other_across_unordered_ones(sim: Simulation, unordered_between: int) -> None:
    client = use_up_limits(sim)
    client.enqueue("api.free", {"key": "", "seconds": 1}, key="acme")  # so that the others are unblocked together
    client.enqueue("api.limited", {"key": "first"}, key="acme", limit=4)
    client.enqueue_many("api.limited", [{"key": ""}] * unordered_between, **UNORDERED)
    client.enqueue("api.free", {"key": "last"}, key="acme", limit=4).result(100)
    assert [span.id for span in SPANS if span.id] == ["first", "last"]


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


def test_cancelled_tasks_leave_no_gap(sim: Simulation) -> None:
    _, *cancelled, last = sim.client().enqueue_many("api.paced", [{"key": "a"}] * 8, key="a", limit=10)
    sim.run(20)
    for task in cancelled:
        task.cancel()
    last.result(timeout=45)
    assert SPANS[1].start - SPANS[0].start == pytest.approx(60, abs=0.1)


@pytest.mark.parametrize("key_rate", ["10/s", None])
def test_waiting_tasks_get_the_rate_of_a_deploy(key_rate: str | None) -> None:
    class Deployed(palm.RegisteredServer):
        @palm.rpc(key_rate=key_rate)
        def paced(self, key: str) -> None:
            SPANS.append(Span(key, now(), now()))

    with Simulation(seed=1) as sim:
        [old] = sim.serve(Api)
        sim.client().enqueue_many("api.paced", [{"key": key} for key in "abcdef"], key="a", limit=4)
        sim.run(2)
        sim.drain(old.name)
        sim.run(3)
        sim.serve(Deployed, name="api")
        sim.run(7)
    assert [span.id for span in SPANS] == [*"abcdef"]


@pytest.mark.parametrize(("limit", "value"), [("MAX_RECHECKS_PER_S", 5), ("MAX_RECHECKED_BYTES_PER_S", 50)])
def test_large_backlog_is_compared_again_at_a_bounded_rate(limit: str, value: int, monkeypatch) -> None:
    monkeypatch.setattr(key_rates, limit, value)
    with simulate(Api, name="api", seed=1) as sim:
        for key in range(10):
            sim.client().enqueue_many("api.paced", [{"key": "a"}] * 21, key=key, limit=21, key_rate="1/h")
        sim.run(3)
        statements: list[str] = []
        sim.journal._data.set_trace_callback(statements.append)
        sim.run(20)
    delays = {text for text in statements if "SET state = 'scheduled'" in text and "paced_until" in text}
    assert 50 < len(delays) <= 5 * 20 and len(SPANS) == 10


def test_run_now_compares_waiting_tasks_with_their_rate_again(sim: Simulation) -> None:
    client = sim.client()
    for key in "ab":
        client.enqueue_many("api.paced", [{"key": key}] * 3, key=key, limit=4)
    sim.run(1)
    assert on_table(client, lambda table: run_retries_now(table, None, "", None, key="a")) == 2
    sim.run(30)
    assert starts_by_key() == {"a": 1, "b": 1}


@pytest.mark.parametrize(("big_keys", "ordered"), [(1, False), (1, True), (3, False), (8, False)])
def test_keys_with_high_limits_leave_small_ones_their_rate(sim: Simulation, big_keys: int, ordered: bool) -> None:
    client, options = sim.client(), {"limit": 100, "key_rate": "100/s", "ordered": ordered}
    for key in range(big_keys):
        client.enqueue_many("api.both", [{"key": "big", "seconds": 0.2}] * 160, key=key, **options)
    sim.run(1)
    SPANS.clear()
    for key in "ab":
        client.enqueue_many("api.both", [{"key": key, "seconds": 0.2}] * 20, key=key, limit=4, ordered=ordered)
    sim.run(5)
    starts = starts_by_key()
    assert 8 <= starts["a"] <= 10 and 8 <= starts["b"] <= 10 and starts.total() > 110, starts


@pytest.mark.parametrize("rate", [10, 11])
def test_only_a_rate_above_ten_makes_up_for_slow_claims(sim: Simulation, rate: int) -> None:
    sim.journal.round_trip_ns = 3_000_000
    sim.client().enqueue_many("api.paced", [{"key": "a"}] * 41, key="a", limit=4, key_rate=f"{rate}/s")[-1].result()
    gaps = [later.start - earlier.start for earlier, later in pairwise(SPANS)]
    if rate > 10:
        assert sum(gaps) == pytest.approx(40 / rate, abs=0.1)
    else:
        assert min(gaps) > 1 / rate - 0.005 and 40 / rate < sum(gaps) < 1.3 * 40 / rate
