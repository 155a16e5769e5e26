"""A session that stops in the middle of a pipeline blocks neither a successor nor its own process, with or without a
pooler. No other session is ended.
"""

from __future__ import annotations

import asyncio
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from zlib import crc32

import pytest

import palm
from palm.journal import stalls
from palm.journal.urls import open_journal
from palm.named_jobs.connector import Connector
from palm.ports.journal import journal_timeout
from palm.testing import Simulation
from tests.conformance.test_journal_deployments import sql
from tests.conformance.test_journal_replication import Pair
from tests.support.cluster import Cluster, cluster, wait_until
from tests.support.letters import Letters
from tests.support.services import pgpool
from tests.support.stalling_link import StallingLink
from tests.support.tools import require

psycopg = pytest.importorskip("psycopg")


SHOP = """
import palm
from palm.journal import stalls

stalls.MAX_SILENCE_S = 0.3

class Shop(palm.RegisteredServer):
    def sell(self, id: int) -> dict:
        return {"id": id}

    @palm.function(at_most_once=True)
    def sell_once(self, id: int) -> dict:
        return {"id": id}

class Counter(palm.KeyedServer):
    def key(self, id: int) -> int:
        return 0

    def count(self, count: int | None, id: int) -> tuple[int, dict]:
        return (count or 0) + 1, {"id": count or 0}
"""
JOB = stalls.job_label("palm", "job")
UPDATE_JOB = "UPDATE palm_jobs SET error = ''"
INSERT_SALE = b'*/ "sales"'


@pytest.fixture(autouse=True)
def short_silence(monkeypatch) -> None:
    monkeypatch.setattr(stalls, "MAX_SILENCE_S", 0.3)
    monkeypatch.setattr(stalls, "POLL_INTERVAL_S", 0.05)


@pytest.fixture(params=["postgres", "pgbouncer", "pgpool"])
def url(request) -> str:
    return request.getfixturevalue(f"{request.param}_url")


@pytest.fixture(scope="module")
def script(tmp_path_factory) -> Path:
    path = tmp_path_factory.mktemp("shop") / "shop.py"
    path.write_text(SHOP)
    return path


@pytest.fixture(scope="module")
def shop(script: Path) -> Iterator[Cluster]:
    with cluster() as real:
        real.serve_classes(script, {"Shop": 1, "Counter": 1})
        yield real


# -- whole programs ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_lost", [True, False], ids=["reconnects", "is_taken_over"])
@pytest.mark.parametrize("database", ["journal", "other"])
def test_stream_finishes_after_it_stalls_in_a_write(shop, url, tmp_path, caplog, database: str, is_lost: bool) -> None:
    def run(url: str) -> None:
        journal, table_url = url, None
        if database == "other":
            journal, table_url = str(tmp_path / "journal.db"), url
        with palm.Client(shop.endpoint, journal=journal) as client:
            client.run("job", range(5), "counter.count", into=palm.Table("sales", url=table_url, key="id"))

    with ThreadPoolExecutor() as threads, closing(StallingLink(url, INSERT_SALE, is_lost=is_lost)) as link:
        owner = threads.submit(run, link.url)
        assert link.has_stalled.wait(60)
        (owner if is_lost else threads.submit(run, link.url)).result(60)
        if not is_lost:
            link.cut_stalled_client()
            assert isinstance(owner.exception(60), palm.JobTakenOver)
    assert sql(url, "SELECT id FROM sales ORDER BY id") == [(id,) for id in range(5)]
    assert "ended the stalled PostgreSQL session" in caplog.text


def test_table_ends_a_session_that_stalls_after_the_takeover(shop, url, tmp_path) -> None:
    """The previous owner begins one more write before it notices the takeover."""

    class Sales(palm.Table):
        def open(self, job) -> None:
            super().open(job)
            label = stalls.table_label(job.token, "sales")
            sessions.append(Session(url, f"{lock(label.keys)}; INSERT INTO sales VALUES (0)"))

    sessions: list[Session] = []
    sql(url, "CREATE TABLE sales (id BIGINT PRIMARY KEY)")
    with palm.Client(shop.endpoint, journal=str(tmp_path / "journal.db")) as client, ThreadPoolExecutor() as threads:
        run = threads.submit(client.run, "job", range(5), "shop.sell", into=Sales("sales", url=url))
        wait_until(lambda: sessions, 30, str)
        with closing(sessions[0]):
            assert run.result(30).ledger.delivered == 5
            assert not sessions[0].commit()


