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
