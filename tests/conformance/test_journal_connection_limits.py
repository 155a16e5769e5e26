"""At PostgreSQL's connection limit, transactions come before listeners."""

from __future__ import annotations

import uuid
from contextlib import closing
from queue import SimpleQueue
from urllib.parse import urlsplit

import pytest

from palm import Client, HandlerFailed, JournalError
from palm.journal import pool, subscriptions
from palm.journal.connection_limits import Login
from palm.journal.urls import database_at, open_journal
from palm.ports.journal import journal_timeout
from tests.conformance.test_journal_deployments import sql
from tests.support.cluster import cluster, wait_until
from tests.support.services import pgbouncer


class LimitedDatabase:
    def __init__(self, admin_url: str, kind: str) -> None:
        self.kind = kind
        self._admin_url = admin_url.rpartition("/")[0] + "/postgres"  # so that it does not count against the limit
        self._role, database = f"role_{uuid.uuid4().hex}", admin_url.rpartition("/")[2]
        self._name = self._role if kind == "role" else database
        self._sessions = f"FROM pg_stat_activity WHERE usename = '{self._role}'"
        self.url = admin_url.replace("palm@", f"{self._role}@")
        sql(self._admin_url, f"CREATE ROLE {self._role} LOGIN; ALTER DATABASE {database} OWNER TO {self._role}")

    def set_limit(self, limit: int) -> None:
        sql(self._admin_url, f"ALTER {self.kind} {self._name} CONNECTION LIMIT {limit}")

    def end_sessions(self) -> None:
        sql(self._admin_url, f"SELECT pg_terminate_backend(pid) {self._sessions}")

    def which_sessions_listen(self) -> list[bool]:
        return [listens for (listens,) in sql(self._admin_url, f"SELECT query LIKE 'LISTEN%' {self._sessions}")]


@pytest.fixture(params=["role", "database"])
def database(request, postgres_url: str) -> LimitedDatabase:
    return LimitedDatabase(postgres_url, request.param)


def test_transaction_gets_the_connection_of_another_clients_listener(database: LimitedDatabase, caplog) -> None:
    texts: SimpleQueue[str] = SimpleQueue()
    database.set_limit(1)
    with closing(open_journal(database.url)) as listening, closing(open_journal(database.url)) as working:
        listening.subscribe("news", texts.put)
        assert texts.get(timeout=30) == ""
        assert working.read([("SELECT 1", ())]) == [[(1,)]]
        wait_until(lambda: "polls" in caplog.text, 30, lambda: caplog.text)
        with pytest.raises(JournalError, match=f"{database.kind}'s CONNECTION LIMIT.*fewer worker.*PgBouncer"):
            listening.read([("SELECT 1", ())])


def test_listener_reconnects_only_once_there_is_room_for_both(database: LimitedDatabase, caplog, monkeypatch) -> None:
    monkeypatch.setattr(subscriptions, "LIMIT_PAUSE_S", (0.1, 0.2))
    texts: SimpleQueue[str] = SimpleQueue()
    with closing(open_journal(database.url)) as journal:
        journal.read([])
        journal.subscribe("news", texts.put)
        assert texts.get(timeout=30) == ""
        database.set_limit(1)
        database.end_sessions()
        wait_until(lambda: "polls" in caplog.text, 30, lambda: caplog.text)
        wait_until(lambda: database.which_sessions_listen() == [False], 30, lambda: "no working connection")
        database.set_limit(2)
        assert texts.get(timeout=30) == ""
    assert caplog.text.count(f"{database.kind}'s CONNECTION LIMIT") == 1


