"""Ordinary functions, and the servers that call each of them in every way in which a server runs code."""

import asyncio
import contextvars
import json
import os
import smtplib
import sqlite3
import ssl
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, date, datetime
from decimal import Decimal, getcontext
from functools import lru_cache, partial
from pathlib import Path

import aiosmtplib
import arrow
import certifi
import httpx
import pendulum
import psutil
import redis
import sqlalchemy

import palm

FUNCTIONS = {}
MAIL = {"sender": "shop@example.com", "recipients": ["ann@example.com"]}
local = threading.local()
variable = contextvars.ContextVar("variable", default="unset")
connections = {}


def runs_in(*places):
    """Add a function to the table, once for each method of `Table` that should call it."""

    def add(function):
        FUNCTIONS[function.__name__] = function, places
        return function

    return add


EVERYWHERE = "plain", "threaded", "coroutine", "timed", "child"


@runs_in(*EVERYWHERE)
def clocks_agree(server):
    readings = datetime.now(UTC).timestamp(), arrow.utcnow().timestamp(), pendulum.now().timestamp()
    days = date.today(), arrow.now().date(), pendulum.today().date(), pendulum.Date.today()
    return [abs(reading - time.time()) < 600 for reading in readings] + [abs((day - days[0]).days) < 2 for day in days]


@runs_in("plain", "threaded")
def sleep_advances_the_clocks(server):
    before = time.monotonic(), arrow.utcnow(), pendulum.now()
    time.sleep(0.05)
    after = time.monotonic(), arrow.utcnow(), pendulum.now()
    return [later > earlier for earlier, later in zip(before, after, strict=True)]


@runs_in(*EVERYWHERE)
def identifiers(server):
    return uuid.uuid4() != uuid.uuid4(), os.getpid() == server.pid


@runs_in(*EVERYWHERE)
def context_is_new(server):
    before = variable.get()
    variable.set("set")
    return before, str(Decimal(1) / 3), getcontext().prec


@runs_in("plain", "threaded")
def thread_pool(server):
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(abs, [-1, -2, -3]))


@runs_in("plain")
def files(server):
    path = Path(os.environ["FOLDER"], "report")
    path.with_suffix(".tmp").write_text("whole")
    path.with_suffix(".tmp").replace(path)
    return path.read_text(), path.stat().st_size


@runs_in("plain", "threaded", "coroutine")
def thread_local_of_on_start(server):
    return hasattr(local, "name")


@runs_in("plain")
def is_main_thread(server):
    return threading.current_thread() is threading.main_thread()


@runs_in("plain")
def thread_is_listed(server):
    ended = threading.Event()
    thread = threading.Thread(target=ended.wait)
    thread.start()
    is_listed = thread in threading.enumerate()
    ended.set()
    return is_listed


@runs_in("plain")
def own_process(server):
    try:
        return psutil.Process().create_time() <= time.time() + 600
    except psutil.NoSuchProcess:
        return False


# -- SQLite -----------------------------------------------------------------------------------------------------------


def select(connection):
    return connection.execute("SELECT 1").fetchall()


@runs_in(*EVERYWHERE)
def sqlite_of_constructor(server):
    return select(server.db)


@runs_in(*EVERYWHERE)
def sqlite_of_async_hook(server):
    return select(server.hooks_db)


@runs_in(*EVERYWHERE)
def sqlite_for_any_thread(server):
    return select(server.shared_db)


@runs_in(*EVERYWHERE)
def sqlite_for_one_call(server):
    with closing(sqlite3.connect(":memory:")) as connection:
        return select(connection)


@runs_in("threaded", "coroutine", "plain")
def sqlite_of_first_call(server):
    if not hasattr(server, "late_db"):
        server.late_db = sqlite3.connect(":memory:")
    return select(server.late_db)


@runs_in("plain", "coroutine", "threaded")
def sqlite_in_thread_local(server):
    if not hasattr(local, "db"):
        local.db = sqlite3.connect(":memory:")
    return select(local.db)


@runs_in("plain", "coroutine", "threaded")
def sqlite_by_thread_id(server):
    if threading.get_ident() not in connections:
        connections[threading.get_ident()] = sqlite3.connect(":memory:")
    return select(connections[threading.get_ident()])


class Repository:
    def __init__(self, owner=None):
        self.owner, self.db = owner, sqlite3.connect(":memory:")


@lru_cache(maxsize=8)
def repository_for(*key):
    return Repository()


@runs_in("plain", "coroutine", "threaded")
def sqlite_in_wrapper_by_thread_id(server):
    return select(repository_for("shop", threading.get_ident()).db)


@runs_in("plain", "coroutine", "threaded")
def sqlite_reopened_for_another_thread(server):
    if not hasattr(server, "repository") or server.repository.owner is not threading.current_thread():
        server.repository = Repository(threading.current_thread())
    return select(server.repository.db)


@runs_in("plain", "coroutine", "threaded")
def sqlite_of_sqlalchemy(server):
    with server.engine.connect() as connection:
        return connection.exec_driver_sql("SELECT 1").scalar()


