"""A correct service prints nothing about the connections and coroutines of its killed processes."""

from __future__ import annotations

import asyncio
import gc
import subprocess
import sys
import warnings
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress

import asyncpg
import psycopg
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session

import palm
from palm.testing import Simulation
from palm.testing.recorder import Recording
from tests.support.tools import require
from tests.support.users_project import ROOT

WRITE = "INSERT INTO notes VALUES (1) ON CONFLICT DO NOTHING"


def migrate(url):
    with psycopg.connect(url) as db:
        db.execute("CREATE TABLE notes (id int PRIMARY KEY)")


class Notes(palm.RegisteredServer):
    url = ""

    def _sessions(self, driver="asyncpg"):
        return async_sessionmaker(create_async_engine(make_url(self.url).set(drivername=f"postgresql+{driver}")))

    @asynccontextmanager
    async def _unit_of_work(self, driver="asyncpg"):
        async with self._sessions(driver)() as session:
            try:
                yield session
                await session.commit()
            finally:
                await session.close()

    @palm.middleware
    async def open_session(self, call):
        async with AsyncExitStack() as stack:
            if call.function == "in_middleware":
                self.session = await stack.enter_async_context(self._unit_of_work())
            yield

    async def in_middleware(self, _: str) -> None:
        await self.session.execute(text(WRITE))

    async def in_session(self, _: str) -> None:
        async with self._sessions().begin() as session:
            await session.execute(text(WRITE))

    async def in_psycopg_generator(self, _: str) -> None:
        async with self._unit_of_work("psycopg") as session:
            await session.execute(text(WRITE))

    async def in_ping(self, _: str) -> None:
        engine = create_async_engine(make_url(self.url).set(drivername="postgresql+psycopg"), pool_pre_ping=True)
        for _ in range(2):
            async with engine.begin() as db:
                await db.execute(text(WRITE))

    async def in_engine(self, _: str) -> None:
        async with self._sessions().kw["bind"].begin() as db:
            await db.execute(text(WRITE))

    async def in_pool(self, _: str) -> None:
        async with asyncpg.create_pool(self.url, min_size=1) as pool, pool.acquire() as db, db.transaction():
            await db.execute(WRITE)

    async def in_psycopg(self, _: str) -> None:
        async with await psycopg.AsyncConnection.connect(self.url) as db, db.transaction():
            await db.execute(WRITE)

    async def in_task_group(self, note: str) -> None:
        async with asyncio.timeout(60), asyncio.TaskGroup() as group:
            group.create_task(self.in_session(note))

    async def in_generator(self, _: str) -> None:
        async with self._unit_of_work() as session:
            await session.execute(text(WRITE))


class BlockingNotes(palm.RegisteredServer):
    def on_start(self):
        self.engine = create_engine(make_url(Notes.url).set(drivername="postgresql+psycopg"))

    @contextmanager
    def _unit_of_work(self):
        with Session(self.engine) as session:
            yield session
            session.commit()

    def in_thread(self, _: str) -> None:
        with self.engine.connect() as db:
            db.execute(text(WRITE))
            db.commit()

    def in_transaction(self, _: str) -> None:
        with self.engine.begin() as db:
            db.execute(text(WRITE))

    def in_blocking_generator(self, _: str) -> None:
        with self._unit_of_work() as session:
            session.execute(text(WRITE))


SERVERS = {name: server for server in (Notes, BlockingNotes) for name in vars(server) if name.startswith("in_")}


def kill_at_every_step(function):
    """Kill one process at its first effect, the next at its second, and so on. Returns how many were killed."""
    with Simulation() as sim:
        Notes.url = sim.postgres(setup=migrate)
        client, steps = sim.client(), []

        def count_down(effect, phase):
            if effect.process.name == f"{name}[0]" and effect.process.alive:
                steps.append(phase)
                if len(steps) == kills + 1:
                    effect.process.crash()

        sim.cluster.world.observers.append(count_down)
        for kills in range(100):
            steps.clear()
            sim.serve(SERVERS[function], name=(name := f"notes{kills}"))
            with suppress(palm.PalmError):
                client.call(f"{name}.{function}", "note", timeout=1)
                return kills
    raise AssertionError("the function never returned")