def test_table_waits_quietly_for_a_long_lock_of_another_program(shop, postgres_url, tmp_path, caplog) -> None:
    long_waits = "SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND now() - query_start > '1 s'"
    sql(postgres_url, "CREATE TABLE sales (id BIGINT PRIMARY KEY)")
    with palm.Client(shop.endpoint, journal=str(tmp_path / "journal.db")) as client, ThreadPoolExecutor() as threads:
        with psycopg.connect(postgres_url) as migration:
            migration.execute("LOCK sales IN SHARE MODE")
            run = threads.submit(client.run, "job", range(5), "shop.sell", into=palm.Table("sales", url=postgres_url))
            wait_until(lambda: sql(postgres_url, long_waits), 30, str)
        assert run.result(30).ledger.delivered == 5
    assert "retrying" not in caplog.text


@pytest.mark.parametrize("timeout", ["0", "7s"])
def test_table_writes_with_the_lock_timeout_of_its_database(shop, postgres_url, url, tmp_path, timeout: str) -> None:
    """A trigger with `EXCEPTION WHEN OTHERS` would catch a timeout of PALM's, and skip its work."""
    [(database,)] = sql(postgres_url, "SELECT current_database()")
    sql(postgres_url, f"ALTER DATABASE {database} SET lock_timeout = '{timeout}'")
    sql(url, "CREATE TABLE sales (id BIGINT PRIMARY KEY, timeout TEXT DEFAULT current_setting('lock_timeout'))")
    with palm.Client(shop.endpoint, journal=str(tmp_path / "journal.db")) as client:
        client.run("job", range(5), "shop.sell", into=palm.Table("sales", url=url))
    assert sql(url, "SELECT DISTINCT timeout FROM sales") == [(timeout,)]


@pytest.mark.parametrize("database", ["journal", "other"])
def test_job_does_not_wait_for_its_namesake_in_another_schema(shop, postgres_url, tmp_path, database: str) -> None:
    def run(schema: str) -> int:
        url = f"{postgres_url}?options=-csearch_path%3D{schema}"
        journal = url if database == "journal" else str(tmp_path / f"{schema}.db")
        with palm.Client(shop.endpoint, journal=journal, timeout=120) as client:
            return client.run("job", range(5), "shop.sell", into=palm.Table("sales", url=url)).ledger.delivered

    long_waits = "SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND now() - query_start > '0.5 s'"
    sql(postgres_url, "CREATE SCHEMA north; CREATE SCHEMA south; CREATE TABLE north.sales (id BIGINT PRIMARY KEY)")
    with ThreadPoolExecutor() as threads, psycopg.connect(postgres_url) as migration:
        migration.execute("LOCK north.sales IN SHARE MODE")
        blocked = threads.submit(run, "north")
        wait_until(lambda: sql(postgres_url, long_waits), 30, str)
        assert threads.submit(run, "south").result(30) == 5
    assert blocked.result() == 5


@pytest.mark.parametrize(("load_balance_mode", "synchronous_commit"), [("on", "remote_apply"), ("off", "local")])
def test_job_reconnects_behind_a_pooler_with_a_lagging_standby(
    shop, replicated_postgres, caplog, load_balance_mode: str, synchronous_commit: str
) -> None:
    """A job reads its own commits, so its reads may go to a standby only if each commit waits to be applied there."""
    pair = Pair(replicated_postgres)
    pair.configure(pair.primary, "synchronous_commit", synchronous_commit)
    pair.configure(pair.standby, "recovery_min_apply_delay", "200ms")
    settings = ["backend_hostname1 = '127.0.0.1'", f"backend_port1 = {pair.ports[1]}"]
    settings += ["backend_weight0 = 0", "backend_weight1 = 1", f"load_balance_mode = {load_balance_mode}"]
    with (
        pgpool(pair.primary, *settings) as url,
        closing(StallingLink(url, INSERT_SALE, is_lost=True)) as link,
        palm.Client(shop.endpoint, journal=link.url, timeout=10) as client,
    ):
        assert client.run("job", range(5), "shop.sell", into=palm.Table("sales")).ledger.delivered == 5
    assert "ended the stalled PostgreSQL session" in caplog.text


