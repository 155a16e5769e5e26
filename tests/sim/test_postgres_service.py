"""Unchanged drivers reach a real PostgreSQL server, which runs one statement at a time in simulated time."""

from __future__ import annotations

import asyncio
import inspect
import os
import re
import select
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import asyncpg
import psycopg
import psycopg2.extras
import psycopg_pool
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import create_async_engine

from palm import RegisteredServer, function
from palm.errors import BadRequest, HandlerFailed
from palm.journal.postgres import PostgresConnection
from palm.sim.services.postgres import server, sql, wire
from palm.sim.timeline.explain import explain
from palm.sim.user_code.effects import Kill, LoseReply, Refuse
from palm.testing import Simulation
from tests.testing.explorer.test_explore import failure_of

ADD = "UPDATE accounts SET balance = balance + 1 WHERE id = 1"
BALANCE = "SELECT balance FROM accounts WHERE id = 1"


def create_accounts(url):
    with psycopg.connect(url) as db:
        db.execute("CREATE TABLE accounts (id int PRIMARY KEY, balance int, at timestamptz DEFAULT CURRENT_TIMESTAMP)")
        db.execute("INSERT INTO accounts VALUES (1, 0), (2, 0)")


@pytest.fixture
def sim():
    with Simulation(seed=7) as sim:
        sim.postgres(setup=create_accounts)
        yield sim


def run(sim, *bodies):
    """Run each `body(url)` at the same time on an instance of its own, and return their results or exceptions."""
    results, url = [None] * len(bodies), sim.postgres()

    class Blocking(RegisteredServer):
        def run(self, index: int) -> None:
            try:
                results[index] = bodies[index](url)
            except (psycopg.Error, psycopg2.Error) as error:
                results[index] = error

    class Awaiting(RegisteredServer):
        async def run(self, index: int) -> None:
            results[index] = await bodies[index](url)

    first = len(sim.cluster.instances)
    for index, body in enumerate(bodies):
        sim.serve(Awaiting if inspect.iscoroutinefunction(body) else Blocking, name=f"w{first + index}")

    async def call_all(client):
        await asyncio.gather(*(client.call(f"w{first + index}.run", index) for index in range(len(bodies))))

    sim.complete(call_all(sim.async_client()))
    return results


def query(sim, text):
    with psycopg.connect(sim.postgres()) as db:
        return db.execute(text).fetchone()[0]


def inject_once(sim, description, phase, fault):
    remaining = [fault]
    sim.cluster.world.observers.append(
        lambda effect, at: remaining.pop() if remaining and (effect.description, at) == (description, phase) else None
    )


def hold_lock(url, seconds=5):
    with psycopg.connect(url) as db:
        db.execute(ADD)
        time.sleep(seconds)


def test_every_driver_waits_for_row_locks_and_its_statements_are_steps(sim):
    def with_psycopg2(url):
        with psycopg2.connect(url) as db:
            db.cursor().execute(ADD)

    def with_pool(url):
        with psycopg_pool.ConnectionPool(url, min_size=1) as pool, pool.connection() as db:
            db.execute(ADD)

    def with_sqlalchemy(url):
        with sqlalchemy.create_engine(url.replace(":", "+psycopg2:", 1)).begin() as db:
            db.exec_driver_sql(ADD)

    async def with_async_pool(url):
        async with psycopg_pool.AsyncConnectionPool(url, min_size=1, open=False) as pool, pool.connection() as db:
            await db.execute(ADD)

    async def with_asyncpg(url):
        async with asyncpg.create_pool(url, min_size=1) as pool:
            await pool.fetch(ADD)

    async def with_async_sqlalchemy(url):
        async with create_async_engine(url.replace(":", "+psycopg:", 1)).begin() as db:
            await db.exec_driver_sql(ADD)

    bodies = with_psycopg2, with_pool, with_sqlalchemy, with_async_pool, with_asyncpg, with_async_sqlalchemy
    run(sim, hold_lock, *bodies)
    assert query(sim, BALANCE) == 7
    updates = [step for step in sim.timeline.steps if step.description == ADD]
    assert [(step.kind, step.outcome, step.writes) for step in updates] == [("postgres", "UPDATE 1", True)] * 7
    assert sum(bool(step.waited_for) for step in updates) >= 4


