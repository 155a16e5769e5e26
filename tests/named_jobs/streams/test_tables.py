"""The SQL of streams gives the same answers on SQLite and on PostgreSQL."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from unittest import mock

import pytest

from palm.journal.urls import open_journal
from palm.named_jobs.job_records import ROWS_PER_STATEMENT
from palm.named_jobs.streams.tables import StateTable

INSERT_JOB = (
    "INSERT INTO palm_jobs (namespace, name, token, source, route, sinks, owner, state, created_at, updated_at) "
    "VALUES ('', '', '', '', '', '', '', '', 0, 0) RETURNING id"
)


@pytest.mark.parametrize("kind", ["sqlite", "postgresql"])
def test_states_are_saved_paged_and_deleted_with_their_job(kind: str, tmp_path: Path, request) -> None:
    url = f"sqlite:///{tmp_path}/journal.db" if kind == "sqlite" else request.getfixturevalue("postgres_url")
    ends = (-5, 7, 2**60)
    states = {(end, b'"%d\xc3\xa9?"' % n): b"\0%d" % n for end in ends for n in range(ROWS_PER_STATEMENT)}
    first, second, *rest = sorted(states)
    with closing(open_journal(url)) as journal, journal.transaction() as tx:
        [(job,)] = tx.execute(INSERT_JOB)
        table, other = StateTable(job, 0), StateTable(job, 1)
        table.save(tx, [(*state_key, value) for state_key, value in states.items()])
        other.save(tx, [(*first, b"other")])
        table.save(tx, [(*first, None), (*second, b"")])
        assert table.load(tx, states) == {second: b""} | {slot: states[slot] for slot in rest}
        assert [row[:2] for row in table.page(tx, 10 * ROWS_PER_STATEMENT, after=second, until=7)] == [
            one for one in rest if one[0] <= 7
        ]
        table.archive(tx, table.page(tx, len(rest), until=2**60), now=0)
        assert table.load_closed(tx, {second, rest[-1]}) == {second: b""}
        assert list(table.load(tx, states)) == rest[-1:] and table.last_window_end(tx) == 2**60
        assert other.load(tx, states) == {first: b"other"}
        tx.execute("DELETE FROM palm_jobs")
        assert table.last_window_end(tx) is None


def test_batches_of_any_size_share_a_few_statements() -> None:
    """Drivers keep each compiled statement, so a new one for every batch would make memory grow."""
    tx, rows = mock.Mock(), [(0, b"%d" % n, b"") for n in range(3 * ROWS_PER_STATEMENT)]
    for count in range(0, len(rows), 97):
        StateTable(1, 0).save(tx, rows[:count])
    assert len({call.args[0] for call in tx.defer.call_args_list}) == ROWS_PER_STATEMENT.bit_length()