def test_worker_continues_after_it_loses_its_connection_in_a_heartbeat(script, url) -> None:
    with closing(StallingLink(url, None, is_lost=True)) as link, cluster() as real:
        worker = real.serve("--name", "shop", "--journal", link.url, script=f"{script}:Shop")
        with palm.Client(real.endpoint, journal=url) as client:
            client.enqueue("shop.sell", 1).result(60)
            link.marker = b'"sell": null'  # the functions that it can claim
            worker.wait_for("ended the stalled PostgreSQL session")
            assert client.enqueue("shop.sell", 2).result(30) == b'{"id":2}'


@pytest.mark.long
def test_task_is_taken_over_from_a_worker_that_stalls_while_it_holds_the_row(script, pgpool_url) -> None:
    """The claim of an at-most-once task does not share a pipeline with its commit."""
    with closing(StallingLink(pgpool_url, b"SET state = 'running'", is_lost=False)) as link, cluster() as real:
        with palm.Client(real.endpoint, journal=pgpool_url) as client:
            task = client.enqueue("shop.sell_once", 1)
            frozen = real.serve("--name", "shop", "--journal", link.url, script=f"{script}:Shop")
            assert link.has_stalled.wait(60)
            frozen.process.kill()
            successor = real.serve("--name", "shop", "--journal", pgpool_url, script=f"{script}:Shop")
            assert task.result(60) == b'{"id":1}'
        assert "which locked the tasks of a dead worker" in successor.output


def test_simulated_job_is_taken_over_from_an_owner_that_stops_in_a_transaction(monkeypatch) -> None:
    class Sink(Connector):
        def open(self, job) -> None:
            with job.journal.transaction() as tx:
                tx.execute(UPDATE_JOB)
                time.sleep(pauses_s.pop(0))

        def write(self, output: palm.Output) -> None:
            written.extend(output.payloads)

    async def start() -> asyncio.Task:
        return asyncio.create_task(owner.run("job", [b"a"], "letters.echo", into=Sink()))

    require("postgres")
    monkeypatch.undo()
    pauses_s, written = [60, 0], []
    with Simulation(seed=1) as sim:
        monkeypatch.setenv("PALM_JOURNAL", sim.postgres())
        sim.serve(Letters, name="letters")
        owner = sim.async_client()
        task = sim.complete(start())
        sim.run(3)
        sim.client().run("job", [b"a"], "letters.echo", into=Sink())
        assert written == [b"a"] and 10 < sim.now < 15
        sim.run(10)
        assert isinstance(task.exception(), palm.JobTakenOver)


# -- which sessions are ended -----------------------------------------------------------------------------------------


class Session:
    """An open write transaction that has run `statement`, and then begun a pipeline."""

    def __init__(self, url: str, statement: str, name: str = "palm") -> None:
        self._connection = psycopg.connect(url, application_name=name)
        self.close = self._connection.close
        self.begin(statement)

    def begin(self, statement: str) -> None:
        [(self.pid, _)] = self._connection.execute("SELECT pg_backend_pid(), txid_current()")
        self._connection.execute(statement)
        self._connection.pgconn.enter_pipeline_mode()
        self.send()

    def send(self) -> None:
        pgconn = self._connection.pgconn
        pgconn.send_query_params(b"SELECT 1", None)
        pgconn.send_flush_request()
        pgconn.flush()
        while pgconn.get_result():
            pass

    def commit(self) -> bool:
        """Finish the pipeline and the transaction. Returns False if the session has been ended."""
        pgconn = self._connection.pgconn
        try:
            pgconn.pipeline_sync()
            pgconn.get_result()
            pgconn.exit_pipeline_mode()
            self._connection.commit()
        except psycopg.OperationalError:
            return False
        return True


