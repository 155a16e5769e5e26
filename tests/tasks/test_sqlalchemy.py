"""`connection=` takes each kind of SQLAlchemy's sessions and connections, on each driver, in both worlds."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from datetime import UTC, datetime
from typing import Annotated, Any

import asyncpg
import psycopg
import pytest
import sqlalchemy
import sqlmodel
import sqlmodel.ext.asyncio.session
from fastapi import Depends, FastAPI
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import palm
from palm.errors import BadRequest
from palm.journal.urls import open_journal
from palm.testing import Simulation

BLOCKING = {
    "Session": Session,
    "Connection": sqlalchemy.Engine.connect,
    "scoped_session": lambda engine: scoped_session(sessionmaker(engine)),
    "SQLModel": sqlmodel.Session,
}
ASYNC = {
    "AsyncSession": AsyncSession,
    "AsyncConnection": lambda engine: engine.connect().start(),
    "async_scoped_session": lambda engine: async_scoped_session(async_sessionmaker(engine), asyncio.current_task),
    "async SQLModel": sqlmodel.ext.asyncio.session.AsyncSession,
}
KINDS = [
    *((kind, driver) for kind in BLOCKING for driver in ("psycopg", "psycopg2")),
    *((kind, driver) for kind in ASYNC for driver in ("psycopg", "asyncpg")),
]
SESSIONS = [(kind, driver) for kind, driver in KINDS if kind in ("Session", "AsyncSession")]

YEAR_2100 = datetime(2100, 1, 1, tzinfo=UTC)
OPTIONS: list[dict[str, Any]] = [
    {},
    {"delay": 60, "expires": 120, "priority": -3, "keep": None, "headers": {"user": "añil"}, "trace": b"t" * 16},
    {"at": YEAR_2100, "expires": YEAR_2100, "keep": 0},
    {"key": "100% ?", "limit": 3, "key_rate": "2/s", "ordered": False},
    {"unique": "$1 %s :name", "key": 7},
    {"after": "parent"},
    {"after": ["parent"], "when": "ended"},
]
COLUMNS = (
    "queue, state, payload, payload_form, metadata, keep_s, key, key_limit, key_rate, is_unordered, unique_key, "
    "after_ids, when_ids, run_when, is_blocked, needs_check, ROUND(start_by / 1e8), ROUND(not_before / 1e8)"
)


async def done(value: Any) -> Any:
    return await value if inspect.isawaitable(value) else value


@asynccontextmanager
async def opened(url: str, kind: str, driver: str, **options: Any) -> AsyncIterator[tuple[Any, Any]]:
    """Yield a client, and a session or connection that has run no statement."""
    create_engine = create_async_engine if kind in ASYNC else sqlalchemy.create_engine
    engine = create_engine(url.replace("://", f"+{driver}://", 1), **options)
    client = (palm.AsyncClient if kind in ASYNC else palm.Client)(journal=url)
    db = await done((BLOCKING | ASYNC)[kind](engine))
    try:
        yield client, db
    finally:
        await done(db.close())
        await done(engine.dispose())
        await done(client.aclose() if kind in ASYNC else client.close())


def stored(url: str, columns: str = "id") -> list[tuple]:
    with closing(open_journal(url)) as journal:
        [rows] = journal.read([(f"SELECT {columns} FROM palm_tasks ORDER BY number", [])])
    return list(map(tuple, rows))


# The simulated tests come first, because a simulation would notice the open journal of a real client.
@pytest.mark.parametrize(("kind", "driver"), SESSIONS)
def test_simulated_web_application_enqueues_in_its_session(kind: str, driver: str, monkeypatch) -> None:
    app, sent = FastAPI(), []

    async def session() -> AsyncIterator[tuple[Any, Any]]:
        async with opened(url, kind, driver) as client_and_db:
            yield client_and_db

    async def order(name: str, given: Any) -> None:
        client, db = given
        await done(client.enqueue("mail.send", name, id=name, key="acme", connection=db))
        await done(client.enqueue_many("mail.send", [f"{name} too"] * 2, unique=name, key="acme", connection=db))
        await done(db.commit() if name == "kept" else db.rollback())

    order.__annotations__["given"] = Annotated[Any, Depends(session)]
    app.post("/orders/{name}")(order)

    class Mail(palm.RegisteredServer):
        def send(self, name: str) -> None:
            sent.append(name)

        async def remind(self, name: str) -> None:
            async with opened(url, "AsyncSession", "asyncpg") as (_, db):
                await self.aenqueue("mail.send", name, id=f"{self.message.id}/send", connection=db)
                await db.commit()

    with Simulation(seed=1) as sim:
        monkeypatch.setenv("PALM_JOURNAL", url := sim.postgres())
        sim.serve(Mail, name="mail")
        with sim.serve_web(app).client() as web:
            for name in "lost", "kept":
                web.post(f"/orders/{name}").raise_for_status()
        sim.run(5)
        sim.client().enqueue("mail.remind", "step").result()
        sim.run(5)
    assert sent == ["kept", "kept too", "step"]


@pytest.mark.parametrize(("kind", "driver"), KINDS)
def test_task_exists_only_after_the_commit(postgres_url: str, kind: str, driver: str) -> None:
    async def main() -> None:
        async with opened(postgres_url, kind, driver) as (client, db):
            await done(client.enqueue("mail.send", id="rolled back", connection=db))
            await done(db.rollback())
            await done(client.enqueue("mail.send", id="kept", connection=db))
            savepoint = await done(db.begin_nested())
            await done(client.enqueue_many("mail.send", [1, 2], connection=db))
            await done(savepoint.rollback())
            assert stored(postgres_url) == []
            await done(db.commit())
            await done(client.enqueue("mail.send", id="never committed", connection=db))

    asyncio.run(main())
    assert stored(postgres_url) == [("kept",)]


@pytest.mark.parametrize(("kind", "driver"), SESSIONS)
def test_every_option_is_stored_as_on_a_plain_connection(postgres_url: str, kind: str, driver: str) -> None:
    async def enqueue_all(client: Any, db: Any) -> list[tuple]:
        await done(client.enqueue("mail.send", id="parent", connection=db))
        for number, options in enumerate(OPTIONS):
            for id, ids in (None, None), (number, [f"{number} %s ?", f"{number} ñ"]):
                for _ in range(2):
                    await done(client.enqueue("mail.send", {"to": "ann"}, id=id, connection=db, **options))
                    await done(client.enqueue_many("mail.send", [b"\0\xff", ""], ids=ids, connection=db, **options))
        await done(client.enqueue("django.run", {"task": "shop.tasks.charge"}, connection=db))
        await done(client.enqueue(["mail.send"] * 200, delay=1, connection=db))
        await done(client.enqueue_many("mail.send", range(2_001), unique=1, key=1, connection=db))
        with pytest.raises(BadRequest, match="another route"):
            await done(client.enqueue("mail.other", id="parent", connection=db))
        with pytest.raises(BadRequest, match="another route"):
            await done(client.enqueue_many("mail.other", [1, 2], ids=["new", "parent"], connection=db))
        await done(db.commit())
        return stored(postgres_url, COLUMNS)

    async def main() -> None:
        with palm.Client(journal=postgres_url) as client, psycopg.connect(postgres_url) as db:
            expected = await enqueue_all(client, db)
            db.execute("TRUNCATE palm_tasks CASCADE")
        async with opened(postgres_url, kind, driver) as (client, db):
            assert await enqueue_all(client, db) == expected

    asyncio.run(main())


@pytest.mark.parametrize(("kind", "driver"), SESSIONS)
def test_session_in_autocommit_mode_adds_the_task_at_once(postgres_url: str, kind: str, driver: str) -> None:
    async def main() -> None:
        async with opened(postgres_url, kind, driver, isolation_level="AUTOCOMMIT") as (client, db):
            await done(client.enqueue("mail.send", id="a", connection=db))
            assert stored(postgres_url) == [("a",)]

    asyncio.run(main())


@pytest.mark.parametrize(("kind", "driver"), SESSIONS)
def test_session_with_an_engine_for_each_model_is_refused(postgres_url: str, kind: str, driver: str) -> None:
    class Base(sqlalchemy.orm.DeclarativeBase): ...

    key = sqlalchemy.Column("id", sqlalchemy.Text, primary_key=True)

    class Order(Base):
        __table__ = sqlalchemy.Table("orders", Base.metadata, key)

    async def main() -> None:
        async with opened(postgres_url, kind, driver) as (client, db):
            session = type(db)(binds={Base: db.bind})
            with pytest.raises(BadRequest, match=r"no default engine.* session\.connection\(bind_arguments="):
                await done(client.enqueue("mail.send", connection=session))
            connection = await done(session.connection(bind_arguments={"mapper": Order}))
            await done(client.enqueue("mail.send", id="a", connection=connection))
            await done(session.commit())

    asyncio.run(main())
    assert stored(postgres_url) == [("a",)]


def test_unusable_connection_is_refused_with_what_to_pass(postgres_url: str) -> None:
    async def main() -> None:
        async with (
            opened(postgres_url, "Session", "psycopg") as (client, session),
            opened(postgres_url, "AsyncSession", "asyncpg") as (async_client, async_session),
            asyncpg.create_pool(postgres_url, min_size=1) as pool,
            pool.acquire() as pooled,
        ):
            bare = (await (await async_session.connection()).get_raw_connection()).driver_connection
            for wrong in bare, pooled, pool, async_session, async_session.bind, session.bind, sessionmaker():
                with pytest.raises(BadRequest, match="needs a blocking connection.* session.*psycopg.*AsyncClient"):
                    client.enqueue("mail.send", connection=wrong)
            for wrong in bare, pooled, pool, session, session.connection(), async_session.bind:
                with pytest.raises(BadRequest, match="needs an async connection.* session.*psycopg"):
                    await async_client.enqueue("mail.send", connection=wrong)
            with closing(sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool).connect()) as other:
                with pytest.raises(BadRequest, match=r"uses sqlite\+pysqlite"):
                    client.enqueue("mail.send", connection=other)

    asyncio.run(main())
    assert stored(postgres_url) == []
