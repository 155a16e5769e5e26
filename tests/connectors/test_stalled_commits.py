"""An owner that freezes while it sends a commit to PostgreSQL does not block a takeover."""

from contextlib import closing

import pytest

from palm import Client
from palm.named_jobs import stalled_commits

psycopg = pytest.importorskip("psycopg")


def test_takeover_ends_a_session_that_has_stalled_in_a_pipeline(letters, postgres_url, monkeypatch) -> None:
    monkeypatch.setattr(stalled_commits, "MAX_SILENCE_S", 0.5)
    with Client(letters.endpoint, journal=postgres_url) as client, closing(psycopg.connect(postgres_url)) as owner:
        client.run("job", [b"a"], "letters.echo")
        owner.execute("UPDATE palm_jobs SET state = 'running'")
        owner.commit()
        owner.execute("UPDATE palm_jobs SET commits = commits + 1")
        owner.pgconn.enter_pipeline_mode()
        owner.pgconn.send_query_params(b"SELECT 1", None)
        owner.pgconn.send_flush_request()
        owner.pgconn.flush()
        owner.pgconn.get_result()
        assert client.run("job", [b"a"], "letters.echo").ledger.delivered == 1


def test_takeover_spares_a_slow_copy_that_only_references_the_job(letters, postgres_url, monkeypatch) -> None:
    monkeypatch.setattr(stalled_commits, "MAX_SILENCE_S", 0.0)
    with Client(letters.endpoint, journal=postgres_url) as client, closing(psycopg.connect(postgres_url)) as user:
        client.run("job", [b"a"], "letters.echo")
        user.execute("UPDATE palm_jobs SET state = 'stopped'; CREATE TABLE audit (job BIGINT REFERENCES palm_jobs)")
        user.commit()
        user.execute("INSERT INTO audit SELECT id FROM palm_jobs")
        with user.cursor().copy("COPY audit FROM STDIN"):
            client.run("job", [b"a"], "letters.echo")
        assert user.execute("SELECT COUNT(*) FROM audit").fetchall() == [(1,)]