def lock(keys: tuple[int, int]) -> str:
    return f"SELECT pg_advisory_xact_lock_shared{keys}"


def lock_of_dispatcher(namespace: str, dispatcher: str) -> str:
    """Return the label that 0.16.0 sets."""
    return lock(tuple(crc32(f"palm dispatcher {name}".encode()) >> 1 for name in (namespace, dispatcher)))


def create_job(url: str) -> None:
    with closing(open_journal(url)) as journal, journal.transaction() as tx:
        tx.execute(
            "INSERT INTO palm_jobs (namespace, name, token, source, route, sinks, owner, state, created_at, updated_at)"
            " VALUES ('palm', 'job', '', '', '', '', '', 'running', 0, 0)"
        )
        tx.execute("CREATE TABLE audit (job BIGINT REFERENCES palm_jobs)")


def take_over(url: str, label: stalls.Label = JOB) -> None:
    with closing(open_journal(url)) as journal, stalls.LabelledWriter(journal, label, takes_over=True).transaction():
        pass


@contextmanager
def heartbeats(url: str, alive: list[str]) -> Iterator:
    """Yield a function that does a heartbeat's check, and returns whether any session was suspect."""

    def beat() -> bool:
        [suspects] = journal.read([dead.suspects_query()])
        dead.check(suspects, alive)
        return bool(suspects)

    with closing(open_journal(url)) as journal:
        dead = stalls.DeadDispatchers(journal, "palm")
        yield beat


def test_takeover_ends_only_the_sessions_of_its_own_work(url, caplog, monkeypatch) -> None:
    monkeypatch.setattr(stalls, "MAX_SILENCE_S", 0.0)
    table = stalls.table_label("job", "audit")
    create_job(url)
    for label, statement, name, fate in [
        (JOB, lock(JOB.keys), "nightly", "ended"),
        (JOB, lock(stalls.job_label("palm", "other").keys), "palm", "ignored"),
        (JOB, lock(stalls.job_label("other", "job").keys), "palm", "ignored"),
        (JOB, f"SELECT pg_advisory_xact_lock({(JOB.keys[0] << 32) + JOB.keys[1]})", "palm", "ignored"),
        (JOB, "SELECT commits FROM palm_jobs", "palm", "ignored"),
        (JOB, "INSERT INTO audit SELECT id FROM palm_jobs", "palm", "ignored"),
        (table, lock(table.keys), "palm", "ended"),
        (table, "INSERT INTO audit VALUES (NULL)", "palm", "reported"),
        (table, "INSERT INTO audit VALUES (NULL)", "billing", "ignored"),
    ]:
        caplog.clear()
        with closing(Session(url, statement, name)) as session:
            waits = f"SELECT 1 FROM pg_stat_activity WHERE pid = {session.pid} AND wait_event = 'ClientRead'"
            wait_until(lambda waits=waits: sql(url, waits), 30, str)
            take_over(url, label)
            assert session.commit() == (fate != "ended"), (statement, name)
        assert (f"pg_terminate_backend({session.pid})" in caplog.text) == (fate == "reported"), (statement, name)


def test_only_a_dead_dispatchers_session_is_ended(url) -> None:
    for statement, alive, is_ended in [
        (lock_of_dispatcher("palm", "one"), [], True),
        (lock(stalls.dispatcher_label("palm", "one").keys), ["two"], True),
        (lock_of_dispatcher("palm", "one"), ["one", "two"], False),
        (lock_of_dispatcher("other", "one"), [], False),
        ("SELECT 1", [], False),
    ]:
        with heartbeats(url, alive) as beat, closing(Session(url, statement)) as session:
            wait_until(beat, 30, lambda: "the session does not count as stalled")
            assert session.commit() != is_ended, (statement, alive)


