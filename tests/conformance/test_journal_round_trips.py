"""Batches of statements have the same effects on every journal, and the simulator counts PostgreSQL's round trips."""

from __future__ import annotations

import random
from contextlib import closing, suppress

import psycopg
import pytest

from palm import JournalError
from palm.journal.urls import open_journal
from palm.ports.journal import Journal
from palm.sim.journal import SimJournal
from palm.sim.kernel import Kernel
from tests.support.round_trips import counting_round_trips

INSERT = "INSERT INTO notes VALUES (?, ?)"
SELECT = "SELECT id, data FROM notes WHERE id >= ? ORDER BY id"


def create_notes(journal: Journal) -> None:
    with journal.transaction() as tx:
        tx.execute("CREATE TABLE notes (id BIGINT PRIMARY KEY, data BYTEA)")


def run_transaction(journal: Journal, seed: int) -> list[object]:
    """Run a random transaction, and return all that it has read."""
    rng = random.Random(seed)
    first = seed * 100
    rows = ((id, b"?%s" * rng.choice([0, 1, 1, 2_000, 100_000])) for id in range(first, first + 100))
    read_only = rng.random() < 0.2
    steps = ["query", "plain", "queries"] + ([] if read_only else ["defer", "many", "batch", "notify", "reject"])
    seen: list[object] = [journal.read([(SELECT, [first - 100])] * rng.randrange(3))]
    with suppress(KeyError), journal.transaction(read_only=read_only) as tx:
        for step in rng.choices(steps, k=rng.randrange(6)):
            match step:
                case "query":
                    seen.append(tx.execute(SELECT, [first - 100]))
                case "plain":
                    seen.append(tx.execute("SELECT COUNT(*), '5%?' FROM notes"))
                case "queries":
                    seen.append(tx.execute_batch([(SELECT, [first + index]) for index in range(rng.randrange(3))]))
                case "defer":
                    tx.defer(INSERT, next(rows))
                case "many":
                    tx.executemany(INSERT, [next(rows) for _ in range(rng.randrange(3))])
                case "batch":
                    seen.append(tx.execute_batch([(SELECT, [first]), (INSERT, next(rows)), (SELECT, [first])]))
                case "notify":
                    tx.notify("channel", "text")
                case "reject":
                    tx.defer("SAVEPOINT attempt")
                    row = next(rows)
                    bad_row = rng.choice([row, (-1, "\ud800")])  # the server rejects one, and the client the other
                    with pytest.raises(JournalError, match="rejected a value"):
                        tx.execute_batch([(INSERT, row), (INSERT, bad_row), *[(SELECT, [first])] * 7])
                    tx.defer("ROLLBACK TO attempt")
        if not read_only and rng.random() < 0.3:
            seen.append(tx.commit_batch([(INSERT, next(rows)), (SELECT, [first])]))
            if rng.random() < 0.5:
                tx.execute(INSERT, next(rows))
        if rng.random() < 0.1:
            raise KeyError
    return seen


@pytest.mark.parametrize("fixture", ["postgres_url", "pgbouncer_url"])
def test_simulator_has_the_results_and_round_trips_of_postgresql(request, fixture: str, caplog) -> None:
    simulated = SimJournal(Kernel(0))
    with counting_round_trips(request.getfixturevalue(fixture)) as trips, closing(open_journal(trips.url)) as real:
        create_notes(real)
        create_notes(simulated)
        difference = trips.count - simulated.round_trips
        for seed in range(150):
            assert run_transaction(real, seed) == run_transaction(simulated, seed), seed
            assert trips.count - simulated.round_trips == difference, seed
    assert not caplog.records


def test_batches_work_with_a_libpq_that_has_no_pipelines(postgres_url: str, monkeypatch) -> None:
    monkeypatch.setattr(psycopg.Pipeline, "is_supported", lambda: False)
    simulated = SimJournal(Kernel(0))
    with closing(open_journal(postgres_url)) as real:
        create_notes(real)
        create_notes(simulated)
        for seed in range(30):
            assert run_transaction(real, seed) == run_transaction(simulated, seed), seed


def test_prepared_statements_are_bounded_and_follow_a_change_of_the_schema(postgres_url: str) -> None:
    with closing(open_journal(postgres_url)) as journal:
        create_notes(journal)
        with journal.transaction() as tx:
            tx.execute_batch([(f"SELECT {index // 7} + ?", [1]) for index in range(7 * 400)])
            tx.execute_batch([(INSERT, [1, b""]), *[("SELECT * FROM notes WHERE id = ?", [1])] * 7])
            assert tx.execute("SELECT COUNT(*) FROM pg_prepared_statements") == [(1,)]
            tx.execute("ALTER TABLE notes ADD COLUMN size BIGINT")
            assert tx.execute("SELECT * FROM notes WHERE id = ?", [1]) == [(1, b"", None)]


@pytest.mark.parametrize("has_pipelines", [True, False])
def test_a_batch_reports_which_statement_has_failed(postgres_url: str, has_pipelines: bool, monkeypatch) -> None:
    monkeypatch.setattr(psycopg.Pipeline, "is_supported", lambda: has_pipelines)
    with closing(open_journal(postgres_url)) as real:
        for journal in real, SimJournal(Kernel(0)):
            create_notes(journal)
            for index in range(20):
                ids = list(range(1, 21))
                ids[index] = "\ud800" if index % 3 == 2 else 0  # a value that cannot be encoded, or a duplicate
                with pytest.raises(JournalError) as caught, journal.transaction() as tx:
                    tx.defer(INSERT, [0, b""])
                    tx.execute_batch([(INSERT, [id, b""]) for id in ids])
                assert caught.value.statement_index == index
