"""A worker that freezes in the middle of a request to PostgreSQL does not keep its tasks locked."""

from contextlib import ExitStack, closing

import pytest

import palm
from palm.journal.urls import open_journal
from palm.tasks.dispatch import stalled_sessions
from palm.tasks.transaction import task_transaction
from tests.support.cluster import wait_until


@pytest.mark.parametrize(
    ("namespace", "dispatcher", "alive", "is_ended"),
    [
        ("palm", "one", [], True),
        ("palm", "one", ["two"], True),
        ("palm", "one", ["one", "two"], False),
        ("other", "one", [], False),
        ("palm", None, [], False),
    ],
)
def test_only_a_dead_dispatchers_session_is_ended(postgres_url, monkeypatch, namespace, dispatcher, alive, is_ended):
    def is_stalled() -> bool:
        with task_transaction(journal, "palm") as tx:
            return tx.run(stalled_sessions.has_stalled_session(tx))

    monkeypatch.setattr(stalled_sessions, "MAX_SILENCE_S", 0.0)
    with closing(open_journal(postgres_url)) as journal, ExitStack() as stack:
        if is_ended:
            stack.enter_context(pytest.raises(palm.JournalError, match="unavailable"))
        frozen = stack.enter_context(task_transaction(journal, namespace))
        if dispatcher:
            stalled_sessions.label_session(frozen, dispatcher)
        frozen.execute("SELECT txid_current()")
        assert not is_stalled()
        pgconn = frozen.raw._raw.pgconn
        pgconn.enter_pipeline_mode()
        pgconn.send_query_params(b"SELECT 1", None)
        pgconn.send_flush_request()
        pgconn.flush()
        while pgconn.get_result():
            pass
        pgconn.exit_pipeline_mode()  # without a Sync, for which the server keeps waiting
        wait_until(is_stalled, 30, lambda: "the session does not count as stalled")
        stalled_sessions.end_stalled_sessions(journal, "palm", alive)
