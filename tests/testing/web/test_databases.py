"""Web applications with SQLAlchemy: correct ones pass under every fault, and races are found."""

from __future__ import annotations

import asyncio
import gc
import warnings
from contextlib import asynccontextmanager

import psycopg
import pytest
from fastapi import Depends, FastAPI
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from palm.errors import HarnessError
from palm.testing import Simulation, explore
from tests.support.tools import require

pytestmark = pytest.mark.filterwarnings("ignore::palm.testing.WeakTestWarning")


class Base(DeclarativeBase):
    pass


class Seat(Base):
    __tablename__ = "seats"
    number: Mapped[int] = mapped_column(primary_key=True)
    owner: Mapped[str | None]


def get_session():
    raise NotImplementedError("the tests override it")


def create_sync_app(url, *, locks):
    app, engine = FastAPI(), create_engine(url)

    def session():
        with Session(engine) as db:
            yield db

    app.dependency_overrides[get_session] = session

    @app.post("/seats/{number}/{owner}")
    def book(number: int, owner: str, db=Depends(get_session)):
        seat = db.get(Seat, number, with_for_update=locks)
        is_free = seat.owner is None
        seat.owner = seat.owner or owner
        db.commit()
        return is_free

    return app


def create_async_app(url, *, locks):
    engine = create_async_engine(url)

    @asynccontextmanager
    async def lifespan(app):
        async with engine.begin() as connection:
            await connection.run_sync(Base.metadata.create_all)
        yield
        await engine.dispose()

    async def session():
        async with async_sessionmaker(engine)() as db:
            yield db

    app = FastAPI(lifespan=lifespan)

    @app.middleware("http")
    async def pass_on(request, call_next):
        return await call_next(request)

    @app.post("/seats/{number}/{owner}")
    async def book(number: int, owner: str, db=Depends(session)):
        seat = await db.get(Seat, number, with_for_update=locks)
        is_free = seat.owner is None
        seat.owner = seat.owner or owner
        await db.commit()
        return is_free

    return app


def add_seat(url):
    engine = create_engine(url.replace("postgresql:", "postgresql+psycopg:"))
    Base.metadata.create_all(engine)
    with Session(engine) as db, db.begin():
        db.add(Seat(number=1))
    engine.dispose()


def booking_test(driver, *, locks, **options):
    @explore(**options)
    async def test(sim):
        if "sqlite" in driver:
            add_seat(url := f"sqlite:///{sim.folder}/seats.db")
        else:
            url = sim.postgres(setup=add_seat)
        create = create_async_app if driver.endswith(("asyncpg", "async", "aiosqlite")) else create_sync_app
        app = create(f"{driver}:{url.partition(':')[2]}", locks=locks)

        async def book(owner, after_s):
            await asyncio.sleep(after_s)
            return (await web.post(f"/seats/1/{owner}")).json()

        async with sim.serve_web(app, instances=2).async_client() as web:
            assert sorted(await asyncio.gather(book("ann", 0), book("bo", 0.1))) == [False, True], "booked twice"

    return test


DRIVERS = [
    "postgresql+psycopg",
    "postgresql+asyncpg",
    pytest.param("postgresql+psycopg2", marks=pytest.mark.long),
    pytest.param("postgresql+psycopg_async", marks=pytest.mark.long),
]


@pytest.mark.parametrize("driver", [*DRIVERS, "sqlite", pytest.param("sqlite+aiosqlite", marks=pytest.mark.long)])
def test_a_race_is_found_at_the_applications_lines(driver):
    if "postgresql" in driver:
        require("postgres")
    with pytest.raises(AssertionError, match="booked twice") as raised:
        booking_test(driver, locks=False, faults=["delay"], budget_s=60)()
    assert "`POST /seats/1/ann` on `web[0]` read at test_databases.py" in raised.value.__notes__[0]


@pytest.mark.parametrize("budget_s", [0.5, pytest.param(15, marks=pytest.mark.long)])
@pytest.mark.parametrize("driver", DRIVERS)
def test_a_correct_application_passes(driver, budget_s):
    require("postgres")
    booking_test(driver, locks=True, budget_s=budget_s)()


def test_a_crash_in_a_plain_test_leaves_the_connections_of_other_processes_alone(sim):
    require("postgres")
    url = sim.postgres(setup=add_seat).replace("postgresql:", "postgresql+psycopg:")
    web = sim.serve_web(create_sync_app(url, locks=True), instances=2).client()
    assert web.post("/seats/1/ann").json() is True
    sim.crash("web[0]")
    assert web.post("/seats/1/bo").json() is False


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg"])
def test_a_test_without_the_database_is_told_to_start_it(driver):
    module = pytest.importorskip(driver)

    async def app(scope, receive, send):
        if scope["type"] == "http":
            await module.connect("postgresql://127.0.0.1:1/shop")

    with pytest.raises(HarnessError, match=r"call `sim.postgres\(\)` in the test; the application needs no change"):
        with Simulation() as sim:
            sim.serve_web(app).client().get("/")


@pytest.mark.parametrize("is_dropped", [False, True])
def test_psycopg_warns_of_an_open_connection_only_if_a_live_process_drops_it(is_dropped):
    require("postgres")
    pool = []

    def app(environ, start_response):
        pool.append(psycopg.connect("postgresql://localhost/shop"))
        if is_dropped:
            pool.clear()
            gc.collect(0)
        start_response("200 OK", [])
        return []

    with warnings.catch_warnings(record=True, action="always") as caught:
        with Simulation() as sim:
            sim.postgres()
            sim.serve_web(app).client().get("/")
        pool.clear()
        gc.collect()
    assert any("deleted while still open" in str(warning.message) for warning in caught) == is_dropped


def test_psycopg_before_3_2_waits_for_a_slow_statement(sim, monkeypatch):
    """Those versions pass their interval for polling as `timeout`."""
    require("postgres")
    monkeypatch.setattr(psycopg, "__version__", "3.1.18")
    monkeypatch.setattr(
        psycopg.Connection, "wait", lambda db, steps, **_: psycopg.waiting.wait(steps, db.pgconn.socket, timeout=0.1)
    )

    with psycopg.connect(sim.postgres()) as db:
        db.execute("SELECT pg_sleep(1)")

    assert 1 <= sim.now < 2