def test_threads_take_turns_on_a_shared_psycopg2_connection(sim):
    def body(url):
        db = psycopg2.connect(url, cursor_factory=psycopg2.extras.RealDictCursor)

        def add(_):
            with db.cursor() as cursor:
                cursor.execute(f"{ADD} RETURNING balance")
                db.commit()
                return cursor.fetchone()["balance"]

        with ThreadPoolExecutor(3) as pool:
            return sorted(pool.map(add, range(3)))

    assert run(sim, body) == [[1, 2, 3]]


def test_a_deadlock_is_explained_with_the_sql_and_who_waited_for_whom(sim):
    def lock_both(first, second, pause_s):
        def body(url):
            with psycopg.connect(url) as db:
                for number in first, second:
                    db.execute("SELECT 1 FROM accounts WHERE id = %s FOR UPDATE", [number])
                    time.sleep(pause_s)

        return body

    survivor, victim = run(sim, lock_both(1, 2, 1), lock_both(2, 1, 2))
    assert survivor is None and isinstance(victim, psycopg.errors.DeadlockDetected)
    first, second = [line for line in explain(sim.timeline).summary if " waited in " in line]
    assert "on `w0[0]` waited in `SELECT 1 FROM accounts WHERE id = $1 FOR UPDATE [2]`" in first
    assert "for `w1[0]`" in first and "for `w0[0]`" in second and second.endswith("`deadlock detected`.")


def test_waiters_that_wake_together_continue_in_the_order_in_which_they_waited():
    def insert(number):
        def body(url):
            time.sleep(number)
            with psycopg.connect(url) as db:
                db.execute("INSERT INTO accounts VALUES (3, %s) ON CONFLICT DO NOTHING", [number])
                if number == 0:
                    time.sleep(10)
                    db.rollback()
                return db.execute("SELECT random(), gen_random_uuid(), clock_timestamp()").fetchone()

        return body

    outcomes = set()
    for _ in range(3):
        with Simulation(seed=3) as sim:
            sim.postgres(setup=create_accounts)
            results = run(sim, *map(insert, (0, 3, 1, 2)))
            assert query(sim, "SELECT balance FROM accounts WHERE id = 3") == 1
            assert len({uuid for _, uuid, _ in results}) == 4
            outcomes.add((sim.trace_hash, *results))
    assert len(outcomes) == 1


def test_a_kill_rolls_back_and_a_commit_whose_reply_is_lost_stays(sim):
    def add(url):
        hold_lock(url, 0)

    inject_once(sim, "COMMIT", "before", LoseReply())
    assert isinstance(run(sim, add)[0], psycopg.OperationalError) and query(sim, BALANCE) == 1
    inject_once(sim, "COMMIT", "before", Refuse())
    assert isinstance(run(sim, add)[0], psycopg.OperationalError) and query(sim, BALANCE) == 1
    inject_once(sim, ADD, "after", Kill())
    sim.at(sim.now + 3, lambda: sim.restart("w2[0]"))
    assert run(sim, add) == [None] and query(sim, BALANCE) == 2


def test_an_outage_refuses_servers_but_not_the_test(sim):
    sim.service_down(sim.postgres(), 60)
    assert isinstance(run(sim, hold_lock)[0], psycopg.OperationalError)
    assert query(sim, BALANCE) == 0


def test_closing_a_connection_releases_its_advisory_lock(sim):
    def hold(url):
        db = psycopg.connect(url, autocommit=True)
        db.execute("SELECT pg_advisory_lock(1)")
        time.sleep(5)
        db.close()

    def wait(url):
        time.sleep(1)
        db = psycopg.connect(url, autocommit=True)
        was_free = db.execute("SELECT pg_try_advisory_lock(1)").fetchone()[0]
        began = time.monotonic()
        db.execute("SELECT pg_advisory_lock(1)")
        return was_free, round(time.monotonic() - began)

    assert run(sim, hold, wait)[1] == (False, 4)


