"""A cut between a host and a service holds their traffic, as TCP does, whichever library the host uses."""

from __future__ import annotations

import asyncio
import smtplib
import threading
import time
import urllib.request
from contextlib import closing

import aiohttp
import asyncpg
import httpx
import psycopg
import psycopg2
import pytest
import redis
import redis.asyncio
import requests
from hypothesis import example, given, settings
from hypothesis import strategies as st

from palm import RegisteredServer
from palm.errors import BadRequest, JournalError
from palm.journal.urls import database_at
from palm.scenario.service_links import HTTP_NOTE, NOTE
from palm.testing import Simulation
from palm.testing.notes import take_notes

CACHE, BANK, DATABASE = "redis://cache:6379", "http://bank/", "postgresql://db/shop"
INSERT = "INSERT INTO writes DEFAULT VALUES"


def create_table(url):
    with psycopg.connect(url) as db:
        db.execute("CREATE TABLE writes (id serial)")


def declare(sim, name):
    """Start the service that a cut calls `name`, and return a function that counts the writes that it has executed."""
    if name == "cache:6379":
        cache = sim.redis(CACHE)
        return lambda: int(cache.get("writes") or 0)
    if name == "mail:25":
        return sim.smtp(name).__len__
    if name == "postgres":
        url = sim.postgres(setup=create_table)

        def count_rows():
            with psycopg.connect(url) as db:
                return db.execute("SELECT count(*) FROM writes").fetchone()[0]

        return count_rows
    received = []

    def bank(environ, start_response):
        received.append(environ["PATH_INFO"])
        start_response("200 OK", [])
        return [b""]

    sim.http(BANK, bank)
    return received.__len__


def start(sim, body, name="holder"):
    """Run `body` on the host `NAME[0]`. Returns a list that gets its result or exception, and the time, at its end."""
    ended = []

    def run():
        try:
            ended.extend([body(), sim.now])
        except Exception as error:
            ended.extend([error, sim.now])

    async def run_async():
        try:
            ended.extend([await body(), sim.now])
        except Exception as error:
            ended.extend([error, sim.now])

    class Blocking(RegisteredServer):
        def on_start(self):
            threading.Thread(target=run, daemon=True).start()

        def ping(self, payload): ...

    class Awaiting(RegisteredServer):
        async def on_start(self):
            self.task = asyncio.create_task(run_async())

        async def ping(self, payload): ...

    sim.serve(Awaiting if asyncio.iscoroutinefunction(body) else Blocking, name=name)
    return ended


def later(write, *args):
    """Return a body for `start` that calls `write` after one second."""

    async def awaiting():
        await asyncio.sleep(1)
        return await write(*args)

    return awaiting if asyncio.iscoroutinefunction(write) else lambda: time.sleep(1) or write(*args)


def with_redis(timeout):
    redis.Redis.from_url(CACHE, socket_connect_timeout=timeout, socket_timeout=None).incr("writes")


async def with_async_redis(timeout):
    async with redis.asyncio.Redis.from_url(CACHE, socket_connect_timeout=timeout, socket_timeout=None) as cache:
        await cache.incr("writes")


async def with_async_httpx(timeout):
    async with httpx.AsyncClient(timeout=timeout) as client:
        await client.post(BANK)


async def with_aiohttp(timeout):
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(sock_connect=timeout)) as session:
        await session.post(BANK)


def with_smtplib(timeout):
    with smtplib.SMTP("mail", 25, "holder", timeout=timeout) as mail:
        mail.sendmail("a@example.com", "b@example.com", "Subject: hello\n\nhello")


def with_psycopg(timeout):
    with psycopg.connect(DATABASE, connect_timeout=timeout) as db:
        db.execute(INSERT)


async def with_async_psycopg(timeout):
    async with await psycopg.AsyncConnection.connect(DATABASE, connect_timeout=timeout) as db:
        await db.execute(INSERT)


def with_psycopg2(timeout):
    with closing(psycopg2.connect(DATABASE, connect_timeout=timeout)) as db, db:
        db.cursor().execute(INSERT)


