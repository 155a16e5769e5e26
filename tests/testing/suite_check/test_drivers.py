"""Each driver, and each way in which a test hands its connection to the application.

Every project has one endpoint with a lost update and a correct twin, so a set-up can fail in either direction.
"""

from __future__ import annotations

from textwrap import dedent, indent

import pytest

from tests.support.examples import sampled
from tests.testing.suite_check.projects import SHOP, SHOP_TESTS, check

APP = """
import os
from contextlib import asynccontextmanager
from fastapi import Depends, FastAPI
URL = os.environ.get("SHOP_URL", "")
lifespan = None
{library}
app = FastAPI(lifespan=lifespan)

@app.post("/racy/{{name}}")
{async_}def racy(name: str, db=Depends(get_db)):
    count = {await_}read(db, "SELECT n FROM counts")
    {await_}write(db, f"UPDATE counts SET n = {{count + 1}}")

@app.post("/correct/{{name}}")
{async_}def correct(name: str, db=Depends(get_db)):
    {await_}read(db, "SELECT n FROM counts")
    {await_}write(db, "UPDATE counts SET n = n + 1")
"""

BLOCKING_TEST = """
from fastapi.testclient import TestClient
from shop import *

def test_both():
{set_up}
    write(db, "CREATE TABLE counts AS SELECT 0 AS n")
    with TestClient(app) as web:
        assert web.post("/racy/a").status_code == web.post("/correct/a").status_code == 200
    assert read(db, "SELECT n FROM counts") == 2
"""

ASYNC_TEST = """
import asyncio, httpx
from shop import *

async def both():
{set_up}
    await write(db, "CREATE TABLE counts AS SELECT 0 AS n")
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://test") as web:
        assert (await web.post("/racy/a")).status_code == (await web.post("/correct/a")).status_code == 200
    assert await read(db, "SELECT n FROM counts") == 2
    await (db.close() if hasattr(db, "close") else asyncio.sleep(0))
    if "engine" in globals():
        await engine.dispose()

def test_both():
    asyncio.run(both())
"""

DB_API = """
import {module}
def connect():
    return {module}.connect({arguments})
def get_db():
    yield (db := connect())
    db.close()
def read(db, sql):
    (cursor := db.cursor()).execute(sql)
    return cursor.fetchone()[0]
def write(db, sql):
    db.cursor().execute(sql)
    db.commit()
"""

SQLALCHEMY = """
from sqlalchemy import StaticPool, create_engine, text
from sqlalchemy.orm import Session
engine = create_engine({arguments})
def get_db():
    with Session(engine) as db:
        yield db
        db.commit()
def read(db, sql):
    return db.scalar(text(sql))
def write(db, sql):
    db.execute(text(sql))
"""

ASYNC_SQLALCHEMY = """
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
engine = create_async_engine({arguments})
async def get_db():
    async with AsyncSession(engine) as db:
        yield db
async def read(db, sql):
    return await db.scalar(text(sql))
async def write(db, sql):
    await db.execute(text(sql))
    await db.commit()
"""

ASYNC_DB_API = """
import {module}
def connect():
    return {connect}
async def get_db():
    yield (db := await connect())
    await db.close()
async def read(db, sql):
    return (await (await db.execute(sql)).fetchone())[0]
async def write(db, sql):
    await db.execute(sql)
    await db.commit()
"""

ASYNCPG = """
import asyncpg
@asynccontextmanager
async def lifespan(app):
    async with asyncpg.create_pool(URL, min_size=1) as app.state.pool:
        yield
async def get_db():
    async with app.state.pool.acquire() as db:
        yield db
async def read(db, sql):
    return await db.fetchval(sql)
async def write(db, sql):
    await db.execute(sql)
"""

POOL = """
import psycopg_pool
pool = psycopg_pool.ConnectionPool(URL, min_size=1, open=True)
def get_db():
    with pool.connection() as db:
        yield db
"""

OVERRIDE = "\napp.dependency_overrides[get_db] = lambda: db"
SQLITE = DB_API.format(module="sqlite3", arguments="'shop.db', check_same_thread=False")
PSYCOPG, PSYCOPG2 = (DB_API.format(module=name, arguments="URL") for name in ("psycopg", "psycopg2"))
IN_MEMORY = "'sqlite://', poolclass=StaticPool, connect_args={'check_same_thread': False}"
IN_TRANSACTION = "(outer := engine.connect()).begin()\ndb = Session(outer, join_transaction_mode='create_savepoint')"
IN_ASYNC_TRANSACTION = """await (outer := await engine.connect()).begin()
db = AsyncSession(outer, join_transaction_mode='create_savepoint')"""