def test_clocks_show_simulated_time(sim):
    def body(url):
        with psycopg.connect(url) as db:
            db.execute("SELECT pg_sleep(10), pg_sleep_for('10 s'), pg_sleep_until(now() + '30 s')")
            db.execute("INSERT INTO accounts VALUES (3, 0)")
            times = "at, now(), CURRENT_TIMESTAMP, CURRENT_TIMESTAMP(3), statement_timestamp(), clock_timestamp()"
            return db.execute(f"SELECT {times}, timeofday()::timestamptz FROM accounts WHERE id = 3").fetchone()

    start = datetime.fromtimestamp(1_700_000_000, UTC)
    assert [round((at - start).total_seconds()) for at in run(sim, body)[0]] == [0, 0, 0, 0, 30, 30, 30]


def test_timeouts_expire_in_simulated_time(sim):
    def timed(*statements, **options):
        def body(url):
            time.sleep(1)
            began = time.monotonic()
            try:
                with psycopg.connect(url, **options) as db:
                    for statement in statements:
                        db.execute(statement)
            except psycopg.Error as error:
                return error.sqlstate, round(time.monotonic() - began)
            return None, round(time.monotonic() - began)

        return body

    async def cancelled(url):
        await asyncio.sleep(1)
        for db in await asyncpg.connect(url), await psycopg.AsyncConnection.connect(url, autocommit=True):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(db.execute(ADD), 2)
            await db.execute("SELECT 1")

    results = run(
        sim,
        lambda url: hold_lock(url, 21),
        timed("SET lock_timeout = '3s'", ADD),
        timed(f"SET LOCAL statement_timeout TO 4000; {ADD}"),
        timed("SELECT set_config('statement_timeout', '5s', true)", ADD),
        timed("SELECT pg_sleep(60)", options="-c statement_timeout=6s"),
        timed("SET LOCAL lock_timeout = 1", "COMMIT", "SET client_min_messages = error", ADD),
        cancelled,
    )
    assert results[1:6] == [("55P03", 3), ("57014", 4), ("57014", 5), ("57014", 6), (None, 20)]
    assert query(sim, BALANCE) == 2


def test_an_idle_transaction_is_ended_by_its_timeout(sim):
    [error] = run(sim, lambda url: hold_lock(f"{url}?options=-cidle_in_transaction_session_timeout%3D2s"))
    assert isinstance(error, psycopg.errors.IdleInTransactionSessionTimeout) and query(sim, BALANCE) == 0


def test_an_idle_session_is_ended_by_its_timeout(sim):
    def idle(statement, *pauses, **options):
        def body(url):
            with psycopg.connect(url, autocommit=True, **options) as db:
                db.execute(statement)
                for pause in pauses:
                    time.sleep(pause)
                    db.execute("SELECT 1")

        return body

    option = "-c idle_session_timeout=20s"
    ended = run(sim, idle("SET idle_session_timeout = '20s'", 21), idle("SELECT 1", 19, 21, options=option))
    assert [type(error) for error in ended] == [psycopg.errors.IdleSessionTimeout] * 2
    spared = run(
        sim,
        idle("SELECT pg_sleep(21)", 19, 19, options=option),
        idle("BEGIN", 21, options=option),
        idle("SET idle_session_timeout = 0", 21, options=option),
    )
    assert spared == [None] * 3


IDLE_TIMEOUTS = "-c idle_session_timeout=20s -c idle_in_transaction_session_timeout=40s"


def test_own_connection_of_the_test_is_ended_only_in_an_idle_transaction(sim):
    with psycopg.connect(sim.postgres(), autocommit=True, options=IDLE_TIMEOUTS) as db:
        sim.run(60)
        db.execute("BEGIN")
        sim.run(60)
        with pytest.raises(psycopg.errors.IdleInTransactionSessionTimeout):
            db.execute("SELECT 1")


def test_own_connection_of_an_async_test_is_ended_only_in_an_idle_transaction(sim):
    async def main(url):
        async with await psycopg.AsyncConnection.connect(url, autocommit=True, options=IDLE_TIMEOUTS) as db:
            await asyncio.sleep(60)
            await db.execute("BEGIN")
            await asyncio.sleep(60)
            with pytest.raises(psycopg.errors.IdleInTransactionSessionTimeout):
                await db.execute("SELECT 1")

    sim.complete(main(sim.postgres()))


