"""The replacement for `RETURNING` that SQLite 3.34 needs, compared with the real clause."""

from __future__ import annotations

import sqlite3

import pytest
from hypothesis import given
from hypothesis import strategies as st

import palm
from palm.journal import sqlite_returning
from palm.testing import simulate
from tests.tasks.steps import Steps

STATEMENTS = (
    "INSERT INTO palm_t VALUES (?, ?) ON CONFLICT DO NOTHING RETURNING id, value",
    "INSERT INTO palm_t AS t VALUES (?, ?) ON CONFLICT (id) DO UPDATE SET value = 9 WHERE t.value < 2 RETURNING value",
    "UPDATE palm_t SET value = value + ? WHERE value = ? RETURNING id, value * 2",
    "DELETE FROM palm_t WHERE id = ? OR value = ?\n RETURNING value, id",
    "ROLLBACK",
)


@pytest.mark.skipif(not sqlite_returning.IS_BUILT_IN, reason="there is nothing to compare with")
@given(st.lists(st.tuples(st.sampled_from(STATEMENTS), st.tuples(st.integers(0, 3), st.integers(0, 3))), max_size=12))
def test_statements_return_and_change_the_same_rows(steps) -> None:
    real, old = (sqlite3.connect(":memory:", isolation_level=None) for _ in range(2))
    returning = sqlite_returning.Returning(old)
    for connection in real, old:
        connection.executescript("CREATE TABLE palm_t (id TEXT PRIMARY KEY, value INTEGER); BEGIN")
    for sql, values in [*steps, ("SELECT * FROM palm_t", ())]:
        if sql == "ROLLBACK":
            for connection in real, old:
                connection.execute(sql).execute("BEGIN")
        else:
            assert sorted(returning.execute(sql, values)) == sorted(real.execute(sql, values))
    real.close()
    old.close()


def test_tasks_and_named_jobs_run_without_the_clause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite_returning, "IS_BUILT_IN", False)
    with simulate(Steps, name="steps", seed=1) as sim:
        statements, client = [], sim.client()
        with sim.journal.transaction() as tx:
            tx.connection()._raw.set_trace_callback(statements.append)
        keyed = client.enqueue_many("steps.block", [0.5] * 2, key="k")
        late = client.enqueue("steps.note", 0, delay=0.1, expires=0.2)  # the claim trigger withholds it
        assert client.enqueue(["steps.note", "steps.run"], 0, after=keyed).result() == b"0.0"
        assert isinstance(late.info().error, palm.DeadlineExpired) and late.info().attempts == 0
        client.every("@daily", "steps.note", 0, name="daily")
        assert (
            client.unschedule("daily")
            and client.run("job", [0, 0], "steps.note", max_failures=None).ledger.delivered == 2
        )
        assert not any("RETURNING" in sql for sql in statements)
