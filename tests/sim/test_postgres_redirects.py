"""Servers reach the simulated database through engines and pools that were made for another address."""

from __future__ import annotations

import re
import select
import socket
import sys
from contextlib import closing
from unittest.mock import MagicMock

import asyncpg
import psycopg
import psycopg2.pool
import psycopg_pool
import pytest
from sqlalchemy import create_engine, event, make_url, text
from sqlalchemy.ext.asyncio import create_async_engine

from palm import RegisteredServer, function
from palm.errors import HandlerFailed, HarnessError
from palm.testing import Simulation
from tests.sim.test_postgres_service import ADD, BALANCE, create_accounts, query, run, sim

__all__ = ["sim"]


@pytest.fixture
def port():
    """A port to which nothing may connect."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[1]
        assert not select.select([listener], [], [], 0)[0], "the real address was used"


@pytest.fixture
def real_url(postgres_url):
    """A real database that must stay unchanged."""
    create_accounts(postgres_url)
    yield postgres_url
    with psycopg.connect(postgres_url) as db:
        assert db.execute(BALANCE).fetchone() == (0,)


def with_engine(driver, url, **options):
    engine = create_engine(make_url(url).set(drivername=f"postgresql+{driver}"), **options)

    def add(_):
        with engine.begin() as db:
            db.execute(text(ADD))

    add.engine = engine
    return add


def with_async_engine(driver, url):
    if driver == "asyncpg":
        url = url.replace("sslmode", "ssl")
    engine = create_async_engine(make_url(url).set(drivername=f"postgresql+{driver}"))

    async def add(_):
        async with engine.begin() as db:
            await db.execute(text(ADD))

    return add


def with_driver(driver, url):
    def add(_):
        with closing(driver.connect(url)) as db:
            db.cursor().execute(ADD)
            db.commit()

    async def add_async(_):
        async with asyncpg.create_pool(url, min_size=1) as pool:
            await pool.execute(ADD)

    return add_async if driver is asyncpg else add


CLIENTS = {
    "engine-psycopg": (with_engine, "psycopg"),
    "engine-psycopg2": (with_engine, "psycopg2"),
    "async-engine-psycopg": (with_async_engine, "psycopg"),
    "async-engine-asyncpg": (with_async_engine, "asyncpg"),
    "psycopg": (with_driver, psycopg),
    "psycopg2": (with_driver, psycopg2),
    "asyncpg": (with_driver, asyncpg),
}


@pytest.mark.parametrize("client", CLIENTS)
def test_any_form_of_address_reaches_the_database_of_each_simulation(client, port, tmp_path):
    make, driver = CLIENTS[client]
    urls = [
        f"postgresql://ann:secret@127.0.0.1:{port}/shop",
        f"postgresql://localhost:{port}/shop?sslmode=verify-full",
        f"postgresql:///shop?host={tmp_path}",
    ]
    bodies = [make(driver, url) for url in urls]
    for seed in range(2):
        with Simulation(seed=seed) as sim:
            sim.postgres(setup=create_accounts)
            assert run(sim, *bodies, bodies[0]) == [None] * 4
            assert query(sim, BALANCE) == 4


def test_constructors_threads_and_child_processes_are_redirected(port, sim):
    add = with_engine("psycopg", f"postgresql://localhost:{port}/shop")

    class Shop(RegisteredServer):
        def __init__(self):
            add.engine.connect().close()

        @function(concurrency=2)
        def in_thread(self, payload):
            add(payload)

        @function(process=True)
        def in_child(self, payload):
            add(payload)

    sim.serve(Shop)
    for route in ("shop.in_thread", "shop.in_child"):
        list(sim.client().map([b"a", b"b"], route))
    assert query(sim, BALANCE) == 4


def test_a_redirected_connection_keeps_its_settings(port, sim):
    def show(_):
        with psycopg.connect(host="localhost", port=port, options="-c search_path=sales") as db:
            return db.execute("SHOW search_path").fetchone()

    assert run(sim, show) == [("sales",)]


@pytest.mark.parametrize("driver", [psycopg, psycopg2, asyncpg])
def test_a_second_database_name_is_refused(driver, port, sim):
    run(sim, with_driver(driver, sim.postgres()), with_driver(driver, f"postgresql://localhost:{port}/shop"))
    with pytest.raises(HandlerFailed, match="two PostgreSQL databases .* 'shop' and 'reports'"):
        run(sim, with_driver(driver, f"postgresql://localhost:{port}/reports"))


@pytest.mark.parametrize("driver", [psycopg, psycopg2])
def test_the_test_is_told_the_url_if_it_connects_to_a_redirected_address(driver, port, sim):
    run(sim, with_driver(driver, f"postgresql://localhost:{port}/shop"))
    with pytest.raises(HarnessError, match=re.escape(sim.postgres())):
        driver.connect(host="127.0.0.1", port=port, dbname="shop")


def test_an_async_test_is_told_the_url_too(port):
    add = with_driver(asyncpg, f"postgresql://localhost:{port}/shop")
    with pytest.raises(HarnessError, match="returns, postgresql://palm"), Simulation() as sim:
        sim.postgres(setup=create_accounts)
        run(sim, add)
        sim.complete(add(None))


def test_the_test_may_use_a_real_database_and_is_warned_if_a_server_follows(real_url, sim):
    with psycopg.connect(real_url) as db:
        assert db.info.port == make_url(real_url).port
    with pytest.warns(RuntimeWarning, match=re.escape(sim.postgres())):
        run(sim, with_driver(psycopg, real_url))
    assert query(sim, BALANCE) == 1


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_an_engines_real_connection_is_set_aside_during_the_simulation(driver, real_url):
    add = with_engine(driver, real_url, isolation_level="AUTOCOMMIT", pool_pre_ping=True)
    add.engine.connect().close()
    with Simulation() as sim:
        sim.postgres(setup=create_accounts)
        run(sim, add, add)
        assert query(sim, BALANCE) == 2
        with pytest.raises(HarnessError, match=re.escape(sim.postgres())):
            add(None)
    assert add.engine.pool.checkedin() == 1
    add.engine.dispose()


@pytest.mark.parametrize("kind", [psycopg2.pool.SimpleConnectionPool, psycopg2.pool.ThreadedConnectionPool])
def test_a_psycopg2_pool_replaces_its_real_connections(kind, real_url):
    pool = kind(2, 2, real_url)

    def add(_):
        db = pool.getconn()
        db.autocommit = True
        db.cursor().execute(ADD)
        pool.putconn(db)

    for _ in range(2):
        with Simulation() as sim:
            sim.postgres(setup=create_accounts)
            assert run(sim, add) == [None]
            assert query(sim, BALANCE) == 1
    pool.closeall()


def test_a_real_connection_of_a_psycopg_pool_is_refused_before_it_sends(real_url):
    def add(_):
        with pool.connection() as db:
            db.execute(ADD)

    with psycopg_pool.ConnectionPool(real_url, min_size=1, kwargs={"autocommit": True}) as pool:
        pool.wait()
        with Simulation() as sim, pytest.raises(HandlerFailed, match="opened outside the simulation"):
            sim.postgres(setup=create_accounts)
            run(sim, add)


def test_an_engine_made_in_one_simulation_works_in_the_next():
    add = None
    for _ in range(2):
        with Simulation() as sim:
            url = sim.postgres(setup=create_accounts)
            add = add or with_engine("psycopg", url)
            run(sim, add)
            assert query(sim, BALANCE) == 1


def test_a_listener_added_to_an_earlier_engine_applies_to_servers():
    with Simulation() as sim:
        add = with_engine("psycopg", sim.postgres(setup=create_accounts))
    connections = []
    with Simulation() as sim:
        sim.postgres(setup=create_accounts)
        event.listen(add.engine, "connect", lambda connection, record: connections.append(connection))
        run(sim, add)
        assert len(connections) == add.engine.pool.checkedin() == 1


def test_other_drivers_work_if_the_tests_have_mocked_psycopg2(monkeypatch):
    monkeypatch.setitem(sys.modules, "psycopg2", MagicMock())
    monkeypatch.delitem(sys.modules, "psycopg2.extensions")
    with Simulation() as sim:
        run(sim, with_engine("psycopg", sim.postgres(setup=create_accounts)))
        assert query(sim, BALANCE) == 1
    assert not sys.modules["psycopg2"].mock_calls
