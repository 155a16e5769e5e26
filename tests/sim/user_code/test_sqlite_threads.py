"""sqlite3's thread error is raised only if a PALM server's code opens a connection and uses it in another thread.

tests/conformance/worlds/ordinary.py compares the usual cases with real processes.
"""

import _thread
import asyncio
import logging
import sqlite3
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from importlib import import_module
from types import SimpleNamespace

import httpx
import pytest
import redis
from hypothesis import given, settings
from hypothesis import strategies as st

from palm import RegisteredServer, function
from palm.sim.user_code.filesystem.sqlite_threads import MAX_SEARCHED_OBJECTS
from palm.testing import Simulation, simulate

local = threading.local()


def outcome_of(function, *args):
    try:
        function(*args)
    except sqlite3.ProgrammingError:
        return b"refused"
    return b"allowed"


def use_in_another_thread():
    with closing(sqlite3.connect(":memory:")) as db, ThreadPoolExecutor(1) as pool:
        return pool.submit(outcome_of, db.execute, "SELECT 1").result()


def application(environ, start_response):
    start_response("200 OK", [])
    return [use_in_another_thread()]


class Shop(RegisteredServer):
    def own(self, _):
        return use_in_another_thread()

    def fake(self, _):
        return httpx.get("http://bank/", trust_env=False).content


def test_server_gets_the_error_but_its_fake_does_not():
    with simulate(Shop) as sim:
        sim.http("http://bank", application)
        assert [sim.client().call(name, b"") for name in ("shop.own", "shop.fake")] == [b"refused", b"allowed"]


def test_web_process_gets_no_error():
    with Simulation() as sim:
        assert sim.serve_web(application).client().get("/").content == b"allowed"


def in_both_threads(get_connection):
    """Return the outcomes of using a connection in a plain function, and then in a coroutine."""

    class Both(RegisteredServer):
        def plain(self, _):
            return outcome_of(get_connection().execute, "SELECT 1")

        async def coroutine(self, _):
            return outcome_of(get_connection().execute, "SELECT 1")

    with simulate(Both) as sim:
        sim.redis("redis://cache:6379")
        return [sim.client().call(name, b"") for name in ("both.plain", "both.coroutine")]


each_thread_key = pytest.mark.parametrize(
    "identify",
    [
        lambda: threading.get_ident(),
        lambda: threading.get_native_id(),
        lambda: threading.current_thread(),
        lambda: threading.current_thread().name,
        lambda: _thread.get_ident(),
    ],
)


@each_thread_key
@pytest.mark.parametrize("name", ["pooled", "offloaded"])
def test_threads_of_a_pool_get_their_own_connections(identify, name):
    connections = {}

    def query():
        db = connections.setdefault(str(identify()), sqlite3.connect(":memory:"))
        time.sleep(1)  # simulated, so that the calls overlap
        return outcome_of(db.execute, "SELECT 1")

    class Pool(RegisteredServer):
        @function(concurrency=3)
        def pooled(self, _):
            return query()

        async def offloaded(self, _):
            return await asyncio.to_thread(query)

    with simulate(Pool) as sim:
        outcomes = list(sim.client().map([b""] * 3, f"pool.{name}"))
    assert (outcomes, len(connections)) == ([b"allowed"] * 3, 3)


@settings(max_examples=10, deadline=None)
@given(st.lists(st.integers(1, 4), min_size=2, max_size=5))
def test_pool_has_as_many_thread_names_as_calls_at_once(batches):
    names = set()

    def query():
        names.add(threading.current_thread().name)
        time.sleep(1)  # simulated, so that the calls overlap

    class Pool(RegisteredServer):
        async def offloaded(self, _):
            for size in batches:
                await asyncio.gather(*(asyncio.to_thread(query) for _ in range(size)))
            return b""

    with simulate(Pool) as sim:
        sim.client().call("pool.offloaded", b"")
    assert len(names) == max(batches)


@each_thread_key
def test_coroutine_gets_its_own_connection_under_a_key_made_from_the_thread(identify):
    connections = {}
    outcomes = in_both_threads(lambda: connections.setdefault(str(identify()), sqlite3.connect(":memory:")))
    assert (outcomes, len(connections)) == ([b"allowed", b"allowed"], 2)


def test_shared_connection_is_refused_whatever_else_the_thread_has():
    kept = []

    def get_connection():
        if not kept:
            db = sqlite3.connect(":memory:")
            kept.extend([db, logging.makeLogRecord({"args": (db,)})])  # which has the thread's id
            local.cache, local.lock = redis.Redis("cache"), threading.Lock()
            local.cache.ping()
        return kept[0]

    assert in_both_threads(get_connection) == [b"allowed", b"refused"]


