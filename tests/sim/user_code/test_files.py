"""Files and SQLite databases of simulated processes behave as they do under an operating system."""

from __future__ import annotations

import fcntl
import os
import shutil
import sqlite3
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import aiosqlite
import filelock
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import create_async_engine

from palm import RegisteredServer, function
from palm.sim.kernel import NANOSECONDS
from palm.sim.user_code import sandbox
from palm.sim.user_code.filesystem.file_backups import files_restored
from palm.sim.world import World
from palm.testing import Simulation
from tests.sim.observing import observe

S = NANOSECONDS


def in_processes(*bodies: Callable[[], Any], kill_first_at: float | None = None) -> list[Any]:
    """Run each body in a process of its own, 0.1 s apart. Returns each result or error with its time."""
    world = World(7)
    ends: list[Any] = []

    def run(body: Callable[[], Any], delay_s: float) -> None:
        time.sleep(delay_s)
        try:
            result = body()
        except (OSError, sqlite3.Error) as error:
            result = str(error)
        ends.append((result, round(time.monotonic(), 1)))

    with sandbox.installed():
        hosts = [world.host(f"process-{index}") for index in range(len(bodies))]
        for index, (host, body) in enumerate(zip(hosts, bodies, strict=True)):
            host.executor("e").execute("f", lambda item: run(*item), [(body, index / 10)], lambda outcomes: None)
        if kill_first_at is not None:
            world.kernel.call_at(round(kill_first_at * S), hosts[0].crash)
        world.kernel.run(100 * S)
        world.close()
    return ends


def rows(path: Path) -> list[Any]:
    with closing(sqlite3.connect(path, timeout=0)) as database:
        return [value for (value,) in database.execute("SELECT * FROM t")]


@pytest.fixture
def database(tmp_path: Path) -> Path:
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        connection.execute("CREATE TABLE t (value)")
    return tmp_path / "shop.db"


def insert(path: Path, value: int, hold_s: float = 0, timeout: float = 5, pragma: str = "") -> Callable[[], Any]:
    def body() -> int:
        with sqlite3.connect(path, timeout) as connection:
            connection.execute(pragma)
            connection.executemany("INSERT INTO t VALUES (?)", iter([(value,)]))
            time.sleep(hold_s)
        return value

    return body


def test_a_locked_database_blocks_in_simulated_time_until_its_timeout(database: Path) -> None:
    impatient = insert(database, 3, timeout=1), insert(database, 4, pragma="PRAGMA busy_timeout = 2000")
    ends = in_processes(insert(database, 1, hold_s=3), insert(database, 2), *impatient)
    assert ends == [("database is locked", 1.2), ("database is locked", 2.3), (1, 3.0), (2, 3.0)]
    assert rows(database) == [1, 2]


def test_a_reader_that_becomes_a_writer_does_not_wait(database: Path) -> None:
    """SQLite fails at once, because the other writer may be waiting for this reader."""

    def upgrade() -> None:
        connection = sqlite3.connect(database)
        connection.execute("BEGIN")
        connection.execute("SELECT * FROM t").fetchall()
        with connection:
            connection.execute("INSERT INTO t VALUES (2)")

    assert in_processes(insert(database, 1, hold_s=3), upgrade) == [("database is locked", 0.1), (1, 3.0)]


def test_processes_that_share_a_module_level_connection_do_not_share_transactions(database: Path) -> None:
    shared = []

    def add() -> None:
        shared.append(sqlite3.connect(database))
        with shared[0] as connection:
            connection.execute("BEGIN IMMEDIATE")
            [(count,)] = connection.execute("SELECT count(*) FROM t")
            time.sleep(1)
            connection.execute("INSERT INTO t VALUES (?)", [count])

    in_processes(add, add)
    assert rows(database) == [0, 1]


def test_a_kill_rolls_back_and_unlocks_the_database(database: Path) -> None:
    assert in_processes(insert(database, 1, hold_s=3), insert(database, 2), kill_first_at=1) == [(2, 1.0)]
    assert rows(database) == [2]


