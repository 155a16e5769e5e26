"""The journal in real deployments: forks, failovers, poolers, stalls, encodings, search paths and restricted roles."""

from __future__ import annotations

import asyncio
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from urllib.parse import urlsplit

import psycopg
import pytest

from palm import AsyncClient, Client, JournalError
from palm.cli.main import main
from palm.errors import BadRequest
from palm.journal import pool
from palm.journal.schema import MIGRATIONS
from palm.journal.urls import database_at, open_journal
from palm.messaging.dead_letters.file_store import DeadLetter, DeadLetterStore
from palm.messaging.dead_letters.journal_store import JournalDeadLetterStore
from palm.ports.journal import channel_id, journal_timeout
from tests.support import forked
from tests.support.aio import in_loop
from tests.support.cluster import wait_until
from tests.support.proxy import proxy_to


def sql(url: str, statement: str) -> list[tuple]:
    with psycopg.connect(url, autocommit=True, client_encoding="UTF8") as connection:
        cursor = connection.execute(statement)
        return cursor.fetchall() if cursor.description else []


def sessions(url: str) -> int:
    where = "datname = current_database() AND application_name = 'palm'"
    return sql(url, f"SELECT count(*) FROM pg_stat_activity WHERE {where}")[0][0]


def ids(url: str) -> list[str]:
    with closing(Client(journal=url)) as client:
        return sorted(task.id for task in client.tasks())


# -- forks -------------------------------------------------------------------------------------------------------------

FORKING_PROGRAM = """
import os, sys, threading
from palm import Client, JournalError
from palm.journal.urls import open_journal

def enqueue(id):
    client = Client(journal="j.db")
    client.enqueue("mail.send", id=id)
    client.close()

parent = Client(journal="j.db")
parent.enqueue("mail.send", id="parent")
busy = threading.Thread(target=lambda: [parent.enqueue("mail.send", id="parent") for _ in range(50)])
busy.start()
(child_reads, parent_writes), (parent_reads, child_writes) = os.pipe(), os.pipe()
if not os.fork():
    child = parent if sys.argv[1] == "inherited" else Client(journal="j.db")
    for id in "child 1", "child 2":
        child.enqueue("mail.send", id=id)
        os.write(child_writes, b"x")
        os.read(child_reads, 1)
    os._exit(0)
os.close(child_writes)
busy.join()
for id in "parent 1", "parent 2":
    os.read(parent_reads, 1)
    parent.close()
    enqueue(id)
    os.write(parent_writes, b"x")
os.wait()

with open_journal("j.db").transaction(read_only=True):
    if not os.fork():
        try:
            enqueue("forked in a transaction")
        except JournalError as error:
            print(error, flush=True)
        os._exit(0)
    os.wait()
"""


@pytest.mark.parametrize("client", ["inherited", "new"])
def test_sqlite_keeps_the_commits_of_a_forked_child_after_the_parent_has_closed(tmp_path: Path, client: str) -> None:
    command = [sys.executable, "-c", FORKING_PROGRAM, client]
    output = forked.run(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True, check=True).stdout
    assert ids(f"{tmp_path}/j.db") == ["child 1", "child 2", "parent", "parent 1", "parent 2"]
    assert "was in use when this process was forked" in output


# -- failover and poolers ----------------------------------------------------------------------------------------------


