"""`key_rate=` and `ordered=` of `enqueue` are validated, and reach the task's row."""

from __future__ import annotations

import asyncio
from contextlib import closing

import psycopg
import pytest

import palm
from palm.errors import BadRequest
from palm.journal.urls import open_journal
from palm.ports.journal import Journal
from palm.testing import Simulation, simulate

OPTIONS = {"key": "tenant", "key_rate": "30/min", "ordered": False}


def stored(journal: Journal) -> list[tuple]:
    with journal.transaction() as tx:
        return [tuple(row) for row in tx.execute("SELECT key_rate, is_unordered FROM palm_tasks ORDER BY number")]


def test_clients_store_the_options(postgres_url: str) -> None:
    async def enqueue() -> None:
        async with palm.AsyncClient(journal=postgres_url) as client:
            await client.enqueue("mail.send", **OPTIONS)
            await client.enqueue_many("mail.send", [1, 2], **OPTIONS)

    with palm.Client(journal=postgres_url) as client, psycopg.connect(postgres_url) as connection:
        client.enqueue("mail.send", key="tenant")
        client.enqueue("mail.send", **OPTIONS)
        client.enqueue_many("mail.send", [1, 2], ids=["a", "b"], **OPTIONS)
        client.enqueue("mail.send", connection=connection, **OPTIONS)
    asyncio.run(enqueue())
    with closing(open_journal(postgres_url)) as journal:
        assert stored(journal) == [(None, 0), *[(0.5, 1)] * 7]


def test_function_stores_the_options() -> None:
    class Parent(palm.RegisteredServer):
        def split(self, _: bytes) -> None:
            self.enqueue("mail.send", **OPTIONS)
            self.enqueue_many("mail.send", [1, 2], **OPTIONS)

    with simulate(Parent, name="parent") as sim:
        sim.client().enqueue("parent.split").result()
        assert stored(sim.journal) == [(None, 0), *[(0.5, 1)] * 3]


@pytest.mark.parametrize("key_rate", [None, "2/s", "30/min", "1/min", "7/h"])
@pytest.mark.parametrize("ordered", [True, False])
def test_info_has_the_options(sim: Simulation, key_rate: str | None, ordered: bool) -> None:
    fields = sim.client().enqueue("mail.send", key="tenant", key_rate=key_rate, ordered=ordered).info().as_dict()
    assert (fields["key_rate"], fields["ordered"]) == (key_rate, ordered)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"key_rate": "2/s"}, "key_rate needs a key"),
        ({"ordered": False}, "ordered=False needs a key"),
        *[({"key": 1, "key_rate": rate}, 'key_rate is .*as in "50/s"') for rate in (2, "2", "0/s", "2/day", "")],
        *[({"key": 1, "ordered": value}, "ordered is .*True or False") for value in (0, None, "false")],
    ],
)
def test_invalid_option_is_refused(sim: Simulation, options: dict, message: str) -> None:
    with pytest.raises(BadRequest, match=message):
        sim.client().enqueue("mail.send", **options)