SET_UPS = {
    "sqlite3": (SQLITE, "db = connect()"),
    "sqlite3-shared-memory": (SQLITE, "db = sqlite3.connect(':memory:', check_same_thread=False)" + OVERRIDE),
    "sqlalchemy-other-engine": (
        SQLALCHEMY.format(arguments="'sqlite:///development.db'"),
        f"db = Session(create_engine({IN_MEMORY})){OVERRIDE}",
    ),
    "aiosqlite": (
        ASYNC_DB_API.format(module="aiosqlite", connect="aiosqlite.connect('shop.db')"),
        "db = await connect()",
    ),
    "aiosqlite-shared-memory": (
        ASYNC_DB_API.format(module="aiosqlite", connect="aiosqlite.connect(':memory:')"),
        "db = await connect()" + OVERRIDE,
    ),
    "sqlalchemy-aiosqlite-memory": (
        ASYNC_SQLALCHEMY.format(arguments="'sqlite+aiosqlite://'"),
        "db = AsyncSession(engine)",
    ),
    "sqlalchemy-aiosqlite-shared": (
        ASYNC_SQLALCHEMY.format(arguments="'sqlite+aiosqlite://'"),
        "db = AsyncSession(engine)" + OVERRIDE,
    ),
    "postgres-psycopg": (PSYCOPG, "db = connect()"),
    "postgres-psycopg-shared": (PSYCOPG, "db = connect()" + OVERRIDE),
    "postgres-psycopg-pool": (PSYCOPG + POOL, "db = connect()"),
    "postgres-psycopg-async": (
        ASYNC_DB_API.format(module="psycopg", connect="psycopg.AsyncConnection.connect(URL)"),
        "db = await connect()",
    ),
    "postgres-psycopg2": (PSYCOPG2, "db = connect()"),
    "postgres-psycopg2-shared": (PSYCOPG2, "db = connect()" + OVERRIDE),
    "postgres-sqlalchemy-transaction": (
        SQLALCHEMY.format(arguments="URL.replace('postgresql', 'postgresql+psycopg2')"),
        IN_TRANSACTION + OVERRIDE,
    ),
    "postgres-sqlalchemy-asyncpg-transaction": (
        ASYNC_SQLALCHEMY.format(arguments="URL.replace('postgresql', 'postgresql+asyncpg')"),
        IN_ASYNC_TRANSACTION + OVERRIDE,
    ),
    "postgres-asyncpg-lifespan": (
        ASYNCPG,
        "await (running := app.router.lifespan_context(app)).__aenter__()\ndb = await asyncpg.connect(URL)",
    ),
    "postgres-asyncpg-pool-of-the-test": (ASYNCPG, "db = app.state.pool = await asyncpg.create_pool(URL, min_size=1)"),
    "postgres-asyncpg-transaction": (
        ASYNCPG,
        "db = await asyncpg.connect(URL)\nawait db.transaction().start()" + OVERRIDE,
    ),
}

IN_CI = [
    "sqlite3-shared-memory",
    "sqlalchemy-other-engine",
    "sqlalchemy-aiosqlite-memory",
    "postgres-psycopg",
    "postgres-sqlalchemy-transaction",
    "postgres-asyncpg-lifespan",
]


@pytest.mark.parametrize("name", sampled(SET_UPS, in_ci=IN_CI))
def test_lost_update_is_found_and_its_twin_passes(tmp_path, monkeypatch, request, name):
    if name.startswith("postgres"):
        monkeypatch.setenv("SHOP_URL", request.getfixturevalue("postgres_url"))
    library, set_up = SET_UPS[name]
    is_async = "async def read" in library
    app = APP.format(library=dedent(library), async_="async " * is_async, await_="await " * is_async)
    tests = (ASYNC_TEST if is_async else BLOCKING_TEST).format(set_up=indent(set_up, "    "))

    found = check(tmp_path, shop=app, test_shop=tests)

    assert found.titles == ["error: race in POST /racy/{name}"], found
    assert found.summary == "1 error, 0 questions. Checked 2 of 2 endpoints that wrote."
    assert "not checked" not in found.output
    assert not (tmp_path / "development.db").exists()