@pytest.mark.parametrize(("mode", "data"), [("w", "ab"), ("ab", b"ab"), ("w+", "ab")])
def test_a_kill_loses_what_was_not_flushed(tmp_path: Path, mode: str, data: Any) -> None:
    def body() -> None:
        with open(tmp_path / "log", mode) as file:
            file.write(data[:1])
            file.flush()
            file.write(data[1:])
            time.sleep(5)

    in_processes(body, kill_first_at=1)
    assert (tmp_path / "log").read_text() == "a"


def test_a_file_that_is_dropped_or_still_open_at_the_end_is_flushed(tmp_path: Path) -> None:
    kept = []

    def body() -> str:
        open(tmp_path / "dropped", "w", newline="\r\n").write("a\n")  # noqa: SIM115  # as scripts do
        kept.append(open(tmp_path / "kept", "w"))  # noqa: SIM115  # as a server keeps its log
        kept[0].write("b")
        return (tmp_path / "dropped").read_bytes().decode()

    assert in_processes(body) == [("a\r\n", 0.0)] and (tmp_path / "kept").read_text() == "b"


def hold_flock(path: Path) -> None:
    with open(path) as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        time.sleep(3)


def hold_lockf(path: Path) -> None:
    with open(path, "a") as file:
        fcntl.lockf(file, fcntl.LOCK_EX)
        time.sleep(3)


def hold_filelock(path: Path) -> None:
    with filelock.FileLock(path):
        time.sleep(3)


@pytest.mark.parametrize("hold", [hold_flock, hold_lockf, hold_filelock])
@pytest.mark.parametrize(("kill_at", "end"), [(None, 6), (1, 4)])
def test_a_file_lock_excludes_others_until_its_holder_is_killed(tmp_path: Path, hold, kill_at, end) -> None:
    (tmp_path / "lock").touch()
    ends = in_processes(*[lambda: hold(tmp_path / "lock")] * 2, kill_first_at=kill_at)
    assert ends[-1] == (None, pytest.approx(end, abs=0.11))


@pytest.mark.parametrize(("kill_at", "seen"), [(None, None), (1, "[Errno 3] No such process")])
def test_a_pid_file_tells_whether_its_process_still_runs(tmp_path: Path, kill_at, seen) -> None:
    def check() -> None:
        time.sleep(2)
        os.kill(int((tmp_path / "pid").read_text()), 0)

    ends = in_processes(lambda: (tmp_path / "pid").write_text(str(os.getpid())), check, kill_first_at=kill_at)
    assert ends[-1] == (seen, 2.1)


def test_changed_files_are_restored(tmp_path: Path, database: Path) -> None:
    (tmp_path / "tree").mkdir()
    for name in ("old", "renamed", "tree/leaf"):
        (tmp_path / name).write_text(name)

    def listing() -> dict[Path, object]:
        return {path: path.is_file() and path.read_bytes() for path in tmp_path.rglob("*")}

    def body() -> None:
        insert(database, 1, pragma="PRAGMA journal_mode = WAL")()
        (tmp_path / "new" / "deep").mkdir(parents=True)
        (tmp_path / "new" / "deep" / "file").write_text("new")
        os.replace(tmp_path / "renamed", tmp_path / "old")
        (tmp_path / "tree" / "leaf").write_text("changed")
        os.rename(tmp_path / "tree", tmp_path / "new" / "tree")
        shutil.rmtree(tmp_path / "new" / "tree")
        tmp_path.mkdir(exist_ok=True)

    before, inode = listing(), tmp_path.stat().st_ino
    with files_restored(lock=Path(__file__)):
        assert in_processes(body) == [(None, 0.0)] and rows(database) == [1] and not (tmp_path / "tree").exists()
    assert listing() == before and tmp_path.stat().st_ino == inode


