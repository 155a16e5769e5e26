"""Claims on real processes and PostgreSQL: a deploy from the previous release, frozen workers, and a soak test."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from random import Random
from subprocess import PIPE

import httpx
import psycopg
import pytest

import palm
from palm.errors import BadRequest
from palm.journal.urls import open_journal
from palm.ports.journal import journal_timeout
from palm.process import stopping
from palm.tasks import blocking
from palm.tasks.transaction import task_transaction
from tests.gateway.conftest import gateway
from tests.released.trees import COMMITS, PREVIOUS, released, releases_from
from tests.support.cluster import Cluster, Running, cluster, wait_until
from tests.support.cluster import palm as run_palm
from tests.tasks.invariants import Fault, History, Order, Sample
from tests.tasks.workload import FUNCTIONS

__all__ = ["released"]  # a fixture

WORKLOAD = str(Path(__file__).with_name("workload.py"))
SOAK_S = 600 if os.environ.get("PALM_ALL_EXAMPLES") else 30


class Site:
    """Workers of the servers "front" and "back", a client, and the history of what they do."""

    def __init__(self, real: Cluster, client: palm.Client, url: str, log: Path) -> None:
        self.real, self.client, self.url, self.history = real, client, url, History()
        self._log, self._read = log, 0

    def start(self, server: str, script: str = "") -> Running:
        worker = self.real.start(
            "run", WORKLOAD, "--name", server, "--journal", self.url, "--drain", "5", script=script
        )
        worker.wait_for("serves at")
        return worker

    def enqueue(self, route: list[str], seconds: list[float], raises=None, key=None, after=(), **options) -> palm.Task:
        name = f"task {len(self.history.orders)}"
        self.history.orders[name] = Order(route, key, after, options.get("limit") or 1)
        order = {"name": name, "seconds": seconds, "raises": raises, "parents": after, "owner": name}
        return self.client.enqueue(route, order, id=name, key=key, after=after, headers={"owner": name}, **options)

    def read_log(self) -> History:
        lines = self._log.read_text().splitlines(keepends=True)[self._read :]
        for line in filter(lambda line: line.endswith("\n"), lines):
            self.history.add(**json.loads(line))
            self._read += 1
        return self.history

    def tasks(self) -> dict[str, palm.TaskInfo]:
        tasks = {info.id: info for info in self.client.tasks(limit=100_000)}
        self.history.observe(tasks)
        return tasks

    def wait_until_all_have_ended(self) -> None:
        unended = "SELECT id, state, holder FROM palm_tasks WHERE finished_at IS NULL OR holder IS NOT NULL"
        with psycopg.connect(self.url, autocommit=True) as database:
            wait_until(
                lambda: not database.execute(unended).fetchall(), 180, lambda: str(database.execute(unended).fetchall())
            )


@pytest.fixture
def site(postgres_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    (log := tmp_path / "log").touch()
    monkeypatch.setenv("WORKLOAD_LOG", str(log))
    with tempfile.TemporaryDirectory() as folder:  # `tmp_path` is too long for a socket
        monkeypatch.setenv("TMPDIR", folder)  # or `palm health` would also check the instances of concurrent tests
        with cluster() as real, palm.Client(real.endpoint, journal=postgres_url) as client:
            yield Site(real, client, postgres_url, log)


@pytest.mark.long
@pytest.mark.parametrize("release", [PREVIOUS])
def test_workers_of_the_previous_release_share_the_journal_during_a_deploy(site: Site, released: str) -> None:
    """The old workers create the tables. Tasks are enqueued at each step, and each of their stages runs once."""
    workers = {server: site.start(server, released) for server in ("front", "back")}

    def enqueue() -> list[palm.Task]:
        routes = [["front.plain"], ["front.once", "front.pooled"], ["front.once", "back.waits", "front.plain"]]
        return [site.enqueue(route, [0.02] * 3, key=key) for route in routes for key in (None, None, None, "k")]

    tasks = [site.enqueue(["front.plain", "back.plain"], [0, 0])]
    tasks[0].result()
    for server, old in workers.items():
        tasks += enqueue()
        site.start(server)
        tasks += enqueue()
        assert all(task.result() for task in tasks)
        old.interrupt()
        tasks += enqueue()
        assert old.wait() == 0
    site.wait_until_all_have_ended()
    history = site.read_log()
    history.check()
    for info in site.tasks().values():
        history.check_outcome(info, site.client.task(info.id).result(returns=dict))
    assert len(history.runs) == sum(len(order.route) for order in history.orders.values())
    assert len({run.process for run in history.runs.values()}) == 4


@pytest.mark.long
@pytest.mark.parametrize("release", [COMMITS["0.4.0"], COMMITS["0.6.0"], PREVIOUS])
def test_role_that_may_not_alter_tables_uses_a_stored_journal(site: Site, release: str, released: str) -> None:
    """The journal of the previous release needs no migration."""
    owner_url, role = site.url, site.url.rpartition("/")[2]
    enqueue = "tasks", "enqueue", "mail.send", "old", "--journal", owner_url
    subprocess.run([sys.executable, released, *enqueue], check=True)
    with psycopg.connect(owner_url, autocommit=True) as owner:
        owner.execute(f"CREATE ROLE {role} LOGIN; REVOKE CREATE ON SCHEMA public FROM PUBLIC")
        owner.execute(f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {role}")
    site.url = owner_url.replace("//palm@", f"//{role}@")
    with palm.Client(journal=site.url) as site.client, psycopg.connect(site.url) as connection:
        if release != PREVIOUS:
            with pytest.raises(palm.JournalError, match="palm journal migrate"):
                site.client.tasks()
            assert run_palm("journal", "migrate", "--journal", owner_url).returncode == 0
        site.start("front")
        enqueue_unique = partial(site.client.enqueue, "front.plain", {"seconds": [0], "name": "call"}, unique="x")
        waiting = enqueue_unique(delay=3600)
        assert enqueue_unique(connection=connection).id == waiting.id and waiting.cancel()
        connection.commit()
        ran = enqueue_unique()
        assert ran.result() and enqueue_unique().id != ran.id

        tasks = [site.enqueue(["front.waits"], [0.2], key="k", limit=3) for _ in range(12)]
        assert all(task.result() for task in tasks)
    site.read_log().check()
    assert len(site.history._runs_by_key()["k"]) == 12


def test_transaction_that_is_about_to_unblock_tasks_holds_up_no_other(postgres_url: str) -> None:
    """A worker can freeze only between two requests to the database, and this is the last one of its transaction."""
    with palm.Client(journal=postgres_url, timeout=5) as client, closing(open_journal(postgres_url)) as journal:
        client.enqueue("billing.work", key="billing")
        parent = client.enqueue("mail.work")
        with task_transaction(journal, "palm") as frozen:
            frozen.execute("UPDATE palm_tasks SET attempts = 1 WHERE number = 1")
            blocking.advance(frozen, [1])
            dependent = client.enqueue("mail.work", after=parent, key="mail")
            assert parent.cancel() and isinstance(dependent.info().error, palm.DependencyFailed)
            parent.replay()
            assert dependent.state == "waiting"


def check_published(url: str) -> None:
    """Publish all tables, and then use the journal."""
    without_identity = (
        "SELECT relname FROM pg_class WHERE relname LIKE 'palm%' AND relkind = 'r' AND relreplident <> 'f' "
        "AND NOT EXISTS (SELECT 1 FROM pg_index WHERE indrelid = pg_class.oid AND indisprimary)"
    )
    with psycopg.connect(url, autocommit=True) as database, palm.Client(journal=url) as client:
        database.execute("CREATE PUBLICATION everything FOR ALL TABLES")
        assert client.enqueue("mail.send", id="order").cancel() and database.execute(without_identity).fetchall() == []


def test_journal_is_created_in_a_database_that_publishes_all_tables(postgres_url: str) -> None:
    check_published(postgres_url)


@pytest.mark.parametrize("release", releases_from(2))
def test_journal_is_upgraded_in_a_database_that_publishes_all_tables(postgres_url: str, released: str) -> None:
    enqueue = "tasks", "enqueue", "mail.send", "old", "--id", "order", "--journal", postgres_url
    subprocess.run([sys.executable, released, *enqueue], check=True)
    check_published(postgres_url)
    with palm.Client(journal=postgres_url) as client:
        assert client.task("order").payload() == b"old"


@pytest.mark.skipif(not os.path.exists("/proc/locks"), reason="only Linux lists the holders of locks")
def test_process_that_is_frozen_with_the_sqlite_lock_is_named_and_loses_nothing(tmp_path: Path) -> None:
    """SQLite has no way to take the lock from a living process."""
    url = f"sqlite:///{tmp_path}/journal.db"
    lock = "import sqlite3; held = sqlite3.connect('journal.db').execute('BEGIN IMMEDIATE'); input('\\n')"
    with palm.Client(journal=url) as client, closing(open_journal(url)) as journal:
        client.enqueue("mail.send", id="before")
        with subprocess.Popen([sys.executable, "-c", lock], cwd=tmp_path, stdin=PIPE, stdout=PIPE) as frozen:
            frozen.stdout.readline()
            refusal = pytest.raises(palm.JournalError, match=f"resume or kill process {frozen.pid}$")
            with refusal, journal_timeout(0.01), journal.transaction():
                pass
            assert client.task("before").state == "waiting"
            frozen.kill()
        assert client.task("before").cancel()


@pytest.mark.parametrize(
    ("send", "is_own"),
    [
        ("os.kill(os.getpid(), SIGTERM)", True),
        ("os.kill(0, SIGTERM)", True),
        ("os.killpg(os.getpgrp(), SIGTERM)", True),
        ("signal.raise_signal(SIGTERM)", True),
        ("signal.pthread_kill(threading.get_ident(), SIGTERM)", True),
        ("os.kill(os.getpid(), 0)", False),
        ("subprocess.Popen(['sleep', '60']).terminate()", False),
    ],
)
def test_stop_signal_that_a_process_sends_itself_is_noticed(send: str, is_own: bool) -> None:
    program = (
        "import os, runpy, signal, subprocess, sys, threading; from signal import SIGTERM\n"
        "signal.signal(SIGTERM, lambda *_: print('received'))\n"
        f"runpy.run_path({stopping.__file__!r})['watch_own_stop_signals']([SIGTERM], print)\n{send}"
    )
    output = subprocess.check_output([sys.executable, "-S", "-c", program], start_new_session=True, text=True)
    assert output.split() == (["SIGTERM", "received"] if is_own else [])


@pytest.mark.long
def test_task_that_stops_its_own_worker_is_dead_lettered_and_frees_its_key(site: Site) -> None:
    first = site.client.enqueue("front.terminate", {}, key="k")
    second = site.enqueue(["front.plain"], [0], key="k")
    for _ in range(5):
        assert site.real.start("run", WORKLOAD, "--name", "front", "--journal", site.url, "--drain", "0.1").wait() == 3
    site.start("front")
    with pytest.raises(palm.DeadLettered, match="the process sent itself SIGTERM"):
        first.result()
    assert second.result()


@pytest.mark.long
@pytest.mark.parametrize("is_hung", [False, True])
def test_worker_whose_login_is_refused_says_so_everywhere(site: Site, is_hung: bool) -> None:
    role = site.url.rpartition("/")[2]
    with psycopg.connect(site.url, autocommit=True) as admin:
        admin.execute(f"CREATE ROLE {role} LOGIN SUPERUSER")
        site.url = site.url.replace("//palm@", f"//{role}@")
        worker = site.start("front")
        url = gateway(site.real).url
        if is_hung:
            site.enqueue(["front.timed_pool"], [900])
            worker.wait_for("this instance is hung")
        admin.execute(f"ALTER ROLE {role} NOLOGIN")
        admin.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = %s", [role])
    cause = "not permitted to log in"
    wait_until(lambda: cause in run_palm("health", "--ready").stdout.decode(), 40, lambda: worker.output, every_s=2)
    assert (run_palm("health", "--ready").returncode, run_palm("health").returncode) == (1, is_hung)
    assert site.real.palm("why").stdout.decode().count(cause) == 1
    for path in "metrics", "instances":
        wait_until(lambda path=path: cause in httpx.get(f"{url}/{path}", trust_env=False).text, 30, str, every_s=1)
    assert site.client.call("front.plain", {"name": "call", "seconds": [0]})


@pytest.mark.long
@pytest.mark.timeout(SOAK_S + 400)
def test_soak(site: Site) -> None:
    """Random operations and faults, checked like the model's. The first fifth of the time has no faults."""
    random, history, client = Random(0), site.history, site.client
    servers = ["front", "front", "back"]
    workers = [site.start(server) for server in servers]
    frozen: dict[int, threading.Timer] = {}

    def note(kind: str, worker: Running | None, seconds: float = 0) -> None:
        history.faults.append(Fault(kind, worker and worker.pid, time.time(), time.time() + seconds))

    def enqueue() -> None:
        stages = range(random.choice([1, 1, 2, 3]))
        site.enqueue(
            [f"{random.choice(servers)}.{random.choice(FUNCTIONS)}" for _ in stages],
            [random.choice([0, 0, 0.02, 0.3, 1, 3]) for _ in stages],
            raises=random.choice([None, None, None, 0, 1]),
            key=(key := random.choice([None, None, *"abcd"])),
            limit=random.choice([None, 2, 3]) if key in ("c", "d") else None,
            after=tuple([*history.orders][-random.randint(1, 3) :] if random.random() < 0.15 else ()),
            **random.choice([{}, {}, {"priority": 5}, {"delay": 2}, {"expires": 20}, {"keep": 30}]),
        )

    def operate() -> None:
        name = random.choice([*history.orders][-8:] or ["none"])
        for operation in random.choice(["cancel", "replay", "replay", "cancel replay", "delete"]).split():
            if operation == "replay":
                history.operations[name].append((operation, time.time()))
            if getattr(client.task(name), operation)() is not False:
                history.operations[name].append((operation, time.time()))

    def call() -> None:
        with suppress(palm.PalmError):
            client.call(f"{random.choice(servers)}.plain", {"name": "call", "seconds": [0.2]}, timeout=0.5)

    def watch() -> None:
        names = {worker.pid: server for worker, server in zip(workers, servers, strict=True)}
        before = Sample(time.time(), site.tasks(), [], names)
        time.sleep(1)
        after = before._replace(tasks=site.tasks(), at=time.time())
        site.read_log().check_progress(before, after)

    def fault() -> None:
        index, kind = random.randrange(3), random.choice(["kill", "drain", "freeze", "journal"])
        worker = workers[index]
        if kind == "journal":
            note(kind, None, 1)
            with psycopg.connect(site.url, autocommit=True) as database:
                others = "datname = current_database() AND pid <> pg_backend_pid()"
                database.execute(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {others}")
        elif index in frozen and frozen[index].is_alive():
            return
        elif kind == "freeze":
            note(kind, worker, seconds := random.choice([1, 8, 40]))
            os.killpg(worker.pid, signal.SIGSTOP)
            frozen[index] = threading.Timer(seconds, os.killpg, [worker.pid, signal.SIGCONT])
            frozen[index].start()
        else:
            note(kind, worker, 10)
            worker.kill() if kind == "kill" else worker.interrupt()
            worker.wait()
            for run in site.read_log().runs.values():
                run.end = min(run.end, time.time()) if run.worker == worker.pid else run.end
            workers[index] = site.start(servers[index])

    client.every("*/5 * * * * *", "back.timed_pool", {"seconds": [3]}, name="tick", overlap=False)
    began = time.monotonic()
    while (elapsed_s := time.monotonic() - began) < SOAK_S:
        [step] = random.choices([enqueue, operate, call, watch, fault], [20, 6, 2, 3, 1.5 * (elapsed_s > SOAK_S / 5)])
        with suppress(palm.JournalError, palm.NoSuchTask, BadRequest):
            step()
        time.sleep(random.uniform(0, 0.8))
    for timer in frozen.values():
        timer.join()
    wait_until(lambda: _unschedule(client), 10, str)
    site.wait_until_all_have_ended()
    tasks = site.tasks()
    site.read_log()
    for run in history.runs.values():
        if run.function == "child" and not run.has_finished:  # killed by a cancellation, at a time that nobody logs
            run.end = min(run.end, run.start)
    history.check()
    for info in tasks.values():
        with suppress(palm.NoSuchTask):
            history.check_outcome(info, client.task(info.id).result(returns=dict) if info.state == "done" else None)
    print(f"{len(history.orders)} tasks, {len(history.runs)} runs, {len(history.faults)} faults")


def _unschedule(client: palm.Client) -> bool:
    with suppress(palm.JournalError):
        client.unschedule("tick")
        return True
    return False