async def with_asyncpg(timeout):
    db = await asyncpg.connect(DATABASE, timeout=timeout)
    await db.execute(INSERT)
    await db.close()


LIBRARIES = {
    "redis": ("cache:6379", with_redis, redis.TimeoutError),
    "redis.asyncio": ("cache:6379", with_async_redis, redis.TimeoutError),
    "httpx": ("bank:80", lambda timeout: httpx.post(BANK, timeout=timeout), httpx.ConnectTimeout),
    "httpx-async": ("bank:80", with_async_httpx, httpx.ConnectTimeout),
    "requests": ("bank:80", lambda timeout: requests.post(BANK, timeout=timeout), requests.ConnectTimeout),
    "urllib": ("bank:80", lambda timeout: urllib.request.urlopen(BANK, b"", timeout).close(), urllib.error.URLError),
    "aiohttp": ("bank:80", with_aiohttp, aiohttp.ServerTimeoutError),
    "smtplib": ("mail:25", with_smtplib, TimeoutError),
    "psycopg": ("postgres", with_psycopg, psycopg.errors.ConnectionTimeout),
    "psycopg-async": ("postgres", with_async_psycopg, psycopg.errors.ConnectionTimeout),
    "psycopg2": ("postgres", with_psycopg2, psycopg2.OperationalError),
    "asyncpg": ("postgres", with_asyncpg, TimeoutError),
}


@pytest.mark.parametrize("library", LIBRARIES)
def test_connecting_waits_for_the_heal_or_the_timeout_of_the_library(library):
    name, write, timeout_error = LIBRARIES[library]
    with Simulation(seed=1) as sim:
        count_writes = declare(sim, name)
        assert sim._services.names == [name]
        patient, hasty = start(sim, later(write, 60), "patient"), start(sim, later(write, 3), "hasty")
        start(sim, later(write, 3), "spared")
        cuts = [sim.cut(f"{host}[0] <-> {name}") for host in ("patient", "hasty")]
        sim.run(6)
        assert (patient, count_writes()) == ([], 1)
        assert isinstance(hasty[0], timeout_error) and 4 <= hasty[1] < 4.5
        for cut in cuts:
            sim.heal(cut)
        sim.run(1)
        assert not isinstance(patient[0], Exception)
        assert count_writes() == 2
        assert all(cut.hits for cut in cuts)
    assert not sim.recording.had_no_effective_fault


LINKS = {
    "holder[0] <-> cache:6379": {"requests", "replies"},
    "holder[0] -> cache": {"requests"},
    f"{CACHE} -> holder[0]": {"replies"},
    "cache:6379 -> *": {"replies"},
    "* -> cache:6379": {"requests"},
    "holder[0] <-> *": set(),
    "client <-> cache:6379": set(),
}


@settings(max_examples=25, deadline=None)
@given(st.lists(st.tuples(st.sampled_from(list(LINKS)), st.integers(1, 4), st.integers(1, 3)), max_size=3))
def test_open_connection_loses_nothing_and_each_direction_waits_only_for_its_own_cuts(cuts):
    arrivals = {"requests": [], "replies": []}
    sent = [round(0.55 + step / 2, 2) for step in range(12)]

    def read(connection):
        while True:
            seconds, microseconds = connection.read_response()
            arrivals["requests"].append(sim.now - time.time() + int(seconds) + int(microseconds) / 1e6)
            arrivals["replies"].append(sim.now)

    def write():
        connection = redis.Connection(host="cache", socket_timeout=None)
        connection.connect()
        threading.Thread(target=read, args=[connection], daemon=True).start()
        for at in sent:
            time.sleep(at - sim.now)
            connection.send_command("TIME")

    def arrival(direction, at):
        while ends := [begin + n for link, begin, n in cuts if direction in LINKS[link] and begin <= at < begin + n]:
            at = max(ends)
        return at

    with Simulation(seed=1) as sim:
        sim.redis(CACHE)
        start(sim, write)
        for link, begin, seconds in cuts:
            sim.at(begin, lambda link=link, seconds=seconds: sim.cut(link, seconds))
        sim.run(8)
    take_notes()
    executed = [arrival("requests", at) for at in sent]
    assert arrivals["requests"] == pytest.approx(executed, abs=0.01)
    assert arrivals["replies"] == pytest.approx([arrival("replies", at) for at in executed], abs=0.01)