async def collect_garbage():
    """Collect while an event loop is running, as happens during the next simulation."""
    for _ in range(3):  # a finalizer can free more objects
        gc.collect()


@contextmanager
def assert_no_noise():
    noise = []
    with pytest.MonkeyPatch.context() as patch, warnings.catch_warnings(record=True, action="always") as caught:
        patch.setattr(sys, "unraisablehook", lambda error: noise.append(f"{error.object}: {error.exc_value!r}"))
        warnings.simplefilter("ignore", ResourceWarning)  # as Python does by default
        gc.freeze()  # the garbage of earlier tests does not count
        try:
            yield
            Recording.latest = None
            asyncio.run(collect_garbage())
        finally:
            gc.unfreeze()
    noise += [str(warning.message) for warning in caught]
    assert not noise, "\n".join(noise)


@pytest.mark.parametrize("function", SERVERS)
@pytest.mark.sample("in_middleware")
def test_killed_process_prints_nothing(function, caplog):
    with assert_no_noise():
        assert kill_at_every_step(function) > 1
    assert [record.getMessage() for record in caplog.records if not record.name.startswith("palm.client")] == []


@pytest.mark.long
def test_ticket_shop_has_a_quiet_bad_day():
    require("postgres")
    command = [sys.executable, "-m", "palm", "simulate", "examples/testing/tickets/bad-day.yaml"]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert (ended.returncode, ended.stderr) == (0, "")


OPEN_POOLS = """
import gc, palm, psycopg_pool
from palm.testing import Simulation

class Pooled(palm.RegisteredServer):
    def __init__(self):
        self.pool = psycopg_pool.ConnectionPool(url, min_size=1, open=True)

    def read(self, number: int) -> None:
        with self.pool.connection() as connection:
            connection.execute("SELECT 1")

with Simulation() as sim:
    url = sim.postgres()
    sim.serve(Pooled)
    sim.client().call("pooled.read", 1)
    gc.collect()
"""


def test_pools_that_were_never_closed_print_nothing_at_exit(tmp_path):
    require("postgres")
    (script := tmp_path / "pools.py").write_text(OPEN_POOLS)
    ended = subprocess.run([sys.executable, script], capture_output=True, text=True)
    assert (ended.returncode, ended.stderr) == (0, "")


LIBRARY = """
async def work(cleanups):
    try:
        await (work(cleanups[1:]) if cleanups[1:] else asyncio.sleep(60))
    finally:
        await clean_up(cleanups[0])

async def clean_up(attempts):
    for _ in range(attempts):
        try:
            return await asyncio.sleep(0)
        except BaseException as error:
            last_error = error  # a reference cycle, so only the garbage collector frees this frame

async def resource(cleanups):
    yield await work(cleanups)
"""


@pytest.mark.short
@settings(max_examples=20, deadline=None)
@given(
    cleanups=st.lists(st.integers(0, 4), min_size=1, max_size=3), way=st.sampled_from(["await", "task", "generator"])
)
@example(cleanups=[4, 4], way="await")
@example(cleanups=[4, 4], way="generator")
@example(cleanups=[2], way="task")
def test_library_may_await_while_it_cleans_up(cleanups, way):
    library = {"asyncio": asyncio}
    exec(compile(LIBRARY, "<library>", "exec"), library)

    class Waiter(palm.RegisteredServer):
        async def wait(self, _: str) -> None:
            self.work = library["resource" if way == "generator" else "work"](cleanups)
            await {"await": lambda work: work, "task": asyncio.create_task, "generator": anext}[way](self.work)

    with assert_no_noise():
        kill_during_call(Waiter)


def kill_during_call(server):
    with Simulation() as sim, pytest.raises(palm.PalmError):
        sim.serve(server, name="waiter")
        sim.at(2, lambda: sim.crash("waiter[0]"))
        sim.client().call("waiter.wait", "", timeout=4)