def test_notifications_reach_each_driver(sim):
    def with_psycopg(url):
        with psycopg.connect(url, autocommit=True) as db:
            db.execute("LISTEN news")
            return [note.payload for note in db.notifies(timeout=5)]

    def with_psycopg2(url):
        db = psycopg2.connect(url)
        db.autocommit = True
        db.cursor().execute("LISTEN news")
        select.select([db], [], [], 5)
        db.poll()
        return [note.payload for note in db.notifies]

    async def with_asyncpg(url):
        received, db = [], await asyncpg.connect(url)
        await db.add_listener("news", lambda *note: received.append(note[-1]))
        await asyncio.sleep(5)
        return received

    def notify(url):
        time.sleep(1)
        with psycopg.connect(url) as db:
            db.execute("NOTIFY news, 'hello'")

    assert run(sim, with_psycopg, with_psycopg2, with_asyncpg, notify)[:3] == [["hello"]] * 3


def test_copy_pipelines_and_large_values_arrive_whole(sim):
    large = os.urandom(2_000_000)

    def with_psycopg(url):
        with psycopg.connect(url, autocommit=True) as db, db.cursor() as cursor:
            with cursor.copy("COPY accounts (id) FROM STDIN") as copy:
                copy.write("".join(f"{number}\n" for number in range(10, 1010)))
            cursor.executemany("INSERT INTO accounts VALUES (%s)", [[number] for number in range(2000, 2100)])
            with pytest.raises(psycopg.errors.UniqueViolation):
                cursor.executemany("INSERT INTO accounts VALUES (%s)", [[3], [1], [4]])
            return db.execute("SELECT %s::bytea", [large]).fetchone()[0] == large

    async def with_asyncpg(url):
        db = await asyncpg.connect(url)
        await db.copy_records_to_table("accounts", records=[(5,), (6,)], columns=["id"])
        with pytest.raises(asyncpg.UndefinedTableError):
            await db.fetch("SELECT * FROM missing WHERE id = $1", 1)
        return await db.fetchval("SELECT $1::bytea", large) == large

    assert run(sim, with_psycopg, with_asyncpg) == [True, True]
    assert query(sim, "SELECT count(*) FROM accounts") == 1104


def test_the_test_can_use_a_pool_and_hold_a_lock_that_a_server_needs(sim):
    with psycopg_pool.ConnectionPool(sim.postgres(), min_size=1) as pool, pool.connection() as db:
        db.execute(ADD)
        sim.at(3, db.commit)
        run(sim, lambda url: hold_lock(url, 0))
    assert sim.now > 3 and query(sim, BALANCE) == 2


def test_setup_runs_once_and_each_simulation_starts_from_its_result():
    calls = []
    for _ in range(2):
        with Simulation() as sim:
            sim.postgres(setup=lambda url: calls.append(create_accounts(url)))
            assert query(sim, f"{ADD} RETURNING balance") == 1
            with Simulation() as other, pytest.raises(BadRequest, match="another open simulation"):
                other.postgres()
    assert len(calls) == 1
    with Simulation() as sim:
        assert query(sim, "SELECT to_regclass('accounts')") is None


def test_a_task_commits_and_rolls_back_with_the_transaction_that_enqueues_it(sim, monkeypatch):
    monkeypatch.setenv("PALM_JOURNAL", url := sim.postgres())
    done = []

    class Mail(RegisteredServer):
        @function(retries=1)
        def send(self, name: str) -> None:
            done.append(name)

    sim.serve(Mail, name="mail")
    client = sim.client()
    with psycopg.connect(url) as db:
        client.enqueue("mail.send", "rolled back", connection=db)
        db.rollback()
        task = client.enqueue("mail.send", "committed", connection=db)
        sim.run(3)
        assert done == []
    task.result(timeout=0.5)
    assert done == ["committed"] and sim.journal.dialect == "postgresql"
    assert any(step.kind == "postgres" and "palm_tasks" in step.description for step in sim.timeline.steps)
    sim.run(20)
    assert sum(step.kind == "postgres" for step in sim.timeline.steps) == 2  # the claim and the outcome, and no polling


