"""`unique=` in the simulator, and in callers' transactions on PostgreSQL."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import date
from itertools import permutations
from uuid import UUID

import psycopg
import pytest
from psycopg.rows import dict_row

import palm
from palm.errors import BadRequest
from palm.journal.urls import open_journal
from palm.tasks import blocking
from palm.tasks.dispatch.claims import Claims
from palm.tasks.records import Lane, queue_for
from palm.tasks.requests import EnqueueOptions
from palm.tasks.transaction import task_transaction
from palm.testing import Simulation, simulate
from tests.tasks.steps import started


def test_waiting_task_absorbs_only_the_same_value_route_and_payload(steps_sim: Simulation) -> None:
    client = steps_sim.client()
    first = client.enqueue("steps.run", 1, unique=7, delay=5)
    assert client.enqueue(["steps.run"], 1, unique="7", priority=3, expires=1, id="ignored").id == first.id
    others = [
        client.enqueue("steps.run", 1, unique=8),
        client.enqueue("steps.run", 2, unique=7),
        client.enqueue("steps.note", 1, unique=7),
        client.enqueue("steps.run", 1),
    ]
    steps_sim.run(10)
    assert sorted(started()) == sorted({first.id, *(task.id for task in others)}) and len(started()) == 5


def test_each_enqueue_gets_the_result_of_its_own_payload() -> None:
    """Each of these strings has the same bytes as another value."""

    class Echo(palm.RegisteredServer):
        def show(self, value: str | int | list[int] | None) -> str:
            return repr(value)

    values = [7, "7", [1], "[1]", "seven", '"seven"', "null", "", "[" * 5000, "1" * 5000]
    with simulate(Echo, name="echo", seed=1) as sim:
        client = sim.client()
        tasks = [client.enqueue("echo.show", value, unique="x", delay=5) for value in values * 2]
        assert [task.result(returns=str) for task in tasks] == [repr(value) for value in values * 2]
        assert len({task.id for task in tasks}) == len(values)


def test_bytes_and_values_absorb_each_other_only_if_a_function_reads_them_alike() -> None:
    """The gateway and the command line enqueue bytes, whose quotes are never added or removed."""

    class Echo(palm.RegisteredServer):
        def text(self, value: str) -> str:
            return value

    day, id = date(2030, 1, 31), UUID(int=5)
    values = [day, b'"2030-01-31"', '"2030-01-31"', id, f'"{id}"'.encode(), "7", b"7", "seven", b"seven"]
    with simulate(Echo, name="echo", seed=1) as sim:
        client = sim.client()
        alone = {value: client.enqueue("echo.text", value).result() for value in values}
        pairs = {
            pair: client.enqueue_many("echo.text", pair, unique=number, delay=5)
            for number, pair in enumerate(permutations(values, 2))
        }
        for pair, tasks in pairs.items():
            assert [task.result() for task in tasks] == [alone[value] for value in pair]
        assert len({task.id for task in pairs["seven", b"seven"]}) == 1


def test_task_that_has_been_claimed_or_cancelled_absorbs_nothing(steps_sim: Simulation) -> None:
    client, route = steps_sim.client(), "absent.run"
    running = client.enqueue("steps.run", 5, unique="x")
    steps_sim.run(1)
    assert running.state == "running" and client.enqueue("steps.run", 5, unique="x").id != running.id
    cancelled = client.enqueue(route, 0, unique="x")
    assert cancelled.cancel() and client.enqueue(route, 0, unique="x").id != cancelled.id


def test_task_that_may_never_start_absorbs_nothing_and_a_dependent_is_never_absorbed(steps_sim: Simulation) -> None:
    client = steps_sim.client()
    parent = client.enqueue("steps.run", 9)
    options = [{"expires": 3}, {"expires": 3}, {"after": parent}, {}, {"after": parent}]
    assert len({client.enqueue("steps.note", 0, unique="x", delay=5, **one).id for one in options}) == 5


def test_bulk_enqueue_adds_each_payload_once_and_an_existing_id_comes_first(steps_sim: Simulation) -> None:
    client = steps_sim.client()
    client.enqueue("steps.note", 1, id="done").result()
    client.enqueue("steps.note", 1, id="waits", unique="x", delay=5)
    tasks = client.enqueue_many("steps.note", [1, 2, 2, 1, 3], ids=["a", "b", "c", "done", "e"], unique="x", delay=5)
    assert [task.id for task in tasks] == ["waits", "b", "b", "done", "e"]
    assert len(client.tasks("waiting")) == 3


@pytest.mark.parametrize("value", [True, "", 1.5, "a\tb"])
def test_invalid_value_is_refused(steps_sim: Simulation, value) -> None:
    with pytest.raises(BadRequest, match="the unique value"):
        steps_sim.client().enqueue("steps.note", 0, unique=value)


@pytest.fixture
def client(postgres_url: str) -> Iterator[palm.Client]:
    with palm.Client(journal=postgres_url, timeout=5) as client:
        yield client


def claim(url: str) -> list[str]:
    """Claim the ready tasks of `search.index`, as a dispatcher does."""
    with closing(open_journal(url)) as journal, task_transaction(journal, "palm") as tx:
        lane = Lane(queue_for("search.index", 0).key)
        return [one.id for one in tx.run(Claims("palm", "search", "worker").claim(tx, lane, 0, 10))[0]]


def enqueue(client: palm.Client, **options) -> str:
    return client.enqueue("search.index", {"product": 7}, unique="product-7", **options).id


def test_concurrent_enqueues_add_one_task(client: palm.Client) -> None:
    client.tasks()
    with ThreadPoolExecutor(8) as threads:
        assert len(set(threads.map(lambda _: enqueue(client), range(24)))) == 1


@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ"])
def test_task_is_held_until_every_callers_transaction_has_ended(client: palm.Client, postgres_url: str, level) -> None:
    waiting = enqueue(client)
    with psycopg.connect(postgres_url, row_factory=dict_row) as first, psycopg.connect(postgres_url) as second:
        for connection in first, second:
            connection.execute(f"SET TRANSACTION ISOLATION LEVEL {level}; SET lock_timeout = '1s'")
            assert enqueue(client, connection=connection) == waiting
        assert enqueue(client) == waiting
        first.commit()
        assert claim(postgres_url) == []
    assert claim(postgres_url) == [waiting]


@pytest.mark.parametrize("event", ["claimed", "cancelled", "locked", "serializable"])
def test_callers_transaction_adds_a_task_instead_of_waiting_or_failing(client, postgres_url: str, event: str) -> None:
    """The caller's snapshot still shows the task as waiting."""
    waiting, level = enqueue(client), "SERIALIZABLE" if event == "serializable" else "REPEATABLE READ"
    with psycopg.connect(postgres_url) as connection, psycopg.connect(postgres_url) as other:
        connection.execute(f"SET TRANSACTION ISOLATION LEVEL {level}; SET lock_timeout = '1s'; SELECT 1")
        if event == "claimed":
            assert claim(postgres_url) == [waiting]
        elif event == "cancelled":
            assert client.task(waiting).cancel()
        elif event == "locked":
            other.execute("SELECT 1 FROM palm_tasks FOR UPDATE")
        added = enqueue(client, connection=connection)
        assert added != waiting
    assert added in claim(postgres_url)