def test_deadlock_in_postgres_is_a_new_500_with_its_own_advice(tmp_path, monkeypatch, postgres_url):
    monkeypatch.setenv("SHOP_URL", postgres_url)
    app = (
        APP.format(library=PSYCOPG, async_="", await_="")
        + """
@app.post("/transfers/{source}/{target}")
def transfer(source: str, target: str, db=Depends(get_db)):
    for name in (source, target):
        db.execute("UPDATE accounts SET moves = moves + 1 WHERE name = %s", [name])
    db.commit()
"""
    )
    tests = """
        from fastapi.testclient import TestClient
        from shop import *

        def test_there_and_back():
            write(connect(), "CREATE TABLE accounts AS SELECT unnest('{a,b}'::text[]) AS name, 0 AS moves")
            assert all(TestClient(app).post(f"/transfers/{names}").is_success for names in ("a/b", "b/a"))
    """

    found = check(tmp_path, shop=app, test_shop=tests)

    assert found.titles == ["error: new 500 in " + " and ".join(["POST /transfers/{source}/{target}"] * 2)], found
    assert "Deadlock:" in found.text and "Lock rows in the same order" in found.text


def test_row_that_an_override_returns_is_loaded_by_each_request(tmp_path):
    """The test's one object would otherwise be shared, and hide that each process reads the balance for itself."""
    app = """
        from fastapi import Depends, FastAPI
        from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

        class Base(DeclarativeBase): ...

        class User(Base):
            __tablename__ = "users"
            id: Mapped[int] = mapped_column(primary_key=True)
            credit: Mapped[int]

        def get_db(): ...
        def get_user(): ...
        app = FastAPI()

        @app.post("/spend")
        def spend(user=Depends(get_user), db=Depends(get_db)):
            user.credit -= 1
            db.commit()
    """
    tests = f"""
        from fastapi.testclient import TestClient
        from sqlalchemy import StaticPool, create_engine
        from sqlalchemy.orm import Session
        from shop import *

        def test_spend():
            Base.metadata.create_all(engine := create_engine({IN_MEMORY}))
            (db := Session(engine)).add(user := User(credit=5))
            db.commit()
            app.dependency_overrides.update({{get_db: lambda: db, get_user: lambda: user}})
            assert TestClient(app).post("/spend").status_code == 200
    """

    assert (
        "leave users.credit = 4. One after the other, they leave 3." in check(tmp_path, shop=app, test_shop=tests).text
    )


def test_thread_local_that_a_later_test_creates_is_not_shared_by_two_processes(tmp_path):
    """Fixtures do that with a `scoped_session`. The first test's replay has the simulator search for such objects."""
    app = f"""{SHOP}
@app.post("/clear")
def clear():
    local.request = request.environ
    run("DELETE FROM stock WHERE count > ?", run("SELECT 100"))
    del local.request
    return ""
"""
    tests = f"""{SHOP_TESTS}
import shop, threading

def test_clear():
    shop.local = threading.local()
    assert app.test_client().post("/clear").status_code == 200
"""

    found = check(tmp_path, shop=app, test_shop=tests)

    assert found.summary == "1 error, 0 questions. Checked 2 of 2 endpoints that wrote.", found


def test_lock_in_fakeredis_protects_both_processes(tmp_path):
    app = f"""{SHOP}
@app.post("/locked")
def locked():
    if not redis.set("lock", 1, nx=True):
        return "", 409
    run("UPDATE stock SET count = ?", run("SELECT count FROM stock") - 1)
    run("UPDATE stock SET item = 'cord'")  # a kill before this leaves the lock, which the next run must not see
    run("UPDATE stock SET item = 'rope'")
    redis.delete("lock")
    return ""
"""
    tests = f"""{SHOP_TESTS}
import fakeredis, shop

def test_locked():
    shop.redis = fakeredis.FakeRedis()
    assert app.test_client().post("/locked").status_code == 200
"""

    found = check(tmp_path, "-k test_locked", shop=app, test_shop=tests)

    assert found.titles == ["question: lost write in POST /locked"], found
    assert found.summary.endswith("Checked 1 of 1 endpoint that wrote.")


def test_request_that_reads_a_second_postgres_database_is_not_checked(tmp_path, postgres_server, postgres_url):
    """Its replay would read the first one instead."""
    app = f"""
        import flask, psycopg
        app = flask.Flask(__name__)

        @app.post("/notes")
        def add():
            with psycopg.connect("{postgres_server}/postgres") as other, psycopg.connect("{postgres_url}") as db:
                db.execute("CREATE TABLE notes (n int)")
                db.execute("INSERT INTO notes VALUES (%s)", other.execute("SELECT 1 FROM pg_class").fetchone())
            return ""
    """

    found = check(tmp_path, shop=app, test_shop="import shop\ndef test_add(): shop.app.test_client().post('/notes')")

    assert "not checked: POST /notes: it uses two PostgreSQL databases" in found.output