@runs_in("plain")
def sqlite_methods_in_another_thread(server):
    with closing(sqlite3.connect(":memory:")) as db, ThreadPoolExecutor(1) as pool:
        cursor = db.execute("SELECT 1")
        calls = [db.commit, db.rollback, db.cursor, db.close, db.interrupt, db.__enter__, cursor.fetchall, cursor.close]
        calls += [partial(next, cursor), partial(db.executescript, ""), partial(cursor.execute, "PRAGMA page_size")]
        return [type(pool.submit(call).exception()).__name__ for call in calls]


@runs_in("coroutine")
async def sqlite_in_to_thread(server):
    return await asyncio.to_thread(select, server.db)


# -- services ---------------------------------------------------------------------------------------------------------


def mail_address(service="MAIL"):
    return os.environ[f"{service}_HOST"], int(os.environ[f"{service}_PORT"])


@runs_in("coroutine")
async def async_mail(server):
    host, port = mail_address()
    refused, _ = await aiosmtplib.send("Subject: hi\n\nHello", **MAIL, hostname=host, port=port)
    return refused


@runs_in("coroutine")
async def async_mail_over_tls(server):
    host, port = mail_address("TLS_MAIL")
    login = {"username": "shop", "password": "secret"}
    refused, _ = await aiosmtplib.send("Subject: hi\n\nHello", **MAIL, **login, hostname=host, port=port, use_tls=True)
    return refused


@runs_in("plain")
def mail_with_xoauth2(server):
    with smtplib.SMTP(*mail_address()) as smtp:
        smtp.ehlo()
        return smtp.auth("XOAUTH2", lambda: "user=shop\1auth=Bearer token\1\1")[0]


@runs_in("plain")
def mail_with_certifi(server):
    with closing(smtplib.SMTP(*mail_address())) as smtp:
        return smtp.starttls(context=ssl.create_default_context(cafile=certifi.where()))[0]


@runs_in("plain")
def mail_chooses_tls_by_port(server):
    host, port = mail_address("TLS_MAIL")
    with closing((smtplib.SMTP_SSL if port == 465 else smtplib.SMTP)(host, port, timeout=1)) as smtp:
        return smtp.noop()[0]


@runs_in("plain")
def response_headers(server):
    headers = httpx.get(os.environ["BANK_URL"], trust_env=False).headers
    return headers.get_list("date"), headers.get_list("server")


@runs_in("plain")
def fake_keeps_rows_in_sqlite(server):
    with httpx.Client(trust_env=False, timeout=60) as client, ThreadPoolExecutor(8) as pool:
        return sorted(pool.map(lambda _: client.post(os.environ["BANK_URL"]).status_code, range(40)))


@runs_in("plain")
def secure_cookie(server):
    with httpx.Client(trust_env=False) as client:
        client.get(os.environ["BANK_URL"])
        return client.get(os.environ["BANK_URL"]).text


@runs_in("plain")
def redis_expiry(server):
    with redis.Redis.from_url(os.environ["REDIS_URL"]) as cache:
        cache.set("brief", 1, px=20)
        time.sleep(0.05)
        return cache.exists("brief")


@runs_in("plain")
def redis_expiry_event(server):
    with redis.Redis.from_url(os.environ["REDIS_URL"]) as cache, cache.pubsub() as events:
        cache.config_set("notify-keyspace-events", "Ex")
        events.subscribe("__keyevent@0__:expired")
        events.get_message(timeout=30)
        cache.set("watched", 1, px=20)
        return events.get_message(timeout=30) is not None


@runs_in("plain")
def redis_json(server):
    with redis.Redis.from_url(os.environ["REDIS_URL"]) as cache:
        return cache.json().set("order", "$", {"cents": 5})


class Table(palm.RegisteredServer):
    def __init__(self):
        self.pid = os.getpid()
        self.db = sqlite3.connect(":memory:")
        self.shared_db = sqlite3.connect(":memory:", check_same_thread=False)
        self.engine = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.SingletonThreadPool)

    def on_start(self):
        local.name = "on_start"

    def plain(self, name: str) -> str:
        return self._outcome(name)

    @palm.function(concurrency=4)
    def threaded(self, name: str) -> str:
        return self._outcome(name)

    @palm.function(timeout=60)
    def timed(self, name: str) -> str:
        return self._outcome(name)

    @palm.function(process=True, concurrency=1)
    def child(self, name: str) -> str:
        return self._outcome(name)

    async def coroutine(self, name: str) -> str:
        try:
            result = FUNCTIONS[name][0](self)
            return repr(await result if asyncio.iscoroutine(result) else result)
        except Exception as error:  # it is the result
            return type(error).__name__

    def _outcome(self, name):
        try:
            return repr(FUNCTIONS[name][0](self))
        except Exception as error:  # it is the result
            return type(error).__name__


class AsyncStart(Table):
    async def on_start(self):
        self.hooks_db = sqlite3.connect(":memory:")


class Caller(palm.RegisteredServer):
    def run_all(self, payload) -> str:
        outcomes = {}
        for name, (function, places) in FUNCTIONS.items():
            server = "async_start" if function is sqlite_of_async_hook else "table"
            for place in places:
                outcomes[f"{name} in {place}"] = self.call(f"{server}.{place}", name, returns=str)
        return json.dumps(outcomes)