def test_held_task_keeps_nobody_waiting(client: palm.Client, postgres_url: str) -> None:
    """Unblocking it takes a lock on the whole namespace, so that must not wait for the caller's commit."""
    owner = client.enqueue("search.other", key="k")
    waiting = client.task(enqueue(client, key="k"))
    with psycopg.connect(postgres_url) as connection:
        assert enqueue(client, key="k", connection=connection) == waiting.id
        dependent = client.enqueue("search.other", after=waiting)
        assert owner.cancel() and not waiting.info().is_blocked and claim(postgres_url) == []
        with closing(open_journal(postgres_url)) as journal, task_transaction(journal, "palm") as tx:
            assert 3 not in tx.run(blocking.unchecked(tx, 0)), "a dispatcher would check the dependent again and again"
        assert waiting.cancel() and dependent.state == "failed"


def test_overlapping_transactions_cannot_hold_a_task_forever(client: palm.Client, postgres_url: str) -> None:
    waiting = enqueue(client)
    with psycopg.connect(postgres_url) as first, psycopg.connect(postgres_url) as second:
        assert enqueue(client, connection=first) == waiting
        second.execute("UPDATE palm_tasks SET due_at = due_at - 60")
        second.commit()
        assert enqueue(client, connection=second) != waiting
        first.commit()
        assert claim(postgres_url) == [waiting]


def test_async_client_holds_a_task_in_its_transaction(client: palm.Client, postgres_url: str) -> None:
    async def main() -> None:
        async with (
            palm.AsyncClient(journal=postgres_url) as aclient,
            await psycopg.AsyncConnection.connect(postgres_url) as connection,
        ):
            tasks = await aclient.enqueue_many(
                "search.index", [{"product": 7}] * 2, unique="product-7", connection=connection
            )
            assert [task.id for task in tasks] == [waiting] * 2 and claim(postgres_url) == []

    waiting = enqueue(client)
    asyncio.run(main())
    assert claim(postgres_url) == [waiting]


HEADER_SETS = [{}, {"tenant": "a"}, {"tenant": "b"}, {"tenant": ""}, {"tenant": "a", "user": "ann"}]
TRACING = [{}, {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01", "baggage": "a=1"}, {"X-B3-SpanId": "7", "b3": "8"}]


@pytest.mark.parametrize("in_transaction", [False, True])
def test_tasks_absorb_each_other_if_their_headers_differ_only_in_tracing(client, postgres_url, in_transaction) -> None:
    with psycopg.connect(postgres_url, row_factory=dict_row) as connection:
        options = {"connection": connection} if in_transaction else {}
        rounds = [
            [enqueue(client, headers=dict(order(headers.items())) | tracing, **options) for headers in HEADER_SETS]
            for tracing, order in zip(TRACING, [list, reversed, list], strict=True)
        ]
    assert rounds == [rounds[0]] * 3 and len(set(rounds[0])) == len(HEADER_SETS)


@pytest.mark.parametrize("stored", HEADER_SETS)
def test_task_whose_key_omits_its_headers_absorbs_only_the_same_headers(stored, tmp_path, monkeypatch) -> None:
    """Release 0.16.0 stores such keys."""
    unique_key = EnqueueOptions.unique_key
    with palm.Client(journal=tmp_path / "journal.db") as client:
        with monkeypatch.context() as patch:
            patch.setattr(EnqueueOptions, "unique_key", lambda request, task, headers: unique_key(request, task, []))
            old = enqueue(client, headers=stored)
        absorbed = [headers for headers in reversed(HEADER_SETS) if enqueue(client, headers=headers) == old]
    assert absorbed == [stored]