def test_request_whose_reply_is_cut_off_is_executed():
    with Simulation() as sim:
        count_writes = declare(sim, "bank:80")
        ended = start(sim, later(lambda: httpx.post(BANK, timeout=1)))
        sim.cut("bank:80 -> holder[0]")
        sim.run(3)
    assert isinstance(ended[0], httpx.ReadTimeout)
    assert count_writes() == 1


@pytest.mark.parametrize(("restarts", "writes"), [(False, 1), (True, 0)])
def test_request_that_has_timed_out_arrives_after_the_heal_unless_the_service_restarts(restarts, writes):
    def write_late():
        cache = redis.Redis.from_url(CACHE, socket_timeout=1)
        cache.ping()
        time.sleep(1)
        cache.incr("writes")

    with Simulation() as sim:
        count_writes = declare(sim, "cache:6379")
        ended = start(sim, write_late)
        sim.run(0.5)
        sim.cut("holder[0] <-> cache:6379", seconds=5)
        sim.run(3)
        assert isinstance(ended[0], redis.TimeoutError) and count_writes() == 0
        if restarts:
            sim.service_down(CACHE, 1)
        sim.run(3)
    assert count_writes() == writes


@pytest.mark.parametrize(("ending", "free_at"), [("close", 5), ("crash", 5), ("close before the cut", 2)])
def test_postgres_session_keeps_its_locks_until_the_server_learns_of_its_end(ending, free_at):
    def hold():
        db = psycopg.connect(DATABASE, autocommit=True)
        db.execute("SELECT pg_advisory_lock(1)")
        time.sleep({"close": 1.5, "crash": 60, "close before the cut": 0.5}[ending])
        db.close()

    def acquire():
        time.sleep(2)
        with psycopg.connect(DATABASE) as db:
            db.execute("SELECT pg_advisory_lock(1)")

    with Simulation() as sim:
        declare(sim, "postgres")
        start(sim, hold)
        rival = start(sim, acquire, "rival")
        sim.at(1, lambda: sim.cut("holder[0] <-> postgres", seconds=4))
        if ending == "crash":
            sim.at(1.5, lambda: sim.crash("holder[0]"))
        sim.run(6)
    assert rival == [None, pytest.approx(free_at, abs=0.2)]


def test_host_wins_over_a_service_of_its_name():
    with Simulation() as sim:
        count_writes = declare(sim, "cache:6379")
        sim.add_host("cache")
        start(sim, later(with_redis, 1))
        sim.cut("holder[0] <-> cache")
        sim.run(2)
    assert count_writes() == 1


def test_unknown_end_is_refused_with_the_names_of_the_services():
    with Simulation() as sim, pytest.raises(BadRequest, match=r"no host is named 'db'.*the services are: mail:25"):
        sim.smtp("mail:25")
        sim.cut("client <-> db")


@pytest.mark.parametrize(
    ("action", "link", "writes", "notes"),
    [
        ("cut", "holder[0] <-> *", 1, [NOTE]),
        ("hold", "holder[0] <-> cache:6379", 1, [NOTE]),
        ("cut", "holder[0] <-> cache:6379", 0, []),
        ("cut", "holder[0] <-> client", 1, []),
    ],
)
def test_note_explains_a_link_fault_that_leaves_services_out(action, link, writes, notes):
    with Simulation() as sim:
        count_writes = declare(sim, "cache:6379")
        start(sim, later(with_redis, 1))
        sim.inject(action, link=link, seconds=5)
        sim.run(3)
    assert (count_writes(), take_notes()) == (writes, notes)


