"""`enqueue` with an id that belongs to a stored task, in each of its forms."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import product

import psycopg
import pytest

import palm
from palm.errors import BadRequest

ROUTES = ["shop.charge", "shop.refund", ["shop.charge", "mail.send"]]


@pytest.fixture(params=["sqlite", "postgresql", "connection"])
def sender(request, tmp_path) -> Iterator[tuple[palm.Client, dict]]:
    """A client, and the options with which it enqueues."""
    url = str(tmp_path / "journal.db") if request.param == "sqlite" else request.getfixturevalue("postgres_url")
    with palm.Client(journal=url) as client:
        if request.param == "connection":
            with psycopg.connect(url, autocommit=True) as connection:
                yield client, {"connection": connection}
        else:
            yield client, {}


def test_id_is_refused_exactly_if_its_task_has_another_route(sender) -> None:
    client, own = sender
    parent = client.enqueue("shop.open")
    variants = [{}, {"priority": 5, "delay": 9}, {"unique": "u"}, {"key": "k"}, {"after": [parent]}]
    for number, (first, second, options, extra) in enumerate(product(ROUTES, ROUTES, variants, [0, 2])):
        ids = [f"{number}-{index}" for index in range(1 + extra)]
        stored = client.enqueue(first, "first", id=ids[-1]).info()
        before = len(client.tasks(limit=1_000))
        if first == second:
            assert client.enqueue_many(second, ids, ids=ids, **options, **own)[-1].info() == stored
        else:
            with pytest.raises(BadRequest, match=f"the id '{ids[-1]}' belongs to a task for another route"):
                client.enqueue_many(second, ids, ids=ids, **options, **own)
            assert len(client.tasks(limit=1_000)) == before


def test_id_of_an_expired_task_is_free_for_any_route(sender) -> None:
    client, own = sender
    for ids in ["a"], ["b", "c"]:
        client.enqueue("shop.charge", id=ids[0], keep=0).cancel()
        tasks = client.enqueue_many("shop.refund", ids, ids=ids, **own)
        assert {task.info().route for task in tasks} == {"shop.refund"}


def test_only_one_of_concurrent_routes_gets_an_id(postgres_url: str) -> None:
    barrier = threading.Barrier(3)

    def is_added(route: object, id: int) -> bool:
        barrier.wait()
        try:
            return bool(client.enqueue(route, id=id))
        except BadRequest:
            return False

    with palm.Client(journal=postgres_url) as client, ThreadPoolExecutor(3) as pool:
        assert [sum(pool.map(is_added, ROUTES, [id] * 3)) for id in range(20)] == [1] * 20


def test_refusal_leaves_an_async_transaction_usable(postgres_url: str) -> None:
    async def run() -> list[str]:
        async with palm.AsyncClient(journal=postgres_url) as client:
            async with await psycopg.AsyncConnection.connect(postgres_url) as connection:
                await client.enqueue("shop.charge", id="order-7", connection=connection)
                with pytest.raises(BadRequest, match="order-7"):
                    await client.enqueue("shop.refund", id="order-7", connection=connection)
            return [info.route for info in await client.tasks()]

    assert asyncio.run(run()) == ["shop.charge"]
