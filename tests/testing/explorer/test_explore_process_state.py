"""Under `explore`, each simulated process has its own state of the user's modules, except for what the test names."""

from __future__ import annotations

import importlib
import sys

import pytest

STATE = """
import asyncio, functools, itertools, queue, random, sqlite3, threading
import cachetools, numpy, sqlalchemy

MISSING = object()
folder = None
numbers = itertools.count(1)
next_number = itertools.count(1).__next__
turns = itertools.cycle([1, 2, 3])
dice = random.Random(5)
waiting = queue.Queue()
alock = asyncio.Lock()
lock = threading.Lock()
notes = sqlite3.connect(":memory:")
notes.execute("CREATE TABLE notes (text)")
engine = sqlalchemy.create_engine("sqlite:///shop.db")
with engine.begin() as connection:
    connection.exec_driver_sql("CREATE TABLE orders (name PRIMARY KEY)")
totals = numpy.zeros(1, int)
PLUGINS = {}
SEEN = []
_sent = []

class Counter:
    __slots__ = ("value",)
    def __init__(self):
        self.value = 0

counter = Counter()

class Singleton:
    @staticmethod
    @functools.cache
    def static():
        return []

    @classmethod
    @functools.cache
    def instance(cls):
        return []

    def __hash__(self):
        return 1

keys = set()

def remembering(function):
    calls = 0
    def wrapper():
        nonlocal calls
        calls += 1
        return calls
    return wrapper

@remembering
def closure(): ...

def default(calls=[], missing=MISSING):
    calls.append(missing is MISSING)
    return sum(calls)

@functools.lru_cache
def cached():
    return []

@cachetools.cached(cachetools.LRUCache(2))
def cached_by_library():
    return []

def send(text):
    _sent.append(text)

def sent():
    return list(_sent)
"""
SHOP = """
import asyncio, time
from palm import RegisteredServer
from state import *
import state

class Shop(RegisteredServer):
    calls = 0

    def count(self, _: str) -> list[int]:
        import plugin
        state.folder = (state.folder or 0) + 1
        counter.value += 1
        Shop.calls += 1
        totals[0] += 1
        Singleton.uses = getattr(Singleton, "uses", 0) + 1
        waiting.put(1)
        notes.execute("INSERT INTO notes VALUES (1)")
        for items in (cached(), cached_by_library(), PLUGINS["plugin"], plugin.CALLS):
            items.append(1)
        Singleton.static().append(1)
        Singleton.instance().append(1)
        return [
            len(Singleton.static()), len(Singleton.instance()), next_number(), next(turns),
            state.folder, counter.value, Shop.calls, Singleton.uses, waiting.qsize(), next(numbers),
            closure(), default(), int(totals[0]),
            *map(len, (cached(), cached_by_library(), PLUGINS["plugin"], plugin.CALLS)),
            *notes.execute("SELECT count(*) FROM notes").fetchone(),
        ]

    def roll(self, _: str) -> float:
        return dice.random()

    async def locked(self, _: str) -> float:
        keys.add(Singleton())
        notes.execute("SELECT 1")  # a reopened connection is bound to no thread
        began = time.monotonic()
        async with alock:
            with lock:
                await asyncio.sleep(1)
        return time.monotonic() - began

    def order(self, name: str) -> str:
        SEEN.append(name)
        send(name)
        with engine.begin() as connection:
            connection.exec_driver_sql("INSERT OR IGNORE INTO orders VALUES (?)", (name,))
        return name
"""
TESTS = """
import random
from palm.testing import explore
from shop import Shop
from state import SEEN, engine, sent

@explore(budget_s=0.01, faults=["delay"])
def test_private(sim):
    sim.serve(Shop, name="one")
    sim.serve(Shop, name="two")
    client = sim.client()
    counts = lambda name: set(client.call(f"{name}.count", "", returns=list[int]))
    assert [counts("one"), counts("two"), counts("one")] == [{1}, {1}, {2}]
    sim.restart("one[0]")
    assert [counts("one"), counts("two")] == [{1}, {2}]

@explore(budget_s=0.3, faults=["delay"])
def test_generator(sim):
    sim.serve(Shop, name="shop")
    assert sim.client().call("shop.roll", "", returns=float) == random.Random(5).random()

@explore(budget_s=0.01, faults=[])
def test_locks(sim):
    sim.serve(Shop, name="shop", instances=2)
    waited = sorted(sim.client().map(list("abcd"), "shop.locked", returns=float))
    assert [round(seconds) for seconds in waited] == [1, 1, 2, 2]

@explore(budget_s=0.01, faults=["kill"])
def test_shared(sim):
    SEEN.clear()
    assert sent() == []
    sim.serve(Shop, name="shop", instances=2)
    list(sim.client().map(["a", "b"], "shop.order"))
    with engine.connect() as connection:
        stored = set(connection.exec_driver_sql("SELECT * FROM orders").scalars())
    assert set(SEEN) == set(sent()) == stored == {"a", "b"}
"""
PLUGIN = "import state\nCALLS = []\nstate.PLUGINS['plugin'] = []\n"


@pytest.mark.sample("test_private", "test_shared")
@pytest.mark.filterwarnings("ignore:no fault touched a message")
@pytest.mark.parametrize("test", ["test_private", "test_generator", "test_locks", "test_shared"])
def test_module_state(test, tmp_path, monkeypatch):
    sources = {"state": STATE, "shop": SHOP, "plugin": PLUGIN, "shop_tests": TESTS}
    for name, source in sources.items():
        (tmp_path / f"{name}.py").write_text(source)
        monkeypatch.setitem(sys.modules, name, None)  # so that it is removed afterwards
        del sys.modules[name]
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)
    getattr(importlib.import_module("shop_tests"), test)()
    assert sys.modules["state"].folder is None