@pytest.mark.parametrize("write", [with_redis, with_async_redis])
def test_process_that_dies_while_connecting_writes_nothing_after_the_heal(write):
    with Simulation() as sim:
        count_writes = declare(sim, "cache:6379")
        ended = start(sim, later(write, 60))
        sim.cut("holder[0] <-> cache:6379", seconds=3)
        sim.at(2, lambda: sim.crash("holder[0]"))
        sim.run(4)
    assert (ended, count_writes()) == ([], 0)


@pytest.mark.parametrize(
    ("link", "has_note"), [("holder[0] <-> bank", True), (f"{BANK} <-> holder[0]", True), ("bank -> holder[0]", False)]
)
def test_note_advises_cutting_only_the_replies_of_an_http_fake(link, has_note):
    with Simulation() as sim:
        declare(sim, "bank:80")
        start(sim, later(lambda: httpx.post(BANK, timeout=1)))
        sim.cut(link)
        sim.run(3)
    assert take_notes() == [HTTP_NOTE.format(service="bank:80", host="holder[0]")] * has_note


@settings(max_examples=25, deadline=None)
@given(st.lists(st.tuples(st.sampled_from(list(LINKS)), st.integers(1, 4), st.integers(1, 3)), max_size=3))
@example([("cache:6379 -> *", 2, 2), ("holder[0] <-> cache:6379", 3, 3)])
def test_restart_ends_a_session_at_once_and_its_reset_waits_for_the_way_to_the_client(cuts):
    def listen():
        connection = redis.Connection(host="cache", socket_timeout=None)
        connection.send_command("BLPOP", "queue", 0)
        if not connection.can_read(timeout=2.7):  # the service is up again by then
            connection.send_command("INCR", "writes")
        connection.read_response()

    reset_at = 2.5
    for link, begin, seconds in sorted(cuts, key=lambda cut: cut[1]):
        if "replies" in LINKS[link] and begin <= reset_at:
            reset_at = max(reset_at, begin + seconds)

    with Simulation(seed=1) as sim:
        cache = sim.redis(CACHE)
        ended = start(sim, listen)
        for link, begin, seconds in cuts:
            sim.at(begin, lambda link=link, seconds=seconds: sim.cut(link, seconds))
        sim.at(2.5, lambda: sim.service_down(CACHE, 0.1))
        sim.run(2.65)
        cache.rpush("queue", "item")
        sim.run(6)
        assert (cache.llen("queue"), cache.get("writes")) == (1, None)
    take_notes()
    assert isinstance(ended[0], redis.ConnectionError)
    assert ended[1] == pytest.approx(reset_at, abs=0.01)


@pytest.mark.parametrize("library", ["redis", "httpx-async", "smtplib", "psycopg", "asyncpg"])
@pytest.mark.parametrize(
    ("link", "down_s", "writes"), [("holder[0] <-> {}", 2, 1), ("holder[0] <-> {}", 9, 0), ("{} -> holder[0]", 2, 0)]
)
def test_refusal_does_not_cross_a_cut(library, link, down_s, writes):
    name, write, _ = LIBRARIES[library]
    with Simulation(seed=1) as sim:
        count_writes = declare(sim, name)
        ended = start(sim, later(write, 60))
        sim.cut(link.format(name), seconds=4)
        sim.service_down(name, down_s)
        sim.run(5)
        assert count_writes() == writes
    assert isinstance(ended[0], Exception) == (not writes)
    assert ended[1] == pytest.approx(4, abs=0.2)


def acquire_lock():
    with psycopg.connect(DATABASE) as db:
        db.execute("SELECT pg_advisory_lock(1)")


def test_idle_session_timeout_frees_the_lock_of_a_host_that_is_cut_off():
    def hold():
        with psycopg.connect(DATABASE, autocommit=True, options="-c idle_session_timeout=20s") as db:
            db.execute("SELECT pg_advisory_lock(1)")
            list(db.notifies())

    with Simulation() as sim:
        declare(sim, "postgres")
        holder, rival = start(sim, hold), start(sim, later(acquire_lock), "rival")
        sim.at(1, lambda: sim.cut("holder[0] <-> postgres", seconds=24))
        sim.run(26)
    assert rival == [None, pytest.approx(20, abs=0.2)]
    assert holder[1] == pytest.approx(25, abs=0.2)


