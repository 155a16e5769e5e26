"""Any series of transactions leaves each journal like a dict, and publishes the notifications of those that commit.

The adapters buffer statements, choose their protocol by size, and reuse connections. The outcome must not depend on
that, or on how the previous transaction has ended.
"""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from queue import SimpleQueue

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from palm import JournalError
from palm.journal.urls import open_journal
from palm.ports.journal import Journal, Transaction
from tests.support.examples import scaled
from tests.support.rare_states import reach

PUT = "INSERT INTO notes VALUES (?, ?, ?) ON CONFLICT (id) DO UPDATE SET text = excluded.text, data = excluded.data"
NOT_A_ROW = (0, None, b"")
"""Violates NOT NULL."""

ROW = st.tuples(
    st.integers(0, 2),
    st.sampled_from(["", "it's", "100% ?", "%s", "\\'; --", "ünï"]),
    st.sampled_from([b"", b"\0\xff'", bytes(5_000)]),
)
STEP = st.one_of(
    st.tuples(st.sampled_from(["execute", "defer"]), ROW),
    st.tuples(st.just("executemany"), st.lists(ROW, max_size=3)),
    st.tuples(st.just("notify"), st.sampled_from(["news", "weather"])),
    st.tuples(st.sampled_from(["read", "savepoint"]), st.none()),
)
ENDINGS = ["commit", "commit", KeyError, KeyboardInterrupt, SystemExit, "execute", "executemany", "defer"]
"""An exception is raised in the block, and a method's name makes that method write an invalid row."""


def rows_in(tx: Transaction) -> dict[int, tuple]:
    return {row[0]: row for row in tx.execute("SELECT * FROM notes")}


def perform(tx: Transaction, steps: list[tuple], rows: dict[int, tuple], news: list[str], label: str) -> None:
    """Take the steps both in the transaction and on `rows` and `news`."""
    for index, (method, argument) in enumerate(steps):
        if method == "read":
            assert rows_in(tx) == rows
        elif method == "savepoint":
            tx.execute("SAVEPOINT attempt")
            with pytest.raises(JournalError, match="rejected a value"):
                tx.execute(PUT, NOT_A_ROW)
            tx.execute("ROLLBACK TO attempt")
        elif method == "notify":
            tx.notify(argument, text := f"{label}.{index}")
            news += [text] * (argument == "news")
        else:
            getattr(tx, method)(PUT, argument)
            rows.update({row[0]: row for row in (argument if method == "executemany" else [argument])})


def check_transactions(journal: Journal, other: Journal, received: SimpleQueue[str], transactions: list[tuple]) -> None:
    committed, published = dict[int, tuple](), list[str]()
    for number, (steps, ending) in enumerate(transactions):
        rows, news, raised = dict(committed), list[str](), None
        try:
            with journal.transaction() as tx:
                perform(tx, steps, rows, news, str(number))
                if isinstance(ending, type):
                    raise ending
                if ending != "commit":
                    getattr(tx, ending)(PUT, [NOT_A_ROW] if ending == "executemany" else NOT_A_ROW)
        except (KeyError, KeyboardInterrupt, SystemExit, JournalError) as error:
            raised = error  # its traceback keeps the connection from being collected, as a caller's would
        if ending == "commit":
            assert raised is None
            committed, published = rows, published + news
        else:
            assert raised.reason == "data" if isinstance(ending, str) else type(raised) is ending
            if rows != committed:
                reach("an interrupt undoes a write" if ending is KeyboardInterrupt else "an error undoes a write")
            if news:
                reach("a notification is rolled back")
        with other.transaction() as tx:
            if other.dialect == "postgresql":
                tx.execute("LOCK TABLE notes NOWAIT")  # as every write transaction of SQLite does
            assert rows_in(tx) == committed
    with journal.transaction() as tx:
        tx.execute("DELETE FROM notes")
        tx.notify("news", "end")
    assert list(iter(lambda: received.get(timeout=30), "end")) == published


@pytest.mark.reaches("an interrupt undoes a write", "an error undoes a write", "a notification is rolled back")
@pytest.mark.parametrize("dialect", ["sqlite", "postgresql"])
def test_transactions_are_atomic_however_they_end(dialect: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    url = f"{tmp_path}/journal.db" if dialect == "sqlite" else request.getfixturevalue("postgres_url")
    received: SimpleQueue[str] = SimpleQueue()

    @settings(max_examples=scaled(120), suppress_health_check=list(HealthCheck))
    @given(st.lists(st.tuples(st.lists(STEP, max_size=4), st.sampled_from(ENDINGS)), min_size=2, max_size=4))
    def check(transactions: list[tuple]) -> None:
        check_transactions(journal, other, received, transactions)

    with closing(open_journal(url)) as journal, closing(open_journal(url)) as other:
        with journal.transaction() as tx:
            tx.execute("CREATE TABLE notes (id BIGINT PRIMARY KEY, text TEXT NOT NULL, data BYTEA)")
        other.subscribe("news", received.put)
        assert received.get(timeout=30) == ""
        check()
