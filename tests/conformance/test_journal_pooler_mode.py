"""A journal listens through a pooler only in session mode, whichever sessions its probe happens to get."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import count
from queue import SimpleQueue
from random import Random

import psycopg
import pytest

from palm.journal.pooler_mode import owns_session
from palm.journal.urls import database_at, open_journal
from tests.support.services import pgbouncer


class TransactionPool:
    """A model of PgBouncer in transaction mode, in which other clients take and return sessions between our queries."""

    def __init__(self, rng: Random, address: str = "") -> None:
        self.rng, self.address = rng, address
        self.pids = count(rng.randrange(1 << 30))
        self.idle = [next(self.pids) for _ in range(rng.randrange(4))]
        self.busy = [next(self.pids) for _ in range(rng.randrange(4))]
        self.transactions = Counter[int]()
        self.reused_index, self.load = rng.choice([0, -1]), rng.random()

    def take(self) -> int:
        pid = self.idle.pop(self.reused_index) if self.idle else next(self.pids)
        self.transactions[pid] += 1
        return pid

    def execute(self, sql: str) -> list[tuple]:
        while self.rng.random() < self.load * 0.9:
            if self.busy and self.rng.random() < 0.5:
                self.idle.append(self.busy.pop(self.rng.randrange(len(self.busy))))
            elif self.idle:
                self.busy.append(self.take())
        self.idle.append(pid := self.take())
        return [(pid, self.transactions[pid], self.address)]

    def close(self) -> None:
        pass


def test_no_order_of_other_clients_makes_transaction_mode_look_like_session_mode() -> None:
    for seed in range(10_000):
        rng = Random(seed)
        pools = [TransactionPool(rng, address) for address in "ab"[: 1 + seed % 2]]
        assert not owns_session(pools[0], lambda rng=rng, pools=pools: rng.choice(pools)), seed


@contextmanager
def busy_application(url: str) -> Iterator[None]:
    has_ended = threading.Event()

    def query() -> None:
        with psycopg.connect(url, autocommit=True, prepare_threshold=None) as connection:
            while not has_ended.is_set():
                connection.execute("SELECT pg_sleep(0.002)")

    threads = [threading.Thread(target=query) for _ in range(3)]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        has_ended.set()
        for thread in threads:
            thread.join()


@pytest.mark.parametrize("round_robin", [0, 1])
def test_busy_pgbouncer_in_transaction_mode_gets_no_listen(postgres_url: str, round_robin: int) -> None:
    with pgbouncer(postgres_url, "pool_mode = transaction", f"server_round_robin = {round_robin}") as url:
        with busy_application(url):
            assert [database_at(url).listen("news") for _ in range(30)] == [None] * 30
        assert database_at(url).listen("news") is None  # with several idle sessions


@pytest.mark.parametrize("round_robin", [0, 1])
def test_busy_pgbouncer_in_session_mode_delivers_notifications(postgres_url: str, round_robin: int) -> None:
    with pgbouncer(postgres_url, "pool_mode = session", f"server_round_robin = {round_robin}") as url:
        with busy_application(url), closing(open_journal(url)) as journal:
            for _ in range(10):
                database_at(url).listen("news").close()
            journal.subscribe("news", (texts := SimpleQueue()).put)
            assert texts.get(timeout=30) == ""
            with journal.transaction() as tx:
                tx.notify("news", "hello")
            assert texts.get(timeout=30) == "hello"