def test_a_heartbeat_plans_its_statements_once_and_leaves_later_plans_alone(sim, monkeypatch):
    monkeypatch.setenv("PALM_JOURNAL", sim.postgres())
    seen, execute = [], PostgresConnection.execute_recurring

    def observed(connection, statements):
        rows = execute(connection, statements)
        columns = "sum(custom_plans), count(*) >= 3, current_setting('plan_cache_mode')"
        seen.extend(connection.execute(f"SELECT {columns} FROM pg_prepared_statements"))
        return rows

    class Mail(RegisteredServer):
        @function(retries=1)
        def send(self, name: str) -> None: ...

    monkeypatch.setattr(PostgresConnection, "execute_recurring", observed)
    sim.serve(Mail, name="mail")
    sim.run(5)
    assert len(seen) > 1 and set(seen) == {(0, True, "auto")}


def test_messages_are_parsed_wherever_their_bytes_are_split():
    messages = [wire.Message(b"Q", b"SELECT 1\0"), wire.SYNC, wire.Message(b"d", b"rows"), wire.FLUSH]
    data = wire.encode(messages)
    for split in range(len(data) + 1):
        buffer = bytearray(data[:split])
        first = wire.pop_messages(buffer)
        buffer += data[split:]
        assert first + wire.pop_messages(buffer) == messages and not buffer


def test_a_named_job_survives_a_kill_before_its_client_has_connected(sim, monkeypatch):
    monkeypatch.setenv("PALM_JOURNAL", sim.postgres())

    class Words(RegisteredServer):
        def upper(self, word: str) -> str:
            return word.upper()

    sim.serve(Words, name="words")
    inject_once(sim, "COMMIT to the journal: palm_jobs", "after", Kill())
    client = sim.client()
    run = client.run("shout", ["a", "b"], "words.upper", returns=str)
    assert [outcome.results for outcome in run.outcomes()] == [["A"], ["B"]] and client.process.kills == 1


def test_without_the_service_a_server_is_told_to_use_it():
    class Shop(RegisteredServer):
        def run(self, url: str) -> None:
            psycopg.connect(url)

    with Simulation() as sim:
        sim.serve(Shop, name="shop")
        with pytest.raises(HandlerFailed, match=r"sim\.postgres\(\)"):
            sim.client().call("shop.run", "postgresql://127.0.0.1:1/shop")


def test_the_test_is_skipped_without_postgresql(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(server, "_INSTALL_FOLDERS", ())
    with pytest.raises(pytest.skip.Exception, match="apt-get install postgresql"):
        server._server_of(0)


@pytest.mark.parametrize(
    "statement",
    [
        b"SELECT 'CURRENT_TIMESTAMP', $$ SET lock_timeout = 1 $$, E'\\' current_date' -- localtime",
        b'SELECT 1 AS current_date, t.localtime, "current_time" FROM t',
        b"UPDATE settings SET lock_timeout = 5",
    ],
)
def test_data_and_names_are_not_rewritten(statement):
    assert sql.rewrite(statement) == statement


def test_show_is_not_a_write(sim):
    text = "SHOW work_mem; SELECT 1"
    run(sim, lambda url: psycopg.connect(url, autocommit=True).execute(text).connection.close())
    assert [step.writes for step in sim.timeline.steps if step.description == text] == [False]


def test_a_race_is_blamed_on_the_shared_row_and_not_on_the_start_of_the_transaction():
    class Shop(RegisteredServer):
        def order(self, name: str) -> str:
            with psycopg.connect(os.environ["DATABASE_URL"]) as database:
                database.execute("INSERT INTO orders VALUES (%s)", [name])
                [[left]] = database.execute("SELECT items FROM stock")
                database.execute("UPDATE stock SET items = %s", [left - 1])
            return name

    def test(sim):
        os.environ["DATABASE_URL"] = url = sim.postgres()
        with psycopg.connect(url, autocommit=True) as database:
            database.execute("CREATE TABLE orders (name text); CREATE TABLE stock AS SELECT 2 AS items")
            sim.serve(Shop, name="shop", instances=2)
            list(sim.client().map(["a", "b"], "shop.order"))
            assert database.execute("SELECT items FROM stock").fetchone() == (0,)

    assert re.search(r"read at .*SELECT items.* In between, .* did `UPDATE stock", failure_of(test))