def test_clients_follow_a_failover_to_a_real_standby(replicated_postgres: tuple[int, int], monkeypatch) -> None:
    monkeypatch.setattr("palm.journal.subscriptions.CHECK_INTERVAL_S", 0.05)
    primary, standby = (f"postgresql://palm@127.0.0.1:{port}/postgres" for port in replicated_postgres)
    both = "host=127.0.0.1,127.0.0.1 port={1},{0} user=palm dbname=postgres".format(*replicated_postgres)
    with ExitStack() as stack:
        by_list, reader, early_reader, by_address = (
            stack.enter_context(closing(Client(journal=url))) for url in (both, both, both, standby)
        )
        by_list.enqueue("mail.send", id="before")
        assert reader.tasks() and early_reader.tasks()
        notifications: list[str] = []
        stack.enter_context(closing(open_journal(both))).subscribe("news", notifications.append)
        wait_until(lambda: notifications, 30, lambda: "the listener has not connected")
        wait_until(lambda: sql(standby, "SELECT 1 FROM pg_tables WHERE tablename = 'palm_tasks'"), 30, str)
        wait_until(by_address.tasks, 30, lambda: "the standby is not replicating")
        with pytest.raises(JournalError, match="read-only") as caught:
            by_address.enqueue("mail.send")
        assert caught.value.reason == "unavailable"

        # The old primary is fenced, but keeps its sessions.
        sql(primary, "ALTER SYSTEM SET default_transaction_read_only = on")
        sql(primary, "SELECT pg_reload_conf()")
        wait_until(lambda: sql(primary, "SHOW transaction_read_only") == [("on",)], 30, str)
        assert [task.id for task in early_reader.tasks()] == ["before"]
        sql(standby, "SELECT pg_promote()")
        with pytest.raises(JournalError, match="read-only"):
            by_list.enqueue("mail.send")
        by_list.enqueue("mail.send", id="by list")
        by_address.enqueue("mail.send", id="by address")
        assert reader.task("by list").state == "waiting"
        notify = f"NOTIFY {channel_id('news')}, 'promoted'"
        wait_until(
            lambda: sql(standby, notify) or "promoted" in notifications, 30, lambda: "the listener has not moved"
        )
    assert ids(standby) == ["before", "by address", "by list"]


def test_journal_leaves_no_state_in_the_sessions_of_pgbouncer(pgbouncer_url: str) -> None:
    with closing(Client(journal=pgbouncer_url)) as one, closing(Client(journal=pgbouncer_url)) as other:
        for client in (one, other) * 8:
            assert client.enqueue("mail.send").state == "waiting"
            assert client.enqueue_many("mail.send", [1, 2])[1].cancel()
    assert len(ids(pgbouncer_url)) == 48
    assert database_at(pgbouncer_url).listen("news") is None
    assert sql(pgbouncer_url, "SELECT name FROM pg_prepared_statements UNION SELECT pg_listening_channels()") == []


