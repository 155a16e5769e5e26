"""The journal on a real primary and standby: synchronous, cut off, lagging and promoted."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

import psycopg
import pytest

from palm import Client, JobCancelled, JournalError, NoSuchJob, NoSuchTask
from palm.errors import BadRequest
from palm.journal.urls import open_journal
from palm.messaging.dead_letters.journal_store import JournalDeadLetterStore
from palm.ports.journal import journal_timeout
from palm.tasks.table import TaskTable
from tests.conformance.test_journal_deployments import ids, sql
from tests.support import forked
from tests.support.cluster import wait_until

WAITING = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"


class Pair:
    """A primary with a synchronous standby."""

    def __init__(self, ports: tuple[int, int]) -> None:
        self.ports = ports
        self.primary, self.standby = (f"postgresql://palm@127.0.0.1:{port}/postgres" for port in ports)
        self.configure(self.primary, "synchronous_standby_names", "*")
        self.wait_for(self.primary, "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'")

    def configure(self, url: str, name: str, value: str) -> None:
        sql(url, f"ALTER SYSTEM SET {name} = '{value}'")
        sql(url, "SELECT pg_reload_conf()")
        self.wait_for(url, f"SELECT 1 WHERE current_setting('{name}') = '{value}'")

    def wait_for(self, url: str, query: str) -> None:
        wait_until(lambda: sql(url, query), 30, lambda: f"no row for {query}")

    def catch_up(self) -> None:
        [(position,)] = sql(self.primary, "SELECT pg_current_wal_flush_lsn()")
        self.wait_for(self.standby, f"SELECT 1 WHERE pg_last_wal_replay_lsn() >= '{position}'")

    def cut_off(self) -> None:
        self.configure(self.standby, "primary_conninfo", "")
        self.wait_for(self.primary, "SELECT 1 WHERE NOT EXISTS (SELECT FROM pg_stat_replication)")

    def cancel_waits(self, operation: Callable[[], Any]) -> Any:
        """Call `operation`, and cancel each wait for the standby as a timeout would. Returns its result or error."""
        with ThreadPoolExecutor(1) as threads, psycopg.connect(self.primary, autocommit=True) as operator:
            call = threads.submit(operation)
            while True:
                with suppress(TimeoutError):
                    return call.exception(0.005) or call.result()
                operator.execute(f"SELECT pg_cancel_backend(pid) {WAITING}")


@pytest.fixture
def pair(replicated_postgres: tuple[int, int]) -> Pair:
    return Pair(replicated_postgres)


@pytest.fixture
def client(pair: Pair) -> Iterator[Client]:
    with closing(Client(journal=pair.primary)) as client:
        yield client


def add_job(url: str, name: str) -> None:
    columns = "namespace, name, token, source, route, sinks, owner, state, created_at, updated_at"
    values = f"""'palm', '{name}', 't', '', '["a.b"]', '[]', '', 'finished', 0, 0"""
    sql(url, f"INSERT INTO palm_jobs ({columns}) VALUES ({values})")


def test_no_operation_succeeds_without_the_standby_even_if_its_work_is_done(pair: Pair, client: Client) -> None:
    for id in "cancel", "delete", "replay":
        client.enqueue("mail.send", id=id)
    client.enqueue("bulk.send")
    client.task("replay").cancel()
    client.every("0 0 * * *", "mail.send", name="old")
    for name in "retry", "delete":
        add_job(pair.primary, name)
    # Hides the warning about a cancelled wait, which is the only sign of one.
    pair.configure(pair.primary, "client_min_messages", "error")
    with closing(open_journal(pair.primary)) as journal, closing(Client(journal=pair.primary)) as late:
        table = TaskTable(journal, "palm")

        def enqueue_with_autocommit() -> None:
            with psycopg.connect(pair.primary, autocommit=True) as connection:
                client.enqueue("mail.send", id="own", connection=connection)

        operations = {
            "enqueue": partial(client.enqueue, "mail.send", id="new"),
            "enqueue without id": partial(late.enqueue, "mail.send"),
            "enqueue with key": partial(client.enqueue, "mail.send", id="keyed", key="k"),
            "enqueue with after": partial(client.enqueue, "mail.send", id="child", after="new"),
            "enqueue with autocommit": enqueue_with_autocommit,
            "enqueue_many": partial(client.enqueue_many, "mail.send", [1, 2], ids=[1, 2]),
            "every": partial(client.every, "0 0 * * *", "mail.send", name="new"),
            "unschedule": partial(client.unschedule, "old"),
            "cancel": client.task("cancel").cancel,
            "cancel_all": partial(table.cancel_all, server="bulk"),
            "delete": client.task("delete").delete,
            "replay": client.task("replay").replay,
            "replay_failed": table.replay_failed,
            "pause": partial(table.pause, "mail"),
            "resume": table.resume,
            "retry job": partial(client.named_jobs.retry, "retry"),
            "delete job": partial(client.named_jobs.delete, "delete"),
            "look up a deleted task": client.task("delete").info,
        }
        pair.cut_off()
        answers = {name: [pair.cancel_waits(call) for _ in range(2)] for name, call in operations.items()}
    assert {name: got for name, got in answers.items() if [*map(type, got)] != [JournalError] * 2} == {}
    assert "new" in ids(pair.primary)
    sql(pair.standby, "SELECT pg_promote()")
    assert "new" not in ids(pair.standby)


def test_retry_after_a_timeout_returns_only_once_the_standby_has_the_task(
    pair: Pair, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("palm.ports.journal.MIN_TIMEOUT_S", 0.2)
    client.enqueue("mail.send", id="first")
    [(source,)] = sql(pair.standby, "SHOW primary_conninfo")
    pair.cut_off()
    with closing(open_journal(pair.primary)) as journal:
        for _ in range(2):
            with pytest.raises(JournalError, match="has not answered"), journal_timeout(0.2):
                TaskTable(journal, "palm").pause()
    assert isinstance(pair.cancel_waits(partial(client.enqueue, "mail.send", id="second")), JournalError)

    def enqueue_in_own_transaction() -> None:
        with psycopg.connect(pair.primary) as connection:
            client.enqueue("mail.send", id="second", connection=connection)

    with ThreadPoolExecutor() as threads:
        retries = [threads.submit(client.enqueue, "mail.send", id="second"), threads.submit(enqueue_in_own_transaction)]
        try:
            pair.wait_for(pair.primary, f"SELECT 1 {WAITING} HAVING count(*) = 2")
        finally:
            sql(pair.standby, "ALTER SYSTEM SET primary_conninfo = '{}'".format(source.replace("'", "''")))
            sql(pair.standby, "SELECT pg_reload_conf()")
        for retry in retries:
            retry.result()
    sql(pair.standby, "SELECT pg_promote()")
    assert ids(pair.standby) == ["first", "second"]


def test_lagging_standby_and_replaced_primary_give_no_definite_answer(
    pair: Pair, client: Client, tmp_path: Path
) -> None:
    client.enqueue("mail.send", id="replayed").cancel()
    pair.catch_up()
    sql(pair.standby, "SELECT pg_wal_replay_pause()")
    pair.wait_for(pair.standby, "SELECT 1 WHERE pg_get_wal_replay_pause_state() = 'paused'")
    client.enqueue("mail.send", id="new")
    client.task("replayed").replay()
    add_job(pair.primary, "nightly")
    with closing(Client(journal=pair.standby)) as stale:
        new, jobs = stale.task("new"), stale.named_jobs
        for question in (
            *(new.info, new.cancel, new.delete, new.replay, partial(new.result, timeout=0)),
            *(partial(operation, "nightly") for operation in (jobs.info, jobs.retry, jobs.delete)),
            partial(stale.task("replayed").result, timeout=0),
            partial(stale.enqueue, "mail.send", after="new"),
            partial(stale.unschedule, "tick"),
            partial(JournalDeadLetterStore(pair.standby, str(tmp_path), "palm").get, [1]),
        ):
            with pytest.raises(JournalError, match="may be behind") as caught:
                question()
            assert caught.value.reason == "unavailable"
        assert [task.id for task in stale.tasks()] == ["replayed"]

        sql(pair.standby, "SELECT pg_promote()")
        pair.configure(pair.standby, "synchronous_standby_names", "")
        assert new.info().state == "waiting"
        stale.enqueue("mail.send", id="newest")
    assert isinstance(pair.cancel_waits(client.task("newest").info), JournalError)


def test_primary_gives_definite_answers_also_to_a_read_only_role(pair: Pair, client: Client) -> None:
    client.enqueue("mail.send", id="cancelled").cancel()
    sql(pair.primary, "CREATE ROLE viewer LOGIN; ALTER ROLE viewer SET default_transaction_read_only = on")
    sql(pair.primary, "GRANT SELECT ON ALL TABLES IN SCHEMA public TO viewer")
    with closing(Client(journal=pair.primary.replace("palm@", "viewer@"))) as viewer:
        for one in client, viewer:
            pytest.raises(NoSuchTask, one.task("other").info)
            pytest.raises(NoSuchJob, one.named_jobs.info, "other")
            pytest.raises(JobCancelled, one.task("cancelled").result)
    client.task("cancelled").replay()
    pytest.raises(BadRequest, client.task("cancelled").replay)


FAIL_SETTLING = """
CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE serialization_failure; END $$;
CREATE TRIGGER fail BEFORE UPDATE ON palm_tasks FOR EACH ROW
    WHEN (current_setting('transaction_isolation') <> 'read committed'
        OR (NEW.needs_check = 2 AND OLD.after_ids IS NULL))
    EXECUTE FUNCTION fail()