@pytest.mark.parametrize("driver", [psycopg, psycopg2], ids=["psycopg", "psycopg2"])
@pytest.mark.parametrize(
    ("link", "begin", "end", "fails", "writes"),
    [
        pytest.param("holder[0] <-> postgres", 1, 8, True, 0, id="unsent"),
        pytest.param("postgres -> holder[0]", 1, 8, True, 1, id="unacknowledged"),
        pytest.param("holder[0] <-> postgres", 1, 3.5, False, 1, id="short cut"),
        pytest.param("holder[0] <-> postgres", 3, 8, False, 1, id="acknowledged"),
    ],
)
def test_tcp_user_timeout_limits_the_wait_for_an_acknowledgement(driver, link, begin, end, fails, writes):
    def write():
        with closing(driver.connect(f"{DATABASE}?tcp_user_timeout=2000")) as db:
            db.autocommit = True
            db.cursor().execute("SELECT pg_advisory_lock(1)")
            time.sleep(2)
            db.cursor().execute(f"{INSERT}; SELECT pg_sleep(4.5)")

    with Simulation() as sim:
        count_writes = declare(sim, "postgres")
        holder, rival = start(sim, write), start(sim, later(acquire_lock), "rival")
        sim.at(begin, lambda: sim.cut(link, seconds=end - begin))
        sim.run(9)
        assert count_writes() == writes
    assert isinstance(holder[0], driver.OperationalError) == fails
    assert holder[1] == pytest.approx(4 if fails else 8, abs=0.2)
    assert rival == [None, pytest.approx(8, abs=0.2)]


def test_own_connection_may_have_the_journals_tcp_user_timeout():
    def write():
        with closing(psycopg.connect(DATABASE, tcp_user_timeout=15000)) as db:
            time.sleep(2)
            db.execute(INSERT)

    with Simulation() as sim:
        declare(sim, "postgres")
        ended = start(sim, write)
        sim.at(1, lambda: sim.cut("holder[0] <-> postgres", seconds=19))
        sim.run(21)
    assert isinstance(ended[0], psycopg.OperationalError)
    assert ended[1] == pytest.approx(17, abs=0.2)


def test_tcp_user_timeout_limits_connecting():
    async def connect():
        await psycopg.AsyncConnection.connect(DATABASE, tcp_user_timeout=2000)

    with Simulation() as sim:
        declare(sim, "postgres")
        ended = start(sim, later(connect))
        sim.cut("holder[0] <-> postgres", seconds=5)
        sim.run(6)
    assert isinstance(ended[0], psycopg.OperationalError)
    assert ended[1] == pytest.approx(3, abs=0.2)


@pytest.mark.parametrize(
    ("query", "fails"),
    [
        ("", False),
        ("?keepalives_idle=30", False),
        ("?keepalives_idle=30&keepalives_interval=10&keepalives_count=5", False),
        ("?keepalives_idle=7200&keepalives_interval=75&keepalives_count=9&tcp_user_timeout=0", False),
        ("?tcp_user_timeout=14000", True),
    ],
)
def test_journal_waits_for_the_heal_unless_the_user_sets_tcp_user_timeout(query, fails):
    database = database_at(DATABASE + query)  # before the simulation, like a module's `Table`

    def write():
        with closing(database.connect()) as db:
            time.sleep(2)
            db.execute(INSERT)

    with Simulation() as sim:
        declare(sim, "postgres")
        ended = start(sim, write)
        sim.at(1, lambda: sim.cut("holder[0] <-> postgres", seconds=19))
        sim.run(21)
    assert isinstance(ended[0], JournalError) if fails else ended[0] is None
    assert ended[1] == pytest.approx(16 if fails else 20, abs=0.2)