def test_one_enqueue_is_one_round_trip(postgres_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(Client(journal=postgres_url)) as client:
        client.enqueue("mail.send")
        waits, wait = [], psycopg.Connection.wait
        monkeypatch.setattr(psycopg.Connection, "wait", lambda *args: waits.append(1) or wait(*args))
        text = "it's 100% ü \\ ? %s"
        task = client.enqueue("mail.send", b"\0\xff'\\", id=text, delay=5)
        assert len(waits) == 1
        assert task.payload() == b"\0\xff'\\" and task.info().id == text


def test_idle_connections_are_closed_except_one(postgres_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "TRIM_DELAY_S", 0.05)
    with closing(open_journal(postgres_url)) as journal:
        with ExitStack() as stack:
            for _ in range(5):
                stack.enter_context(journal.transaction()).execute("SELECT 1")
            assert sessions(postgres_url) == 5
        wait_until(lambda: sessions(postgres_url) == 1, 30, lambda: str(sessions(postgres_url)))


# -- stalls ------------------------------------------------------------------------------------------------------------


@pytest.fixture
def short_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("palm.ports.journal.MIN_TIMEOUT_S", 0.2)
    monkeypatch.setattr("palm.tasks.operations.MIN_TIMEOUT_S", 0.2)


@pytest.fixture
def locked_url(postgres_url: str, short_timeouts: None) -> Iterator[str]:
    """A journal with the task "old", whose table of tasks is locked."""
    with closing(Client(journal=postgres_url)) as client:
        client.enqueue("mail.send", id="old")
    with psycopg.connect(postgres_url) as maintenance:
        maintenance.execute("LOCK TABLE palm_tasks")
        yield postgres_url


def test_timeouts_hold_while_a_table_is_locked_and_leave_no_session_waiting(locked_url: str) -> None:
    with closing(Client(journal=locked_url, timeout=0.2)) as client, closing(Client(journal=locked_url)) as patient:
        for operation in (
            lambda: client.enqueue("mail.send"),
            lambda: client.enqueue_many("mail.send", [1, 2]),
            client.tasks,
            lambda: patient.task("old").result(timeout=0.2),
        ):
            with pytest.raises(JournalError, match="has not answered") as caught:
                operation()
            assert caught.value.reason == "unavailable"
        wait_until(lambda: sessions(locked_url) == 0, 30, str)


def test_named_jobs_and_dead_letters_time_out_too(postgres_url: str, short_timeouts, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("palm.messaging.dead_letters.journal_store.WRITE_TIMEOUT_S", 0.2)
    assert ids(postgres_url) == []
    store = JournalDeadLetterStore(postgres_url, str(tmp_path), "palm")
    with closing(Client(journal=postgres_url, timeout=0.2)) as client, psycopg.connect(postgres_url) as maintenance:
        maintenance.execute("LOCK TABLE palm_jobs, palm_dead_letters")
        jobs = client.named_jobs
        for operation in lambda _: jobs.list(), jobs.info, jobs.retry, jobs.delete:
            with pytest.raises(JournalError, match="has not answered"):
                operation("nightly")
        store.save("client", 1, [DeadLetter(0, b"x", ["mail.send"], "it crashed")])
        assert len(DeadLetterStore(str(tmp_path), "palm").all()) == 1


@in_loop
async def test_async_callers_that_queue_for_a_thread_time_out_too(locked_url: str) -> None:
    async with AsyncClient(journal=locked_url, timeout=0.2) as client:
        errors = await asyncio.gather(*(client.enqueue("mail.send") for _ in range(100)), return_exceptions=True)
    assert all(isinstance(error, JournalError) for error in errors)
    assert sum("has been busy" in str(error) for error in errors) > 80


def test_timeout_holds_while_the_server_is_frozen(postgres_url: str, short_timeouts: None) -> None:
    address = urlsplit(postgres_url).netloc.partition("@")[2]
    with proxy_to(address) as proxy, closing(open_journal(postgres_url.replace(address, proxy.endpoint))) as journal:
        with pytest.raises(JournalError, match="has not answered"), journal.transaction() as tx:
            proxy.stall(new_too=False)
            with journal_timeout(0.2):
                tx.execute("SELECT 1")
        with journal.transaction() as tx:
            assert tx.execute("SELECT 1") == [(1,)]
        proxy.stall(new_too=False)
        with pytest.raises(JournalError, match="has not answered"), journal_timeout(0.2):
            with journal.transaction(read_only=True):
                pass


def test_timeout_holds_while_sqlite_is_locked(tmp_path: Path, short_timeouts: None, monkeypatch) -> None:
    monkeypatch.setattr("palm.journal.sqlite.LOCK_TIMEOUT_S", 3600)
    assert ids(url := f"{tmp_path}/j.db") == []
    with closing(Client(journal=url, timeout=0.2)) as client, closing(sqlite3.connect(url)) as other:
        other.execute("BEGIN IMMEDIATE")
        with pytest.raises(JournalError, match="locked"):
            client.enqueue("mail.send")


# -- databases, schemas and roles --------------------------------------------------------------------------------------


def test_text_is_stored_unchanged_in_an_sql_ascii_database(postgres_url: str) -> None:
    name = f"{postgres_url.rpartition('/')[2]}_ascii"
    sql(postgres_url, f"CREATE DATABASE {name} ENCODING 'SQL_ASCII' TEMPLATE template0")
    with closing(Client(journal=f"{postgres_url}_ascii")) as client:
        assert client.enqueue("mail.send", "é", id="注文").info().id == "注文"


def test_journal_stays_in_its_schema_when_another_is_added_in_front(postgres_url: str) -> None:
    with closing(Client(journal=postgres_url)) as client:
        client.enqueue("mail.send", id="waiting")
    sql(postgres_url, "CREATE SCHEMA palm")  # the default search path is "$user", public
    with closing(open_journal(postgres_url, (*MIGRATIONS, ["CREATE TABLE palm_new (id INTEGER)"]))) as journal:
        with journal.transaction() as tx:
            assert tx.execute("SELECT id FROM palm_tasks") == [("waiting",)]
    assert sql(postgres_url, "SELECT DISTINCT schemaname FROM pg_tables WHERE tablename LIKE 'palm%'") == [("public",)]


def test_role_without_ddl_rights_works_after_palm_journal_migrate(postgres_url: str, capsys) -> None:
    role = postgres_url.rpartition("/")[2]
    sql(postgres_url, f"CREATE ROLE {role} LOGIN; REVOKE CREATE ON SCHEMA public FROM PUBLIC")
    with closing(Client(journal=postgres_url.replace("//palm@", f"//{role}@"))) as client:
        with pytest.raises(JournalError, match="permission denied.*palm journal migrate"):
            client.enqueue("mail.send")
        assert [main(["journal", "migrate", "--journal", postgres_url]) for _ in range(2)] == [0, 0]
        assert "up to date" in capsys.readouterr().err
        sql(postgres_url, f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {role}")
        assert client.enqueue("mail.send").state == "waiting"


# -- connection strings ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "spelling",
    [
        "host=127.0.0.1 port={port} dbname={name} user=palm password=Zq7",
        " dbname = '{name}' password = 'Zq7 \\' Zq7' hostaddr=127.0.0.1\nport={port} user=palm sslpassword=Zq7",
        "postgres://palm:Zq7%40%2FZq7@127.0.0.1:{port}/{name}",
        "postgresql+psycopg://palm:Zq7:?#Zq7@127.0.0.1:{port}/{name}",
        "postgresql://127.0.0.1:{port}/{name}?password=Zq7@Zq7&user=palm",
        "postgresql:///{name}?host=127.0.0.1&port={port}&user=palm&pass%77ord=Zq7",
    ],
)
def test_connection_string_of_libpq_works_and_its_password_is_masked(postgres_url: str, spelling: str) -> None:
    parts = urlsplit(postgres_url)
    with closing(open_journal(spelling.format(port=parts.port, name=parts.path[1:]))) as journal:
        with journal.transaction() as tx:
            assert tx.execute("SELECT current_database()") == [(parts.path[1:],)]
        assert parts.path[1:] in journal.url and "Zq7" not in journal.url


@pytest.mark.parametrize(
    "text",
    [
        '"postgresql://me:Zq7@localhost/shop"',
        "'host=localhost password=Zq7'",
        " postgresql://me:Zq7@localhost/shop",
        "postgresql:/me:Zq7@localhost/shop",
        "postgres//me:Zq7@localhost/shop",
        "jdbc:postgresql://localhost/shop?password=Zq7",
        "DATABASE_URL=postgres://me:Zq7@localhost/shop",
        "dbname=postgres://me:Zq7@localhost/shop",
        "${DATABASE_URL}",
        "me:Zq7@localhost/shop",
        "localhost:5432/shop",
        "Host=localhost;Password=Zq7",
        "host=localhost password=a Zq7",
        "postgresql://me:a@Zq7@localhost/shop",
        "postgresql://me:Zq7/a@localhost/shop",
        "postgresql://me:a@Zq7/a@localhost/shop",
        "postgresql://me@example:Zq7@localhost/shop",
        "postgresql://localhost/shop?password=a&Zq7",
        "sqlite://me:Zq7@localhost/shop",
        "sqlite:///postgresql://me:Zq7@localhost/shop",
    ],
)
def test_near_miss_is_refused_without_being_quoted(text: str) -> None:
    with pytest.raises(BadRequest, match="postgresql://user") as caught:
        Client(journal=text)
    assert "Zq7" not in str(caught.value) and caught.value.__context__ is None


@pytest.mark.parametrize(
    "path", ["postgres.db", "my shop/j.db", "/srv/a=b/me@x:1/j.db", "./host=x", "~/j.db", "a=b.db", "me@host/j.db"]
)
def test_unusual_path_is_still_a_sqlite_file(path: str) -> None:
    assert open_journal(path).dialect == "sqlite"