@pytest.mark.parametrize("statement", ["INSERT INTO audit SELECT id FROM palm_jobs", UPDATE_JOB])
def test_takeover_spares_a_slow_copy(postgres_url, monkeypatch, statement: str) -> None:
    monkeypatch.setattr(stalls, "MAX_SILENCE_S", 0.0)
    create_job(postgres_url)
    with psycopg.connect(postgres_url, application_name="palm") as user:
        user.execute(statement)
        with user.cursor().copy("COPY audit FROM STDIN"):
            take_over(postgres_url)
        assert user.execute("SELECT 1").fetchall() == [(1,)]


def test_session_is_spared_while_its_statements_keep_arriving(postgres_url, monkeypatch, caplog) -> None:
    monkeypatch.setattr(stalls, "MAX_SILENCE_S", 2.0)
    create_job(postgres_url)
    with ThreadPoolExecutor() as threads, closing(Session(postgres_url, lock(JOB.keys))) as session:
        takeover = threads.submit(take_over, postgres_url)
        wait_until(lambda: session.send() or "still running" in caplog.text, 30, lambda: caplog.text)
        assert not takeover.done()
        assert session.commit()
        takeover.result(30)


@pytest.mark.parametrize("change", ["continues", "is_reused"])
def test_session_is_spared_if_it_changes_just_before_it_would_be_ended(postgres_url, monkeypatch, change) -> None:
    def change_and_end(watch, found) -> bool:
        if change == "continues":
            session.send()
        else:
            monkeypatch.setattr(stalls, "MAX_SILENCE_S", 0.0)
            session.commit()
            session.begin("SELECT 1")
        has_ended.append(end(watch, found))
        return True

    end, has_ended = stalls._Watch._end, []
    monkeypatch.setattr(stalls._Watch, "_end", change_and_end)
    monkeypatch.setattr(stalls, "MAX_SILENCE_S", 2.0)
    create_job(postgres_url)
    with closing(Session(postgres_url, lock(JOB.keys))) as session:
        take_over(postgres_url)
        assert session.commit() and has_ended == [False]


def test_wait_for_a_transaction_that_is_not_in_a_request_ends_with_the_timeout(postgres_url) -> None:
    create_job(postgres_url)
    with psycopg.connect(postgres_url) as owner, journal_timeout(2):
        owner.execute(lock(JOB.keys))
        take_over(postgres_url)
        assert owner.execute("SELECT 1").fetchall() == [(1,)]


@pytest.mark.parametrize("denied", ["pg_locks", "FUNCTION pg_try_advisory_xact_lock_shared(int, int)"])
def test_role_that_cannot_use_labels_still_writes(postgres_url, caplog, denied: str) -> None:
    role = f"role_{uuid.uuid4().hex}"
    create_job(postgres_url)
    sql(postgres_url, f"CREATE ROLE {role}; GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}")
    sql(postgres_url, f"REVOKE ALL ON {denied} FROM PUBLIC")
    take_over(f"{postgres_url}?options=-crole%3D{role}")
    assert "cannot look for stalled sessions" in caplog.text


@pytest.mark.parametrize("work", ["job", "tasks"])
@pytest.mark.parametrize("missing", ["pg_read_all_stats", "pg_signal_backend"])
def test_role_without_the_right_logs_once_what_it_waits_for(postgres_url, caplog, work: str, missing: str) -> None:
    """Django's `assume_role` sets a role in this way, which has no rights over the sessions of the login role."""
    role = f"role_{uuid.uuid4().hex}"
    create_job(postgres_url)
    sql(postgres_url, f"CREATE ROLE {role}; GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}")
    if missing == "pg_signal_backend":
        sql(postgres_url, f"GRANT pg_read_all_stats TO {role}")
    url = f"{postgres_url}?options=-crole%3D{role}"
    with closing(Session(url, f"{lock(JOB.keys)}; {lock_of_dispatcher('palm', 'one')}")) as session:
        if work == "job":
            take_over(url)
        else:
            with heartbeats(url, []) as beat:
                wait_until(lambda: beat() and missing in caplog.text, 30, str)
                beat()
        assert session.commit()
    [message] = [message for message in caplog.messages if missing in message]
    assert work in message and f"session {session.pid} " in message