def test_listener_does_not_keep_the_last_session_of_a_pooler(postgres_url: str, caplog, monkeypatch) -> None:
    monkeypatch.setattr(pool, "LISTEN_TIMEOUT_S", 2)
    connected = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND query ^@ 'SELECT pg_backend_pid'"
    with (
        pgbouncer(postgres_url, "pool_mode = session", "default_pool_size = 2") as url,
        closing(open_journal(url)) as first,
        closing(open_journal(url)) as second,
        closing(open_journal(url)) as third,
    ):
        first.read([])
        first.subscribe("news", lambda text: None)
        wait_until(lambda: sql(postgres_url, connected), 30, lambda: "the listener has no session")
        with journal_timeout(30):
            assert second.read([("SELECT 1", ())]) == [[(1,)]]
        with pytest.raises(JournalError, match="default_pool_size.*transaction mode"), journal_timeout(2):
            third.read([])
        wait_until(lambda: "default_pool_size" in caplog.text, 30, lambda: caplog.text)


REPORTS = """
import palm, psycopg

class Reports(palm.RegisteredServer):
    def connect(self, url: str) -> None:
        psycopg.connect(url).close()
"""


def test_worker_gives_its_listener_only_to_a_task_that_could_use_it(postgres_url, replicated_postgres, tmp_path):
    """The warehouse is another server, whose role has the same name."""
    database = LimitedDatabase(postgres_url, "role")
    role = database.url.removeprefix("postgresql://").partition("@")[0]
    warehouse = f"127.0.0.1:{replicated_postgres[0]}/postgres"
    sql(f"postgresql://palm@{warehouse}", f"CREATE ROLE {role} LOGIN CONNECTION LIMIT 0")
    (script := tmp_path / "reports.py").write_text(REPORTS)
    with cluster() as real, Client(real.endpoint, journal=postgres_url) as client:
        worker = real.serve("--journal", database.url, script=str(script))
        wait_until(lambda: any(database.which_sessions_listen()), 30, lambda: worker.output)
        database.set_limit(2)
        for url in f"postgresql://{role}@{warehouse}", database.url:
            with pytest.raises(HandlerFailed, match="too many connections"):
                client.enqueue("reports.connect", url).result(30)
        _, _, cause = worker.wait_for("so this process polls").partition("so this process polls")
    assert f"port {urlsplit(postgres_url).port} " in cause.splitlines()[0]


@pytest.mark.parametrize(
    ("hosts", "refusal", "may_share"),
    [
        (["db", "10.0.0.1"], 'server at "10.0.0.1", port 5432 failed', True),
        (["db", "10.0.0.1"], 'server at "alias" (10.0.0.1), port 5432 failed', True),
        (["db", "10.0.0.1"], 'server at "old", port 5432 failed, server at "db", port 5432 failed', True),
        (["db", "10.0.0.1"], 'server at "warehouse" (10.0.0.2), port 5432 failed', False),
        (["db", "10.0.0.1"], 'server at "10.0.0.1", port 5433 failed', False),
        (["db", "10.0.0.1"], 'server on socket "/run/postgresql/.s.PGSQL.5432" failed', False),
        (["127.0.0.1"], 'server on socket "/run/postgresql/.s.PGSQL.5432" failed', True),
        (["/run/postgresql", ""], 'server at "::1", port 5432 failed', True),
        (["/run/postgresql", ""], 'server at "10.0.0.2", port 5432 failed', False),
        (["db"], "sorry, too many clients already", True),
        (["db"], 'too many connections for role "app"', True),
        (["db"], 'too many connections for role "shop"', False),
        (["db"], 'too many connections for database "shop"', True),
        (["db"], 'too many connections for database "warehouse"', False),
    ],
)
def test_refusal_may_be_the_journals_unless_it_names_another(hosts: list[str], refusal: str, may_share: bool) -> None:
    assert Login(hosts, [5432], "app", "shop").may_share_limit(refusal) == may_share


def test_listener_behind_a_pooler_shares_the_limits_of_both(postgres_url: str) -> None:
    with pgbouncer(postgres_url, "pool_mode = session") as url, closing(database_at(url).listen("news")) as listener:
        assert listener.login.ports == {urlsplit(url).port, urlsplit(postgres_url).port}