@pytest.mark.parametrize("cached", [0, MAX_SEARCHED_OBJECTS])
def test_thread_local_connection_is_allowed_beside_other_values(cached):
    def get_connection():
        if not hasattr(local, "cursors"):
            local.cache, local.cursors = list(range(cached)), [sqlite3.connect(":memory:").cursor()]
        return local.cursors[0].connection

    assert in_both_threads(get_connection) == [b"allowed", b"allowed"]


@settings(max_examples=20, deadline=None)
@given(is_per_thread=st.booleans(), is_subclass=st.booleans())
def test_thread_local_that_a_test_creates_before_its_simulation(is_per_thread, is_subclass):
    """Hypothesis has such objects too, which lead to most of the heap."""
    in_both_threads(lambda: sqlite3.connect(":memory:"))  # the first simulation replaces those that exist
    per_thread = type("Own", (threading.local,), {})() if is_subclass else threading.local()
    holder = per_thread if is_per_thread else SimpleNamespace()

    def get_connection():
        if not hasattr(holder, "db"):
            holder.db = sqlite3.connect(":memory:")
        return holder.db

    assert in_both_threads(get_connection) == [b"allowed", b"allowed" if is_per_thread else b"refused"]


@pytest.mark.parametrize(
    "hide", [lambda db: lambda: db, lambda db: lambda db=db: db, lambda db: (db for _ in range(2)).__next__]
)
def test_thread_local_connection_is_allowed_inside_a_function(hide):
    def get_connection():
        if not hasattr(local, "get"):
            local.get = hide(sqlite3.connect(":memory:"))
        return local.get()

    assert in_both_threads(get_connection) == [b"allowed", b"allowed"]


POOL = """
import sqlite3
{imports}

class Pool:
    def __init__(self):
        self.kept = {{}}

    def get(self, connect=lambda: sqlite3.connect(":memory:")):
        if str({ident}) not in self.kept:
            self.kept[str({ident})] = connect()
        return self.kept[str({ident})]

    def keep(self, db):
        return self.kept.setdefault({ident}, db)
"""


@pytest.mark.parametrize(
    "use",
    [
        lambda pool: pool.get(),
        lambda pool: pool.get(lambda: sqlite3.connect(":memory:")),
        lambda pool: pool.keep(sqlite3.connect(":memory:")),
    ],
)
@pytest.mark.parametrize(
    ("imports", "ident", "expected"),
    [
        ("import _thread", "_thread.get_ident()", b"allowed"),
        ("from _thread import get_ident", "get_ident()", b"allowed"),
        ("", "0", b"refused"),
    ],
)
def test_library_may_keep_a_connection_for_each_low_level_id(tmp_path, monkeypatch, imports, ident, expected, use):
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages/thread_pool.py").write_text(POOL.format(imports=imports, ident=ident))
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    sys.modules.pop("thread_pool", None)

    class Pooled(RegisteredServer):
        def __init__(self):
            self.pool, self.db = import_module("thread_pool").Pool(), sqlite3.connect(":memory:")
            self.by_thread = {threading.get_ident(): self.db}
            local.get_own = lambda: self.db
            use(self.pool)

        @function(concurrency=2)
        def pooled(self, _):
            return outcome_of(use(self.pool).execute, "SELECT 1")

        async def own(self, _):
            return outcome_of(self.db.execute, "SELECT 1")

    with simulate(Pooled) as sim:
        assert [sim.client().call(name, b"") for name in ("pooled.pooled", "pooled.own")] == [expected, b"refused"]


def test_servers_own_connection_is_refused_although_django_is_on_the_stack():
    import_module("django.db.backends.base.base")  # which imports `_thread`

    class Cached(RegisteredServer):
        def __init__(self):
            self._db.execute("SELECT 1")

        @import_module("django.utils.functional").cached_property
        def _db(self):
            return sqlite3.connect(":memory:")

        async def query(self, _):
            return outcome_of(self._db.execute, "SELECT 1")

    with simulate(Cached) as sim:
        assert sim.client().call("cached.query", b"") == b"refused"


def test_thread_local_connection_is_allowed_in_the_closure_of_a_method():
    def get_connection():
        if not hasattr(local, "holder"):
            db = sqlite3.connect(":memory:")

            class Holder:
                def get(self):
                    return db

            local.holder = Holder()
        return local.holder.get()

    assert in_both_threads(get_connection) == [b"allowed", b"allowed"]