class Orders(RegisteredServer):
    """Each function commits a row and then publishes it in a file."""

    folder = Path()

    def by_sqlite(self, order: str) -> str:
        with sqlite3.connect(self.folder / "shop.db") as connection:
            connection.execute("INSERT INTO t VALUES (?)", [order])
        return self._publish(order)

    def by_sqlalchemy(self, order: str) -> str:
        with sqlalchemy.create_engine(f"sqlite:///{self.folder}/shop.db").begin() as connection:
            connection.exec_driver_sql("INSERT INTO t VALUES (?)", (order,))
        return self._publish(order)

    async def by_aiosqlite(self, order: str) -> str:
        async with aiosqlite.connect(self.folder / "shop.db") as connection:
            await connection.execute("INSERT INTO t VALUES (?)", [order])
            await connection.commit()
        return self._publish(order)

    async def by_async_sqlalchemy(self, order: str) -> str:
        engine = create_async_engine(f"sqlite+aiosqlite:///{self.folder}/shop.db")
        async with engine.begin() as connection:
            await connection.exec_driver_sql("INSERT INTO t VALUES (?)", (order,))
        await engine.dispose()
        return self._publish(order)

    def _publish(self, order: str) -> str:
        (self.folder / "draft").write_text(order)
        os.rename(self.folder / "draft", self.folder / "event")
        return order


def orders_in(sim: Simulation, **options: Any) -> None:
    with closing(sqlite3.connect(sim.folder / "shop.db")) as connection:
        connection.execute("CREATE TABLE t (value)")
    sim.serve(type("Orders", (Orders,), {"folder": sim.folder}), name="orders", **options)


@pytest.mark.parametrize("name", ["by_sqlite", "by_sqlalchemy", "by_aiosqlite", "by_async_sqlalchemy"])
def test_statements_commits_writes_and_renames_are_effects(name: str) -> None:
    """Each has its message and a line of the user's code, also when a library's thread performs it."""
    seen = []
    with Simulation() as sim:
        orders_in(sim)
        observe(sim, lambda effect, phase: seen.append(effect) if phase == "after" else None, "sqlite", "file")
        sim.client().call(f"orders.{name}", "o-1")
    assert [effect.description for effect in seen] == [
        "INSERT INTO t VALUES (?) " + ("('o-1',)" if "sqlalchemy" in name else "['o-1']"),
        "COMMIT",
        "open draft (w)",
        "write draft b'o-1'",
        "rename draft to event",
    ]
    assert {(effect.message.header.target.function, effect.source.file) for effect in seen} == {(name, __file__)}


def test_a_crash_at_a_given_time_can_fall_between_any_two_effects() -> None:
    """The service time is spread between them."""
    states = set()
    for step in range(13):
        with Simulation() as sim:
            orders_in(sim, service_s=0.1)
            client = sim.client()
            client.call("orders.by_sqlite", "first")
            os.remove(sim.folder / "event")
            sim.at(sim.now + step * 0.008, lambda sim=sim: sim.crash("orders[0]"))
            job = client.job(["second"], "orders.by_sqlite", errors="skip")
            client.submit(job)
            sim.run(0.2)
            job.cancel()
            files = {path.name: path.read_text() for path in sim.folder.iterdir() if path.suffix == ""}
            states.add((len(rows(sim.folder / "shop.db")), *files.items()))
    assert states == {(1,), (2,), (2, ("draft", "")), (2, ("draft", "second")), (2, ("event", "second"))}


def test_threads_may_share_a_file() -> None:
    class Log(RegisteredServer):
        def __init__(self) -> None:
            self.file = open(sim.folder / "log", "a")  # noqa: SIM115  # it stays open

        @function(concurrency=4)
        def add(self, line: str) -> None:
            print(line, file=self.file, flush=True)

    with Simulation() as sim:
        sim.serve(Log, name="log")
        list(sim.client().map(list("abcdefgh"), "log.add"))
        assert sorted((sim.folder / "log").read_text().split()) == list("abcdefgh")


def test_each_simulation_has_an_empty_folder_of_its_own() -> None:
    first, second = Simulation(), Simulation()
    (first.folder / "file").touch()
    assert first.folder.is_dir() and list(second.folder.iterdir()) == []


@pytest.mark.parametrize(("end", "kept"), [("drain", "line"), ("crash", "")])
def test_a_drained_process_flushes_its_files_and_a_killed_one_does_not(end: str, kept: str) -> None:
    class Log(RegisteredServer):
        def add(self, line: str) -> int:
            self.file = open(sim.folder / "log", "a")  # noqa: SIM115  # it stays open
            return self.file.write(line)

    with Simulation() as sim:
        sim.serve(Log, name="log")
        sim.client().call("log.add", "line")
        getattr(sim, end)("log[0]")
        sim.run(10)
    assert (sim.folder / "log").read_text() == kept