"""
"""Fails an update at another isolation level, and each transaction that looks at a new task after its insertion."""

DJANGO_PROGRAM = """
import json, sys
import django, psycopg
from django.conf import settings
from django.db import connections

database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "palm", "HOST": "127.0.0.1"}
options = {"isolation_level": psycopg.IsolationLevel.REPEATABLE_READ}
settings.configure(DATABASES={"default": database | {"PORT": sys.argv[1], "OPTIONS": options}})
django.setup()

from palm.django.journal import DjangoJournal
from palm.tasks.requests import NewTask, request_for
from palm.tasks.table import TaskTable

table, answers = TaskTable(DjangoJournal("default"), "palm"), []
add = lambda: table.add(request_for("mail.send", after="parent"), [NewTask("of django", "", b"")])
for operation in add, lambda: table.info("other"):
    try:
        answers.append(operation())
    except Exception as error:
        answers.append(type(error).__name__)
print(json.dumps(answers))
"""


def test_enqueue_that_has_stored_its_task_returns_at_any_default_isolation_level(pair: Pair, client: Client) -> None:
    def in_django(port: int) -> list[Any]:
        command = [sys.executable, "-c", DJANGO_PROGRAM, str(port)]
        return json.loads(forked.run(command, stdout=subprocess.PIPE, check=True).stdout)

    pytest.importorskip("django")
    pair.configure(pair.primary, "default_transaction_isolation", "serializable")
    client.enqueue("mail.send", id="parent")
    sql(pair.primary, FAIL_SETTLING)
    client.enqueue("mail.send", id="of client", after="parent")
    assert in_django(pair.ports[0]) == [["of django"], "NoSuchTask"]
    assert ids(pair.primary) == ["of client", "of django", "parent"]
    pair.catch_up()
    assert in_django(pair.ports[1])[1] == "JournalError"
    pair.cut_off()
    assert pair.cancel_waits(partial(in_django, pair.ports[0])) == ["JournalError"] * 2
